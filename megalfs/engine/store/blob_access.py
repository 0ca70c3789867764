"""Gathers what `reasons.audience` needs from a root: the files of each blob, and the access lists.

It also chooses the reasons of a new file. Bytes that are private here prove nothing about a pull that names them, so
their copy gets no further reader.
"""

import os
import threading
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.key_log import key_log
from megalfs.engine.disk.paths import has_bytes, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.arrivals import ArrivalNotes
from megalfs.engine.store.batches import batches
from megalfs.engine.store.membership import Membership
from megalfs.engine.store.reasons import (
    CLOSED,
    CLUSTER,
    EVERYONE,
    FOUND,
    LOST,
    NO_SHARE,
    NOBODY,
    PUBLIC,
    File,
    Lists,
    Presence,
    Readers,
    Reason,
    Reasons,
    audience,
    common,
    copy_for,
    decode_reasons,
    encode_reasons,
    grants,
    listed_path,
    readers_of,
    reasons_in_force,
    union,
)
from megalfs.engine.store.root import REPOS_NAME
from megalfs.engine.store.state import FileState, place_state
from megalfs.errors import MegalfsError, StoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from megalfs.engine.store.access import AccessRules
    from megalfs.engine.store.index import Index, Place
    from megalfs.engine.store.root import Root

    type Why = Callable[["BlobAccess", Sequence[tuple[str, Oid]]], list[Reasons]]
    """Chooses the reasons of files that are about to be recorded, from their real paths and blobs."""

LAST_REASONS = "last-reasons-1.log"
OF_HUB = frozenset({"hub", "gated", "found"})
# The kinds that do not say that bytes are private. A user may publish a found file.
UNRESTRICTING = frozenset({"public", "closed", "hub", "found", "twin", "pushed", "no-share"})


def given(wanted: Reasons) -> Why:
    """For files that lie on this disk already. One that is recorded keeps its reasons."""

    def why(access: BlobAccess, files: Sequence[tuple[str, Oid]]) -> list[Reasons]:
        lists = access.lists()
        known = access.typical_files({oid for _, oid in files}, lists)
        recorded = access.index.reasons_at([path for path, oid in files if oid in known])
        new = cache(lambda oid, keys: _for_new(wanted, known.get(oid, ()), lists, keys))
        return [
            recorded.get((path, oid)) or new(oid, access.notes.keys_for(oid, path)) for path, oid in files
        ]

    return why


in_the_open = given(PUBLIC)


def exactly(reasons: Reasons) -> Why:
    """For files whose reasons the caller has chosen."""
    return lambda _, files: [reasons] * len(files)


def next_rank(files: Iterable[File]) -> int:
    """The rank of a new decision about a blob."""
    return 1 + max((reason.rank for file in files for reason in file.reasons), default=0)


def ranked(reason: Reason, files: Sequence[File]) -> Reason:
    """Makes a reason the latest decision. The Hub's needs a rank only to overrule another."""
    rank = next_rank(files)
    return reason._replace(rank=0 if rank == 1 and reason.kind == "hub" else rank)


def restricts(file: File, lists: Lists) -> bool:
    """Whether a file's record says that its bytes are private."""
    reasons = reasons_in_force(File(file.path, file.reasons - NO_SHARE), lists)
    return any(each.kind not in UNRESTRICTING and readers_of(each, lists) is not EVERYONE for each in reasons)


