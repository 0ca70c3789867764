"""Adapters to the network: sockets, threads, limits, and neighbours on the LAN."""
