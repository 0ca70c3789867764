"""Subscriptions to Hub models. The name `hf/org/model` means the newest commit of the model's branch `main`.

A commit is stored as a tree, which this node signs for itself. So the machine treats it like any other name: it
switches whole versions, and removes old ones. This module also records the Hub's URLs of the files, and the commit
of each tree: a job stays on its version while the branch moves on.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
import time
from collections import ChainMap
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.net.threads import each_in_daemon_thread, in_daemon_thread
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.link import HF_SCHEME
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.pull.request import Located
from megalfs.engine.pull.small.in_memory import FILES_MIN
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.reasons import CLUSTER, Reasons
from megalfs.engine.swarm.events import tell
from megalfs.engine.swarm.last_answers import LastAnswers
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.answers import HubAnswers, KnownHub
from megalfs.hub.core.model_files import named, without_copies
from megalfs.hub.others import Others, found_models
from megalfs.hub.pull.target import HfAccess, HfTarget
from megalfs.hub.pull.xet_v2 import XetCatalog, with_oids
from megalfs.hub.readers import follow_hub, reasons_of
from megalfs.hub.wanted import WantedFile, are_many
from megalfs.keep.core.keep import HUB_NAMES

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.catalogs.catalog import Catalog
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.core.values import Commit, HfFile

READ_AT_ONCE = 8
LOCATE_S_MAX = 10.0
VALID_S = 365 * 86400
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


class HubNames:
    """One for each node. Methods block, except for `store`, `located_for` and `is_private`."""

    def __init__(self, node: PeerNode, access: HfAccess) -> None:
        self.located: dict[Oid, Located] = {}
        """The Hub's URL of each file of the resolved commits."""
        self._located_by_name: dict[str, dict[Oid, Located]] = {}
        self.proxies = access.hub.proxies
        self.stage: Callable[[str, Catalog], list[TreeEntry]] = lambda *_: []
        """Brings a name's files in Xet V2 to this disk, and so finds their oids. The keeper sets it. Blocks."""
        self._node = node
        self._found = found_models(node, access.cache)
        self._others = Others(node, self._found)
        hub = access.hub
        self._answers = HubAnswers(self._others)
        self._access = replace(access, hub=KnownHub(hub.url, hub.token, hub.proxies, answers=self._answers))
        self._headers: dict[str, str] = {}
        self.last_answers = LastAnswers([hub.url])
        """When the Hub last answered. An answer from a cache does not count."""
        self._newest: dict[str, _Resolved] = {}
        self._turns: dict[str, threading.Lock] = {}  # only one thread reads the small files of a name
        if hub.url:
            reach.guide(hub.url)

    def located_for(self, name: str) -> ChainMap[Oid, Located]:
        """As `located`, but a model's own URLs come first. Another model with an equal file may be gone."""
        return ChainMap(self._located_by_name.setdefault(name, {}), self.located)

    def is_private(self, name: str) -> bool:
        """Whether a name is that of a Hub model which is not known to be public."""
        known = self._newest.get(name)
        return name.startswith(HUB_NAMES) and (known is None or known.commit.is_restricted)

    def is_secret(self, name: str, tree: Oid) -> bool:
        """Whether a version is of a Hub model, and not known to be public."""
        known = self._newest.get(name)
        if known is not None and known.signed.record.oid == tree:
            return known.commit.is_restricted
        return name.startswith(HUB_NAMES) and not self._node.may_read(None, tree)

    def newest(self, name: str) -> SignedName:
        """The current version of a name. The Hub is asked once a minute.

        Raises:
            MegalfsError: the Hub refuses, has no such model, or is away and the model is unknown here.
        """
        try:
            with self._turns.setdefault(name, threading.Lock()):
                signed = self._resolve(name)
        except TemporaryError as error:
            self.last_answers.record(self._access.hub.url, error)
            raise
        failure = self._answers.failure
        self.last_answers.record(self._access.hub.url, failure and TemporaryError(str(failure)))
        return signed

    async def store(
        self, name: str, tree: Oid, admit: Callable[[Mapping[Oid, int]], Awaitable[None]]
    ) -> dict[Oid, bytes]:
        """Stores the tree and the small files of a resolved version, unless `admit` refuses its files.

        Returns:
            The files of a data set that its pull writes in groups instead.
        """
        # The tree is unknown after a restart, after its version was removed, and after the branch has moved.
        known = self._newest.get(name)
        is_unknown = name.startswith(HUB_NAMES) and (known is None or tree not in known.unstored)
        if is_unknown and not await asyncio.to_thread(self._node.store.holds, tree):
            known = await in_daemon_thread(self._version, name, tree)
        elif is_unknown and (known is None or known.signed.record.oid != tree):
            with suppress(
                MegalfsError, TimeoutError
            ):  # only the URLs are missing; neighbours may have the files
                async with asyncio.timeout(LOCATE_S_MAX):
                    known = await in_daemon_thread(self._version, name, tree)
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

    def _version(self, name: str, tree: Oid) -> _Resolved:
        """The commit that has this tree. If none was recorded, the newest one."""
        try:
            target = msgspec.json.decode(self._record_of(name, tree).read_bytes(), type=HfTarget)
        except (OSError, msgspec.MsgspecError):
            self.newest(name)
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
        self._log_in()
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
        self._others.note(self._access.hub, target.repo, commit)
        hub, is_of_many = self._access.hub, are_many(files)
        files = _kept_files(name, target, files)
        if has_xet := any(file.is_xet_only for file in files):
            files = with_oids(files, self.stage(name, XetCatalog(hub, replace(listing, files=files))))
        wanted = [WantedFile(hub, target.repo, commit, file, is_of_many=is_of_many) for file in files]
        read = each_in_daemon_thread(self._entry, wanted, at_once=READ_AT_ONCE)
        entries = [entry for entry, _ in read]
        own = self._located_by_name.setdefault(name, {})
        for entry, file in zip(entries, wanted, strict=True):
            own[entry.oid] = self.located[entry.oid] = Located(origins={file.url: self._headers})
        content = Tree.of(entries).encode()
        oid, sizes = Oid(hashlib.sha256(content).digest()), {entry.oid: entry.size for entry in entries}
        follow_hub(self._node, [] if has_xet else [oid, *sizes], reasons_of(commit))
        now = int(time.time())  # noqa: TID251 - a date, as every publisher signs one
        record = NameRecord(
            name=name, oid=oid, size=len(content), manifest=None, kind="tree", seq=now, expires=now + VALID_S
        )
        signed = SignedName.sign(self._node.key, record)
        small = {entry.oid: each for entry, each in read if each is not None} | {oid: content}
        unstored = {oid: each for oid, each in small.items() if not self._node.store.holds(oid)}
        with suppress(OSError, MegalfsError):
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