class BlobAccess:
    """One for each store. Thread-safe. Methods block.

    Attributes:
        is_seeding: what this process publishes is offered only while `seed` runs; see `seeding.py`.
    """

    def __init__(self, root: Root, index: Index, still_holds: Callable[[Oid, Place], bool]) -> None:
        self.root = root
        self.index = index
        self.is_seeding = False
        self.notes = ArrivalNotes(root.host)
        self.membership = Membership(root)
        self._still_holds = still_holds
        self._path = root.host / REPOS_NAME
        self._lock = threading.RLock()
        self._rules: AccessRules | None = None
        self._inode: int | None = None
        self._lists: tuple[object, Lists] | None = None

    def close(self) -> None:
        """Closes the file of the access lists."""
        with self._lock:
            if self._rules is not None:
                self._rules.db.close()
            self._rules = self._lists = None

    # --- the facts ---------------------------------------------------------------------------------------

    @property
    def rules(self) -> AccessRules:
        """The access lists, for a change. Their file is created if it is missing, and reopened if it was replaced."""
        from megalfs.engine.store.access import AccessRules
        from megalfs.engine.store.repo_db import RepoDb

        with self._lock:
            if self._rules is None or self._inode != self._current_inode():
                self.close()
                self._rules = AccessRules(RepoDb(self._path), lambda: self.is_member)
                self._inode = self._current_inode()
            return self._rules

    def _current_inode(self) -> int | None:
        try:
            return self._path.stat().st_ino
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StoreError(f"cannot use {str(self._path)!r}: {error.strerror}") from error

    @property
    def has_lists(self) -> bool:
        """Whether the file of the access lists exists."""
        return has_bytes(self._path)

    @property
    def is_member(self) -> bool:
        """See `Membership`."""
        return self.membership.is_member

    def lists(self, allow_keys: frozenset[str] = NOBODY) -> Lists:
        """The access lists as they are now."""
        known = self._lists
        with self._lock:
            rules = self.rules if self.has_lists else None
            version = rules and (rules, rules.db.changes, self.is_member)
        if known is None or known[0] != version:
            # The records of its files still name a path whose list is lost. The index is asked outside the lock.
            named = {each.name: NOBODY for each in self.index.special_reasons() if each.kind == "path"}
            with self._lock:
                paths, of_repo = (rules.paths(), cache(rules.audience)) if rules else ({}, lambda _: NOBODY)
                root = f"{real_path(self.root.path)}/"
                known = self._lists = version, Lists(named | paths, of_repo, root=root)
        return replace(known[1], allow_keys=allow_keys, is_closed=self.is_member)

    def files(self, oids: Iterable[Oid]) -> dict[Oid, list[File]]:
        """The files of those blobs that have any. Looks at each file."""
        found: dict[Oid, list[File]] = {}
        seen: set[tuple[Oid, Reasons, Path]] = set()  # one of many equal files in a directory is enough
        for oid, place in self.index.places_of(oids):
            twins = oid, place.reasons, place.path.parent
            presence = Presence.DOUBTED if twins in seen else self._presence(oid, place)
            if presence is Presence.THERE and not self._lists_have(place.path):
                seen.add(twins)
            found.setdefault(oid, []).append(File(str(place.path), place.reasons, presence))
        return found

    def typical_files(self, oids: Iterable[Oid], lists: Lists) -> dict[Oid, list[File]]:
        """As `files`, but one file may stand for all with its reasons. A blob can have thousands."""
        found: dict[Oid, list[File]] = {}
        unclear = set()
        for oid, place in self.index.places_of(oids, are_distinct=True):
            file = File(str(place.path), place.reasons, self._presence(oid, place))
            found.setdefault(oid, []).append(file)
            if file.presence is not Presence.THERE or reasons_in_force(file, lists) != file.reasons:
                unclear.add(oid)
        return found | self.files(unclear) if unclear else found

    def _lists_have(self, path: Path) -> bool:
        return self._lists is not None and str(path) in self._lists[1].paths

    def _presence(self, oid: Oid, place: Place) -> Presence:
        state = place_state(place, place.stamp.size, may_wait=False)
        if state in {FileState.CHANGED, FileState.MISSING}:
            return Presence.GONE
        is_there = state is not FileState.SUSPECT or self._still_holds(oid, place)
        return Presence.THERE if is_there and not place.is_suspect else Presence.DOUBTED

    def audiences(self, oids: Iterable[Oid], lists: Lists | None = None) -> dict[Oid, Readers]:
        """The readers of those blobs that have a file in the index; by default without `allow_keys`.

        Usually all files of a blob have the same reasons. Then it does not matter which of them are gone, and none
        is looked at.
        """
        by_raw, lists = {oid.raw: oid for oid in oids}, lists or self.lists()
        cases: dict[Oid, tuple[str, str] | None] = {}
        for raw, path, text in self.index.reasons_of(list(by_raw)):
            case = (lists.paths and listed_path(os.fsdecode(path), lists)) or "", text
            if cases.setdefault(oid := by_raw[raw], case) != case:
                cases[oid] = None
        decide = cache(lambda above, text: audience([File(above, decode_reasons(text))], lists))
        found = {oid: decide(*case) for oid, case in cases.items() if case is not None}
        if len(found) < len(cases):
            found |= {oid: audience(files, lists) for oid, files in self.files(cases - found.keys()).items()}
        return found

    def is_public(self, oid: Oid) -> bool:
        """Whether every node may read a recorded blob."""
        return self.audiences([oid]).get(oid, NOBODY) is EVERYONE

    def faults(self) -> list[str]:
        """Describes the records that are lost or damaged, and so keep files from their readers."""
        try:
            lists = self.lists()
            reasons = self.index.special_reasons()
            lost = {
                each.name for each in reasons if each.kind == "path" and lists.paths.get(each.name) == NOBODY
            }
            lost |= {
                each.name for each in reasons if each.kind == "repo" and lists.of_repo(each.name) == NOBODY
            }
        except MegalfsError as error:
            return [f"cannot read the access lists, so only the own cluster gets files: {error}"]
        faults = [
            f"the access list of {name} is lost, so only the own cluster gets its files"
            for name in sorted(lost)
        ]
        for _, place in self.index.places_with(lambda each: each.kind not in KINDS)[:1]:
            faults.append(
                f"the records of {place.path} and maybe others name no readers, so only the own cluster gets them"
            )
        return faults

    # --- blobs that are gone -----------------------------------------------------------------------------

    def remember(self, oid: Oid, places: Sequence[Place]) -> None:
        """Keeps the decisions about a blob beyond its files, since a name or a left-over bundle can outlive them.

        They give no access to any bytes.
        """
        if places:
            self.set_last_reasons(oid, frozenset[Reason]().union(*(place.reasons for place in places)))

    def set_last_reasons(self, oid: Oid, reasons: Reasons) -> None:
        """See `remember`."""
        is_open = all(each.kind == "hub" or (each.kind == "public" and not each.rank) for each in reasons)
        with suppress(OSError):  # a full disk must not stop `rm`
            word = "" if is_open else encode_reasons(reasons).encode().hex()
            key_log(self.root.host, LAST_REASONS).put(str(oid), word)

    def last_reasons(self, oids: Iterable[Oid] | None = None) -> dict[Oid, Reasons]:
        """The reasons that `remember` has kept for some blobs, or for all."""
        words, found = key_log(self.root.host, LAST_REASONS).read(), {}
        for oid in map(Oid.parse, list(words)) if oids is None else oids if words else ():
            if word := words.get(str(oid)):
                found[oid] = LOST
                with suppress(ValueError):
                    found[oid] = decode_reasons(bytes.fromhex(word).decode())
        return found

    # --- new files ---------------------------------------------------------------------------------------

    def for_new(
        self,
        oids: Iterable[Oid],
        wanted: Reasons,
        keys: Readers = EVERYONE,
        is_ours: Callable[[str], bool] = lambda _: False,
    ) -> dict[Oid, Reasons]:
        """The reasons of new files of blobs. Call it before the files have their names.

        Args:
            wanted: the reasons if the blob is new here.
            keys: the list that the sender of the bytes gave.
            is_ours: whether a key belongs to our cluster, which need not be on that list.
        """
        oids, lists = list(oids), self.lists()
        known = self.typical_files(oids, lists)
        usual = _for_new(wanted, (), lists, keys, is_ours)
        return {
            oid: _for_new(wanted, known[oid], lists, keys, is_ours) if oid in known else usual for oid in oids
        }

    def for_files_of(self, tree: Oid, wanted: Reasons) -> Reasons:
        """The reasons for the new files of a tree. They get no reader that the tree lacks."""
        files = [file._replace(reasons=file.reasons - NO_SHARE) for file in self.files([tree]).get(tree, ())]
        lists, mute = self.lists().opened(), wanted & NO_SHARE
        granted = grants(files, lists)
        if of_hub := [each for each in granted if each.kind in {"hub", "gated"}]:
            return frozenset({max(of_hub, key=lambda each: each.rank)}) | mute
        keys = audience(files, lists)
        return wanted if keys is EVERYONE else _narrowed(wanted - mute, keys, lists, lambda _: False) | mute

    # --- changes -----------------------------------------------------------------------------------------

    def rewrite(self, places: Iterable[tuple[Oid, Place]], change: Callable[[Oid, Place], Reasons]) -> bool:
        """Changes the reasons of files in few transactions, and returns whether any differ.

        A file that is left without a reason is for the cluster.
        """
        index = self.index
        changed = [(oid, place) for oid, place in places if change(oid, place) != place.reasons]
        for batch in batches(changed, lambda each: each[0]):
            self.root.check_writable()
            with index.change():
                for oid, before in batch:
                    if (
                        place := index.place_of(oid, before.path)
                    ) is not None:  # it may have changed meanwhile
                        index.set_reasons(oid, place.path, change(oid, place) or CLUSTER)
        return bool(changed)

    def set_reasons(self, files: Iterable[tuple[str, Oid, Reasons]]) -> None:
        """Replaces the reasons of recorded files. Takes no write lock if they have them already."""
        wanted = {(oid.raw, os.fsencode(path)): reasons for path, oid, reasons in files}
        rows = self.index.reasons_of(list({raw for raw, _ in wanted})) if wanted else ()
        differing = {
            Oid(raw)
            for raw, path, text in rows
            if wanted.get((raw, path)) not in {None, decode_reasons(text)}
        }
        if differing:
            places = self.index.places_of(differing)
            self.rewrite(
                places, lambda oid, place: wanted.get((oid.raw, os.fsencode(place.path)), place.reasons)
            )

    def leave_cluster(self, named: Iterable[Oid]) -> None:
        """Ends the membership. The present files stay closed, and so do the names of blobs that are gone."""

        def closed(reason: Reason) -> Reason:
            return reason._replace(kind="closed") if reason.kind == "public" and not reason.rank else reason

        places = [(blob.oid, place) for blob in self.index.blobs() for place in blob.places]
        self.rewrite(places, lambda _, place: frozenset(map(closed, place.reasons)))
        gone = set(named).difference(oid for oid, _ in places)
        for oid in gone - self.last_reasons(gone).keys():
            self.set_last_reasons(oid, CLOSED)
        self.membership.end()

    def follow_hub(self, oids: Iterable[Oid], answer: Reasons) -> bool:
        """Applies the Hub's answer to the files that came from it. Another endpoint opens only those that it closed.

        A gated answer also closes public files with the same bytes. Roots of older releases do not tell them apart.
        """
        [said] = answer
        places, ranks = self.index.places_of(oids), dict[Oid, list[File]]()
        for oid, place in places:
            ranks.setdefault(oid, []).append(File("", place.reasons))

        def change(oid: Oid, place: Place) -> Reasons:
            own = {each for each in place.reasons if each.kind in OF_HUB}
            if said.kind == "public":
                closed = {each for each in own if each.kind == "gated" and each.name == said.name}
                return place.reasons - closed | PUBLIC if closed else place.reasons
            is_due = own or (said.kind == "gated" and any(each.kind == "public" for each in place.reasons))
            if (
                said.name
            ):  # it cannot take over what the Hub has closed, nor open a found file to `allow_keys`
                is_due = is_due and all(each.kind == "hub" for each in own)
            if not is_due or [(each.kind, each.name, bool(each.rank or not said.rank)) for each in own] == [
                (said.kind, said.name, True)
            ]:
                return place.reasons
            others = [
                File("", frozenset(r for r in each.reasons if r.kind not in OF_HUB)) for each in ranks[oid]
            ]
            return place.reasons - own | {ranked(said, others)}

        return self.rewrite(places, change)


