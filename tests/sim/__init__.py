"""Swarms, gossip and sync on a virtual clock: the real core, and a network, a disk and peers with injected faults."""

import os

IS_LONG = "SIM_SEEDS" in os.environ  # `make sim` sets it
