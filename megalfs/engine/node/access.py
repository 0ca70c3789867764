"""What a node lets a key read: the recorded blobs of its root, found files, and its running downloads."""

import threading
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.node.scope import Scope
from megalfs.engine.protocol.names import main_name
from megalfs.engine.store.blob_access import OF_HUB
from megalfs.engine.store.holdings import is_published_here
from megalfs.engine.store.open_names import is_open
from megalfs.engine.store.reasons import (
    EVERYONE,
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
)
from megalfs.errors import MegalfsError
from megalfs.syntax.node_key import CLUSTER_KEY, NodeKey

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.net.peer.cluster import Cluster
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob

_key_of = lru_cache(maxsize=4096)(NodeKey.parse)


class NodeAccess:
    """One for each node. Thread-safe. Methods block."""

    def __init__(
        self,
        store: Store,
        own: NodeKey,
        cluster: Cluster,
        *,
        allow_keys: Callable[[], Set[NodeKey]],
        found: Callable[[Collection[Oid]], Mapping[Oid, Reasons]],
        personal: Callable[[Collection[Oid]], Set[Oid]] = lambda _: frozenset(),
        has_root: bool = True,
    ) -> None:
        """
        Args:
            found: the reasons of those blobs that another program's unhashed files may hold.
            personal: those of the blobs that only lie in a person's cache. Members are strangers to them.
            has_root: see `Scope`.
        """
        self.scope = Scope(store, has_root=has_root)
        self._found = found
        self._personal = personal
        self._store = store
        self._own = own
        self._cluster = cluster
        self._allow_keys = allow_keys
        self._lock = threading.Lock()
        self._arrivals: dict[Oid, tuple[Arrival, ...]] = {}

    def readable(self, key: NodeKey | None, oids: Iterable[Oid]) -> list[Oid]:
        """Those of the blobs that a node may read, in their order. An unknown blob has no reader.

        Args:
            key: the key that the connection has proven; None without proof.
        """
        oids = list(oids)
        if not (others := self._needing_reason(key, oids)):
            return oids
        admitted = _admitted(key, offered := self.scope.among(others), self._audiences(offered), NOBODY)
        return _without_refused(oids, others, admitted)

    def _as_stranger(self, key: NodeKey | None, oids: list[Oid]) -> list[Oid]:
        """The blobs for which a key needs a reason. A member needs one only for those of a former cluster."""
        if not self._cluster.has(key):
            return oids
        return [] if key == self._own else list(self._store.access.membership.of_former_cluster(oids))

    def _needing_reason(self, key: NodeKey | None, oids: list[Oid]) -> list[Oid]:
        """As `_as_stranger`, for the bytes."""
        others = self._as_stranger(key, oids)
        return others if others is oids or key == self._own else [*others, *self._personal(oids)]

    def may_read(self, key: NodeKey | None, oid: Oid) -> bool:
        """As `readable`, for one blob."""
        return bool(self.readable(key, [oid]))

    def may_describe(self, key: NodeKey | None, oid: Oid) -> bool:
        """As `may_read`, for a manifest or a file name. These need no file, so this checks that one is left."""
        if not self.may_read(key, oid):
            return False
        if self._cluster.has(key) or oid in self._arrivals or self._found([oid]):
            return True
        return any(
            file.presence is not Presence.GONE for file in self._store.access.files([oid]).get(oid, ())
        )

    def paths_for(self, key: NodeKey | None, blob: Blob) -> Iterator[Path]:
        """The directories and files of a blob that would admit a key by themselves. A public blob may have others."""
        lists = self._lists()
        of_tree = frozenset[Reason]().union(*(place.reasons for place in blob.places))
        files = [(each, of_tree) for each in blob.directories] or [(x.path, x.reasons) for x in blob.places]
        for path, reasons in files:
            keys = audience([File(str(path), reasons)], lists)
            if keys is EVERYONE or str(key) in keys:
                yield path

    def knowable(self, key: NodeKey | None, oids: Iterable[Oid]) -> list[Oid]:
        """Those of the blobs that this root does not keep from a node. A blob that was never here is no secret."""
        oids = list(oids)
        if not (others := self._as_stranger(key, oids)):
            return oids
        unknown = NOBODY if self._cluster.has(key) else EVERYONE
        return _without_refused(oids, others, _admitted(key, others, self._last_audiences(others), unknown))

    def tellable(self, key: NodeKey | None, oids: Iterable[Oid]) -> list[Oid]:
        """As `readable`, for the announcements of this node. A blob may be gone, or still to come."""
        oids = list(oids)
        if self._cluster.has(key):
            return self.knowable(key, oids)
        offered = self.scope.among(oids)
        return _admitted(
            key, offered, self._last_audiences(offered), audience([File("", PUBLIC)], self._lists())
        )

    def names_for(self, key: NodeKey | None, records: Sequence[SignedName]) -> list[SignedName]:
        """The stored records that a key outside the cluster gets: it is a listed reader, or the publisher said all."""
        oids = self.tellable(key, {each.record.oid for each in records})
        lists, public = replace(self._lists(), is_for_names=True), set(oids)
        readers = self._last_audiences(oids, lists)
        said = set(_admitted(key, oids, readers, lists.allow_keys))
        opened = set(map(main_name, self._store.access.rules.opened_names())) if said else set()

        def is_told(signed: SignedName) -> bool:
            oid, name = signed.record.oid, main_name(signed.record.name)
            if signed.key == self._own and oid in said and readers.get(oid, NOBODY) is EVERYONE:
                return (
                    name in opened or str(key) in lists.allow_keys
                )  # another name may have opened equal bytes
            return oid in said or (oid in public and is_open(self._store.root, signed))

        return list(filter(is_told, records))

    def _last_audiences(self, oids: Collection[Oid], lists: Lists | None = None) -> dict[Oid, Readers]:
        found = self._audiences(oids, lists)
        last = self._store.access.last_reasons(oid for oid in oids if oid not in found)
        return found | _decided(last, lists or self._lists())

    def may_know(self, key: NodeKey | None, oid: Oid) -> bool:
        """As `knowable`, for one blob."""
        return bool(self.knowable(key, [oid]))

    def may_be_base(self, key: NodeKey, oid: Oid, is_sent: bool) -> bool:
        """Whether a difference against a blob may come from a node, or be sent to it.

        The base need not be offered, unless it was published here: a difference that we send gives its base away.
        """
        if not self._needing_reason(key, [oid]):
            return True
        is_withheld = is_sent and not self.scope.among([oid]) and is_published_here(self._store, oid)
        return not is_withheld and bool(_admitted(key, [oid], self._audiences([oid]), NOBODY))

    def may_go_plain(self, key: NodeKey, oid: Oid) -> bool:
        """Whether a blob may go unencrypted through a trusted network: it is public, or closed only by default."""
        keys = self._audiences([oid], self._store.access.lists()).get(oid, NOBODY)
        return keys is EVERYONE or (CLUSTER_KEY in keys and self._cluster.has(key))

    def readers_of(self, *oids: Oid, receiver: NodeKey | None = None) -> frozenset[NodeKey] | None:
        """The list for a receiver of these blobs: the keys that may read them all. None if all are public."""
        return self._list_for(receiver, oids, self._audiences(oids, self._lists_for_copies()))

    def readable_with_list(
        self, key: NodeKey | None, oids: Iterable[Oid]
    ) -> tuple[list[Oid], frozenset[NodeKey] | None]:
        """The result of `readable`, and `readers_of` those blobs, from one lookup."""
        found = self._audiences(oids := list(oids), self._lists_for_copies())
        others = self._needing_reason(key, oids)
        allowed = _without_refused(oids, others, _admitted(key, self.scope.among(others), found, NOBODY))
        return allowed, self._list_for(key, allowed, found)

    def _list_for(
        self, receiver: NodeKey | None, oids: Iterable[Oid], found: Mapping[Oid, Readers]
    ) -> frozenset[NodeKey] | None:
        if (keys := common({found.get(oid, NOBODY) for oid in oids})) is EVERYONE:
            return None
        keys = keys if self._cluster.has(receiver) else keys - {CLUSTER_KEY}
        # Our own key is always on it, since a receiver takes an empty list for public.
        return frozenset({self._own, *map(_key_of, keys)})

    def has_fewer_readers(self, file: Oid | None, than: Oid) -> bool:
        """Whether a key outside the cluster may read the blob `than`, but not a file. None is an unrecorded file."""
        found = self._audiences([than] if file is None else [than, file])
        keys, wanted = NOBODY if file is None else found.get(file, NOBODY), found.get(than, NOBODY)
        if keys is EVERYONE or wanted is EVERYONE:
            return keys is not EVERYONE
        return not all(each == CLUSTER_KEY or self._cluster.has(_key_of(each)) for each in wanted - keys)

    def for_all(self, files: Sequence[tuple[Oid, Reasons, Readers]]) -> list[Reasons]:
        """As `BlobAccess.for_new`. Each file has a blob, the wanted reasons, and the list of its sender."""
        self.scope.add(oid for oid, _, _ in files)
        groups: dict[tuple[Reasons, Readers], list[Oid]] = {}
        for oid, wanted, keys in files:
            groups.setdefault((wanted, keys), []).append(oid)
        chosen = {
            case: self._store.access.for_new(oids, *case, lambda key: self._cluster.has(_key_of(key)))
            for case, oids in groups.items()
        }
        return [chosen[wanted, keys][oid] for oid, wanted, keys in files]

    def follow_hub(self, oids: Collection[Oid], answer: Reasons) -> bool:
        """As `BlobAccess.follow_hub`. Running downloads from the Hub follow too."""
        for oid in oids if not any(each.name for each in answer) else ():
            for arrival in self._arrivals.get(oid, ()):
                if any(each.kind in OF_HUB for each in arrival.wanted):
                    arrival.wanted = answer | arrival.wanted & NO_SHARE
        return self._store.access.follow_hub(oids, answer)

    def _audiences(self, oids: Collection[Oid], lists: Lists | None = None) -> dict[Oid, Readers]:
        """The readers of those blobs that are recorded, found or arriving."""
        lists = lists or self._lists()
        arriving = {oid: each for oid in oids if (each := self._arrivals.get(oid))} if self._arrivals else {}
        readers = self._store.access.audiences(oids, lists)
        unhashed = _decided(self._found([oid for oid in oids if oid not in readers]), lists)
        for oid, arrivals in arriving.items():
            if oid not in readers or not self._store.holds(oid, may_wait=False):
                readers[oid] = common(audience([File("", each.reasons())], lists) for each in arrivals)
        return readers | unhashed

    def _lists(self) -> Lists:
        return self._store.access.lists(_texts(frozenset(self._allow_keys())))

    def _lists_for_copies(self) -> Lists:
        """With `allow_keys`, this node answers no other key, and the holder of a copy must not either."""
        lists = self._lists()
        return replace(lists, is_closed=True) if lists.allow_keys else lists

    def set_running(self, arrival: Arrival, *, is_running: bool) -> None:
        """Adds or removes a download."""
        self.scope.add([arrival.oid] if is_running else [])
        with self._lock:
            others = tuple(each for each in self._arrivals.get(arrival.oid, ()) if each is not arrival)
            if arrivals := others + ((arrival,) if is_running else ()):
                self._arrivals[arrival.oid] = arrivals
            else:
                self._arrivals.pop(arrival.oid, None)


