"""One machine pulls a model from a bucket, a registry and a URL, beside boto3, oras and aria2c -x16, in one run.

    sudo .venv/bin/python bench/bench_catalogs.py [s3] [oci] [https] [members] [--mib 1024] [--shards 4] [--rounds 2]

The link has 1 Gbit/s, and all requests use TLS. MinIO serves the bucket and the URL, and docker-registry the artifact.
The URL is one file of the model's whole size. Times are those of whole processes, as medians of interleaved rounds.
megalfs has its default settings and a new root each time. So it also hashes and syncs the files, which only oras does
in part.

`members` shows what early bytes gain (megalfs/catalogs/early.py): four members pull that one file from the bucket at
the same time, with and without them, on links of `--mbit`. A limit of the rate turns them off, also a huge one.

The programs are those of tests/real/parts.py.
"""

import argparse
import filecmp
import json
import os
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
from common import machine, table, touch_free_memory
from netns import Host, Network, why_not
from real import parts

MIB, MEMBERS = 1 << 20, 4
REGISTRY_PORT = 5000
PUBLIC = {
    "Effect": "Allow",
    "Principal": "*",
    "Action": "s3:GetObject",
    "Resource": "arn:aws:s3:::models/one/*",
}
UPLOAD = f"""
import boto3, glob
client = boto3.client("s3")
client.create_bucket(Bucket="models")
client.put_bucket_policy(Bucket="models", Policy={json.dumps({"Version": "2012-10-17", "Statement": [PUBLIC]})!r})
for path in glob.glob("*/*"):
    client.upload_file(path, "models", path)
"""
# As `aws s3 cp --recursive` does it: one transfer manager for all files, with its ten connections.
DOWNLOAD = """
import boto3, boto3.s3.transfer as transfer
client = boto3.client("s3")
with transfer.create_transfer_manager(client, transfer.TransferConfig()) as manager:
    keys = [each["Key"] for each in client.list_objects_v2(Bucket="models", Prefix="llama/")["Contents"]]
    for future in [manager.download("models", key, key.partition("/")[2]) for key in keys]:
        future.result()
"""


def start(stack: ExitStack, host: Host, argv: list[str], port: int) -> None:
    """Runs a server until the end, and returns once it answers."""
    process = subprocess.Popen(host.command(argv), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)
    asking = [
        "curl",
        "-sk",
        "--retry",
        "30",
        "--retry-all-errors",
        "--retry-delay",
        "1",
        f"https://127.0.0.1:{port}/",
    ]
    subprocess.run(host.command(asking), check=True, stdout=subprocess.DEVNULL)


def timed(host: Host, argv: list[str], environ: dict[str, str], work: Path, model: Path) -> float:
    """Runs a download in an empty directory, and checks its files."""
    for each in (work / "out", work / "home"):
        shutil.rmtree(each, ignore_errors=True)
        each.mkdir()
    os.sync()
    touch_free_memory(work, sum(each.stat().st_size for each in model.iterdir()))
    started_at = time.perf_counter()
    done = subprocess.run(
        host.command(argv), env=environ, cwd=work / "out", capture_output=True, text=True, check=False
    )
    seconds = time.perf_counter() - started_at
    if done.returncode or not all(
        filecmp.cmp(each, work / "out" / each.name, False) for each in model.iterdir()
    ):
        raise SystemExit(f"bench_catalogs: {argv[0]} has failed: {done.stderr}")
    return seconds


