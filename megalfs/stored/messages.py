"""The calls about stored versions between members."""

import hashlib
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Annotated, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.statements import Statement, read_statement
from megalfs.engine.swarm.calls import Digest32
from megalfs.errors import MegalfsError
from megalfs.stored.core.freeing import Pin, merged
from megalfs.stored.core.lineage import VERSIONS_MAX, SaveId, StoredCommit, Text

STATEMENT, REMOVAL = "checkpoint", "removal"
TREE = ".files"  # the list of a save's files lies among them, and is copied like them
HOLD_S_MAX = 2.0
FILES_MAX = 10_000  # of one save on one machine; an answer lists them
PEERS_MAX = 2048
PAGE_BYTES = 512 << 10  # of a survey; its last save may add 450 kB
REMOVED_AT_ONCE = 64  # they fit into one statement
REMOVALS_BYTES_MAX = 128 << 10  # of a book: up to 3,000 versions
BUCKET_RECORDS_MAX = 800  # of a book, at 350 bytes each
_PLAIN = r"\.metadata|[0-9a-z][0-9a-z_.]{0,40}"

FileName = Annotated[str, Meta(pattern=rf"\A(\.files|{_PLAIN})\Z")]
Peers = Annotated[list[Text], Meta(max_length=PEERS_MAX)]


def flat_name(path: str) -> str:
    """The name under which holders store a path of a version. No path from another machine reaches their disks."""
    return path if re.fullmatch(_PLAIN, path) else hashlib.sha256(path.encode()).hexdigest()[:20]


class StoredFile(Struct, frozen=True, array_like=True):
    """One file of a save."""

    name: FileName
    oid: Digest32
    size: Annotated[int, Meta(ge=0)]


class CommitNote(Struct, frozen=True):
    """What each holder stores of a commit.

    Attributes:
        line: the signed `StoredCommit`.
        records: the name's record, and its echo.
        peers: some holders' addresses.
        remark: the record's remark, with its step and message.
    """

    line: bytes
    records: Annotated[list[bytes], Meta(max_length=2)]
    peers: Peers
    remark: bytes = b""

    @property
    def signed(self) -> Statement[StoredCommit]:
        """Raises MegalfsError if the line is malformed or forged."""
        return _verified(self.line)

    @property
    def commit(self) -> StoredCommit:
        """The commit without its signature."""
        return self.signed.content


@lru_cache(4 * VERSIONS_MAX)
def _verified(line: bytes) -> Statement[StoredCommit]:
    return read_statement(line, STATEMENT, StoredCommit)


class Removal(Struct, frozen=True):
    """The mark that `prune` leaves. A key that may move the name signs it.

    Attributes:
        seq: later than the records of its versions.
        saves: the first digits of each one's oid.
    """

    name: Text
    seq: int
    saves: dict[SaveId, Text]


@lru_cache(4 * VERSIONS_MAX)
def _removal(line: bytes) -> Statement[Removal]:
    return read_statement(line, REMOVAL, Removal)


class Book(Struct, frozen=True):
    """What each holder stores of a name and its channels.

    Attributes:
        peers: the addresses of all its holders, so that they find each other without a tracker.
        removals: the lines of `marks`.
    """

    name: Text
    peers: Peers = []
    pins: list[Pin] = []
    removals: list[bytes] = []

    @property
    def marks(self) -> list[Statement[Removal]]:
        """The valid removals."""
        found = []
        for line in self.removals:
            with suppress(MegalfsError):  # a forged mark removes nothing
                found.append(_removal(line))
        return [each for each in found if each.content.name == self.name]

    @property
    def removed(self) -> frozenset[str]:
        """The saves that are pruned."""
        return frozenset(save for each in self.marks for save in each.content.saves)

    def removal_of(self, oid: str, seq: int) -> Removal | None:
        """The mark that has removed the version of a record, if any."""
        marks = (each.content for each in self.marks)
        return next((each for each in marks if seq <= each.seq and oid[:12] in each.saves.values()), None)

    def joined(self, others: Iterable[Book]) -> Book:
        """Adds the pins and marks of other books, in any order alike. The oldest go, so that it fits into a call."""
        books = [self, *others]
        both = Book(self.name, removals=list({line for each in books for line in each.removals}))
        removals, size = [], 0
        for mark in sorted(both.marks, key=lambda each: (each.content.seq, each.line), reverse=True):
            size += len(mark.line)
            if size <= REMOVALS_BYTES_MAX:
                removals.append(mark.line)
        removed, found = both.removed, merged(pin for each in books for pin in each.pins)
        pins = [pin for save, pin in sorted(found.items()) if pin.bucket or save not in removed]
        old = {each.save for each in [each for each in pins if each.bucket][:-BUCKET_RECORDS_MAX]}
        pins = [replace(each, record=b"") if each.save in old else each for each in pins]
        return Book(self.name, self.peers, pins, removals)


