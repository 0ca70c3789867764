"""Adversaries for tests: odd HTTP servers, forged manifests, false indexes, a node that withholds data.

A liar is an unmodified node on a root with a false index. Only the `ODDITIES` are modified nodes. They run with this
file as their program.
"""

import asyncio
import gzip
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace
from processes import Done, Megalfs, Running, is_ready_at, wait_until

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.manifest_fields import SEGMENT_BYTES
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.protocol.messages import Join
from megalfs.engine.publish.ingest import hash_file
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.root import Root

MIB = 1 << 20
MODEL_SEED = 20_240_817


def model_bytes(size: int = 24 * MIB, *, seed: int = MODEL_SEED, tensors: int = 12) -> bytes:
    """A safetensors file of random U8 tensors; equal arguments give equal bytes."""
    rng = np.random.default_rng(seed)
    each = size // tensors
    header = {
        f"layer.{number}.weight": {
            "dtype": "U8",
            "shape": [each],
            "data_offsets": [number * each, (number + 1) * each],
        }
        for number in range(tensors)
    }
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + rng.bytes(each * tensors)


class Stage:
    """Roots by name for the tests of one module; `close` ends everything they started."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.nodes: list[Megalfs] = []

    def node(self, name: str, **environ: str) -> Megalfs:
        """A new root; names may repeat."""
        directory = self.directory / f"{len(self.nodes)}-{re.sub('[^a-z0-9]+', '-', name.lower())}"
        self.nodes.append(Megalfs(directory, environ=environ))
        return self.nodes[-1]

    def close(self) -> None:
        """Ends what still runs."""
        for node in self.nodes:
            node.close()


def pull(node: Megalfs, *argv: object, target: str = "got.bin", wait_s: float = 30) -> Done:
    """Pulls to `target` in the node's directory, only from the given sources.

    A test passes a short `wait_s` only if the wait must run out.
    """
    return node.run("pull", *argv, "-o", target, "--no-discover", "--json", "--wait-peers", wait_s)


def pulled(node: Megalfs, *argv: object, target: str = "got.bin") -> dict[str, Any]:
    """Like `pull`, but requires success and returns the summary."""
    done = pull(node, *argv, target=target, wait_s=10)
    assert done.code == 0, done.err
    return dict(done.records[-1])


def error_of(done: Done, code: int) -> dict[str, Any]:
    """Checks that a pull failed as expected, with one message and no traceback. Returns the error object."""
    assert done.code == code, (done.code, done.err, done.out)
    assert "Traceback" not in done.err
    lines = [line for line in done.err.splitlines() if not line.startswith("megalfs: hint: ")]
    assert lines, "it failed without a message"
    assert all(line.startswith("megalfs: ") for line in lines), done.err
    last = done.records[-1]
    assert (last["event"], last["code"]) == ("error", code)
    assert last.keys() >= {"message", "rejected"}
    return dict(last)


def litter(directory: Path) -> list[str]:
    """What a pull has left in a directory beside its target."""
    return sorted(path.name for path in directory.rglob(".*.megalfs-*"))


def make_model(directory: Path, *, size: int = 24 * MIB, name: str = "model.safetensors") -> Path:
    """The model file, made when it is not there yet."""
    path = directory / name
    if not path.exists():
        path.write_bytes(model_bytes(size))
    return path


def manifest_of(path: Path) -> Manifest:
    """The true manifest of a file."""
    with path.open("rb") as file:
        return Manifest.decode(hash_file(file.fileno(), os.fstat(file.fileno()).st_size).encoded)


def adopt(root: Path, path: Path, manifest: Manifest) -> None:
    """Records in a root that a file holds a blob under a manifest, regardless of the file's content."""
    with Store(Root.open(root, create=True)) as store:
        store.records.adopt(path, manifest, PUBLIC)


