"""Subscriptions to buckets, URLs and registries. A version is a listing that has come to rest.

The node reads with its own login. So a command may only subscribe to addresses that the setting `catalogs` allows.

A kept URL is compared by its ETag. If that varies, the node compares 48 KiB of the file instead, and reads all
of it once a day.
"""

import asyncio
import hashlib
import logging
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.catalogs.catalog import User
from megalfs.catalogs.core.addresses import Address
from megalfs.catalogs.core.listing import OLD_S, QUIET_S, Listing
from megalfs.catalogs.logins import logins_changed_at
from megalfs.catalogs.opening import PatientCatalog, open_catalog
from megalfs.catalogs.reading import read_whole
from megalfs.catalogs.staging import Staging
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import INDEX_BYTES_MAX, REWRITE_S, judge
from megalfs.engine.net.retries import BRIEF, LONG
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.webseed import OtherVersionError
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.reasons import CLUSTER
from megalfs.errors import MegalfsError, PolicyError
from megalfs.keep.configured import configured_names
from megalfs.keep.core.keep import Version
from megalfs.keep.follower import Follower, Silence, sign_tree
from megalfs.keep.refusals import Refusals
from megalfs.keep.stagings import Stagings, shared_result, stop_all

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.health import Kept
    from megalfs.keep.ledger import Ledger


log = logging.getLogger(__name__)

LOOK_S = 60.0  # each request to a bucket costs money
RETRY_S = 10.0


class _Followed(Struct):
    """One name. `lookup` is its running or latest look at the source."""

    catalog: PatientCatalog
    lookup: asyncio.Task[SignedName] | None = None
    next_at: float = 0.0
    known: tuple[str, SignedName] | None = None  # the id of a listing, and its version
    waits_for: str = ""
    silent_since: int | None = None