class WantedSurvey(Struct):
    """Asks for a machine's saves of a name. Without a name, it asks for the names.

    Attributes:
        signer: the key of the commit's signer, if that is not the caller.
        is_round: the caller looks after the run, so this machine need not do that soon.
        start: the first save of a page; "" for the first page, and None for all in one answer.
        only: the one save that matters.
        oids, going: see `equal` and `freed` of the answer.
    """

    name: Text
    signer: Digest32 | None = None
    is_round: bool = False
    start: Text | None = None
    only: SaveId | None = None
    oids: Annotated[list[Digest32], Meta(max_length=FILES_MAX)] = []
    going: list[SaveId] = []


class Save(Struct):
    """One save on one machine.

    Attributes:
        files, coming, damaged: those that are whole, those that it is fetching, and those with other bytes.
        is_busy: it must stay for now.
        is_pinned: a pin is the only reason for that. Only a holder of 0.4.0 counts a pinned save as busy.
        note, staged: its commit, after and before the machine has heard that the name has moved.
    """

    files: list[FileName] = []
    coming: list[FileName] = []
    damaged: list[FileName] = []
    size: int = 0
    is_busy: bool = False
    is_pinned: bool = False
    note: CommitNote | None = None
    staged: CommitNote | None = None


class Survey(Struct, kw_only=True):
    """One machine's answer.

    Attributes:
        address: at which other machines reach it.
        accepts: it obeys the signer's commits of this name.
        is_lasting: it is a node that keeps names, and no tracker or `seed`.
        room: the bytes that its disk and `keep_quota` leave for copies.
        book: None from a node of 0.3.0, which is not used.
        boot: equal for the nodes of one machine.
        ids: all its saves of the name, also those that `saves` leaves out.
        next: the `start` of the next page; "" for the last one.
        records: those that it knows of the name, its channels and its labels.
        equal: those of the wanted oids that it has stored, for any version.
        freed: the bytes that it would gain without the saves that are `going`.
    """

    machine: Text
    address: Text
    host: Text
    rack: Text
    accepts: bool
    is_lasting: bool
    room: int | None = None
    book: Book | None = None
    saves: dict[SaveId, Save] = {}
    names: list[Text] = []
    boot: Text = ""
    ids: list[SaveId] = []
    next: Text = ""
    records: list[bytes] = []
    equal: list[Digest32] = []
    freed: int = 0


class WantedHold(Struct):
    """Asks a machine to fetch files into a save. It answers when they are whole, or after `wait_s`.

    Attributes:
        is_copy: they count against `keep_quota`. Those that the machine's own job restores do not.
        unchanged: the files that came with an earlier version. An equal stored file is linked without being read.
    """

    name: Text
    save: SaveId
    files: Annotated[list[StoredFile], Meta(max_length=FILES_MAX)]
    peers: Peers
    wait_s: Annotated[float, Meta(ge=0, le=HOLD_S_MAX)] = HOLD_S_MAX
    is_copy: bool = True
    unchanged: list[FileName] = []


class HeldSave(Struct):
    """How far a machine is.

    Attributes:
        lacking: the number of the wanted files that are not whole.
        fetched: bytes of this save so far.
        error, code: why a fetch has failed, and its exit code.
    """

    lacking: int
    fetched: int = 0
    error: Annotated[str, Meta(max_length=1000)] = ""
    code: int = 0


class WantedCommit(Struct):
    """One step of a commit: store the note, or let the name follow it."""

    step: Literal["stage", "follow"]
    note: CommitNote


class WantedTidy(Struct):
    """Asks a machine to store a book, and to free saves that it does not need itself.

    Attributes:
        versions, killed: the saves that go, with and without a commit. One of the latter stays if it has a note there.
        records, remarks: of the name, its channels and its labels, as far as the machine lacks them.
    """

    book: Book
    versions: list[SaveId] = []
    killed: list[SaveId] = []
    records: list[bytes] = []
    remarks: list[bytes] = []


class EmptyAnswer(Struct):
    """An answer without content."""


SURVEY = RemoteCall("checkpoint-survey", WantedSurvey, Survey, Callers.MEMBERS)
HOLD = RemoteCall("checkpoint-hold", WantedHold, HeldSave, Callers.MEMBERS)
COMMIT = RemoteCall("checkpoint-commit", WantedCommit, EmptyAnswer, Callers.MEMBERS)
TIDY = RemoteCall("checkpoint-tidy", WantedTidy, EmptyAnswer, Callers.MEMBERS)
