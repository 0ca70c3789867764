"""Real nodes on a LAN, and jobs of one process that save a small directory with `megalfs.Checkpoints`."""

import mmap
import shlex
import shutil
import sys

from real import parts

LOGIN = {
    "AWS_ACCESS_KEY_ID": "trainer", "AWS_SECRET_ACCESS_KEY": "a-long-password", "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_ENDPOINT_URL": "http://minio:9000", "AWS_EC2_METADATA_DISABLED": "true",
}  # fmt: skip
JOB = """
import os, pathlib, random, shutil, sys, megalfs
def run(name="run7", wait=20, **options):
    return megalfs.Checkpoints(name, wait=wait, **options)
def files_of(step):
    weights = random.Random(step).randbytes(1_500_000)
    return {"Step.txt": b"%d" % step, "model/weights é.bin": weights, "empty": b"", "same.json": b"{}"}
def save(checkpoints, step, **options):
    directory = pathlib.Path(f"scratch/checkpoint-{step}")
    for path, content in files_of(step).items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(content)
    checkpoints.save(directory, step=step, **options)
    shutil.rmtree(directory)
def restore(checkpoints, to="out", **options):
    if (path := checkpoints.restore(to, **options)) is None:
        return None
    step = int(path.rpartition("-")[2])
    found = {str(each.relative_to(path)): each.read_bytes() for each in pathlib.Path(path).rglob("*") if each.is_file()}
    assert found == files_of(step), "WRONG BYTES"
    return step
"""
HUB_CLIENT = """
import base64, json, random, urllib.request
def call(path, body=None, kind="application/json"):
    request = urllib.request.Request(f"http://127.0.0.1:7427{path}", body, {"Content-Type": kind})
    try:
        return urllib.request.urlopen(request).read()
    except urllib.error.HTTPError as error:
        raise SystemExit(f"{path}: {error.code} {error.read()}")
def content(number):
    return random.Random(number).randbytes(200_000)
def upload(number, repo="acme/m"):
    file = {"path": "w.dat", "encoding": "base64", "content": base64.b64encode(content(number)).decode()}
    lines = [{"key": "header", "value": {"summary": f"upload {number}"}}, {"key": "file", "value": file}]
    body = "\\n".join(map(json.dumps, lines)).encode()
    return json.loads(call(f"/api/models/{repo}/commit/main", body, "application/x-ndjson"))["commitOid"]
def check(revision, number, repo="acme/m"):
    assert call(f"/{repo}/resolve/{revision}/w.dat") == content(number), "WRONG BYTES"
"""
HUB = {"MEGALFS_HUB_OWNERS": "acme", "MEGALFS_HUB_UPSTREAM": ""}


def hub_client(code):
    return f"{sys.executable} -c {shlex.quote(HUB_CLIENT + code)}"


def upload(machine, number, repo="acme/m"):
    """Returns the commit."""
    return machine.ok(hub_client(f"print(upload({number}, {repo!r}))")).out.strip()


def load(machine, numbers):
    """Compares the file of each revision with that of the upload of its number."""
    machine.ok(hub_client(f"for each in {numbers!r}.items(): check(*each)"))


def destroy(machine):
    machine.close()
    shutil.rmtree(machine.home / ".megalfs")


def job(code):
    return f"{sys.executable} -c {shlex.quote(JOB + code)}"


def start_node(machine):
    return machine.start("megalfs node start", until="serving")


def start_cluster(lan, *names, **environ):
    """The first machine is the tracker."""
    ticket = lan[names[0]].ok("megalfs cluster init").out
    for name in names:
        lan[name].environ |= {"MEGALFS_DISCOVER": "false", **environ}
        assert lan[name].run("megalfs cluster join -", stdin=ticket.encode()).code == 0
        start_node(lan[name])
    return ticket


def start_minio(lan):
    """Starts S3 with the bucket `runs`, and returns `LOGIN`."""
    root = {
        "MINIO_ROOT_USER": LOGIN["AWS_ACCESS_KEY_ID"],
        "MINIO_ROOT_PASSWORD": LOGIN["AWS_SECRET_ACCESS_KEY"],
    }
    minio = lan.make("minio", environ=root | {"MINIO_UPDATE": "off"})
    (minio.home / "data/runs").mkdir(parents=True)
    minio.start(f"{parts.need(parts.MINIO)}/minio server data", until="API:")
    return LOGIN


def stored(machine):
    return [
        each for each in machine.home.glob(".megalfs/models/.checkpoints/*/*/[0-9a-z]*") if each.is_file()
    ]


def steps(*machines):
    """The step of each copy of `Step.txt`."""
    small = (each.read_bytes() for machine in machines for each in stored(machine) if each.stat().st_size < 9)
    return sorted(int(each) for each in small if each.isdigit())


def weights(machine):
    return [each for each in stored(machine) if each.stat().st_size > 1_000_000]


def rot(path):
    """Changes a byte. On tmpfs that changes no time of the file, as with a failing disk."""
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as content:
        content[len(content) // 3] ^= 0x40