def flip(path: Path, *offsets: int) -> None:
    """Flips one byte at each offset, and keeps the file's times, as a bad disk would."""
    before = path.stat()
    with path.open("r+b") as file:
        for offset in offsets:
            file.seek(offset)
            byte = file.read(1)
            file.seek(offset)
            file.write(bytes([byte[0] ^ 0xFF]))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


# Forged manifests: each differs from the true one in one part, and the bytes that go with it.


@dataclass(frozen=True)
class Forgery:
    """A false manifest, and the file its forger serves."""

    manifest: Manifest
    content: bytes


def forge_id(true: Manifest, content: bytes) -> Forgery:
    """Changes one chunk id."""
    blake3 = true.blake3.copy()
    blake3[true.chunk_count // 2] ^= 0xFF
    return Forgery(replace(true, blake3=blake3), content)


def forge_cut(true: Manifest, content: bytes) -> Forgery:
    """Moves one cut by 64 bytes and keeps the old ids."""
    lengths = true.lengths.copy()
    index = true.chunk_count // 2
    lengths[index] -= 64
    lengths[index + 1] += 64
    if lengths[index + 1] > MIB:  # beyond what the profile allows
        lengths = true.lengths.copy()
        lengths[index] += 64
        lengths[index + 1] -= 64
    return Forgery(replace(true, lengths=lengths), content)


def forge_state(true: Manifest, content: bytes) -> Forgery:
    """Changes one SHA-256 state."""
    states = true.states.copy()
    states[len(states) // 2] ^= 0xFF
    return Forgery(replace(true, states=states), content)


def forge_splice(true: Manifest, content: bytes) -> Forgery:
    """Changes one segment's bytes. Chunk ids match the new bytes, and states stay unchanged."""
    return _splice(true, content, is_recomputed=False)


def forge_splice_and_states(true: Manifest, content: bytes) -> Forgery:
    """Changes one segment's bytes. Chunk ids and states match them, but the final hash is not the oid."""
    return _splice(true, content, is_recomputed=True)


def _splice(true: Manifest, content: bytes, *, is_recomputed: bool) -> Forgery:
    spliced = bytearray(content)
    start = (len(true.states) // 3) * SEGMENT_BYTES
    spliced[start : start + SEGMENT_BYTES] = np.random.default_rng(7).bytes(SEGMENT_BYTES)
    found = _manifest_of_bytes(bytes(spliced))
    states = found.states if is_recomputed else true.states
    return Forgery(replace(found, oid=true.oid, states=states), bytes(spliced))


def _manifest_of_bytes(content: bytes) -> Manifest:
    with tempfile.TemporaryFile() as file:
        file.write(content)
        file.flush()
        return Manifest.decode(hash_file(file.fileno(), len(content)).encoded)


FORGERIES: dict[str, Callable[[Manifest, bytes], Forgery]] = {
    "id": forge_id,
    "cut": forge_cut,
    "state": forge_state,
    "splice": forge_splice,
    "splice and states": forge_splice_and_states,
}


def serve_forgery(node: Megalfs, forgery: Forgery) -> Running:
    """A node that serves a forged manifest and the forger's bytes."""
    path = node.directory / "forged.bin"
    path.write_bytes(forgery.content)
    return serve_odd(node, path, forgery.manifest, "insist")


# A node that runs modified code.


def serve_odd(node: Megalfs, path: Path, manifest: Manifest, oddity: str, argument: object = "") -> Running:
    """Starts this file as a program: a node that has a file and one of the `ODDITIES`."""
    adopt(node.root, path, manifest)
    out_path, err_path = node.directory / "odd.out", node.directory / "odd.err"
    with out_path.open("wb") as out, err_path.open("wb") as err:
        process = subprocess.Popen(
            [sys.executable, __file__, str(node.root), oddity, str(argument)],
            env=node.environ,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
        )
    running = Running(process, out_path, err_path)
    node.started.append(running)

    def is_ready() -> bool:
        assert running.process.poll() is None, running.err
        found = [record for record in running.records if record.get("event") == "ready"]
        running.ready = found[0] if found else {}
        return bool(found) and is_ready_at(running.address)

    wait_until(is_ready, f"the node that {oddity} is ready")
    return running


def serve_liar(node: Megalfs, path: Path, manifest: Manifest, *, flipped: int = 0) -> Running:
    """A node that sends true proofs with damaged bytes. The damage covers the whole file, or `flipped` MiB."""
    damaged = node.directory / "damaged.bin"
    damaged.write_bytes(path.read_bytes())
    flip(damaged, *range(0, flipped * MIB or manifest.size, 4096))
    return serve_odd(node, damaged, manifest, "send_false_parts", path)


def serve_bad_disk(node: Megalfs, path: Path, manifest: Manifest) -> Running:
    """A real node whose copy of a file has undetected damage."""
    damaged = node.directory / "damaged.bin"
    damaged.write_bytes(path.read_bytes())
    flip(damaged, *range(0, manifest.size, 4096))
    adopt(node.root, damaged, manifest)
    return node.serve("node", "start")


def withhold(chunk: str) -> None:
    """Behaves normally, but ignores requests for one chunk or any part of it."""
    from megalfs.engine.node.http.sending import ServedFile
    from megalfs.engine.protocol.bitfield import Run
    from megalfs.engine.swarm import swarms
    from megalfs.engine.swarm.core.effects import PeerId
    from megalfs.engine.swarm.driver import SwarmDriver

    class Withholding(SwarmDriver):
        def _serve(self, peer: PeerId, first: int, count: int) -> None:
            withheld = Run(*self.parts.of_chunks(int(chunk), 1))
            if withheld.overlap(Run(first, count)) is None:
                super()._serve(peer, first, count)

    def holds(self: ServedFile, offset: int, size: int) -> bool:  # the plain route keeps the chunk back too
        return False

    swarms.SwarmDriver = Withholding  # type: ignore[misc]
    ServedFile.holds = holds  # type: ignore[method-assign]


def send_false_proofs(_: str) -> None:
    """Sends correct bytes, but a wrong proof before the parts of a chunk."""
    from megalfs.engine.net.peer.lanes import proof_of_run
    from megalfs.engine.swarm import uploads

    def false_proof(*arguments: Any) -> bytes:
        return bytes(octet ^ 1 for octet in proof_of_run(*arguments))

    uploads.proof_of_run = false_proof  # type: ignore[attr-defined]


def send_false_parts(true_path: str) -> None:
    """Sends the proofs of the true file, followed by the bytes of its own copy."""
    from megalfs.engine.net.peer.lanes import proof_of_run
    from megalfs.engine.swarm import uploads

    true_fd = os.open(true_path, os.O_RDONLY)

    def true_proof(*arguments: Any) -> bytes:
        return proof_of_run(*arguments[:-1], true_fd)

    uploads.proof_of_run = true_proof  # type: ignore[attr-defined]


def insist(_: str) -> None:
    """Goes on serving a file that does not fit its manifest."""
    from megalfs.engine.store.open_blob import OpenBlob

    def spoil(self: OpenBlob) -> None:
        """Does nothing."""

    OpenBlob.spoil = spoil  # type: ignore[method-assign]


def count_chunks(_: str) -> None:
    """Numbers pieces by chunk, and ignores how peers number them."""
    from megalfs.engine.chunk import parts
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.swarm.driver import SwarmDriver

    parts.PART_BYTES_MAX = 1 << 30
    joined = SwarmDriver.joined

    def joined_by_any(self: SwarmDriver, session: Session, _: int) -> None:
        joined(self, session, self.parts.count)

    SwarmDriver.joined = joined_by_any  # type: ignore[method-assign]


def decline(_: str) -> None:
    """Offers the manifest, but does not join the swarm on request."""
    from megalfs.engine.swarm.swarms import Swarms

    def open_swarm(self: Swarms, join: Join) -> None:
        return None

    Swarms.open = open_swarm  # type: ignore[method-assign]


def send_false_differences(_: str) -> None:
    """Sends wrong deltas against a version that both ends have, and ignores requests to stop."""
    from megalfs.engine.net.peer.session import Session
    from megalfs.engine.store.bases import Bases
    from megalfs.engine.swarm.bases import SwarmBases

    read, offered = Bases.read, SwarmBases.offered

    def read_wrong(self: Bases, oid: Oid, offset: int, view: memoryview) -> bool:
        is_there = read(self, oid, offset, view)
        np.frombuffer(view, np.uint8)[::2] ^= 1
        return is_there

    def insist_on(self: SwarmBases, session: Session, oids: tuple[Oid, ...]) -> None:
        if oids:
            offered(self, session, oids)

    Bases.read, SwarmBases.offered = read_wrong, insist_on  # type: ignore[method-assign,assignment]


ODDITIES = {
    each.__name__: each
    for each in (
        withhold,
        send_false_proofs,
        send_false_parts,
        send_false_differences,
        insist,
        count_chunks,
        decline,
    )
}


async def run_odd(root: Path, oddity: str, argument: str) -> None:
    """Runs a node with one of the oddities."""
    from megalfs.config import load
    from megalfs.engine.api import NodeInfo, run_node
    from megalfs.syntax.hostport import HostPort

    ODDITIES[oddity](argument)

    def ready(info: NodeInfo) -> None:
        print(json.dumps({"event": "ready", "port": info.port}), flush=True)

    with Store(Root.open(root, create=True)) as store:
        await run_node(
            store=store,
            settings=load(flags={}, environ={}, files=[]),
            paths=[],
            has_root=True,
            listen=HostPort.parse(os.environ.get("ODD_LISTEN", "127.0.0.1:0")),
            on_ready=ready,
            stop=asyncio.Event(),
        )


# A plain HTTP server with Range, and its oddities.


@dataclass
class Asked:
    """One request that an origin got."""

    path: str
    range: str | None
    headers: dict[str, str]


@dataclass
class Origin:
    """The files and faults of a plain HTTP server. Tests may change the fields while it runs.

    Attributes:
        oddity: one of the names that `_Handler.do_GET` knows, or "".
        asked: every request, in order.
        sent: body bytes sent.
        called: connections, regardless of their content.
        limiter: limits the total send rate over all clients.
        headers: sent with each file.
    """

    files: dict[str, bytes]
    oddity: str = ""
    location: str = ""
    asked: list[Asked] = field(default_factory=list)
    sent: int = 0
    called: int = 0
    address: str = ""
    limiter: RateLimiter | None = None
    headers: dict[str, str] = field(default_factory=dict)

    def url(self, path: str = "/") -> str:
        """The URL of a path here."""
        return f"http://{self.address}{path}"


BLOCK_BYTES = 64 << 10
RESET_BYTES = 1_000_000  # less than the largest chunk
_RANGE = re.compile(r"bytes=(\d+)-(\d*)\Z")


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    origin: Origin
    timeout = 20

    def log_message(self, format: str, *arguments: object) -> None:
        """Logs nothing."""

    def do_GET(self) -> None:
        origin = self.origin
        asked = Asked(self.path, self.headers.get("Range"), dict(self.headers))
        origin.asked.append(asked)
        body = origin.files.get(self.path)
        match origin.oddity:
            case (
                ""
                | "no range"
                | "chunked"
                | "no size"
                | "wrong range"
                | "gzip"
                | "truncated"
                | "truncated once"
                | "changes"
            ):
                pass
            case "once 503":
                if len(origin.asked) == 1:
                    return self._refuse(503)
            case "once 429":
                if len(origin.asked) == 1:
                    return self._refuse(429, {"Retry-After": "1"})
            case "often 429":  # more often than the requests for size and content are repeated
                if len(origin.asked) <= 8:
                    return self._refuse(429, {"Retry-After": "0"})
            case "redirect":
                return self._refuse(302, {"Location": origin.location})
            case "signed":  # redirects to a URL that is good for two requests
                path, _, number = self.path.partition("?signature=")
                if not number:
                    return self._refuse(302, {"Location": f"{path}?signature={len(origin.asked)}"})
                if sum(each.path == self.path for each in origin.asked) > 2:
                    return self._refuse(403)
                body = origin.files.get(path)
            case "resets" | "closes idle":
                pass
            case "html":
                return self._send(b"<html><h1>please log in</h1></html>", {"Content-Type": "text/html"})
            case status:
                return self._refuse(int(status), {"Retry-After": "0"} if status == "429" else {})
        if body is None:
            return self._refuse(404)
        return self._send_file(body, asked)

    def _send_file(self, body: bytes, asked: Asked) -> None:
        origin = self.origin
        etag = '"one"'
        if origin.oddity == "changes" and len(origin.asked) > 3:
            etag, body = '"two"', body[::-1]
        headers = {"ETag": etag, "Accept-Ranges": "bytes"}
        if origin.oddity == "gzip":
            body, headers["Content-Encoding"] = gzip.compress(body, 1), "gzip"
        headers |= origin.headers
        found = _RANGE.match(asked.range or "")
        if found is None or origin.oddity == "no range":
            return self._send(body, headers)
        start, stop = int(found[1]), min(int(found[2] or len(body) - 1) + 1, len(body))
        if start >= len(body):
            return self._refuse(416, {"Content-Range": f"bytes */{len(body)}"})
        if origin.oddity == "wrong range":
            start, stop = max(0, start - 1), stop - 1
        size = "*" if origin.oddity == "no size" else len(body)
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
        return self._send(body[start:stop], headers, status=206)

    def _send(self, body: bytes, headers: dict[str, str], *, status: int = 200) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        if self.origin.oddity == "chunked":
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            self.wfile.write(b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
            return
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        oddity, asked = self.origin.oddity, len(self.origin.asked)
        if oddity == "truncated" or (oddity == "truncated once" and asked == 1):
            body = body[: len(body) // 2]
            self.close_connection = True
        if oddity == "resets" and len(body) > RESET_BYTES:
            body = body[:RESET_BYTES]
            self.close_connection = True
        self.close_connection = self.close_connection or oddity == "closes idle"
        try:
            for at in range(0, len(body), BLOCK_BYTES):
                block = body[at : at + BLOCK_BYTES]
                if self.origin.limiter is not None:
                    self.origin.limiter.wait(len(block), threading.Event())
                self.wfile.write(block)
                self.origin.sent += len(block)
        except OSError:
            self.close_connection = True

    def _refuse(self, status: int, headers: dict[str, str] | None = None) -> None:
        body = b"no\n"
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    block_on_close = False
    origin: Origin

    def process_request(self, request: Any, client_address: Any) -> None:
        self.origin.called += 1
        super().process_request(request, client_address)

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignores errors: in these tests, clients often disconnect in the middle."""


@contextmanager
def plain_origin(files: dict[str, bytes], *, host: str = "127.0.0.1", port: int = 0) -> Iterator[Origin]:
    """A plain HTTP server on a port of its own."""
    origin = Origin(files)
    handler = type("Handler", (_Handler,), {"origin": origin})
    server = _Server((host, port), handler)
    server.origin, origin.address = origin, f"{host}:{server.server_address[1]}"
    thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
    thread.start()
    try:
        yield origin
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def oid_of(content: bytes) -> Oid:
    """SHA-256."""
    import hashlib

    return Oid(hashlib.sha256(content).digest())


if __name__ == "__main__":
    asyncio.run(run_odd(Path(sys.argv[1]), *sys.argv[2:]))
