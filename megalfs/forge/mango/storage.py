"""The storage networks of mango: IPFS, and megalfs's own swarm."""

import hashlib
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.syncs import sync
from megalfs.errors import (
    ConfigError,
    IntegrityError,
    MegalfsError,
    NotFoundError,
    PolicyError,
    TemporaryError,
)
from megalfs.forge.mango.core.snapshots import IPFS, MEGALFS, StorageName
from megalfs.forge.mango.ipfs import IpfsNode

if TYPE_CHECKING:
    from megalfs.forge.mango.account import MangoAccount

FAILURES_MAX = 3  # per network; each may have cost half a minute


class MangoStorage:
    """Stores and fetches files for one git command. `scratch` holds what came from IPFS."""

    def __init__(self, account: MangoAccount, scratch: Path) -> None:
        self._account, self._scratch = account, scratch
        self._fetched: dict[StorageName, Path] = {}
        self._failures: dict[str, list[MegalfsError]] = {IPFS: [], MEGALFS: []}

    def put(self, network: str, path: Path) -> StorageName:
        """Stores a file, and may move it away."""
        size = path.stat().st_size
        return StorageName(network, self._ipfs.add(path) if network == IPFS else self._publish(path), size)

    def put_bytes(self, network: str, content: bytes) -> StorageName:
        """Stores a small file."""
        path = self._scratch / "outgoing"
        path.write_bytes(content)
        return self.put(network, path)

    def get(self, stored: StorageName, *, bytes_max: int) -> Path:
        """Fetches a file. Raises MegalfsError, and gives up a network that keeps failing."""
        if stored.size > bytes_max:
            raise PolicyError(f"it has {stored.size} bytes; the limit is {bytes_max}")
        if stored in self._fetched:
            return self._fetched[stored]
        failures = self._failures.get(stored.network)
        if failures is None:
            raise NotFoundError(f"megalfs does not support the network {stored.network!r}")
        if len(failures) >= FAILURES_MAX:
            raise failures[-1]
        try:
            if stored.network == IPFS:
                path = self._scratch / stored.name
                self._ipfs.get(stored.name, path, size=stored.size, bytes_max=bytes_max)
                self._fetched[stored] = path
            else:
                self._pull([stored])
        except (NotFoundError, TemporaryError) as error:
            if stored.network == MEGALFS:
                error.hint = "name a node that has it in the setting peers or trackers, or in MEGALFS_PEERS"
            failures.append(error)
            raise
        return self._fetched[stored]

    def prefetch(self, names: Iterable[StorageName]) -> None:
        """Fetches the blobs of megalfs in one pull, so that peers are looked for once. `get` reports failures."""
        blobs = [
            each for each in dict.fromkeys(names) if each.network == MEGALFS and each not in self._fetched
        ]
        if len(blobs) > 1:
            with suppress(MegalfsError):
                self._pull(blobs)

    def keep(self, stored: StorageName) -> None:
        """Pins a verified file, unless the IPFS node is read-only. A pulled blob is served already."""
        if stored.network == IPFS:
            with suppress(MegalfsError):
                self._ipfs.pin(stored.name)

    @cached_property
    def _ipfs(self) -> IpfsNode:
        if not self._account.settings.ipfs:
            raise ConfigError(
                "no IPFS node is set",
                hint='set ipfs = "http://127.0.0.1:5001" in the settings, or MEGALFS_IPFS',
            )
        return IpfsNode(self._account.settings.ipfs, self._account.proxies)

    @cached_property
    def _blobs(self) -> Path:
        directory = self._account.root().path / "mango"
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    def _publish(self, path: Path) -> str:
        from megalfs.engine.publish.ingest import publish
        from megalfs.engine.store.blobs import Store

        moved = self._blobs / f".{nonce()}"
        try:
            shutil.move(path, moved)
            with moved.open("rb") as file:
                oid = hashlib.file_digest(file, "sha256").hexdigest()
                sync(file.fileno())  # the contract will name it for ever
            moved.replace(self._blobs / oid)
        finally:
            moved.unlink(missing_ok=True)
        with Store(self._account.root()) as store:
            publish(store, self._blobs / oid, is_signed=True)
        return oid

    def _pull(self, names: Sequence[StorageName]) -> None:
        import asyncio

        from megalfs.engine.api import run_pull
        from megalfs.engine.formats.ids import Oid
        from megalfs.engine.net.event_loop import run_loop
        from megalfs.engine.pull.options import PullOptions
        from megalfs.engine.store.blobs import Store

        if not all(each.size for each in names):
            raise IntegrityError("the reference to a blob lacks its size")
        with Store(self._account.root()) as store:
            missing = [
                each for each in names if not store.holds(Oid.parse(each.name), at=self._blobs / each.name)
            ]
            if missing:
                pull = run_pull(
                    [f"{each},name={each.name}" for each in missing],
                    PullOptions(dest=self._blobs, force=True, proxies=self._account.proxies),
                    store=store,
                    settings=self._account.settings,
                    cwd=self._blobs,
                    on_progress=lambda _: None,
                    stop=asyncio.Event(),
                )
                run_loop(pull)
        self._fetched |= {each: self._blobs / each.name for each in names}
