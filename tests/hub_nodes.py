"""Nodes that answer for the Hub, in the test's own process; and caches as the Hub's clients write them."""

import asyncio
import hashlib
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from processes import Reply, ask
from stand_in_hub import Repository

from megalfs.config import Settings
from megalfs.engine.api import http_server
from megalfs.engine.formats.ids import Oid
from megalfs.engine.node.node import PeerNode
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.questions import OFFERS, WantedBlob
from megalfs.errors import MegalfsError
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.core.values import HfRepo
from megalfs.hub.proxy.gateway import HubGateway
from megalfs.syntax.hostport import HostPort


@asynccontextmanager
async def hub_node(
    directory: Path, upstream: str = "", *, is_personal: bool = False, **settings: object
) -> AsyncIterator[PeerNode]:
    """A running node with a root and a cache of its own in `directory`. A member shares that cache with its cluster."""
    directory.mkdir(parents=True, exist_ok=True)
    if settings.get("cluster_secret") and not is_personal:
        settings["hub_caches"] = (*settings.get("hub_caches", ()), str(directory / "hub"))
    chosen = Settings(discover=False, hub_upstream=upstream or None, **settings)  # type: ignore[arg-type]
    with Store(Root.open(directory / "root", create=True)) as store:
        node = PeerNode(
            store,
            chosen,
            store.root.identity.load_or_create_key(),
            services=[lambda node: HubGateway(node, HfCache(directory / "hub"), {})],
        )
        await node.start(HostPort("127.0.0.1", 0), http=http_server)
        node.is_ready = True
        try:
            yield node
        finally:
            await node.close()


def block_cache(directory: Path) -> None:
    """Puts a file in the place of a node's cache, so that the node cannot store anything."""
    directory.mkdir()
    (directory / "hub").write_text("a file")


async def get(node: PeerNode, path: str, *, token: str = "", method: str = "GET", **headers: str) -> Reply:
    """Sends a request as a client on this machine, and returns the reply."""
    more = {"Authorization": f"Bearer {token}"} if token else {}
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return await asyncio.to_thread(ask, f"127.0.0.1:{node.port}", path, {**more, **named}, method=method)


async def has(asker: PeerNode, node: PeerNode, content: bytes) -> bool:
    """Whether a node serves a file to another node, now or once it is hashed."""
    wanted = WantedBlob(hashlib.sha256(content).digest())
    try:
        while True:
            held = await asker.calls.ask(HostPort("127.0.0.1", node.port), OFFERS, wanted)
            if held.manifests:
                return True
            await asyncio.sleep(0.05)
    except MegalfsError:
        return False


def fill_cache(cache: Path, name: str, repository: Repository, *, is_shared: bool = False) -> Path:
    """Writes a model as `hf download` does; returns the snapshot.

    Args:
        is_shared: as huggingface_hub 2.x with Xet: large files in `blobs` of the cache, behind symlinks.
    """
    folder = cache / HfRepo.parse(name).folder
    snapshot = folder / "snapshots" / repository.commit
    for path, file in repository.files.items():
        blob, shown = folder / "blobs" / file.etag, snapshot / path
        blob.parent.mkdir(parents=True, exist_ok=True)
        shown.parent.mkdir(parents=True, exist_ok=True)
        if is_shared and file.is_large:
            payload = cache / "blobs" / file.xet[:2] / file.xet
            payload.parent.mkdir(parents=True, exist_ok=True)
            (cache / "blobs" / ".huggingface-shared-blobs").write_text("1\n")
            payload.write_bytes(file.content)
            payload.chmod(0o444)
            blob.symlink_to(os.path.relpath(payload, blob.parent))
        else:
            blob.write_bytes(file.content)
        shown.symlink_to(os.path.relpath(blob, shown.parent))
    (folder / "refs").mkdir(exist_ok=True)
    (folder / "refs" / "main").write_text(repository.commit)
    return snapshot


def fill_directory(directory: Path, repository: Repository) -> None:
    """Writes a model as `hf download --local-dir` does."""
    notes = directory / ".cache/huggingface/download"
    for path, file in repository.files.items():
        for top in (directory, notes):
            (top / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(file.content)
        (notes / f"{path}.metadata").write_text(f"{repository.commit}\n{file.etag}\n1.0\n")


def oid_of(content: bytes) -> Oid:
    """Its SHA-256."""
    return Oid(hashlib.sha256(content).digest())


def state_of(cache: Path) -> Mapping[str, tuple[int, int, int]]:
    """Inode, mode and time of every entry in a cache, to detect changes. A hard link may make a file read-only."""
    found = {str(path): path.lstat() for path in sorted(cache.rglob("*")) if not path.is_dir()}
    return {path: (each.st_ino, each.st_mode & ~0o222, each.st_mtime_ns) for path, each in found.items()}
