"""Subscriptions to buckets, URLs and registries.

A version is a tree that this node signs for itself, as for the Hub. The tree needs every oid, so the files are staged
below `.versions` first, and the fetch of the version only links them.

The node reads with its own login. So a command may only subscribe to addresses that the setting `catalogs` allows.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from megalfs.catalogs.catalog import Catalog, User
from megalfs.catalogs.core.addresses import Address
from megalfs.catalogs.core.listing import Listing, short_series
from megalfs.catalogs.opening import open_catalog
from megalfs.catalogs.reading import stream
from megalfs.catalogs.staging import Shelf, Staging
from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.weight_index import INDEX_BYTES_MAX, INDEX_SUFFIX, missing_shards
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.reasons import CLUSTER
from megalfs.errors import MegalfsError, NotFoundError, PolicyError
from megalfs.keep.core.keep import Version, typed_name
from megalfs.keep.kept_models import VALID_S
from megalfs.keep.versions import Need

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.health import Kept
    from megalfs.keep.ledger import Ledger

T = TypeVar("T")

LOOK_S = 60.0  # each request to a bucket costs money
RETRY_S = 10.0
ASKED_S = 3.0  # a command asks for a name before it subscribes
QUIET_S = 60.0  # between the two equal listings of a prefix
OLD_S = 3600.0  # a prefix without a newer object needs only one listing, unless it replaces a version
STAGED = ".staged"


class _Followed(Struct):
    """One name. `lookup` is its running or latest look at the source."""

    catalog: Catalog
    place: Version
    lookup: asyncio.Task[SignedName] | None = None
    work: asyncio.Task[object] | None = None  # that look, or the staging for a Hub model
    next_at: float = 0.0
    known: tuple[str, SignedName] | None = None  # the id of a listing, and its version
    staging: Staging | None = None
    needed: Need = Need()  # by `staging`
    since: float = 0.0
    staged: tuple[Tally, float] | None = None  # the figures and seconds of the last staging
    waits_for: str = ""
    silent_since: int | None = None


class CatalogNames:
    """One for each node. Use it on the event loop."""

    def __init__(
        self,
        node: PeerNode,
        ledger: Ledger,
        proxies: Mapping[str, str],
        tasks: Tasks,
        make_room: Callable[[Version, Mapping[Oid, int]], Awaitable[Need]],
    ) -> None:
        self._node = node
        self._ledger = ledger
        self._user = User(os.environ, proxies, node.settings.plain_networks)  # noqa: TID251 - as boto3 does
        self._tasks = tasks
        self._make_room = make_room
        self._followed: dict[str, _Followed] = {}
        self._asked_at: dict[str, float] = {}

    async def newest(self, name: str) -> SignedName:
        """The current version of a name, once this disk has its files. Raises MegalfsError."""
        address, settings = Address.of_kept(name), self._node.settings
        if name != address.kept_name or not (name in settings.keep or address.is_below(settings.catalogs)):
            self._end(name)
            raise PolicyError(
                f"the node may not read {address} with its login",
                hint="its owner can allow that with a prefix in the setting catalogs",
            )
        followed = self._followed.get(name) or self._begin(name, open_catalog(address, self._user))
        is_due = self._node.now() >= followed.next_at and not (followed.next_at and self._is_pinned(name))
        if followed.lookup is None or (followed.lookup.done() and is_due):
            followed.work = followed.lookup = asyncio.create_task(self._look(name, followed))
        return await _result(followed.lookup)

    async def stage(self, name: str, catalog: Catalog) -> list[TreeEntry]:
        """Brings the files of a Hub model that have no oids. Raises MegalfsError."""
        followed = self._followed.get(name) or self._begin(name, catalog)
        while followed.work is not None and not followed.work.done():
            await asyncio.wait({followed.work})
        staging = self._staging(name, catalog)
        followed.work = work = asyncio.create_task(self._stage(followed, staging, catalog.list()))
        return await _result(work)

    def _begin(self, name: str, catalog: Catalog) -> _Followed:
        directories = (each.directory for each in self._ledger.subscriptions() if each.name == name)
        directory = next(directories, self._ledger.directory)
        place = Version(name=name, directory=directory, oid=STAGED, kind="tree", key="", seq=0)
        return self._followed.setdefault(name, _Followed(catalog, place))

    def _staging(self, name: str, catalog: Catalog) -> Staging:
        return Staging(self._node, PullOptions(proxies=self._user.proxies), catalog.link, typed_name(name))

    def _is_pinned(self, name: str) -> bool:
        """Whether all subscribers stay on their versions, so that none would use a newer one."""
        return all(each.who and each.oid for each in self._ledger.subscriptions() if each.name == name)

    def ask_again(self, names: Collection[str]) -> None:
        """Makes the next call of `newest` ask the source."""
        self._asked_at |= dict.fromkeys(names, self._node.now())
        for name in self._followed.keys() & names:
            self._followed[name].next_at = 0.0

    def reserved(self, directory: str) -> list[tuple[Need, int]]:
        """The space that each staging in a directory needs in total, and the bytes that it has written."""
        here = (each for each in self._followed.values() if each.place.directory == directory)
        return [
            (each.needed, each.staging.tally().bytes_fetched) for each in here if each.staging is not None
        ]

    def follow_only(self, names: Collection[str]) -> None:
        """Stops the work for all other names, and removes their staged files."""
        now = self._node.now()
        self._asked_at = {name: at for name, at in self._asked_at.items() if now < at + ASKED_S}
        for name in self._followed.keys() - names - self._asked_at.keys():
            self._end(name)

    def _end(self, name: str) -> None:
        async def end(followed: _Followed) -> None:
            await _stop(followed)
            if name not in self._followed:
                await asyncio.to_thread(self._clear, followed.place)

        if name in self._followed:
            self._tasks.start(end(self._followed.pop(name)))

    async def close(self) -> None:
        """Stops all work. It resumes at the next start."""
        await asyncio.gather(*map(_stop, self._followed.values()))

    async def fetched(self, version: Version) -> None:
        """Removes the staged files, once the newest version has them."""
        if (followed := self._followed.get(version.name)) is None or followed.staging is not None:
            return
        if followed.lookup is None or (followed.known and str(followed.known[1].record.oid) == version.oid):
            await asyncio.to_thread(self._clear, followed.place)

    def figures(self, name: str) -> tuple[Tally, float]:
        """The byte counts and the seconds of a name's last staging."""
        return (self._followed[name].staged if name in self._followed else None) or (Tally(), 0.0)

    def lacks_files(self, version: Version) -> None:
        """Makes the next poll stage a name again, since its fetch has no origin of its own."""
        if (followed := self._followed.get(version.name)) is not None and followed.known is not None:
            followed.known, followed.next_at = ("", followed.known[1]), 0.0

    def silent_since(self, name: str) -> int | None:
        """The time since which a name's source has not answered."""
        return followed.silent_since if (followed := self._followed.get(name)) else None

    def shown(self, state: Kept) -> Kept:
        """Adds the staging of a newer version to a name's state."""
        if (followed := self._followed.get(state.name)) is None:
            return state
        if followed.staging is None or not (now := followed.staging.snapshot()).bytes_total:
            return replace(state, why=state.why or followed.waits_for)
        rate = round(now.bytes_fetched / max(self._node.now() - followed.since, 1.0))
        return replace(
            state, state="fetching", code=0, bytes=now.bytes_total, done=now.bytes_verified, rate=rate
        )

    async def _look(self, name: str, followed: _Followed) -> SignedName:
        pause_s = RETRY_S
        try:
            signed, pause_s, followed.silent_since = await self._resolve(name, followed), LOOK_S, None
        except MegalfsError as error:
            now = int(time.time())  # noqa: TID251 - shown to people
            followed.silent_since = (followed.silent_since or now) if error.is_retryable else None
            raise
        finally:
            followed.next_at, followed.waits_for = self._node.now() + pause_s, ""
        return signed

    async def _resolve(self, name: str, followed: _Followed) -> SignedName:
        shown, catalog = str(Address.of_kept(name)), followed.catalog
        staging = self._staging(name, catalog)

        async def listed() -> Listing:
            return await in_daemon_thread(lambda: catalog.list().checked(shown))

        listing, before = await listed(), ""
        if any(each.size is None or (each.oid or each.foreign_id) is None for each in listing.entries):
            raise PolicyError(
                f"{shown} cannot be kept: its server names no version", hint="append #sha256=HEX"
            )
        versions = {each.oid for each in self._ledger.notes.versions if each.name == name}
        if followed.known is None and (
            await asyncio.to_thread(_presumed_tree, listing, staging) in versions
            if versions
            else listing.quiet_s >= OLD_S
        ):
            before = listing.id  # the node has restarted, or the upload is long past
        while followed.known is None or followed.known[0] != listing.id:
            if listing.may_be_torn:
                lack = await in_daemon_thread(_lack_of, listing, staging)
                if lack or listing.id != before:
                    followed.waits_for = (
                        f"waiting for the upload to {shown}: {lack or 'it must rest for a minute'}"
                    )
                    await asyncio.sleep(QUIET_S)
                    before, listing = listing.id, await listed()
                    continue
            followed.waits_for = ""
            signed = await self._sign(name, followed, await self._stage(followed, staging, listing))
            staged, listing = listing, await listed() if listing.may_be_torn else listing
            if staged.id == listing.id:
                followed.known = listing.id, signed
                here = (each for each in self._ledger.notes.versions if each.name == name and each.is_whole)
                for version in [each for each in here if each.oid == str(signed.record.oid)]:
                    await self.fetched(version)
        return followed.known[1]

    async def _stage(self, followed: _Followed, staging: Staging, listing: Listing) -> list[TreeEntry]:
        def sizes() -> dict[Oid, int]:
            return {
                staging.presumed(e) or Oid(e.foreign_id or bytes(32)): e.size or 0 for e in listing.entries
            }

        followed.needed = await self._make_room(followed.place, await asyncio.to_thread(sizes))
        followed.staging, followed.since = staging, self._node.now()
        try:
            return await staging.run(listing, Shelf.of(Path(followed.place.path), followed.place.name))
        finally:
            followed.staging, followed.staged = None, (staging.tally(), self._node.now() - followed.since)

    async def _sign(self, name: str, followed: _Followed, entries: list[TreeEntry]) -> SignedName:
        content = Tree.of(entries).encode()
        tree = await asyncio.to_thread(publish_bytes, self._node.store, content, why=given(CLUSTER))
        if followed.known is not None and followed.known[1].record.oid == tree.oid:
            return followed.known[1]
        now = int(time.time())  # noqa: TID251 - a date, as every publisher signs one
        record = NameRecord(
            name=name,
            oid=tree.oid,
            size=len(content),
            manifest=None,
            kind="tree",
            seq=now,
            expires=now + VALID_S,
        )
        return SignedName.sign(self._node.key, record)

    def _clear(self, place: Version) -> None:
        Shelf.of(Path(place.path), place.name).clear(self._node.store)
        with suppress(OSError):
            Path(place.path).rmdir()


