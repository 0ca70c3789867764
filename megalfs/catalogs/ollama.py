"""`ollama://`: writes a model into Ollama's store, where Ollama finds it under its usual name without a restart.

Ollama never checks a blob that exists, so each one that is there is hashed. The manifest is written last, since it
makes the model appear. A store of another user, or one in a newer layout, is filled through Ollama's API instead.
"""

import json
import os
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.catalogs.logins import home_of
from megalfs.catalogs.opening import open_catalog
from megalfs.catalogs.pull import CatalogStage
from megalfs.catalogs.staging import Shelf, Staging
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import real_path
from megalfs.engine.disk.target import make_parent
from megalfs.engine.net import reach
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.net.web.http import HttpClient, HttpConnection, check_status, parse_url
from megalfs.engine.publish.ingest import hash_path, publish_many, take_up
from megalfs.engine.pull.job import Job
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.path_marks import note_found
from megalfs.engine.store.reasons import CLUSTER
from megalfs.errors import StoreError, TemporaryError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from megalfs.catalogs.catalog import User
    from megalfs.catalogs.core.addresses import Address
    from megalfs.catalogs.core.listing import Listing
    from megalfs.engine.chunk.tree import TreeEntry
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.tally import Snapshot
    from megalfs.engine.pull.conflicts import Conflicts
    from megalfs.engine.pull.options import PullOptions, Stage
    from megalfs.engine.writing.originals import Originals

SERVICE_HOME = Path("/usr/share/ollama")  # of the user that Ollama's installer makes
API_PORT = 11434
API_S_MAX = 3600.0  # Ollama answers when it has hashed a blob
BLOCK_BYTES = 1 << 20


