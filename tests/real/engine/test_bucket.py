"""A cluster starts from a bucket on a real S3 server, after the node that filled it is gone."""

import hashlib
import json
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random

import boto3
import pytest
from processes import Megalfs, ask, free_port, wait_until
from s3_server import KEYS, s3

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.web.s3 import Bucket
from megalfs.errors import IntegrityError

__all__ = ["s3"]

URL = "s3://models/team"
SIZE = 12_000_000
ARGUMENTS = {name.lower(): value for name, value in KEYS.items()}


def write_model(directory: Path, version: int) -> None:
    (directory / "sub").mkdir(parents=True, exist_ok=True)
    (directory / "weights.bin").write_bytes(Random(0).randbytes(SIZE) + b"v%d" % version)
    (directory / "sub" / "config.json").write_text(f"{version}")
    (directory / "empty").touch()


def received_of_origins(node_address: str) -> int:
    lines = ask(node_address, "/metrics").body.decode().splitlines()
    return sum(int(line.split()[-1]) for line in lines if 'received_bytes_total{source="origin"}' in line)


def test_a_cluster_starts_from_a_bucket(new_node: Callable[[str], Megalfs], s3: str) -> None:
    store, head, gpus = new_node("store"), new_node("head"), [new_node(f"gpu{i}") for i in range(3)]
    for each in (store, *gpus):
        each.environ |= KEYS | {"AWS_ENDPOINT_URL": s3}
    write_model(store.directory / "m", 1)
    assert "sent 4 files" in store.ok("publish", "m", "--name", "m", "--to", f"{URL}/").err
    assert "had all of it" in store.ok("publish", "m", "--name", "m", "--to", URL).err
    head.ok("auth", "new-cluster", "secret")
    for each in (head, *gpus):
        each.environ["MEGALFS_CLUSTER_SECRET"] = str(head.directory / "secret")
    tracker = head.serve("tracker")
    nodes = []
    for gpu in gpus[1:]:  # a node reads the bucket until the tracker answers, which may take seconds
        gpu.environ["MEGALFS_LIMIT_DOWN_ORIGIN"] = "500K"
    for gpu in gpus:
        gpu.environ |= {
            "MEGALFS_TRACKERS": f"http://{tracker.address}", "MEGALFS_ORIGINS": f"{URL}/", "MEGALFS_KEEP": "m",
            "MEGALFS_TRUSTED_KEYS": store.ok("auth", "show").out.split()[0],
        }  # fmt: skip
        nodes.append(gpu.serve("node", "start", "--addr", "127.0.0.1:0"))
    for gpu in gpus:
        path = Path(gpu.ok("keep", "m").out.strip())
        assert (path / "weights.bin").read_bytes() == (store.directory / "m" / "weights.bin").read_bytes()
        assert (path / "empty").stat().st_size == 0
    assert sum(received_of_origins(node.address) for node in nodes) < 2 * SIZE, "they feed each other"

    write_model(store.directory / "m", 2)
    store.ok("publish", "m", "--name", "m", "--to", URL)
    gpus[0].ok("keep", "m")  # looks at once
    for gpu in gpus:
        config = gpu.root / "models" / "m" / "sub" / "config.json"
        wait_until(lambda config=config: config.read_text() == "2", "the others learn of it from the tracker")
    store.ok("unpublish", "m", "--to", URL)
    wait_until(lambda: "withdrawn" in gpus[0].ok("keep", "m").err, "the bucket has the withdrawal")
    assert not any(each["held"] for each in store.ok("ls", "--json").records), (
        "its directory is unpublished too"
    )


def test_a_bucket_that_others_filled(megalfs: Megalfs, s3: str) -> None:
    """Files under their names, as `aws s3 sync` leaves them; and a bucket that denies all access."""
    data = Random(1).randbytes(200_000)
    client = boto3.client("s3", endpoint_url=s3, region_name="us-east-1", **ARGUMENTS)
    client.put_object(Bucket="models", Key="team/model.bin", Body=data)
    link = f"megalfs:{hashlib.sha256(data).hexdigest()},name=model.bin"
    megalfs.environ |= {"AWS_ENDPOINT_URL": s3, "AWS_EC2_METADATA_DISABLED": "true"}
    public = ask(
        s3.removeprefix("http://"),
        "/models/all/model.bin",
        {"x-amz-acl": "public-read"},
        method="PUT",
        body=data,
    )
    assert public.status == 200
    megalfs.ok("pull", link, "--origin", "s3://models/all", "-o", "public.bin")
    assert (megalfs.directory / "public.bin").read_bytes() == data
    megalfs.ok("rm", "public.bin")
    refused = megalfs.run("pull", link, "--origin", URL)
    assert refused.code == 7
    assert "AWS_ACCESS_KEY_ID" in refused.err
    megalfs.environ |= KEYS
    megalfs.ok("pull", link, "--origin", URL)
    assert (megalfs.directory / "model.bin").read_bytes() == data


