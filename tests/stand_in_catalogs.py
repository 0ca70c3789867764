"""One server on loopback that stands in for a bucket, a web server or a registry. It counts the bytes of files.

It follows ListObjectsV2 and GetObject in Amazon's API reference, Objects: list and get in the JSON API of Cloud
Storage, List Blobs and Get Blob of Azure, RFC 9110, and the OCI distribution specification.
`real/catalogs` runs real servers and emulators instead. Each `Source` puts models there, for the tests of all schemes.
"""

import base64
import hashlib
import json
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from html import escape
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, quote, unquote, urlsplit

from certificates import write_certificate
from stand_in_hub import OWNER, StandInHub

USER, PASSWORD = "tester", "testpass1"
LOGIN = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
BLOCK_BYTES = 64 << 10
PAGE_KEYS = 3
CHALLENGE = {"WWW-Authenticate": 'Basic realm="test"'}
OLD, NOW = "2020-01-01T00:00:00.000Z", "2999-01-01T00:00:00.000Z"


@dataclass(frozen=True)
class Stored:
    """A file at a path of the server. Without an ETag, it has none."""

    content: bytes
    etag: str
    kind: str = "application/octet-stream"
    headers: Mapping[str, str] = field(default_factory=dict)
    unpacked: bytes | None = (
        None  # sent instead, as in "Transcoding of gzip-compressed files" of Cloud Storage
    )

    @property
    def generation(self) -> str:
        return str(int(hashlib.sha256(self.content).hexdigest()[:12], 16))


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
    refuse: Callable[[str, Mapping[str, str]], tuple[int, bytes] | None] = lambda *_: (
        None
    )  # by URL and headers
    vary: Callable[[str], str] = lambda etag: etag  # the ETag of one answer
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
        self.request.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BLOCK_BYTES)  # these bytes count as sent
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
        is_known = proof in {f"Basic {LOGIN}", f"Bearer {USER}"} or f"{USER}/" in proof
        is_known |= USER in {query.get("AWSAccessKeyId"), query.get("sig")}
        google = re.match(r"(/download)?/storage/v1/b/(\w+)/o(/.*)?", path)
        file = self.owner.files.get(f"/{google[2]}{google[3]}" if google else path.removeprefix("/account"))
        if (refusal := self.owner.refuse(self.path, self.headers)) is not None:
            self._send(refusal[0], CHALLENGE if refusal[0] == 401 else {}, refusal[1])
        elif "list-type" in query:
            self._list(f"{path}/", query.get("prefix", ""), int(query.get("continuation-token", 0)))
        elif query.get("comp") == "list":
            self._list_azure(query.get("prefix", ""), int(query.get("marker", 0)))
        elif google and not google[3]:
            self._list_google(query.get("prefix", ""), int(query.get("pageToken", 0)))
        elif self.owner.needs_login and not (is_known or "/manifests/" in path):
            self._send(401, CHALLENGE)
        elif file is None:
            self._send(404)
        elif google and not google[1]:
            self._send(200, {}, json.dumps(self._google_object(google[3][1:], file)).encode())
        elif query.get("ifGenerationMatch", file.generation) != file.generation:
            self._send(412)
        else:
            file = replace(file, etag=self.owner.vary(file.etag))
            is_other = self.owner.obeys_if_match and self.headers.get("If-Match", file.etag) != file.etag
            self._send(412) if is_other else self._send_file(file)

    do_HEAD = do_GET  # noqa: N815

    def do_POST(self) -> None:
        """Gives a token for a service account, as in Google's "Using OAuth 2.0 for Server to Server Applications"."""
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        token = json.dumps({"access_token": USER, "expires_in": 3600}).encode()
        self.command = "GET"  # so that the answer has a body
        self._send(200 if "assertion" in form else 400, {}, token)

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

    def _page(self, prefix: str, first: int) -> tuple[list[tuple[str, Stored]], str]:
        """Some objects of the bucket `models`, and the token of the next page."""
        files = sorted(each for each in self.owner.files.items() if each[0].startswith(f"/models/{prefix}"))
        page = [(path.removeprefix("/models/"), file) for path, file in files[first : first + PAGE_KEYS]]
        return page, str(first + PAGE_KEYS) if first + PAGE_KEYS < len(files) else ""

    def _google_object(self, key: str, file: Stored) -> dict[str, str]:
        size, created = str(len(file.content)), self.owner.modified
        return {"name": key, "size": size, "generation": file.generation, "timeCreated": created}

    def _list_google(self, prefix: str, first: int) -> None:
        page, token = self._page(prefix, first)
        answer = {"items": [self._google_object(*each) for each in page]} | (
            {"nextPageToken": token} if token else {}
        )
        self._send(200, {}, json.dumps(answer).encode())

    def _list_azure(self, prefix: str, first: int) -> None:
        page, token = self._page(prefix, first)
        blobs = "".join(
            f"<Blob><Name>{escape(key)}</Name><Properties><Last-Modified>Wed, 01 Jan 2020 00:00:00 GMT</Last-Modified>"
            f"<Etag>{file.etag[1:-1]}</Etag><Content-Length>{len(file.content)}</Content-Length>"
            "<BlobType>BlockBlob</BlobType></Properties></Blob>"
            for key, file in page
        )
        text = f'<EnumerationResults ServiceEndpoint="/" ContainerName="models"><Prefix>{escape(prefix)}</Prefix>'
        text += f"<Blobs>{blobs}</Blobs><NextMarker>{token}</NextMarker></EnumerationResults>"
        self._send(200, {"Content-Type": "application/xml"}, text.encode())

    def _send(self, status: int, headers: Mapping[str, str] | None = None, body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(body))} | dict(headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def _send_file(self, file: Stored) -> None:
        if file.unpacked is not None:
            self.wfile.write(
                b"HTTP/1.1 200 OK\r\nx-goog-stored-content-encoding: gzip\r\nTransfer-Encoding: chunked\r\n"
                b"ETag: W/%s\r\n\r\n%x\r\n%s\r\n0\r\n\r\n"
                % (file.etag.encode(), len(file.unpacked), file.unpacked)
            )
            return
        size, owner = len(file.content), self.owner
        first, stop = 0, size
        headers = {"Content-Type": file.kind, **file.headers} | ({"ETag": file.etag} if file.etag else {})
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

    unread_bytes = 0  # of each large file, in the buffers of a first answer that is given up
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
        return Model([f"{self.prefix}/llama/"], dict(files))

    def _put_below(self, prefix: str, files: Mapping[str, bytes]) -> None:
        new = StandIn()
        for path, content in files.items():
            new.put(prefix + path, content)
        self.server.files = new.files


class GoogleBucket(Source):
    def __init__(self, server: StandIn, directory: Path) -> None:
        super().__init__(server, directory)
        self.prefix = "gs://models"
        self.other_login = {"STORAGE_EMULATOR_HOST": f"http://{server.host}", "NO_GCE_CHECK": "true"}
        self.login = self.other_login | {"CLOUDSDK_AUTH_ACCESS_TOKEN": USER}


class AzureContainer(Source):
    def __init__(self, server: StandIn, directory: Path) -> None:
        super().__init__(server, directory)
        self.prefix = "az://models"
        self.other_login = {
            "AZURE_STORAGE_SERVICE_ENDPOINT": f"http://{server.host}/account",
            "AZURE_STORAGE_SAS_TOKEN": "sv=2021-08-06&sig=other",
        }
        self.login = self.other_login | {"AZURE_STORAGE_SAS_TOKEN": f"sv=2021-08-06&sig={USER}"}


class Urls(Source):
    unread_bytes = 700_000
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
        hub.unhooked_bytes_max = BLOCK_BYTES  # a sample, whose place is random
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
SOURCES |= {"gs": GoogleBucket, "az": AzureContainer}
SCHEMES = ["s3", "oci"]  # one with hashes and one without; `real/catalogs` runs the others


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
    """All files, also hidden ones, except the notes of a pull from the Hub, and a kept version's manifests."""
    found = {}
    for path in directory.rglob("*"):
        with suppress(IsADirectoryError):
            found[path.relative_to(directory).as_posix()] = path.read_bytes()
    return {
        path: content
        for path, content in found.items()
        if not (path.startswith(".cache/") or path.endswith(".megalfs-manifest"))
    }
