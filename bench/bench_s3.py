"""Many small objects and one large one, from and to MinIO, beside s5cmd and boto3.

    sudo .venv/bin/python bench/bench_s3.py [--files 5000] [--bytes 10000] [--mib 2048] [--rounds 3]

MinIO runs on the same host, with TLS and no limit of the rate. Times are those of whole processes and a final sync,
as medians of interleaved rounds.
"""

import argparse
import os
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

import catalog_servers as servers
from bench_catalogs import MIB, start
from common import machine, table
from netns import Network, why_not
from real import parts

S5CMD = parts.conda("s5cmd", "s5cmd")
CHECK = """
import boto3, os
for page in boto3.client("s3").get_paginator("list_objects_v2").paginate(Bucket="models", Prefix="many/"):
    assert all(os.stat(each["Key"]).st_size == each["Size"] for each in page.get("Contents", ()))
"""
REFUSING_HEAD = "MEGALFS_CLUSTER_SECRET=$PWD/../secret MEGALFS_TRACKERS=http://127.0.0.1:7000"
PULL_MANY, PULL_ONE = "megalfs pull s3://models/many/", "megalfs pull s3://models/one"
COPY_ONE = "s5cmd cp s3://models/one ."
# The plain tool and ours. They run in an empty directory, unless they repeat the pull of the row before.
ROWS = {
    "pull, small objects": ("s5cmd cp 's3://models/many/*' many/", PULL_MANY),
    "pull them again": (f"python -c {shlex.quote(CHECK)}", PULL_MANY),
    "pull, one large object": (COPY_ONE, PULL_ONE),
    "the same, while the head refuses": (COPY_ONE, f"{REFUSING_HEAD} {PULL_ONE}"),
    "publish, small files": (
        "s5cmd cp ../many/ s3://models/$$/",
        "megalfs publish ../many --to s3://models/$$",
    ),
}


def measure(stack: ExitStack, work: Path, options: argparse.Namespace) -> list[list[str]]:
    """The table's rows."""
    [host] = stack.enter_context(Network(1, 1000)).hosts
    certificate = str(servers.write_certificate(work, "IP:127.0.0.1"))
    path = f"{Path(sys.executable).parent}:{parts.fetch(S5CMD)}:{os.environ['PATH']}"
    environ = {
        "PATH": path, "HOME": str(work / "out"), "SSL_CERT_FILE": certificate, "AWS_CA_BUNDLE": certificate,
        "AWS_ENDPOINT_URL": "https://127.0.0.1", "S3_ENDPOINT_URL": "https://127.0.0.1",
        "AWS_ACCESS_KEY_ID": servers.USER, "AWS_SECRET_ACCESS_KEY": servers.PASSWORD,
        "AWS_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true",
    }  # fmt: skip

    def timed(command: str, *, is_fresh: bool = True) -> float:
        if is_fresh:
            shutil.rmtree(work / "out", ignore_errors=True)
            (work / "out").mkdir()
        os.sync()
        started_at = time.perf_counter()
        argv = host.command(["sh", "-ec", f"{command}\nsync -f ."])
        done = subprocess.run(argv, env=environ, cwd=work / "out", capture_output=True, check=False)
        if done.returncode:
            raise SystemExit(f"bench_s3: {command} has failed: {done.stderr.decode()}")
        return time.perf_counter() - started_at

    (work / "many").mkdir()
    for number in range(options.files):
        (work / f"many/{number}").write_bytes(os.urandom(options.bytes))
    with (work / "one").open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(options.mib))
    start(stack, host, servers.minio(parts.fetch(parts.MINIO), work), 443)
    timed("s5cmd mb s3://models; s5cmd cp ../many/ s3://models/many/; s5cmd cp ../one s3://models/one")
    timed("megalfs auth new-cluster ../secret")
    chosen = {name: pair for name, pair in ROWS.items() if name.startswith(options.only)}
    rounds = [
        [[timed(each, is_fresh="again" not in name) for each in pair] for name, pair in chosen.items()]
        for _ in range(options.rounds)
    ]
    rows = []
    for name, pairs in zip(chosen, zip(*rounds, strict=True), strict=True):
        theirs, ours = map(statistics.median, zip(*pairs, strict=True))
        rows.append([name, f"{theirs:.2f}", f"{ours:.2f}", f"{ours / theirs:.2f}"])
    return rows


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--files", type=int, default=5000)
    parser.add_argument("--bytes", type=int, default=10_000, help="of each small file")
    parser.add_argument("--only", default="", help="the rows whose names begin with this")
    parser.add_argument("--mib", type=int, default=2048)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if (why := why_not()) is not None:
        raise SystemExit(f"bench_s3: {why}")
    with tempfile.TemporaryDirectory(prefix="bench-s3-") as work, ExitStack() as stack:
        rows = measure(stack, Path(work), options)
    print(f"{machine()}; {options.files} files, {options.mib} MiB; load {os.getloadavg()[0]:.1f}")
    print(table(["work", "plain tool, s", "megalfs, s", "x plain tool"], rows))


if __name__ == "__main__":
    main()
