"""The phases of one sharded push. Rank 0 signs the name only when every machine serves its files.

The ranks of one root write into one directory, and the lowest of them, its **leader**, publishes it. Each leader takes
an ordinary snapshot. Its tree is that of the whole version, although the snapshot has only some of the files.
"""

import logging
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Struct

from megalfs import on_disk
from megalfs.api.arguments import store_of
from megalfs.devices.staging import StagingBuffer, copied
from megalfs.devices.values import Values
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.layout import Tensor
from megalfs.engine.formats.manifest_fields import EncodedManifest
from megalfs.engine.protocol.link import REPEATS_MAX
from megalfs.engine.publish.live import note_sent, prune, remove_newest, sent_ages
from megalfs.engine.publish.name_readers import readers_of_name
from megalfs.engine.publish.publishing import PublishedLink, PublishedPath, link_of, publish_path
from megalfs.engine.publish.staged_step import StagedStep, staging
from megalfs.engine.store.naming import Signer
from megalfs.engine.store.root import Root
from megalfs.engine.store.snapshots import NEXT, directory_of
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.training.sharded.dealing import Assignment, TensorPart, deal
from megalfs.training.sharded.gathering import Gathering, held_of, local_part, part_of
from megalfs.training.sharded.ranks import Ranks

log = logging.getLogger(__name__)


class Contribution(Struct, frozen=True):
    """One rank's tensors, and the address of its node. Only the `readers` and the `signer` of rank 0 count."""

    tensors: Mapping[str, Any]
    types: Mapping[str, str]
    address: HostPort
    readers: Sequence[NodeKey] | None
    signer: Signer


class _Arrival(Struct, frozen=True):
    """What a rank tells rank 0 first. `root` is equal for the ranks that write into one directory."""

    held: dict[str, TensorPart]
    root: tuple[NodeKey, str, Path]
    address: HostPort
    readers: Sequence[NodeKey] | None


class _Plan(Struct, frozen=True):
    """The answer of rank 0. `peers` has the address of each root's node."""

    share: Assignment
    leader: int
    peers: tuple[HostPort, ...]
    readers: Sequence[NodeKey] | None


class _Written(Struct, frozen=True):
    """The files of a rank or a root, and the result of `sent_ages`."""

    leader: int
    manifests: dict[str, EncodedManifest]
    ages: dict[Oid, float]
    elsewhere: Sequence[TreeEntry] = ()