KINDS = frozenset(
    {"public", "closed", "hub", "gated", "path", "repo", "copy", "found", "twin", "hidden", "no-share"}
)
KINDS |= {"forge", "pushed"}


def _for_new(
    wanted: Reasons,
    files: Sequence[File],
    lists: Lists,
    keys: Readers,
    is_ours: Callable[[str], bool] = lambda _: False,
) -> Reasons:
    """See `BlobAccess.for_new`. `files` are the other files of the blob."""
    mute, wanted = wanted & NO_SHARE, wanted - NO_SHARE
    if wanted == FOUND:
        return wanted | mute
    if any(each.kind == "hub" or (each.kind == "gated" and each.rank and not each.name) for each in wanted):
        return frozenset(ranked(each, files) for each in wanted) | mute  # the configured Hub has decided
    files = [file._replace(reasons=file.reasons - NO_SHARE) for file in files]
    here = files
    if all(file.presence is not Presence.THERE for file in files):
        here = [File(file.path, file.reasons) for file in files if restricts(file, lists)]
    granted = grants(here, lists)
    is_open = union(granted.values()) is EVERYONE
    if here and not (is_open and wanted != PUBLIC):
        keys = common([keys, *(frozenset(each.keys) for each in wanted if each.kind == "copy")])
        inherited = (each for each, readers in granted.items() if readers is EVERYONE or not is_open)
        wanted = frozenset(
            Reason("public") if each.kind == "public" else each._replace(rank=0) for each in inherited
        )
    elif any(each.kind == "gated" for each in wanted):
        return wanted | mute  # a neighbour's list does not replace `allow_keys`
    else:
        lists = lists.opened()  # a sender's list replaces `public` on a member too
    return (wanted if keys is EVERYONE else _narrowed(wanted, keys, lists, is_ours)) | mute


def _narrowed(
    reasons: Reasons, keys: frozenset[str], lists: Lists, is_ours: Callable[[str], bool]
) -> Reasons:
    """A reason stays if it admits no key beyond a list. Otherwise the keys on both become a fixed list."""
    kept: set[Reason] = set()
    for reason in reasons:
        readers = readers_of(reason, lists)
        is_within = readers is not EVERYONE and all(map(is_ours, readers - keys))
        is_within &= reason.kind != "forge"  # its server, and not the sender, could open it later
        kept |= {reason} if is_within else copy_for(keys if readers is EVERYONE else readers & keys)
    return frozenset(kept)