async def _stop(followed: _Followed) -> None:
    if followed.work is not None:
        followed.work.cancel()
        await asyncio.gather(followed.work, return_exceptions=True)


async def _result(work: asyncio.Task[T]) -> T:
    """Several callers may wait for one task, so none of them cancels it."""
    await asyncio.wait({work})
    if work.cancelled():
        raise NotFoundError("the subscription was dropped")
    return work.result()


def _presumed_tree(listing: Listing, staging: Staging) -> str:
    """The oid of a listing's tree, from the aliases that this machine has. Blocks."""
    entries = [
        TreeEntry(each.path, False, staging.presumed(each) or Oid(bytes(32)), each.size or 0)
        for each in listing.entries
    ]
    return hashlib.sha256(Tree.of(entries).encode()).hexdigest()


def _lack_of(listing: Listing, staging: Staging) -> str | None:
    """Describes the shards that a listing lacks. Blocks."""
    paths = {each.path for each in listing.entries}
    for entry in listing.entries:
        if entry.path.endswith(INDEX_SUFFIX) and 0 < (entry.size or 0) <= INDEX_BYTES_MAX:
            content = b"".join(stream(staging.origin(entry), entry))
            if missing := missing_shards(entry.path, content, paths):
                return f"{entry.path} names {len(missing)} files that are not there"
    return short_series(paths)
