"""One server on loopback that stands in for a bucket, a web server or a registry. It counts the bytes of files.

It follows ListObjectsV2 and GetObject in Amazon's API reference, RFC 9110, and the OCI distribution specification.
`real/catalogs` runs MinIO and docker-registry instead. Each `Source` puts models there, for the tests of all schemes.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, quote, unquote, urlsplit

from certificates import write_certificate
from stand_in_hub import OWNER, StandInHub

USER, PASSWORD = "tester", "testpass1"
LOGIN = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
BLOCK_BYTES = 64 << 10
PAGE_KEYS = 3
OLD, NOW = "2020-01-01T00:00:00.000Z", "2999-01-01T00:00:00.000Z"


@dataclass(frozen=True)
class Stored:
    """A file at a path of the server. Without an ETag, it has none."""

    content: bytes
    etag: str
    kind: str = "application/octet-stream"


@dataclass
class StandIn:
    """A user without the login may list the bucket and read manifests, but not read a file."""

    files: dict[str, Stored] = field(default_factory=dict)
    bytes_sent: int = 0
    before_block: Callable[[int], None] = lambda _: None  # with its offset; it may block
    modified: str = OLD
    needs_login: bool = True
    has_ranges: bool = True
    obeys_if_match: bool = True
    host: str = ""
    lock: threading.Lock = field(default_factory=threading.Lock)

    def put(self, path: str, content: bytes) -> None:
        self.files[path] = Stored(content, f'"{hashlib.md5(content, usedforsecurity=False).hexdigest()}"')

    @contextmanager
    def running(self, tls: ssl.SSLContext | None = None) -> Iterator[StandIn]:
        with _Server(("127.0.0.1", 0), type("Handler", (_Handler,), {"owner": self})) as server:
            if tls is not None:
                server.socket = tls.wrap_socket(
                    server.socket, server_side=True, do_handshake_on_connect=False
                )
            self.host = f"127.0.0.1:{server.server_port}"
            threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
            try:
                yield self
            finally:
                server.shutdown()


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, *_: object) -> None:
        """Clients hang up at any time."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    owner: StandIn

    def log_message(self, *_: object) -> None:
        pass

    def handle(self) -> None:
        if (
            not isinstance(self.request, ssl.SSLSocket) and self.rfile.peek(1)[:1] == b"\x16"
        ):  # a hello of TLS
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
        else:
            super().handle()

    def do_GET(self) -> None:
        parts = urlsplit(self.path)
        path, query = unquote(parts.path), {name: each[0] for name, each in parse_qs(parts.query).items()}
        proof = self.headers.get("Authorization", "") + query.get("X-Amz-Credential", "")
        is_known = proof == f"Basic {LOGIN}" or f"{USER}/" in proof or query.get("AWSAccessKeyId") == USER
        file = self.owner.files.get(path)
        if "list-type" in query:
            self._list(f"{path}/", query.get("prefix", ""), int(query.get("continuation-token", 0)))
        elif self.owner.needs_login and not (is_known or "/manifests/" in path):
            self._send(401, {"WWW-Authenticate": 'Basic realm="test"'})
        elif file is None:
            self._send(404)
        elif self.owner.obeys_if_match and self.headers.get("If-Match", file.etag) != file.etag:
            self._send(412)
        else:
            self._send_file(file)

    do_HEAD = do_GET  # noqa: N815

    def _list(self, bucket: str, prefix: str, first: int) -> None:
        files = dict(self.owner.files)
        keys = sorted(path.removeprefix(bucket) for path in files if path.startswith(bucket + prefix))
        text = "".join(
            f"<Contents><Key>{quote(key)}</Key><ETag>{files[bucket + key].etag}</ETag>"
            f"<Size>{len(files[bucket + key].content)}</Size>"
            f"<LastModified>{self.owner.modified}</LastModified></Contents>"
            for key in keys[first : first + PAGE_KEYS]
        )
        if first + PAGE_KEYS < len(keys):
            text += f"<IsTruncated>true</IsTruncated><NextContinuationToken>{first + PAGE_KEYS}</NextContinuationToken>"
        self._send(
            200, {}, f"<ListBucketResult><EncodingType>url</EncodingType>{text}</ListBucketResult>".encode()
        )

    def _send(self, status: int, headers: Mapping[str, str] | None = None, body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(body))} | dict(headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def _send_file(self, file: Stored) -> None:
        size, owner = len(file.content), self.owner
        first, stop = 0, size
        headers = {"Content-Type": file.kind} | ({"ETag": file.etag} if file.etag else {})
        if found := owner.has_ranges and re.match(r"bytes=(\d+)-(\d*)$", self.headers.get("Range", "")):
            first, stop = int(found[1]), min(size, int(found[2] or size) + 1)
            if first >= size:
                self._send(416, {"Content-Range": f"bytes */{size}"})
                return
            headers["Content-Range"] = f"bytes {first}-{stop - 1}/{size}"
        self._send(206 if found else 200, headers | {"Content-Length": str(stop - first)})
        for offset in range(first, stop, BLOCK_BYTES) if self.command == "GET" else ():
            if stop - first > BLOCK_BYTES:
                owner.before_block(offset)
            block = file.content[offset : min(stop, offset + BLOCK_BYTES)]
            with owner.lock:
                owner.bytes_sent += len(block)
            self.wfile.write(block)


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


@dataclass(frozen=True)
class Model:
    """The TARGETs of a model, and the files that `-o DIRECTORY/` then has."""

    targets: list[str]
    files: dict[str, bytes]


class Source:
    """A bucket, and the base of the other sources. `login` and `other_login` are variables of the environment."""

    is_directory = True  # one address stands for all files

    def __init__(self, server: StandIn, directory: Path) -> None:
        self.server = server
        self.directory = directory
        self.prefix = "s3://models"
        self.other_login = {
            "AWS_ENDPOINT_URL": f"http://{server.host}", "AWS_ACCESS_KEY_ID": "other",
            "AWS_SECRET_ACCESS_KEY": PASSWORD,
            "AWS_EC2_METADATA_DISABLED": "true", "AWS_DEFAULT_REGION": "us-east-1",
        }  # fmt: skip
        self.login = self.other_login | {"AWS_ACCESS_KEY_ID": USER}

    def put(self, files: Mapping[str, bytes]) -> Model:
        """Replaces the model."""
        self._put_below("/models/llama/", files)
        return Model(["s3://models/llama/"], dict(files))

    def _put_below(self, prefix: str, files: Mapping[str, bytes]) -> None:
        new = StandIn()
        for path, content in files.items():
            new.put(prefix + path, content)
        self.server.files = new.files


class Urls(Source):
    is_directory = False

    def __init__(self, server: StandIn, directory: Path) -> None:
        super().__init__(server, directory)
        (directory / "netrc").write_text(f"machine 127.0.0.1 login {USER} password {PASSWORD}\n")
        self.prefix = f"https://{server.host}/llama"
        self.other_login = {"SSL_CERT_FILE": str(directory / "cert.pem")}
        self.login = self.other_login | {"NETRC": str(directory / "netrc")}

    def put(self, files: Mapping[str, bytes]) -> Model:
        self._put_below("/llama/", files)
        return Model([f"{self.prefix}/{quote(path)}" for path in files], dict(files))


class UrlsWithHashes(Urls):
    def put(self, files: Mapping[str, bytes]) -> Model:
        model = super().put(files)
        hashes = (digest(each).replace(":", "=") for each in files.values())
        return Model([f"{url}#{each}" for url, each in zip(model.targets, hashes, strict=True)], model.files)


class Registry(Source):
    def __init__(self, server: StandIn, directory: Path) -> None:
        super().__init__(server, directory)
        (directory / "config.json").write_text(json.dumps({"auths": {server.host: {"auth": LOGIN}}}))
        self.prefix = f"oci://{server.host}/team"
        self.login, self.other_login = {"DOCKER_CONFIG": str(directory)}, {}

    def layer(self, content: bytes, kind: str, notes: Mapping[str, str] | None = None) -> dict[str, object]:
        """Stores a blob."""
        self.server.put(f"/v2/team/llama/blobs/{digest(content)}", content)
        return {"mediaType": kind, "digest": digest(content), "size": len(content), "annotations": notes}

    def tag(self, **fields: object) -> bytes:
        """Stores a manifest."""
        manifest = json.dumps({"schemaVersion": 2, **fields}).encode()
        for name in ("v1", digest(manifest)):
            self.server.put(f"/v2/team/llama/manifests/{name}", manifest)
        return manifest

    def put(self, files: Mapping[str, bytes]) -> Model:
        kind, title = (
            "application/vnd.oci.image.layer.v1.tar",
            "org.opencontainers.image.title",
        )  # as oras has them
        self.tag(layers=[self.layer(content, kind, {title: path}) for path, content in files.items()])
        return Model([f"{self.prefix}/llama:v1"], dict(files))


class Ollama(Registry):
    is_directory = False

    def put(self, files: Mapping[str, bytes]) -> Model:
        self.prefix = f"ollama://{self.server.host}/team"
        manifest = self.tag(
            config=self.layer(b"{}", "application/vnd.docker.container.image.v1+json"),
            layers=[self.layer(each, "application/vnd.ollama.image.model") for each in files.values()],
        )
        blobs = {f"blobs/{digest(each).replace(':', '-')}": each for each in (b"{}", *files.values())}
        return Model(
            [f"{self.prefix}/llama:v1"], blobs | {f"manifests/{self.server.host}/team/llama/v1": manifest}
        )


class XetV2(Source):
    def __init__(self, hub: StandInHub) -> None:
        self.server = self.hub = hub  # type: ignore[assignment]  # it has the same counter and hook
        self.prefix = "s3://none"
        self.other_login = {
            "MEGALFS_HUB_UPSTREAM": hub.url, "HF_ENDPOINT": hub.url, "HF_HUB_DISABLE_UPDATE_CHECK": "1",
        }  # fmt: skip
        self.login = self.other_login | {"HF_TOKEN": OWNER}

    def put(self, files: Mapping[str, bytes]) -> Model:
        before = self.hub.repositories.get("models/acme/llama")
        added = StandInHub().add("acme/llama", files, is_gated=True)
        added.files = {path: replace(file, is_xet_v2=True) for path, file in added.files.items()}
        self.hub.repositories["models/acme/llama"] = replace(added, parent=before)
        return Model(["hf://acme/llama"], dict(files))


SOURCES = {"s3": Source, "https": Urls, "sha256": UrlsWithHashes, "oci": Registry, "ollama": Ollama}
SCHEMES = [*SOURCES, "xet"]


@contextmanager
def open_source(scheme: str, directory: Path) -> Iterator[Source]:
    """A running source without a model. `directory` gets its logins."""
    directory.mkdir()
    if scheme == "xet":
        with StandInHub().running() as hub:
            yield XetV2(hub)
        return
    tls = None
    if issubclass(SOURCES[scheme], Urls):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*write_certificate(directory))
    with StandIn().running(tls) as server:
        yield SOURCES[scheme](server, directory)


def files_in(directory: Path) -> dict[str, bytes]:
    """All files, also hidden ones, except the notes that a pull from the Hub leaves."""
    found = {}
    for path in directory.rglob("*"):
        with suppress(IsADirectoryError):
            found[path.relative_to(directory).as_posix()] = path.read_bytes()
    return {path: content for path, content in found.items() if not path.startswith(".cache/")}