class CatalogNames(Follower):
    """One for each node."""

    def __init__(
        self, node: PeerNode, proxies: Mapping[str, str], ledger: Ledger, stagings: Stagings
    ) -> None:
        self._node = node
        self._ledger = ledger
        self._stagings = stagings
        self._user = User.of(os.environ, proxies, node.settings)  # noqa: TID251 - as boto3 does
        self._followed: dict[str, _Followed] = {}
        self._refusals = Refusals(node.now)

    async def newest(self, name: str, *, asks_buckets: bool) -> SignedName:  # noqa: ARG002 - it has its own pace
        """The current version of a name, once this disk has its files. Raises MegalfsError."""
        address, settings = Address.of_kept(name), self._node.settings
        is_allowed = name in configured_names(settings.keep) or address.is_below(settings.catalogs)
        if name != address.kept_name or not is_allowed:
            self._end(name)
            raise PolicyError(
                f"the node may not read {address} with its login",
                hint="its owner can allow that with a prefix in the setting catalogs",
            )
        if (followed := self._followed.get(name)) is None:
            followed = self._followed[name] = _Followed(open_catalog(address, self._user))
        is_due = self._node.now() >= followed.next_at and not (followed.next_at and self._is_pinned(name))
        if followed.lookup is None or (followed.lookup.done() and is_due):
            followed.lookup = asyncio.create_task(self._look(name, followed))
        return await shared_result(followed.lookup)

    def silence(self, version: Version) -> Silence | None:
        """As `Follower.silence`."""
        since = followed.silent_since if (followed := self._followed.get(version.name)) else None
        return None if since is None else Silence(since, "its source has not")

    def follow_only(self, names: Collection[str]) -> None:
        """As `Follower.follow_only`."""
        self._refusals.keep_only(names)
        for name in self._followed.keys() - names:
            self._end(name)

    def ask_again(self, name: str) -> None:
        """As `Follower.ask_again`."""
        if name in self._followed:
            self._followed[name].next_at = 0.0

    def is_private(self, name: str) -> bool:  # noqa: ARG002
        """Every address is."""
        return True

    def shown(self, state: Kept) -> Kept:
        """Adds the staging of a newer version, or the wait for an upload."""
        waits_for = followed.waits_for if (followed := self._followed.get(state.name)) else ""
        return self._stagings.shown(state) or replace(state, why=state.why or waits_for)

    def for_pull(self, version: Version, options: PullOptions) -> PullOptions:  # noqa: ARG002
        """Only the cluster may read the files."""
        return replace(options, is_secret=True, reasons=CLUSTER)

    async def fetched(self, version: Version) -> None:
        """Removes the staged files, once the newest version has them."""
        followed = self._followed.get(version.name)
        if followed and followed.known and str(followed.known[1].record.oid) == version.oid:
            await self._stagings.clear(version.name)

    def failed(self, version: Version) -> None:
        """Makes the next poll stage a name again, since its fetch has no origin of its own."""
        if (followed := self._followed.get(version.name)) is not None and followed.known is not None:
            followed.known, followed.next_at = ("", followed.known[1]), 0.0

    async def close(self) -> None:
        """As `Follower.close`."""
        await stop_all(each.lookup for each in self._followed.values())

    def _end(self, name: str) -> None:
        if (followed := self._followed.pop(name, None)) is not None and followed.lookup is not None:
            followed.lookup.cancel()
        self._stagings.end(name)

    def _is_pinned(self, name: str) -> bool:
        """Whether all subscribers stay on their versions, so that none would use a newer one."""
        return all(each.who and each.oid for each in self._ledger.subscriptions() if each.name == name)

    async def _look(self, name: str, followed: _Followed) -> SignedName:
        pause_s = RETRY_S
        try:
            with self._refusals.asking(name, await asyncio.to_thread(logins_changed_at, self._user.environ)):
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
        staging = self._stagings.open(name, catalog)

        async def listed() -> Listing:
            return await in_daemon_thread(lambda: catalog.list().checked(shown))

        versions = {each.oid for each in self._ledger.notes.versions if each.name == name}
        catalog.patience = BRIEF if versions else LONG  # a version that is here stands in until the next look
        listing, before = await listed(), ""
        has_ids = all(each.size is not None and (each.oid or each.foreign_id) for each in listing.entries)
        if not (has_ids or listing.mark):
            raise PolicyError(
                f"{shown} cannot be kept: its server names no version", hint="append #sha256=HEX"
            )
        if followed.known is None and (
            await asyncio.to_thread(_presumed_tree, listing, staging) in versions
            if versions
            else listing.quiet_s >= OLD_S
        ):
            before = listing.id  # the node has restarted, or the upload is long past
        changed_at = self._node.now()
        while followed.known is None or followed.known[0] != listing.id:
            if listing.may_be_torn:
                changed_at = changed_at if listing.id == before else self._node.now()
                quiet_s = max(listing.quiet_s, self._node.now() - changed_at)
                lack = await in_daemon_thread(_lack_of, shown, listing, staging, quiet_s)
                if lack is None and quiet_s < REWRITE_S:
                    lack = await asyncio.to_thread(self._half_rewritten, name, listing, staging)
                if lack or listing.id != before:
                    followed.waits_for = (
                        f"waiting for the upload to {shown}: {lack or 'it must rest for a minute'}"
                    )
                    await asyncio.sleep(QUIET_S)
                    before, listing = listing.id, await listed()
                    continue
            followed.waits_for = ""
            if (entries := await self._stage(name, staging, listing)) is None:
                listing = await listed()
                continue
            signed, tree = sign_tree(
                self._node.key, name, entries, followed.known[1] if followed.known else None
            )
            await asyncio.to_thread(publish_bytes, self._node.store, tree, why=given(CLUSTER))
            staged, listing = listing, await listed() if listing.may_be_torn else listing
            if staged.id == listing.id:
                followed.known = listing.id, signed
                here = (each for each in self._ledger.notes.versions if each.name == name and each.is_whole)
                for version in [each for each in here if each.oid == str(signed.record.oid)]:
                    await self.fetched(version)
        return followed.known[1]

    def _half_rewritten(self, name: str, listing: Listing, staging: Staging) -> str | None:
        """Describes a series with files of two uploads. Its ages tell, or the version that is here. Blocks."""
        here = (each for each in self._ledger.notes.versions if each.name == name and each.is_whole)
        old: dict[str, Oid] = {}
        new: dict[str, Oid | None] = {}
        with suppress(MegalfsError):  # without the last version's tree, only the ages tell
            if (last := max(here, key=lambda each: each.seq, default=None)) is not None:
                tree = self._node.store.read_bytes(Oid.parse(last.oid), bytes_max=TREE_BYTES_MAX)
                old = {each.path: each.oid for each in Tree.decode(tree).entries}
                new = {each.path: staging.presumed(each) for each in listing.entries if each.path in old}
        return listing.half_rewritten(old, new)

    async def _stage(self, name: str, staging: Staging, listing: Listing) -> list[TreeEntry] | None:
        """Brings the files. None if the source has contradicted its listing for the first time."""
        was_lenient = staging.is_lenient
        try:
            entries = await self._stagings.run(name, staging, listing)
        except OtherVersionError:
            if was_lenient:
                raise
            return None
        for note in listing.notes:
            log.warning("%s", note)
        return entries


def _presumed_tree(listing: Listing, staging: Staging) -> str:
    """The oid of a listing's tree, from the aliases that this machine has. Blocks."""
    entries = [
        TreeEntry(each.path, False, staging.presumed(each) or Oid(bytes(32)), each.size or 0)
        for each in listing.entries
    ]
    return hashlib.sha256(Tree.of(entries).encode()).hexdigest()


def _lack_of(shown: str, listing: Listing, staging: Staging, quiet_s: float) -> str | None:
    """Describes what a listing lacks. Raises IncompleteError if its upload has ended long ago. Blocks."""
    entries = {each.path: each for each in listing.entries}

    def read(path: str) -> bytes | None:
        return read_whole(staging.reader(entries[path]), INDEX_BYTES_MAX) if entries[path].size else None

    verdict = judge({path: each.size or 0 for path, each in entries.items()}, read)
    if quiet_s >= OLD_S:
        verdict.check(shown, "pull takes a part on purpose with --allow-incomplete")
    return next(iter(verdict.faults), None)
