"""Helpers for the store's tests: roots, files, and subprocesses that can be killed."""

import json
import os
import random
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from pathlib import Path

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.publish.ingest import publish
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root

REPOSITORY = Path(__file__).parent.parent
DEADLINE_S = 20.0
MIB = 1 << 20


def random_bytes(size: int, seed: int = 1) -> bytes:
    """Bytes that no two seeds share."""
    return random.Random(seed).randbytes(size)


def make_store(directory: Path, name: str = "root") -> Store:
    """A store in a root of its own."""
    return Store(Root.open(directory / name, create=True))


def published(store: Store, path: Path, content: bytes) -> Manifest:
    """Writes and publishes a file, and returns its manifest."""
    path.write_bytes(content)
    found = publish(store, path)
    assert found.manifest_id is not None
    return store.manifests.load(found.manifest_id, found.oid)


def safetensors_bytes(tensors: dict[str, bytes]) -> bytes:
    """A safetensors file of U8 vectors."""
    header, offset = {}, 0
    for name, content in tensors.items():
        header[name] = {
            "dtype": "U8",
            "shape": [len(content)],
            "data_offsets": [offset, offset + len(content)],
        }
        offset += len(content)
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + b"".join(tensors.values())


def wait_until(question: Callable[[], bool]) -> None:
    """Polls until the condition holds; fails after 20 s."""
    deadline = time.monotonic() + DEADLINE_S
    while not question():
        assert time.monotonic() < deadline, "it did not happen within 20 s"
        os.sched_yield()


def start(code: str, *arguments: object) -> subprocess.Popen[str]:
    """Starts another interpreter that runs `code` and reports on stdout, line by line."""
    environ = {**os.environ, "PYTHONPATH": f"{REPOSITORY}{os.pathsep}{REPOSITORY / 'tests'}"}
    return subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(code), *map(str, arguments)],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environ,
    )  # fmt: skip


def read_line(process: subprocess.Popen[str]) -> str:
    """The next line of a process."""
    assert process.stdout is not None
    return process.stdout.readline().strip()


def end(process: subprocess.Popen[str], *, kill: bool = False) -> int:
    """Waits for a process, or ends it with SIGKILL. Returns its exit code."""
    if kill:
        process.kill()
    if process.stdin is not None and process.stdin.closed:
        process.stdin = None  # communicate would flush it
    try:
        process.communicate(timeout=DEADLINE_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        raise
    return process.returncode
