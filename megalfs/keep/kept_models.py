"""Subscriptions to Hub models. The name `hf/org/model` means the newest commit of the model's branch `main`.

This module also records the Hub's URLs of the files, and the commit of each tree: a job stays on its version while
the branch moves on.
"""

import asyncio
import hashlib
import threading
from collections import ChainMap
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.net.threads import each_in_daemon_thread, in_daemon_thread, wait_for_loop
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.link import HF_SCHEME
from megalfs.engine.protocol.names import SignedName
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.pull.request import Located
from megalfs.engine.pull.small.in_memory import FILES_MIN
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.reasons import CLUSTER, Reasons
from megalfs.engine.swarm.events import tell
from megalfs.engine.swarm.last_answers import LastAnswers
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.answers import HubAnswers, KnownHub
from megalfs.hub.client import HubClosedError
from megalfs.hub.core.model_files import named, without_copies
from megalfs.hub.others import Others, found_models
from megalfs.hub.pull.target import HfAccess, HfTarget
from megalfs.hub.pull.xet_v2 import XetCatalog, with_oids
from megalfs.hub.readers import HubReaders, reasons_of
from megalfs.hub.wanted import WantedFile, are_many
from megalfs.keep.core.keep import HUB_NAMES, Version
from megalfs.keep.follower import Follower, Silence, sign_tree
from megalfs.keep.refusals import Refusals

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.health import Kept
    from megalfs.engine.pull.options import PullOptions
    from megalfs.hub.core.values import Commit, HfFile
    from megalfs.keep.follower import Admit
    from megalfs.keep.ledger import Ledger
    from megalfs.keep.stagings import Stagings


READ_AT_ONCE = 8
LOCATE_S_MAX = 10.0
_COMMITS = "commits"  # a folder beside those of the repositories


class _Resolved(NamedTuple):
    commit: Commit
    reasons: Reasons
    signed: SignedName
    sizes: dict[Oid, int]  # of its files
    # The tree and the small files. The store forgets them when a version with them is removed.
    # Each poll checks them, so a data set has only its tree here.
    stored: list[Oid]
    unstored: dict[Oid, bytes]  # their contents; they are stored once there is room for the version


