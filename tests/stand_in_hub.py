"""A stand-in for huggingface.co on loopback: the routes that its clients use, with every byte counted.

Large files are redirected to a "CDN" under another host name by a signed URL, small ones by a relative redirect, as the
real one does it.
"""

import hashlib
import json
import re
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from urllib.parse import parse_qs, quote, unquote, urlsplit

from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.safetensors import write_header
from megalfs.engine.net import reach
from megalfs.engine.net.limiter import RateLimiter

LARGE = (".safetensors", ".bin", ".gguf")
OLLAMA_TEMPLATE = b"Q: {{ .Prompt }}"
OWNER, READER = "hf_owner", "hf_reader"
"""Tokens: the owner may read everything, and the reader may read gated repositories."""
BLOCK_BYTES = 64 << 10


@dataclass(frozen=True)
class StoredFile:
    """A file of a repository, with the names that the Hub gives to its content."""

    content: bytes
    is_large: bool
    missing: int = 0  # bytes added to its reported size
    git_hash: str = "sha1"
    is_xet_v2: bool = False  # a large file then has no SHA-256. Its ETag here is a guess

    @property
    def size(self) -> int:
        return len(self.content) + self.missing

    @cached_property
    def oid(self) -> str:
        return hashlib.sha256(self.content).hexdigest()

    @cached_property
    def git_id(self) -> str:
        blob = self.xet.encode() if self.is_large and self.is_xet_v2 else self.content
        return hashlib.new(self.git_hash, b"blob %d\0" % len(blob) + blob).hexdigest()

    @property
    def etag(self) -> str:
        return (self.xet if self.is_xet_v2 else self.oid) if self.is_large else self.git_id

    @property
    def xet(self) -> str:
        return hashlib.sha256(b"xet" + self.oid.encode()).hexdigest()

    def entry(self, path: str, *, is_masked: bool = False) -> dict[str, object]:
        """Its line in the list of a tree.

        Args:
            is_masked: hashes are asterisks, as for a gated repository; see `is_valid_tree_entries` in huggingface_hub.
        """
        found: dict[str, object] = {
            "type": "file",
            "oid": self.git_id,
            "size": self.size,
            "path": path,
        }
        if self.is_large:
            oid, xet = ("*" * 64,) * 2 if is_masked else (self.oid, self.xet)
            lfs = {"oid": oid, "size": self.size, "pointerSize": 134}
            found |= {"xetHash": xet} if self.is_xet_v2 else {"lfs": lfs, "xetHash": xet}
        return found


@dataclass
class Repository:
    """Its files, and who may read them."""

    files: dict[str, StoredFile]
    is_private: bool = False
    is_gated: bool = False
    parent: Repository | None = None  # an earlier commit that can still be read

    @property
    def history(self) -> list[Repository]:
        return [self, *(self.parent.history if self.parent else ())]

    @property
    def commit(self) -> str:
        text = json.dumps([(path, file.git_id) for path, file in sorted(self.files.items())])
        git_hash = next((file.git_hash for file in self.files.values()), "sha1")
        return hashlib.new(git_hash, text.encode()).hexdigest()

    def large_file(self, oid: str) -> StoredFile | None:
        return next((file for file in self.files.values() if file.oid == oid), None)


class DataSet(Repository):
    """A repository that never changes, so that a request costs the same however many files it has."""

    commit = cached_property(Repository.commit.fget)

    @cached_property
    def _by_oid(self) -> dict[str, StoredFile]:
        return {file.oid: file for file in self.files.values()}

    def large_file(self, oid: str) -> StoredFile | None:
        return self._by_oid.get(oid)