def test_a_directory_that_others_copied_to_a_bucket(new_node: Callable[[str], Megalfs], s3: str) -> None:
    store, gpu = new_node("store"), new_node("gpu")
    (store.directory / "m" / "sub").mkdir(parents=True)
    (store.directory / "m" / "sub" / "weights.bin").write_bytes(data := Random(2).randbytes(SIZE))
    client = boto3.client("s3", endpoint_url=s3, region_name="us-east-1", **ARGUMENTS)
    client.put_object(Bucket="models", Key="team/sub/weights.bin", Body=data)
    gpu.environ |= KEYS | {"AWS_ENDPOINT_URL": s3}
    link = store.serve("seed", "m", "--limit-up", "300K").link
    assert gpu.ok("pull", link, "--origin", URL, "--json").records[-1]["bytes_origin"] > SIZE / 2
    assert (gpu.directory / "m" / "sub" / "weights.bin").read_bytes() == data


def test_many_small_files_are_one_object_each(new_node: Callable[[str], Megalfs], s3: str) -> None:
    store, gpu = new_node("store"), new_node("gpu")
    for each in (store, gpu):
        each.environ |= KEYS | {"AWS_ENDPOINT_URL": s3}
    (store.directory / "m").mkdir()
    files = {f"f{n}": Random(n).randbytes(1600 * n) for n in range(40)}
    for name, content in files.items():
        (store.directory / "m" / name).write_bytes(content)
    assert "sent 41 files" in store.ok("publish", "m", "--name", "m", "--to", URL).err
    assert "had all of it" in store.ok("publish", "m", "--name", "m", "--to", URL).err
    client = boto3.client("s3", endpoint_url=s3, region_name="us-east-1", **ARGUMENTS)
    assert client.list_objects_v2(Bucket="models")["KeyCount"] == 42  # with the tree and the name
    gpu.ok("pull", "m", "--key", store.ok("auth", "show").out.split()[0], "--origin", URL)
    assert all((gpu.directory / "m" / name).read_bytes() == content for name, content in files.items())


def test_an_unreachable_endpoint_is_reported(megalfs: Megalfs) -> None:
    endpoint = f"http://127.0.0.1:{free_port()}"
    megalfs.environ |= KEYS | {"AWS_ENDPOINT_URL": endpoint}
    key = megalfs.ok("auth", "init").out.split()[0]
    assert f"cannot reach {endpoint}" in megalfs.run("pull", "m", "--key", key, "--origin", URL).err


def test_an_upload_with_wrong_bytes_leaves_no_object(
    s3: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (KEYS | {"AWS_ENDPOINT_URL": s3}).items():
        monkeypatch.setenv(name, value)
    bucket = Bucket(URL)
    (tmp_path / "file").write_bytes(bytes(20_000_000))
    oid = Oid.parse(hashlib.sha256(b"something else").hexdigest())
    with pytest.raises(IntegrityError):
        bucket.put(oid, 20_000_000, tmp_path / "file", b"", reached=lambda _: None)
    assert bucket.size_of(str(oid)) is None


class Instance(BaseHTTPRequestHandler):
    """Stands in for the EC2 metadata service, following the documentation of IMDSv2."""

    def do_PUT(self) -> None:
        self.answer("token")

    def do_GET(self) -> None:
        role = {
            "AccessKeyId": "testing",
            "SecretAccessKey": "testing",
            "Token": "t",
            "Expiration": "2099-01-01T00:00:00Z",
        }
        self.answer(json.dumps(role) if self.path.endswith("/reader") else "reader")

    def answer(self, text: str) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        """Logs nothing."""


def test_an_instance_role_grants_access_to_the_bucket(megalfs: Megalfs, s3: str) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), Instance) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        endpoint = f"http://127.0.0.1:{server.server_port}"
        megalfs.environ |= {"AWS_ENDPOINT_URL": s3, "AWS_EC2_METADATA_SERVICE_ENDPOINT": endpoint}
        megalfs.environ["AWS_METADATA_SERVICE_TIMEOUT"] = "60"  # by default it is asked once, for a second
        (megalfs.directory / "file").write_bytes(b"some bytes")
        megalfs.ok("publish", "file", "--to", URL)
        server.shutdown()