class OllamaPull(CatalogStage):
    """A `SchemePull` that is its own `Stage`. The store is `-o`, `OLLAMA_MODELS` or `~/.ollama/models`."""

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        address: Address,
        user: User,
        cwd: Path,
        originals: Originals,
    ) -> None:
        self._catalog = open_catalog(address, user, absent_s=options.wait_peers_s)
        super().__init__(node, Staging(node, options, self._catalog.link, f"ollama://{address.host}"))
        self.notes: list[str] = []
        self.stop = StopSignal()
        self.stage: Stage | None = self
        self._node = node
        self._options = options
        self._address = address
        self._user = user
        self._originals = originals
        named = options.dest or user.environ.get("OLLAMA_MODELS")
        self._directory = real_path(cwd / named if named else home_of(user.environ) / ".ollama" / "models")
        self._is_of_service = (
            not named and not os.path.lexists(self._directory) and on_disk.is_dir(SERVICE_HOME)
        )
        self._uses_api = False
        self._listing: Listing | None = None
        self._blobs: list[TreeEntry] = []
        self._jobs: list[Job] = []

    def look_up(self) -> None:
        """As `SchemePull.look_up`."""
        self._listing = self._catalog.list().checked(str(self._address))
        is_foreign = self._is_of_service or os.path.lexists(self._directory / "manifests-v2")
        with suppress(OSError):
            is_foreign |= self._directory.stat().st_uid != os.geteuid()
        self._uses_api = is_foreign and self._options.dest is None
        if self._uses_api:
            try:
                HttpClient().get(self._api("version"))
            except TemporaryError as error:
                error.hint = "only Ollama can write to its store: start it, or name another store with -o"
                raise

    async def run(self, *, is_alone: bool) -> Sequence[Wanted]:  # noqa: ARG002
        """As `Stage.run`. The files are staged outside `blobs`, which Ollama tidies when it starts."""
        assert self._listing is not None
        self.shelves = [
            Shelf.of(self._store.root.host if self._uses_api else self._directory, str(self._address))
        ]
        if not self._uses_api:
            await self.stop.run(self._take_up_found, self._listing)
        *self._blobs, _ = await self._staging.run(self._listing, self.shelves[0])
        return []

    def _take_up_found(self, listing: Listing) -> None:
        store = self._store
        for entry in listing.entries[:-1]:
            path = real_path(self._directory / entry.path)
            if entry.oid is not None and on_disk.is_file(path) and store.oid_at(path) != entry.oid:
                if not self._originals.is_pulled(path):
                    note_found(store.root, path)
                take_up(store, path, entry.oid, progress=self.stop.go_on, why=given(CLUSTER))

    def check(self, conflicts: Conflicts, *, is_alone: bool) -> None:
        """Nothing is refused: a file that is in the way is set aside."""

    def begin(self) -> list[Job]:
        """As `SchemePull.begin`."""
        if self._uses_api:
            self._hand_over()
            return []
        for blob in self._blobs:
            target = make_parent(self._directory, blob.path)
            wanted = Wanted(oid=blob.oid, name=target.name, size=blob.size, reasons=CLUSTER)
            self._jobs.append(job := Job(wanted, target, is_pointer=False))
            if self._store.oid_at(real_path(target)) == blob.oid:
                job.done(blob.size)
            else:
                self._clear_way(target)
        return self._jobs

    def _clear_way(self, target: Path) -> None:
        """Sets aside a damaged blob, or the manifest of the user's own model. Ollama lists that under its new name."""
        if on_disk.is_file(target) and not (self._options.force or self._originals.is_pulled(target)):
            self._originals.put_aside(
                target, hash_path(real_path(target), None, self.stop.go_on)[0].oid, None
            )

    def snapshot(self) -> Snapshot | None:
        """`begin` has no progress."""
        return None

    def judge(self) -> None:
        """Ollama judges its blobs."""

    def finish(self) -> None:
        """Writes the manifest, once all blobs are there."""
        assert self._listing is not None
        if self._uses_api or any(job.error is not None for job in self._jobs):
            return
        entry = self._listing.entries[-1]
        target, content = make_parent(self._directory, entry.path), self._listing.contents[entry.path]
        assert entry.oid is not None
        with map_os_errors(f"cannot write {str(target)!r}"):
            if not (on_disk.is_file(target) and target.read_bytes() == content):
                self._clear_way(target)
                self._originals.prepare_write(target, entry.oid)
                write_atomic(target, content, mode=0o644, durable=self._node.settings.durable)
                list(publish_many(self._store, [target], why=given(CLUSTER)))
        if not all(on_disk.exists(job.target) for job in self._jobs):
            raise StoreError(
                f"Ollama has removed a blob of {self._address}", hint="run the same command again"
            )

    # --- through the API ---------------------------------------------------------------------------------------

    def _api(self, path: str) -> str:
        host = ollama_url(self._user.environ.get("OLLAMA_HOST", ""))
        reach.name([host])
        return f"{host}/api/{path}"

    def _hand_over(self) -> None:
        """Ollama verifies and stores each blob. Its own pull then fetches only the manifest."""
        client = HttpClient(timeout_s=API_S_MAX)
        for blob in self._blobs:
            if client.head(url := self._api(f"blobs/sha256:{blob.oid}")).status != 200:
                with closing(HttpConnection(parse_url(url), proxies={}, timeout_s=API_S_MAX)) as connection:
                    length = {"Content-Length": str(blob.size)}
                    check_status(
                        connection.request("POST", url, headers=length, body=self._read(blob.oid)).status, url
                    )
        is_plain = (
            self._catalog.link(self._listing.entries[0])[0].startswith("http:") if self._listing else False
        )
        name = str(self._address).removeprefix("ollama://")
        body = json.dumps({"model": name, "stream": False, "insecure": is_plain}).encode()
        reply = client.post(self._api("pull"), body, headers={"Content-Type": "application/json"})
        if reply.status != 200:
            raise TemporaryError(
                f"Ollama has the blobs of {name}, but not its manifest: {reply.body[:300]!r}"
            )
        self.notes.append(f"Ollama has stored {name}")

    def _read(self, oid: Oid) -> Iterator[bytes]:
        with self._store.open(oid) as blob:
            for offset in range(0, blob.size, BLOCK_BYTES):
                self.stop.go_on()
                yield os.pread(blob.fileno(), BLOCK_BYTES, offset)


def ollama_url(text: str) -> str:
    """The server that `OLLAMA_HOST` names, as `Host` in Ollama's envconfig/config.go reads it."""
    scheme, _, rest = text.strip().strip("\"'").strip().rpartition("://")
    place, _, path = rest.partition("/")
    host, colon, port = place.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):  # there is no port
        host, port = place, ""
    host = host.strip("[]") or "127.0.0.1"
    port = port or {"http": "80", "https": "443"}.get(scheme, str(API_PORT))
    return f"{scheme or 'http'}://{f'[{host}]' if ':' in host else host}:{port}/{path}".rstrip("/")