class Arrival:
    """The reasons of one download. It has no record yet, but its swarm serves it. Methods block.

    Attributes:
        wanted: its reasons if no sender gives a list, and the blob is new here.
    """

    def __init__(self, access: NodeAccess, store: Store, oid: Oid, target: Path, wanted: Reasons) -> None:
        self.oid = oid
        self.wanted = wanted
        self._access = access
        self._notes = store.access.notes
        self._target = target.absolute()
        self._keys: Readers = EVERYONE
        self._lock = threading.Lock()
        self._is_running = self._has_ended = False
        self._settled: Reasons | None = None

    def begin(self) -> None:
        """Call before the first byte. The partial may have bytes that came with a list."""
        with self._lock:
            if not (self._is_running or self._has_ended):
                self._note()
                self._keys = common([self._keys, self._notes.keys_for(self.oid, self._target)])
                self._is_running = True
                self._access.set_running(self, is_running=True)
        if self._has_ended:
            self.end()

    def narrow(self, keys: Iterable[NodeKey]) -> None:
        """Applies the list of a sender."""
        with self._lock:
            before, self._keys = self._keys, common([self._keys, frozenset(map(str, keys))])
            if self._is_running and self._keys != before:
                self._note()

    def _note(self) -> None:
        if self._keys is not EVERYONE:
            self._notes.put(self._keys, [(self.oid, self._target)])

    def reasons(self) -> Reasons:
        """The reasons that the file would get now."""
        return self._settled or self._access.for_all([(self.oid, self.wanted, self._keys)])[0]

    def settle(self) -> Reasons:
        """The reasons for the record. Call before the rename, which may revive an old record of the target."""
        self._settled = self.reasons()
        return self._settled

    def forget_lists(self) -> None:
        """Call once the file is recorded, or no byte of it is left."""
        if self._keys is not EVERYONE:
            with suppress(MegalfsError):
                self._notes.drop(self.oid, self._target)

    def end(self) -> None:
        """Ends the download. Does not block."""
        self._has_ended = True
        self._access.set_running(self, is_running=False)


@lru_cache(maxsize=8)
def parse_readers(texts: tuple[str, ...]) -> Readers:
    """The access list in a peer's answer. An empty one means public."""
    return frozenset(str(NodeKey.parse(each)) for each in texts) or EVERYONE


@lru_cache(maxsize=4)
def _texts(keys: frozenset[NodeKey]) -> frozenset[str]:
    return frozenset(map(str, keys))


def _decided(reasons: Mapping[Oid, Reasons], lists: Lists) -> dict[Oid, Readers]:
    return {oid: audience([File("", each)], lists) for oid, each in reasons.items()}


def _without_refused(oids: list[Oid], checked: list[Oid], admitted: list[Oid]) -> list[Oid]:
    if checked is oids:
        return admitted
    refused = set(checked).difference(admitted)
    return [oid for oid in oids if oid not in refused]


def _admitted(
    key: NodeKey | None, oids: list[Oid], readers: Mapping[Oid, Readers], unknown: Readers
) -> list[Oid]:
    name = None if key is None else str(key)
    return [oid for oid in oids if (keys := readers.get(oid, unknown)) is EVERYONE or name in keys]