class ShardedStep:
    """One step on one rank. All ranks call `stage`, and then `publish`. If either raises, it does so on all ranks."""

    _plan: _Plan
    _gathering: Gathering
    _signer: Signer

    def __init__(self, ranks: Ranks, root: Root, name: str) -> None:
        self._ranks = ranks
        self._root = root
        self._name = name
        self._folder = directory_of(root, name) / NEXT
        self._step = StagedStep(self._folder)
        self._staged = ExitStack()
        self._tensors: Mapping[str, Any] = {}
        self._held: dict[str, TensorPart] = {}
        self._is_copied = False
        self._entry: PublishedPath | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this rank publishes the files of its root."""
        return self._plan.leader == self._ranks.rank

    def stage(
        self,
        intend: Callable[[], Contribution],
        judge: Callable[[Mapping[str, Tensor]], bool],
        add_files: Callable[[Path, Set[str]], None],
        buffer: StagingBuffer | None,
    ) -> None:
        """Returns when this rank's tensors are copied into the buffer, or else when all tensors are written.

        Args:
            judge: called on rank 0 with the tensors of all ranks. It raises, or says whether they are an adapter.
            add_files: called on rank 0 with the directory of its files, and the names that the weights take.
        """
        self._plan = self._ranks.agree(lambda: self._arrive(intend()), partial(_plans, judge))
        with ExitStack() as stack:
            self._ranks.all_do(partial(self._prepare, stack, buffer))
            self._ranks.hear_first(partial(add_files, self._folder, self._plan.share.all_names))
            # A rank without memory for a copy writes now, and the others join it from their threads.
            if not self._is_copied:
                self._ranks.all_do(self._write)
            self._staged = stack.pop_all()

    def _arrive(self, intent: Contribution) -> _Arrival:
        self._tensors, readers = intent.tensors, intent.readers
        self._signer = intent.signer
        if readers is None and not self._ranks.rank:
            with store_of(self._root) as store:
                readers = readers_of_name(store, self._name)
        root = self._root.identity.public_key(), self._root.owner().boot, self._folder
        held = {name: held_of(name, each, intent.types[name]) for name, each in self._tensors.items()}
        self._held = held
        return _Arrival(held, root, intent.address, readers)

    def _prepare(self, stack: ExitStack, buffer: StagingBuffer | None) -> None:
        if self.is_leader:
            stack.enter_context(staging(self._folder))
        stack.callback(self._step.stop)
        parts = {name: local_part(each) for name, each in self._tensors.items()}
        needed = self._plan.share.needs(self._ranks.rank)
        described = {name: part_of(self._held[name], parts[name]) for name in needed}
        values = Values(parts)
        read_copy = copied(buffer, values, list(described.values()))
        self._gathering = Gathering(self._ranks, self._plan.share, described, read_copy or values.parts)
        self._is_copied, self._tensors = read_copy is not None, {}

    def _write(self) -> None:
        try:
            self._step.write(self._gathering.files(), is_ordered=True)
        finally:
            self._gathering.finish()
        del self._gathering

    def publish(self) -> PublishedLink:
        """Publishes the files on all machines, moves the name, and removes old steps on all machines."""
        ranks = self._ranks
        with self._staged:
            if self._is_copied:
                ranks.all_do(self._write)
            written = ranks.agree(self._hashed, _by_root)
            try:
                # Only rank 0 knows the files beside the weights, so the others get the list from it.
                entries = ranks.hear_first(lambda: self._entries(self._serve(written, written.elsewhere)))
                ranks.all_do(partial(self._serve_on_other_roots, written, entries))
            except Exception:
                if self._entry is not None:  # else some failed steps would displace the named one
                    with store_of(self._root) as store:
                        remove_newest(store, self._name, self._entry.oid)
                raise
            published = ranks.hear_first(self._sign)
            ranks.all_do(self._prune)
        return published

    def _hashed(self) -> _Written:
        with store_of(self._root) as store:
            ages = sent_ages(store, self._name) if self.is_leader else {}
        return _Written(self._plan.leader, self._step.manifests(), ages)

    def _serve(self, written: _Written, entries: Sequence[TreeEntry]) -> PublishedPath:
        readers = self._plan.readers
        with store_of(self._root) as store:
            note_sent(store, self._name, written.ages)
            if readers is None and readers_of_name(store, self._name) is not None:
                readers = [self._root.identity.public_key()]  # an earlier job has opened the name here
            self._entry = publish_path(
                store,
                self._folder,
                readers=readers,
                name=self._name,
                live=self._name,
                hashed=written.manifests,
                elsewhere=[each for each in entries if not on_disk.exists(self._folder / each.path)],
            )
        return self._entry

    def _serve_on_other_roots(self, written: _Written, entries: Sequence[TreeEntry]) -> None:
        if self.is_leader and self._ranks.rank:
            self._serve(written, entries)

    def _entries(self, entry: PublishedPath) -> Sequence[TreeEntry]:
        for note in entry.notes:
            log.warning("%s", note)
        with store_of(self._root) as store:
            return Tree.decode(store.read_bytes(entry.oid, bytes_max=TREE_BYTES_MAX)).entries

    def _sign(self) -> PublishedLink:
        assert self._entry is not None
        with store_of(self._root) as store:
            link = link_of(store, self._entry, name=self._name, peers=self._plan.peers, signer=self._signer)
        return PublishedLink.of(self._entry, link)

    def _prune(self) -> None:
        if self.is_leader and self._ranks.rank:  # `link_of` has done it on rank 0
            with store_of(self._root) as store:
                prune(store, self._name)


def _plans(judge: Callable[[Mapping[str, Tensor]], bool], arrivals: list[_Arrival]) -> list[_Plan]:
    is_adapter = judge({name: part.tensor for each in arrivals for name, part in each.held.items()})
    shares, leaders = deal([each.held for each in arrivals], is_adapter=is_adapter), dict[object, int]()
    for rank, each in enumerate(arrivals):
        leaders.setdefault(each.root, rank)
    # A root without a file has nothing to publish.
    writing = {0, *(leaders[each.root] for each, share in zip(arrivals, shares, strict=True) if share.files)}
    peers = tuple(dict.fromkeys(arrivals[rank].address for rank in sorted(writing)))[:REPEATS_MAX]
    keys, readers = [each.root[0] for each in arrivals], arrivals[0].readers
    if readers and list(readers) != keys[:1]:  # a server tells only a reader which base it has
        readers = sorted({*readers, *keys})
    return [
        _Plan(share, leader if (leader := leaders[each.root]) in writing else -1, peers, readers)
        for each, share in zip(arrivals, shares, strict=True)
    ]


def _by_root(ranks: list[_Written]) -> list[_Written]:
    """Gives each leader the files of its root. Servers fetch a few at a time, so all roots keep what one sends."""
    manifests: list[dict[str, EncodedManifest]] = [{} for _ in ranks]
    ages: dict[Oid, float] = {}
    for each in ranks:
        manifests[each.leader] |= each.manifests
        ages |= {oid: min(age, ages.get(oid, age)) for oid, age in each.ages.items()}
    entries = [
        TreeEntry(name, False, each.oid, each.size) for some in manifests for name, each in some.items()
    ]
    return [_Written(rank, own, ages, () if rank else entries) for rank, own in enumerate(manifests)]
