"""Saves and restores bf16 weights on shaped links: `megalfs.dcp` beside torch's `FileSystemWriter` with rsync.

Each rank has its own network namespace. The rival's save ends when the next machine has synced each rank's files, as
megalfs's does. Before a restore, the last machine loses all that it has. The rival then copies that rank's files back.
`megalfs.Checkpoints` then saves the rival's directory, beside rsync alone, and with `wait=False` beside `cp -r`.
The weights are seeded noise, and new in each round. It needs root, rsync, and torch in the environment TORCH_ENV.

    python bench/bench_checkpoints.py [--mib 256] [--ranks 3] [--mbit 200] [--rounds 3]
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from common import machine, table
from netns import Host, Network, why_not

REPOSITORY = Path(__file__).resolve().parent.parent
TENSOR_MIB = 8


def work(rank: int, addresses: list[str], mib: int, rounds: int) -> None:
    """One rank. The first prints the seconds of each measurement."""
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    import megalfs.dcp

    world, is_lost = len(addresses), rank == len(addresses) - 1
    dist.init_process_group("gloo", f"tcp://{addresses[0]}:29500", rank=rank, world_size=world)
    mesh, neighbour = init_device_mesh("cpu", (world,)), f"rsync://{addresses[(rank + 1) % world]}/copies"

    directories = megalfs.Checkpoints("directories", keep=1)

    def weights() -> dict[str, DTensor]:
        parts = ((0.02 * torch.randn(TENSOR_MIB * 256, 2048)).bfloat16() for _ in range(mib // TENSOR_MIB))
        return {f"w{at}": DTensor.from_local(each, mesh, [Shard(0)]) for at, each in enumerate(parts)}

    def timed(what: str, *steps) -> None:
        dist.barrier()
        began = time.monotonic()
        for step in steps:
            step()
        dist.barrier()
        if rank == 0:
            print(json.dumps([what, time.monotonic() - began]), flush=True)

    def rsync(*words: str) -> None:
        subprocess.run(["rsync", "-r", "--fsync", *words], check=True)

    def one_directory(number: int) -> None:
        folder = f"out-{number}"
        dcp.save(weights(), storage_writer=dcp.FileSystemWriter(folder))
        timed("rival directory", lambda: rsync(folder, f"{neighbour}/{rank}/"))
        timed("megalfs directory", lambda: directories.save(folder))
        dcp.save(weights(), storage_writer=dcp.FileSystemWriter(folder))
        timed("rival pause", lambda: subprocess.run(["cp", "-r", folder, "copy"], check=True))
        timed("megalfs pause", lambda: directories.save(folder, wait=False))
        directories.close()
        for each in (folder, "copy"):
            shutil.rmtree(each)

    def one_round(number: int) -> None:
        saved, folder = weights(), f"{number}-{rank}"
        timed(
            "rival save",
            lambda: dcp.save(saved, storage_writer=dcp.FileSystemWriter(folder)),
            lambda: rsync(folder, neighbour),
        )
        timed("megalfs save", lambda: dcp.save(saved, storage_writer=megalfs.dcp.Writer("run")))
        one_directory(number)
        if is_lost:
            shutil.rmtree(folder)
            shutil.rmtree("root/models/.checkpoints")
        metadata = [Path(folder, ".metadata").read_bytes() if rank == 0 else None]
        dist.broadcast_object_list(metadata)
        first, second = weights(), weights()
        timed("megalfs restore", lambda: dcp.load(first, storage_reader=megalfs.dcp.Reader("run")))
        timed(
            "rival restore",
            lambda: is_lost and rsync(f"{neighbour}/{folder}", "."),
            lambda: Path(folder, ".metadata").write_bytes(metadata[0]),
            lambda: dcp.load(second, storage_reader=dcp.FileSystemReader(folder)),
        )
        assert all(
            torch.equal(each[key].to_local(), saved[key].to_local())
            for each in (first, second)
            for key in saved
        )

    torch.manual_seed(rank)
    for number in range(rounds):
        one_round(number)


def start_machine(stack: ExitStack, host: Host, home: Path, tracker: str) -> dict[str, str]:
    """Starts a node and rsync's server. Returns the environment of the machine's rank."""
    (home / "copies").mkdir(parents=True)
    (home / "rsyncd.conf").write_text(
        f"uid = root\nreverse lookup = no\n[copies]\npath = {home}/copies\nread only = no\n"
    )
    environ = os.environ | {
        "MEGALFS_ROOT": str(home / "root"), "MEGALFS_CLUSTER_SECRET": str(home.parent / "secret"), "HOME": str(home),
        "MEGALFS_TRACKERS": f"http://{tracker}:7427", "MEGALFS_HUB_UPSTREAM": "", "MEGALFS_DISCOVER": "false",
        "MEGALFS_FOLLOW_CLUSTER": "true", "MEGALFS_HOST": home.name,
    }  # fmt: skip
    node, rsync = (
        [sys.executable, "-m", "megalfs", "-q", "node", "start"],
        ["rsync", "--daemon", "--no-detach"],
    )
    for argv in (node, [*rsync, "--config=rsyncd.conf"]):
        quiet = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.DEVNULL)
        stack.callback(
            stack.enter_context(subprocess.Popen(host.command(argv), cwd=home, env=environ, **quiet)).kill
        )
    (libraries,) = Path(os.environ["TORCH_ENV"]).glob("lib/python*/site-packages")
    return environ | {
        "PYTHONPATH": f"{REPOSITORY}:{libraries}",
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "eth0",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--mib", type=int, default=256, help="of each rank")
    parser.add_argument("--ranks", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--work", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work:
        return work(*args.work)
    if reason := why_not() or (
        "TORCH_ENV" not in os.environ and "TORCH_ENV must name an environment with torch"
    ):
        raise SystemExit(f"bench_checkpoints: {reason}")
    with (
        Network(args.ranks, args.mbit) as network,
        tempfile.TemporaryDirectory() as top,
        ExitStack() as stack,
    ):
        Path(top, "secret").write_text(os.urandom(32).hex())
        Path(top, "secret").chmod(0o600)
        addresses, ranks = [each.address for each in network.hosts], []
        for rank, host in enumerate(network.hosts):
            environ = start_machine(stack, host, home := Path(top, str(rank)), addresses[0])
            argv = [
                sys.executable,
                str(Path(__file__).resolve()),
                "--work",
                json.dumps([rank, addresses, args.mib, args.rounds]),
            ]
            ranks.append(
                stack.enter_context(
                    subprocess.Popen(host.command(argv), cwd=home, env=environ, stdout=subprocess.PIPE)
                )
            )
            stack.callback(ranks[-1].kill)
        seconds: dict[str, list[float]] = {}
        for what, took in map(json.loads, ranks[0].stdout):
            seconds.setdefault(what, []).append(took)
        if any(each.wait() for each in ranks):
            raise SystemExit("bench_checkpoints: a rank has failed")
    print(machine(), f"{args.ranks} ranks with {args.mib} MiB each, {args.mbit:g} Mbit/s", sep="\n")
    rows = []
    for what in ("save", "restore", "directory", "pause"):
        own, rival = median(seconds[f"megalfs {what}"]), median(seconds[f"rival {what}"])
        rows.append([what, f"{own:.2f} s", f"{rival:.2f} s", f"{own / rival:.2f}"])
    print(table(["", "megalfs", "rival", "ratio"], rows))
    return None


if __name__ == "__main__":
    main()
