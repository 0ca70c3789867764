"""Answers questions about names and short ids, from other nodes and over HTTP."""

import time
from collections.abc import Callable, Iterable, Set
from pathlib import Path

from megalfs.config import Settings
from megalfs.engine.names.changes import NameChanges
from megalfs.engine.names.name_states import NameStates
from megalfs.engine.names.owning import Rulings
from megalfs.engine.names.record_questions import mark_of
from megalfs.engine.names.secrecy import Secrecy
from megalfs.engine.net.peer.cluster import Cluster
from megalfs.engine.net.threads import Batches, for_asker, for_waiting_asker
from megalfs.engine.protocol.names import SignedName, main_name
from megalfs.engine.protocol.tracker import NAMES_PER_ANSWER_MAX
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.holdings import is_published_here
from megalfs.engine.store.index import Blob
from megalfs.engine.store.path_marks import pulled_at
from megalfs.engine.store.published_paths import total_size
from megalfs.engine.swarm.announcer import Announcer
from megalfs.engine.swarm.calls import Asker, Calls
from megalfs.engine.swarm.questions import (
    MARK_BYTES,
    MEANING,
    NAMES,
    NEWS,
    NEWS_BYTES_MAX,
    Meant,
    NameUpdates,
    Records,
    WantedMeaning,
    WantedName,
    WantedNews,
)
from megalfs.errors import NotFoundError
from megalfs.syntax.node_key import NodeKey

SHARED_S, SHARED_MAX = 30.0, 8192  # the age and the number of the answers that members share
type _Answers = dict[tuple[str, frozenset[NodeKey], bool, bool], list[bytes]]


