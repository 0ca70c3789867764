"""What a neighbour on the LAN costs a download from the Hub, with default settings.

    sudo .venv/bin/python bench/bench_hub_lan.py [--mib 256] [--files 1] [--round-trip-ms 50] [--rounds 1]

The machines are those of bench_hub.py, on links of 1 Gbit/s. They name no tracker and no peer, and share no secret.
"""

import argparse
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))

from bench_hub import NODE, NODE_PORT, Machines, machines, size_of
from common import machine, make_model, table
from netns import run, why_not

MBIT, SLOW_MBIT = 1000, 20
DEFAULTS = {"MEGALFS_DISCOVER": "true"}
NEIGHBOUR, CLIENT = 1, 2
SETTLED_S = 4  # until a node has its answers from the LAN
NEIGHBOURS = {
    "none": "none",
    "idle": "lacks the model",
    "silent": "is behind a firewall",
    "slow": f"has the model, at {SLOW_MBIT} Mbit/s",
}
ROUTES = ["plain", "megalfs pull", "through a node"]


def start_neighbour(made: Machines, kind: str) -> None:
    """Starts the node of the other machine."""
    host = made.hosts[NEIGHBOUR]
    if kind == "slow":
        made.pull(NEIGHBOUR, {})
        host.shape(SLOW_MBIT)
    elif kind == "silent":
        chain = "add chain ip t c { type filter hook input priority 0; }"
        run(*host.command(["nft", f"add table ip t; {chain}; add rule ip t c th dport {NODE_PORT} drop"]))
    made.start_node(NEIGHBOUR, DEFAULTS)


def measure(model: Path, kind: str, route: str, round_trip_s: float) -> tuple[float, int]:
    """The seconds of one cold download, and the bytes that the Hub sent."""
    with machines(model, 2, MBIT, round_trip_s) as made:
        if route == "plain":
            return made.download(made.hub, [CLIENT])
        if kind != "none":
            start_neighbour(made, kind)
        if route == "through a node":
            made.start_node(CLIENT, DEFAULTS)
        time.sleep(SETTLED_S)
        return made.pull(CLIENT, DEFAULTS) if route == "megalfs pull" else made.download(NODE, [CLIENT])


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--files", type=int, default=1)
    parser.add_argument("--round-trip-ms", type=float, default=50)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--neighbours", nargs="+", choices=list(NEIGHBOURS), default=list(NEIGHBOURS))
    options = parser.parse_args()
    if (why := why_not()) is not None:
        raise SystemExit(f"bench_hub_lan: {why}")
    with tempfile.TemporaryDirectory(prefix="bench-hub-model-") as directory:
        model = Path(directory)
        for number in range(options.files):
            make_model(model / f"model-{number + 1}.safetensors", options.mib // options.files, seed=number)

        def median(kind: str, route: str) -> tuple[float, float]:
            rounds = [
                measure(model, kind, route, options.round_trip_ms / 1000) for _ in range(options.rounds)
            ]
            seconds, sent = map(statistics.median, zip(*rounds, strict=True))
            return seconds, sent / size_of(model)

        plain_s, rows = median("none", ROUTES[0])[0], []
        for kind in options.neighbours:
            found = [median(kind, route) for route in ROUTES[1:]]
            rows.append([NEIGHBOURS[kind], *(f"{s / plain_s:.2f} x ({copies:.2f})" for s, copies in found)])
    print(f"plain: {plain_s:.1f} s; {options.mib} MiB in {options.files} files; {machine()}")
    print(table(["the neighbour", *(f"{route} (copies from the Hub)" for route in ROUTES[1:])], rows))


if __name__ == "__main__":
    main()