def together(hosts: list[Host], environ: dict[str, str], work: Path) -> float:
    """The time until all members of a new cluster have the large file. The first one is also the tracker."""
    with tempfile.TemporaryDirectory(dir=work) as homes, ExitStack() as stack:

        def megalfs(host: Host, *argv: str) -> subprocess.Popen[str]:
            (home := Path(homes, host.name)).mkdir(exist_ok=True)
            command, own = [sys.executable, "-m", "megalfs", "-q", *argv], environ | {"HOME": str(home)}
            process = subprocess.Popen(
                host.command(command), env=own, cwd=home, stdout=subprocess.PIPE, text=True
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        ticket = Path(homes, "ticket")
        ticket.write_text(
            megalfs(hosts[0], "cluster", "init", "--address", f"{hosts[0].address}:7427").communicate()[0]
        )
        megalfs(hosts[0], "--json", "node", "start").stdout.readline()
        for host in hosts[1:]:
            megalfs(host, "cluster", "join", str(ticket)).wait()
        started_at = time.perf_counter()
        codes = [
            each.wait() for each in [megalfs(host, "pull", "s3://models/one/", "-o", "out") for host in hosts]
        ]
        seconds = time.perf_counter() - started_at
        copies = (Path(homes, host.name, "out/model.bin") for host in hosts)
        if any(codes) or not all(filecmp.cmp(work / "served/one/model.bin", each, False) for each in copies):
            raise SystemExit("bench_catalogs: a member has failed")
        return seconds


def measure(stack: ExitStack, work: Path, options: argparse.Namespace) -> list[list[str]]:
    """The table's rows."""
    server, *clients = stack.enter_context(Network(1 + MEMBERS, options.mbit)).hosts
    client = clients[0]
    certificate = str(servers.write_certificate(work, f"IP:{server.address}"))
    environ = {
        "PATH": os.environ["PATH"], "HOME": str(work / "home"), "SSL_CERT_FILE": certificate,
        "AWS_CA_BUNDLE": certificate, "AWS_ENDPOINT_URL": f"https://{server.address}",
        "AWS_ACCESS_KEY_ID": servers.USER, "AWS_SECRET_ACCESS_KEY": servers.PASSWORD,
        "AWS_DEFAULT_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true",
    }  # fmt: skip
    shards, one = work / "served/llama", work / "served/one"
    for directory in (shards, one):
        directory.mkdir(parents=True)
    with (one / "model.bin").open("wb") as whole:
        for number in range(options.shards):
            content = os.urandom(options.mib * MIB // options.shards)
            (shards / f"{number}.bin").write_bytes(content)
            whole.write(content)
    oras, artifact = str(parts.fetch(parts.ORAS) / "oras"), f"{server.address}:{REGISTRY_PORT}/llama:v1"
    start(stack, server, servers.minio(parts.fetch(parts.MINIO), work), 443)
    start(stack, server, servers.registry(parts.fetch(parts.REGISTRY), work, REGISTRY_PORT), REGISTRY_PORT)
    pushing = [oras, "push", artifact, *(each.name for each in shards.iterdir())]
    for argv, cwd in (([sys.executable, "-c", UPLOAD], shards.parent), (pushing, shards)):
        subprocess.run(server.command(argv), env=environ, cwd=cwd, check=True, stdout=subprocess.DEVNULL)
    url = f"https://{server.address}/models/one/model.bin"
    aria2c = [str(parts.fetch(parts.ARIA2) / "aria2c"), "-q", "-x16", "-s16", "--file-allocation=none"]
    cases = {
        "s3": ("s3://models/llama/", shards, "boto3", [sys.executable, "-c", DOWNLOAD]),
        "oci": (f"oci://{artifact}", shards, "oras pull", [oras, "pull", artifact]),
        "https": (url, one, "aria2c -x16", [*aria2c, f"--ca-certificate={certificate}", url]),
    }
    rows = []
    for name in options.cases or [*cases, "members"]:
        if name == "members":
            limits = ({"MEGALFS_LIMIT_DOWN": "1000G"}, {})
            rounds = [
                [together(clients, environ | each, work) for each in limits] for _ in range(options.rounds)
            ]
            theirs, ours = map(statistics.median, zip(*rounds, strict=True))
            rows.append(
                [
                    f"{MEMBERS} members",
                    "without early bytes",
                    f"{theirs:.2f}",
                    f"{ours:.2f}",
                    f"{ours / theirs:.2f}",
                ]
            )
            continue
        target, model, rival, argv = cases[name]
        pull = [str(Path(sys.executable).with_name("megalfs")), "pull", target, "-o", "."]
        subprocess.run(
            client.command([*pull, "--dry-run"]), env=environ, capture_output=True, check=True
        )  # bytecode
        rounds = [
            [timed(client, each, environ, work, model) for each in (argv, pull)]
            for _ in range(options.rounds)
        ]
        theirs, ours = map(statistics.median, zip(*rounds, strict=True))
        rows.append([f"{name}://", rival, f"{theirs:.2f}", f"{ours:.2f}", f"{ours / theirs:.2f}"])
    return rows


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="s3 oci https members")
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--mbit", type=float, default=1000)
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    if (why := why_not()) is not None:
        raise SystemExit(f"bench_catalogs: {why}")
    with tempfile.TemporaryDirectory(prefix="bench-catalogs-") as work, ExitStack() as stack:
        rows = measure(stack, Path(work), options)
    print(f"{machine()}; {options.mib} MiB; load {os.getloadavg()[0]:.1f}")
    print(table(["source", "plain tool", "its s", "megalfs, s", "x plain tool"], rows))


if __name__ == "__main__":
    main()