@dataclass
class StandInHub:
    """Repositories by `kind/org/name`, what was asked, and how many bytes of files were sent."""

    repositories: dict[str, Repository] = field(default_factory=dict)
    limiter: RateLimiter = field(default_factory=lambda: RateLimiter(None))  # of all connections together
    page: int = 1000  # entries of one answer
    requests: list[tuple[str, str, str]] = field(default_factory=list)  # method, path, token
    bytes_sent: int = 0
    host: str = "127.0.0.1"
    cdn: str = "localhost"
    storage: str = ""  # where large files are, if not at the CDN
    port: int = 0
    prefix: str = ""  # of its paths, as a mirror has one
    refuses: int = 0  # number of requests to refuse
    refusal: int | None = 429  # the status; None closes the connection without a response
    refuses_below: str = "/"  # only these paths are refused
    hangs: bool = False  # a refused request gets no response, and its connection stays open
    spares_tokens: bool = False  # only requests without a token are refused
    limit_headers: dict[str, str] = field(default_factory=lambda: {"RateLimit": '"api";r=0;t=2'})
    # Called with the offset of each block of a file. It may block, or raise OSError to break the connection.
    before_block: Callable[[int], None] = lambda _: None
    unhooked_bytes_max: int = 0  # such a short answer does not call `before_block`
    # Its CDN answers 400 to a request for more bytes. See huggingface/xet-core, issues 238 and 592.
    answer_bytes_max: int = 50 * 10**9
    flips: int | None = None  # the byte at this offset of large files is corrupted once
    is_down: bool = False
    logins: int = 0  # the number of the one valid browser login, which is the owner's
    stage: str = "RUNNING"  # of all jobs and Spaces
    streams: int = 0  # the number of open event streams
    tls: ssl.SSLContext | None = None
    round_trip_s: float = 0.0  # each request waits this long, and so does each handshake of TCP or TLS
    connections: list[socket.socket] = field(default_factory=list)
    lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.host}:{self.port}{self.prefix}"

    @property
    def scheme(self) -> str:
        return "https" if self.tls else "http"

    def add(
        self, name: str, files: Mapping[str, bytes], *, is_private: bool = False, is_gated: bool = False
    ) -> Repository:
        """Makes a repository, or puts a new commit in its place."""
        stored = {path: StoredFile(content, path.endswith(LARGE)) for path, content in files.items()}
        name = name if name.count("/") > 1 else f"models/{name}"
        self.repositories[name] = Repository(stored, is_private, is_gated)
        return self.repositories[name]

    def add_data_set(self, name: str, count: int, size: int, suffix: str = ".bin") -> Repository:
        """Makes a repository of many random files in one directory."""
        random = Random(count)
        paths = (f"data/{number}{suffix}" for number in range(count))
        files = {path: StoredFile(random.randbytes(size), path.endswith(LARGE)) for path in paths}
        self.repositories[name] = DataSet(files)
        return self.repositories[name]

    def file_requests(self) -> list[str]:
        """Paths of files that were read, not only looked at."""
        return [path for method, path, _ in self.requests if method == "GET" and "/resolve/" in path]

    @contextmanager
    def running(self) -> Iterator[StandInHub]:
        """Serves for the duration of the block."""
        hub = self

        class Handler(_Handler):
            owner = hub

        with _Server((self.host, self.port), Handler) as server:
            self.port = server.server_address[1]
            thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
            thread.start()
            unmark = reach.listening(self.port)  # or redirects to this machine would not be followed
            try:
                yield self
            finally:
                unmark()
                server.shutdown()
                thread.join()
                for connection in self.connections:  # a server that has stopped answers on none of them
                    with suppress(OSError):
                        connection.shutdown(socket.SHUT_RD)


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request, client_address) -> None:
        if not isinstance(sys.exception(), OSError):  # a client may leave at any time
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    """One connection."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    owner: StandInHub

    def setup(self) -> None:
        hub = self.owner
        threading.Event().wait(hub.round_trip_s * (2 if hub.tls else 1))
        if hub.tls:
            self.request = hub.tls.wrap_socket(self.request, server_side=True)
        hub.connections.append(self.request)
        super().setup()

    def finish(self) -> None:
        super().finish()
        if self.owner.tls:
            self.request.close()

    def log_message(self, *_: object) -> None:
        pass

    def do_HEAD(self) -> None:
        self._answer()

    def do_GET(self) -> None:
        self._answer()

    def do_POST(self) -> None:
        self._answer()

    @property
    def _token(self) -> str:
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        return OWNER if token == f"hf_oauth_{self.owner.logins}" else token

    def _oauth(self, step: str, form: dict[str, list[str]]) -> None:
        """Follows RFC 8628, and `utils/_oauth_device.py` of huggingface_hub 2.9. The user agrees at once."""
        hub = self.owner
        current = [f"refresh_{hub.logins}"]
        if step == "device":
            self._json({"device_code": "device", "user_code": "CODE", "verification_uri": hub.url})
        elif step == "revoke":
            hub.logins += form.get("token") == current
            self._json({})
        elif form.get("device_code") == ["device"] or form.get("refresh_token") == current:
            hub.logins += 1
            tokens = {"access_token": f"hf_oauth_{hub.logins}", "refresh_token": f"refresh_{hub.logins}"}
            self._json(tokens | {"expires_in": 30 * 86400})
        else:
            self._fail(400, "", "invalid_grant")

    def _answer(self) -> None:
        self.path = self.path.removeprefix(self.owner.prefix)
        hub, parts = self.owner, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        threading.Event().wait(hub.round_trip_s)
        with hub.lock:
            hub.requests.append((self.command, self.path, self._token))
            is_refused = hub.refuses > 0 and parts.path.startswith(hub.refuses_below)
            is_refused = is_refused and not (hub.spares_tokens and self._token)
            hub.refuses -= is_refused
        if is_refused and hub.hangs:
            self.rfile.read()  # until the client leaves
        if hub.is_down or (is_refused and (hub.hangs or hub.refusal is None)):
            self.close_connection = True
            return
        if is_refused:
            wait = hub.limit_headers if hub.refusal in {429, 503} else {}
            self._fail(hub.refusal or 0, "", "too many requests", wait)
        elif parts.path.startswith("/oauth/"):
            self._oauth(parts.path.removeprefix("/oauth/"), parse_qs(body.decode()))
        elif self._token.startswith("hf_oauth_"):
            self._fail(401, "", "the token has expired")
        elif parts.path == "/api/whoami-v2" and self._token == OWNER:
            self._json({"name": "owner", "orgs": []})
        elif re.match(
            r"/api/(jobs/|spaces/.*/(logs/run|runtime)$|buckets/.*/events$|validate-yaml)", parts.path
        ):
            self._live(parts.path)
        elif found := re.match(r"(?:/api)?/buckets/([^/]+/[^/]+)(?:/([a-z-]+)/?(.*))?", parts.path):
            self._bucket(found[1], found[2], unquote(found[3] or ""), parse_qs(parts.query), body)
        elif parts.path == "/api/models":
            self._json(
                [
                    _info(name.partition("/")[2], each, with_sizes=False)
                    for name, each in hub.repositories.items()
                    if name.startswith("models/") and (not each.is_private or self._token == OWNER)
                ]
            )
        elif found := re.match(r"/v2/([^/]+/[^/]+)/(manifests|blobs)/(.+)", parts.path):
            self._for_ollama(*found.groups())
        elif parts.path.startswith("/cdn/"):
            self._send_signed(parts.path, parts.query)
        elif found := re.match(
            r"/api/(models|datasets|spaces|kernels)/(gpt2|[^/]+/[^/]+)(?:/([a-z-]+)(?:/([^/]+))?(?:/(.*))?)?$",
            parts.path,
        ):
            self._answer_api(*found.groups(), query=parse_qs(parts.query), body=body)
        elif found := re.match(
            r"/(?:(datasets|spaces|kernels)/)?(gpt2|[^/]+/[^/]+)/(resolve|raw)/([^/]+)/(.+)$", parts.path
        ):
            place = found[1] or "models", found[2], unquote(found[4]), unquote(found[5])
            self._resolve(*place, is_raw=found[3] == "raw")
        elif found := re.match(
            r"/api/resolve-cache/(models/gpt2|[^/]+/[^/]+/[^/]+)/([0-9a-f]{40,64})/(.+)$", parts.path
        ):
            newest = hub.repositories[found[1]]
            repository = next((each for each in newest.history if each.commit == found[2]), newest)
            self._send_file(repository.files[unquote(found[3])], {"X-Repo-Commit": repository.commit})
        else:
            self._fail(404, "", "not found")

    def _for_ollama(self, name: str, route: str, asked: str) -> None:
        """The registry of the Hub's page "Use Ollama with any GGUF Model", in Docker's manifest format 2."""
        if not self.headers.get("User-Agent", "").startswith("ollama/"):
            self._fail(404, "", "not found")  # as a mirror, so that a node chooses llama.cpp's file itself
        elif (repository := self._repository("models", name, "main")) is not None:
            made = {"config": b'{"model_format": "gguf"}', "template": OLLAMA_TEMPLATE}
            tagged = [file.content for path, file in repository.files.items() if asked in path]
            layers = {
                kind: {
                    "mediaType": f"application/vnd.ollama.image.{kind}",
                    "digest": f"sha256:{hashlib.sha256(content).hexdigest()}",
                    "size": len(content),
                }
                for kind, content in [*made.items(), *(("model", each) for each in tagged)]
            }
            if route == "blobs":
                self._send(200, {}, next(made[kind] for kind in made if layers[kind]["digest"] == asked))
            else:
                self._json({"schemaVersion": 2, "config": layers.pop("config"), "layers": [*layers.values()]})

    def _live(self, path: str) -> None:
        """Sends a state, or one event of a stream that stays open while the job runs."""
        hub, event = self.owner, b'event: ready\ndata: {"data": "step 1"}\n\n'
        if self._token != OWNER:
            self._fail(401, "", "log in")
        elif path.endswith(("/logs", "/run", "/events")):
            hub.streams += 1
            self._begin(200, {"Content-Type": "text/event-stream", "Transfer-Encoding": "chunked"})
            self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
            with suppress(OSError):
                if hub.stage == "RUNNING":
                    self.rfile.read()
                self.wfile.write(b"0\r\n\r\n")
            hub.streams -= 1
        else:
            self._json({"stage": hub.stage, "status": {"stage": hub.stage}})

    def _bucket(self, name: str, route: str, path: str, query: dict[str, list[str]], body: bytes) -> None:
        """Shows a model as a bucket, as `hf_api.py` of huggingface_hub 2.9 reads one. A page has one file."""
        if (repository := self._repository("models", name, "main")) is None:
            return
        url, at = f"{self.owner.url}/api/buckets/{name}", int(query.get("cursor", ["0"])[0])
        entries = [file.entry(each) | {"xetHash": file.xet} for each, file in repository.files.items()]
        if route == "tree":
            link = {"Link": f'<{url}/tree?cursor={at + 1}>; rel="next"'} if entries[at + 1 :] else {}
            self._json(entries[at : at + 1], link)
        elif route == "paths-info":
            self._json([each for each in entries if each["path"] in json.loads(body)["paths"]])
        elif route == "resolve":
            self._resolve("models", name, "main", path)
        else:
            created = "2026-01-01T00:00:00.000Z"
            self._json(
                {"id": name, "private": True, "createdAt": created, "size": 0, "totalFiles": len(entries)}
            )

    def _repository(self, kind: str, name: str, revision: str) -> Repository | None:
        """Returns the repository if the client may list it. Otherwise sends a refusal and returns None."""
        repository = self.owner.repositories.get(f"{kind}/{name}")
        if repository is None or (repository.is_private and self._token != OWNER):
            self._fail(404 if self._token else 401, "RepoNotFound", "Repository not found")
        elif earlier := [each for each in repository.history[1:] if each.commit == revision]:
            return earlier[0]
        elif revision not in {"main", "refs/pr/1", repository.commit}:
            self._fail(404, "RevisionNotFound", f"Invalid rev id: {revision}")
        else:
            return repository
        return None

    def _answer_api(
        self,
        kind: str,
        name: str,
        verb: str | None,
        revision: str | None,
        below: str | None,
        *,
        query: dict[str, list[str]],
        body: bytes,
    ) -> None:
        repository = self._repository(kind, name, unquote(revision or "main"))
        if repository is None:
            return
        match verb:
            case None | "revision":
                self._json(_info(name, repository, with_sizes="blobs" in query))
            case "tree":
                self._list(repository, unquote(below or ""), query)
            case "paths-info":
                wanted = _paths(body, self.headers.get("Content-Type", ""))
                self._json([f.entry(path) for path, f in repository.files.items() if path in wanted])
            case "xet-read-token":
                self._json({}, {"X-Xet-Cas-Url": self.owner.url})
            case "refs":
                main = {"name": "main", "ref": "refs/heads/main", "targetCommit": repository.commit}
                self._json({"branches": [main], "tags": [], "converts": []})
            case _:
                self._fail(404, "", "not found")

    def _list(self, repository: Repository, below: str, query: dict[str, list[str]]) -> None:
        files = {path: file for path, file in repository.files.items() if path.startswith(below)}
        if below and not files:
            self._fail(404, "EntryNotFound", f"{below} does not exist")
            return
        is_masked = repository.is_gated and self._token not in {OWNER, READER}
        entries = [file.entry(path, is_masked=is_masked) for path, file in files.items()]
        if query.get("recursive", [""])[0].lower() != "true":
            start = len(below) + 1 if below else 0
            folders = sorted({path[:end] for path in files if (end := path.find("/", start)) > 0})
            entries = [entry for entry in entries if "/" not in str(entry["path"])[start:]]
            entries += [{"type": "directory", "oid": "0" * 40, "size": 0, "path": path} for path in folders]
        first = int(query.get("cursor", ["0"])[0])
        last = first + self.owner.page
        target = urlsplit(self.path).path
        more = {"Link": f'<{self.owner.url}{target}?recursive=true&cursor={last}>; rel="next"'}
        self._json(entries[first:last], more if last < len(entries) else {})

    def _resolve(self, kind: str, name: str, revision: str, path: str, *, is_raw: bool = False) -> None:
        """`/raw/` gives git's blob. For a large file, that is a pointer as git-lfs specifies it."""
        repository = self._repository(kind, name, revision)
        if repository is None:
            return
        commit = {"X-Repo-Commit": repository.commit}
        if repository.is_gated and self._token not in {OWNER, READER} and path != "README.md":
            text = f"Access to model {name} is restricted and you are not in the authorized list"
            self._fail(403 if self._token else 401, "GatedRepo", text)
            return
        if (file := repository.files.get(path)) is None:
            self._fail(404, "EntryNotFound", "Entry not found", commit)
            return
        if is_raw:
            pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{file.oid}\nsize {file.size}\n"
            self._send(200, commit, pointer.encode() if file.is_large else file.content)
            return
        headers = {**commit, "X-Linked-Size": str(len(file.content)), "X-Linked-ETag": f'"{file.etag}"'}
        if file.is_large:
            cdn = f"{self.owner.scheme}://{self.owner.cdn}:{self.owner.port}/cdn/{file.oid}?sig=ok"
            headers["Location"] = self.owner.storage or cdn
            headers |= {"X-Xet-Hash": file.xet} if file.is_xet_v2 else {}
        else:
            place = f"{kind}/{name}/{repository.commit}/{quote(path)}"
            headers["Location"] = f"/api/resolve-cache/{place}"
        self._send(302 if file.is_large else 307, headers)

    def _send_signed(self, path: str, query: str) -> None:
        """The signature authorizes the read. A client that also sends a token has leaked it."""
        wanted = path.rpartition("/")[2]
        commits = [each for newest in self.owner.repositories.values() for each in newest.history]
        if query != "sig=ok" or self._token:
            self._fail(403, "", "this signature, and nothing else")
        else:
            self._send_file(next(filter(None, (each.large_file(wanted) for each in commits))))

    def _send_file(self, file: StoredFile, more: Mapping[str, str] | None = None) -> None:
        size = len(file.content)
        first, last = 0, size - 1
        headers = {"ETag": f'"{file.etag}"', "Accept-Ranges": "bytes", **(more or {})}
        if found := re.match(r"bytes=(\d+)-(\d*)$", self.headers.get("Range", "")):
            first, last = int(found[1]), min(last, int(found[2] or last))
            headers["Content-Range"] = f"bytes {first}-{last}/{size}"
        if self.command != "HEAD" and last + 1 - first > self.owner.answer_bytes_max:
            self._send(400, {"Content-Type": "text/html"}, b"<h1>400</h1>")
            return
        self._begin(206 if found else 200, headers | {"Content-Length": str(last + 1 - first)})
        if self.command == "HEAD":
            return
        pause = threading.Event()
        try:
            for offset in range(first, last + 1, BLOCK_BYTES):
                if last + 1 - first > self.owner.unhooked_bytes_max:
                    self.owner.before_block(offset)
                block = self._flipped(
                    file, offset, file.content[offset : min(offset + BLOCK_BYTES, last + 1)]
                )
                self.owner.limiter.wait(len(block), pause)
                with self.owner.lock:  # first, or a client could have the bytes before they are counted
                    self.owner.bytes_sent += len(block)
                self.wfile.write(block)
        except OSError:
            self.close_connection = True

    def _flipped(self, file: StoredFile, offset: int, block: bytes) -> bytes:
        with self.owner.lock:
            wrong = self.owner.flips
            if wrong is None or not file.is_large or not offset <= wrong < offset + len(block):
                return block
            self.owner.flips = None
        at = wrong - offset
        return block[:at] + bytes([block[at] ^ 1]) + block[at + 1 :]

    def _json(self, value: object, headers: Mapping[str, str] | None = None) -> None:
        self._send(200, {"Content-Type": "application/json", **(headers or {})}, json.dumps(value).encode())

    def _fail(self, status: int, code: str, text: str, headers: Mapping[str, str] | None = None) -> None:
        said = {"X-Error-Code": code, "X-Error-Message": text, "Content-Type": "application/json"}
        self._send(status, {**said, **(headers or {})}, json.dumps({"error": text}).encode())

    def _send(self, status: int, headers: Mapping[str, str], body: bytes = b"") -> None:
        self._begin(status, {**headers, "Content-Length": str(len(body))})
        if self.command != "HEAD":
            self.wfile.write(body)

    def _begin(self, status: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()


def _info(name: str, repository: Repository, *, with_sizes: bool) -> dict[str, object]:
    siblings: list[dict[str, object]] = [{"rfilename": path} for path in repository.files]
    if with_sizes:
        for each, file in zip(siblings, repository.files.values(), strict=True):
            each |= {"size": len(file.content), "blobId": file.git_id}
    return {
        "_id": "x",
        "id": name,
        "modelId": name,
        "author": name.partition("/")[0],
        "sha": repository.commit,
        "private": repository.is_private,
        "gated": "auto" if repository.is_gated else False,
        "disabled": False,
        "tags": [],
        "downloads": 0,
        "likes": 0,
        "lastModified": f"{2025 + len(repository.history)}-01-01T00:00:00.000Z",
        "createdAt": "2026-01-01T00:00:00.000Z",
        "siblings": siblings,
    }


def _paths(body: bytes, kind: str) -> list[str]:
    """The paths that a client asks about, sent as JSON or as a form."""
    if "json" in kind:
        found = json.loads(body)["paths"]
        return [found] if isinstance(found, str) else list(found)
    return parse_qs(body.decode())["paths"]


def example() -> dict[str, bytes]:
    """A model of four layers, the same each time."""
    names = ["model.norm.weight", *(f"model.layers.{layer}.weight" for layer in range(4))]
    tensors = [Tensor(name, "F32", (500, 500), 0, 1_000_000) for name in names]
    weights = write_header(tensors, {"format": "pt"}) + Random(1).randbytes(5_000_000)
    return {"config.json": b"{}\n", "model.safetensors": weights}


if __name__ == "__main__":  # on a machine of its own: NAMES of models
    hub = StandInHub(host="0.0.0.0", port=80, cdn=socket.gethostbyname(socket.gethostname()))
    for model in sys.argv[1:]:
        hub.add(model, example())
    with hub.running():
        print("ready", flush=True)
        threading.Event().wait()