class HubNames(Follower):
    """One for each node. Private methods block, except for `_in_thread` and `_stage`."""

    def __init__(self, node: PeerNode, access: HfAccess, ledger: Ledger, stagings: Stagings) -> None:
        self._located: dict[Oid, Located] = {}  # the Hub's URL of each file of the resolved commits
        self._located_by_name: dict[str, dict[Oid, Located]] = {}
        self._stagings = stagings
        self._loop: asyncio.AbstractEventLoop | None = None
        self._node = node
        # The Hub's 403 takes the token, and only waits for the approval of a gated model.
        self._refusals = Refusals(
            node.now, lambda error: isinstance(error, HubClosedError) and error.reply.status == 401
        )
        self._found = found_models(node, access.cache)
        self._readers = HubReaders(node.access, self._found, node.announcer)
        self._others = Others(node, self._found)
        hub = access.hub
        self._answers = HubAnswers(self._others)
        self._access = replace(
            access.under(node.settings), hub=KnownHub(hub.url, hub.token, hub.proxies, answers=self._answers)
        )
        self._headers: dict[str, str] = {}
        self._last_answers = LastAnswers([hub.url])  # an answer from a cache does not count
        ledger.remember(self._last_answers)
        self._newest: dict[str, _Resolved] = {}
        self._turns: dict[str, threading.Lock] = {}  # only one thread reads the small files of a name
        if hub.url:
            reach.guide(hub.url)

    async def newest(self, name: str, *, asks_buckets: bool) -> SignedName:  # noqa: ARG002 - it has none
        """The current version of a name. The Hub is asked once a minute.

        Raises:
            MegalfsError: the Hub refuses, has no such model, or is away and the model is unknown here.
        """
        return await self._in_thread(partial(self._ask, name))

    def follow_only(self, names: Collection[str]) -> None:
        """As `Follower.follow_only`."""
        self._refusals.keep_only(names)

    def ask_again(self, name: str) -> None:  # noqa: ARG002
        """As `Follower.ask_again`."""
        self._answers.ask_again()

    def silence(self, version: Version) -> Silence | None:  # noqa: ARG002 - there is one Hub
        """As `Follower.silence`."""
        since = self._last_answers.silent_since
        return None if since is None else Silence(since, "the Hub has not")

    def is_unanswered(self, version: Version) -> bool:  # noqa: ARG002 - there is one Hub
        """As `Follower.is_unanswered`."""
        return self._last_answers.is_unanswered

    def is_private(self, name: str) -> bool:
        """Whether a model is not known to be public."""
        known = self._newest.get(name)
        return known is None or known.commit.is_restricted

    def selects(self, name: str) -> Callable[[str], bool]:
        """The paths that the name's pattern matches. A data set is no model."""
        target = HfTarget.parse(HF_SCHEME + name.removeprefix(HUB_NAMES))
        return lambda path: target.repo.kind == "models" and target.names(path)

    def shown(self, state: Kept) -> Kept:
        """Adds the staging of files in Xet V2."""
        return self._stagings.shown(state) or state

    def for_pull(self, version: Version, options: PullOptions) -> PullOptions:
        """A model's own URLs come first, since another model with an equal file may be gone."""
        known, tree = self._newest.get(version.name), Oid.parse(version.oid)
        if known is not None and known.signed.record.oid == tree:
            is_secret = known.commit.is_restricted
        else:
            is_secret = not self._node.may_read(None, tree)
        located = ChainMap(self._located_by_name.setdefault(version.name, {}), self._located)
        return replace(options, located=located, is_secret=is_secret)

    async def prepare(self, version: Version, admit: Admit) -> dict[Oid, bytes]:
        """Stores the tree and the small files of a version. It returns those of a data set, to be written in groups."""
        name, tree = version.name, Oid.parse(version.oid)
        # The tree is unknown after a restart, after its version was removed, and after the branch has moved.
        known = self._newest.get(name)
        is_unknown = known is None or tree not in known.unstored
        if is_unknown and not await asyncio.to_thread(self._node.store.holds, tree):
            known = await self._in_thread(partial(self._version, name, tree))
        elif is_unknown and (known is None or known.signed.record.oid != tree):
            # Only the URLs are missing, and neighbours may have the files.
            with suppress(MegalfsError, TimeoutError):
                async with asyncio.timeout(LOCATE_S_MAX):
                    known = await self._in_thread(partial(self._version, name, tree))
        if known is None or not known.unstored or known.signed.record.oid != tree:
            return {}
        await admit(known.sizes)
        short = {
            oid: each for oid, each in known.unstored.items() if oid != tree and len(each) <= BULK_BYTES_MAX
        }
        left = short if len(short) >= FILES_MIN else {}
        for content in [each for oid, each in known.unstored.items() if oid not in left]:
            await asyncio.to_thread(publish_bytes, self._node.store, content, why=given(known.reasons))
        known.unstored.clear()
        return left

    async def fetched(self, version: Version) -> None:
        """Removes the staged files."""
        await self._stagings.clear(version.name)

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        self._loop = asyncio.get_running_loop()
        return await in_daemon_thread(work)

    async def _stage(self, name: str, catalog: XetCatalog) -> list[TreeEntry]:
        """Brings a name's files in Xet V2 to this disk, and so finds their oids."""
        return await self._stagings.run(name, self._stagings.open(name, catalog), catalog.list())

    def _ask(self, name: str) -> SignedName:
        """Resolves a name, and notes whether the Hub has answered."""
        try:
            with self._turns.setdefault(name, threading.Lock()):
                self._log_in()
                with self._refusals.asking(name, self._access.hub.token):
                    signed = self._resolve(name)
        except TemporaryError as error:
            self._last_answers.record(self._access.hub.url, error)
            raise
        failure = self._answers.failure
        self._last_answers.record(self._access.hub.url, failure and TemporaryError(str(failure)))
        return signed

    def _version(self, name: str, tree: Oid) -> _Resolved:
        """The commit that has this tree. If none was recorded, the newest one."""
        try:
            target = msgspec.json.decode(self._record_of(name, tree).read_bytes(), type=HfTarget)
        except OSError, msgspec.MsgspecError:
            self._ask(name)
            return self._newest[name]
        self._log_in()
        return self._read(name, target)

    def _log_in(self) -> None:
        """Follows a new or renewed login. Resolved files get its token too, since they share `_headers`."""
        self._access = self._access.logged_in()
        if headers := self._access.hub.headers:
            self._headers.update(headers)
        else:
            self._headers.clear()

    def _record_of(self, name: str, tree: Oid) -> Path:
        """The file that names the commit of a version."""
        return self._others.directory / _COMMITS / hashlib.sha256(name.encode() + tree.raw).hexdigest()

    def _resolve(self, name: str) -> SignedName:
        target = HfTarget.parse(HF_SCHEME + name.removeprefix(HUB_NAMES))
        known = self._newest.get(name)
        if (
            known is not None
            and known.commit == self._access.hub.commit(target.repo, target.revision)
            and all(oid in known.unstored or self._node.store.holds(oid) for oid in known.stored)
        ):
            return known.signed
        self._newest[name] = known = self._read(name, target)
        return known.signed

    def _read(self, name: str, target: HfTarget) -> _Resolved:
        """Builds the tree of a revision, and notes the URLs of its files."""
        listing = self._access.files(target)
        target, commit, files = listing.target, listing.commit, listing.files
        if not commit.is_current and self._others.is_closed(target.repo):
            # An earlier run may have kept a newer commit than the cache has. For a public model, its answer is on disk.
            raise TemporaryError(f"{self._access.hub.url} did not answer")
        self._found.note_wanted(target.repo)
        self._others.note(self._access.hub, target.repo, commit)
        hub, is_of_many = self._access.hub, are_many(files)
        files = _kept_files(name, target, files)
        if has_xet := any(file.is_xet_only for file in files):
            assert self._loop is not None
            catalog = XetCatalog(hub, replace(listing, files=files))
            files = with_oids(files, wait_for_loop(self._loop, self._stage(name, catalog)))
        wanted = [WantedFile(hub, target.repo, commit, file, is_of_many=is_of_many) for file in files]
        read = each_in_daemon_thread(self._entry, wanted, at_once=READ_AT_ONCE)
        entries = [entry for entry, _ in read]
        own = self._located_by_name.setdefault(name, {})
        for entry, file in zip(entries, wanted, strict=True):
            own[entry.oid] = self._located[entry.oid] = Located(origins={file.url: self._headers})
        signed, content = sign_tree(self._node.key, name, entries)
        oid, sizes = signed.record.oid, {entry.oid: entry.size for entry in entries}
        self._readers.follow([] if has_xet else [oid, *sizes], reasons_of(commit))
        small = {entry.oid: each for entry, each in read if each is not None} | {oid: content}
        unstored = {oid: each for oid, each in small.items() if not self._node.store.holds(oid)}
        with suppress(OSError, MegalfsError):  # `_version` then takes the newest commit
            (place := self._record_of(name, oid)).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomic(place, msgspec.json.encode(replace(target, revision=commit.id)))
        reasons = CLUSTER if has_xet else reasons_of(commit)
        return _Resolved(commit, reasons, signed, sizes, [oid] if is_of_many else list(small), unstored)

    def _entry(self, wanted: WantedFile) -> tuple[TreeEntry, bytes | None]:
        """A file's entry in the tree, and its content if it is small."""
        file, oid, content = wanted.file, wanted.file.oid, None
        if oid is None:
            content = self._others.read_small(wanted).content
            self._others.keep_small(wanted, content)
            oid = Oid(hashlib.sha256(content).digest())
            self._others.note_small(wanted.repo, file.etag, oid)
        else:
            self._found.look_for(wanted.repo, wanted.commit.id, file)
        return TreeEntry(file.path, is_executable=False, oid=oid, size=file.size), content


def _kept_files(name: str, target: HfTarget, files: list[HfFile]) -> list[HfFile]:
    """The files of a version. A model's weights are kept in one format, unless the pattern is `*`."""
    if target.repo.kind != "models" or target.pattern == "*":
        return files
    kept = without_copies(files)
    if skipped := set(files).difference(kept):
        text = f"{name} is kept as safetensors, without {named(skipped)}; the pattern * keeps all files"
        tell("skipped", text, name=name, files=named(skipped))
    return kept