class NameAnswers:
    """What one node knows about names: its stored records, and those announced to it as a tracker."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        announcer: Announcer,
        *,
        rulings: Rulings,
        cluster: Cluster,
        access: Secrecy,
    ) -> None:
        self._store = store
        self._settings = settings
        self._announcer = announcer
        self._own_key = cluster.own
        self._rulings = rulings
        self._cluster = cluster
        self._access = access
        self._of_members = Batches(self._records)
        self._shared: tuple[object, _Answers] = None, {}  # with the version that they were found in
        self.changes = NameChanges(store.root, NameStates(store, announcer, access), cluster.has)
        self.changes.listeners.append(lambda _: announcer.wake())

    def serve(self, calls: Calls) -> None:
        """Registers the handlers for the requests of other nodes."""
        calls.serve(NAMES, self._names)
        calls.serve(NEWS, self._news)
        calls.serve(MEANING, self._meaning)
        self.changes.serve(calls)

    def names_of(
        self,
        name: str,
        *,
        asker: NodeKey | None,
        keys: Set[NodeKey] = frozenset(),
        is_any: bool = False,
        of_members: bool = False,
    ) -> list[SignedName]:
        """Returns this node's own record of a name, and the records of followed keys. Blocks.

        Args:
            asker: gets only records of blobs that it may read.
            keys: also return the records of these keys that were announced to this tracker.
            is_any: also return some announced records of any other key.
            of_members: leave out what strangers have announced.
        """
        own = {self._own_key, *self._settings.trusted_keys}
        own |= self._cluster.shared_keys(name) if self._cluster.has(asker) else set()
        # Whoever names this machine as the source of its own name must get only that record.
        if self._settings.follows_members and not self._is_own(name):
            own |= self._rulings.of(name).claimants
        if self._cluster.has(asker):
            own |= {each.key for each in self._store.names.all(name) if self._rulings.is_shared(each)}
        local = [signed for key in sorted(own) if (signed := self._store.names.get(key, name)) is not None]
        # A stranger does not know the operator's key, and could not choose between two records.
        if (
            (operator := self._settings.operator_key)
            and operator not in own
            and (self._cluster.has(asker) or not local)
        ):
            local += filter(None, [self._store.names.get(operator, name)])
        if not self._cluster.has(asker):
            local = self._access.names_for(asker, self._announcer.shareable(local))
        announced = (
            self._announcer.names(name, keys=keys, is_any=is_any, asker=asker, of_members=of_members)
            if keys or is_any
            else []
        )
        stored = {signed.key: signed.record for signed in local}
        newer = [
            each for each in announced if each.key not in stored or each.record.replaces(stored[each.key])
        ]
        newer.sort(
            key=lambda signed: signed.record.order
        )  # a name may be in the public and the private table
        found = {signed.key: signed for signed in local + newer}.values()
        return [signed for signed in found if self._access.may_know(asker, signed.record.oid)]

    def _is_own(self, name: str) -> bool:
        own = self._store.names.get(self._own_key, name)
        return own is not None and not (own.record.is_withdrawn or own.record.is_echo)

    def closed(self, names: Iterable[str]) -> set[str]:
        """Those of some names that strangers must not learn. On a member, a name without a record is one. Blocks."""
        records: dict[str, list[SignedName]] = {name: [] for name in names}
        for signed in self._store.names.all():
            records.get(signed.record.name, []).append(signed)
        for name, own in records.items():  # a channel that is not published follows its main name
            own += [] if own else self._store.names.all(main_name(name))
        told = set(self._access.names_for(None, [each for own in records.values() for each in own]))
        is_member = self._store.access.is_member
        return {name for name, own in records.items() if not told.issuperset(own) or (is_member and not own)}

    def meaning_of(self, digits: str, asker: NodeKey | None) -> Meant:
        """Returns the blob whose oid starts with `digits`, and its local file name. Blocks.

        Other nodes than ours learn only a name that was published for them, and otherwise get the oid as the name.

        Raises:
            NotFoundError: no blob that `asker` may read matches, or several do.
        """
        found = [
            oid for oid in self._store.index.oids(digits.lower()) if self._access.may_describe(asker, oid)
        ]
        blob = self._store.find(found[0]) if len(found) == 1 else None
        if blob is None:
            raise NotFoundError(f"{len(found) or 'no'} blobs begin with {digits} here")
        paths: Iterable[Path] = [*blob.directories, *(place.path for place in blob.places)]
        if asker != self._own_key and not self._cluster.has(asker):
            paths = (path for path in self._access.paths_for(asker, blob) if self._is_published(path, blob))
        name = next((path.name for path in paths), str(blob.oid))
        kind = "tree" if blob.directories else "blob"
        return Meant(str(blob.oid), name, kind, total_size(self._store, blob.oid, kind))

    def _is_published(self, path: Path, blob: Blob) -> bool:
        """Whether a path, or a directory above it, was published here, and none of them was pulled."""
        store, trees = self._store, self._store.index.directories()
        holders = {path: blob.oid} | {each: trees[each] for each in path.parents if each in trees}
        if any(pulled_at(store.root, each) == oid for each, oid in holders.items()):
            return False
        return any(is_published_here(store, oid) for oid in holders.values())

    def _lookup_for(self, asker: NodeKey, wanted: WantedName | WantedNews) -> Callable[[str], list[bytes]]:
        """Finds the records for a request. All members ask the same, and share recent answers. Blocks."""
        keys = frozenset(NodeKey(key) for key in wanted.keys)
        answers: _Answers = {}
        if asker != self._own_key and self._cluster.has(asker):
            version = self._rulings.version(), self._announcer.names_version, time.monotonic() // SHARED_S
            if (shared := self._shared)[0] != version or len(shared[1]) > SHARED_MAX:
                shared = self._shared = version, {}
            answers = shared[1]

        def records_of(name: str) -> list[bytes]:
            if (question := (name, keys, wanted.is_any, wanted.of_members)) not in answers:
                found = self.names_of(
                    name, asker=asker, keys=keys, is_any=wanted.is_any, of_members=wanted.of_members
                )
                answers[question] = [signed.encode() for signed in found[:NAMES_PER_ANSWER_MAX]]
            return answers[question]

        return records_of

    async def _names(self, asker: Asker, wanted: WantedName) -> Records:
        if self._cluster.has(asker.key):  # all members ask at once when a name changes
            return await self._of_members.ask((asker.key, wanted))
        return await for_asker(self._records, (asker.key, wanted))

    def _records(self, question: tuple[NodeKey, WantedName]) -> Records:
        return Records(self._lookup_for(*question)(question[1].name))

    async def _news(self, asker: Asker, wanted: WantedNews) -> NameUpdates:
        return await for_waiting_asker(self._find_news, asker, wanted)

    def _find_news(self, asker: Asker, wanted: WantedNews) -> NameUpdates:
        records_of = self._lookup_for(asker.key, wanted)
        known = {wanted.known[at : at + MARK_BYTES] for at in range(0, len(wanted.known), MARK_BYTES)}
        news, size = NameUpdates([], 0), 0
        for number, name in enumerate(wanted.names):
            for record in records_of(name):
                if mark_of(record) not in known:
                    news.records.append((number, record))
                    size += len(record)
            news.count = number + 1
            if size > NEWS_BYTES_MAX:
                break
        return news

    async def _meaning(self, asker: Asker, wanted: WantedMeaning) -> Meant:
        return await for_asker(self.meaning_of, wanted.digits, asker.key)
