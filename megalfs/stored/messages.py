"""The calls about checkpoints between members."""

import hashlib
import re
from functools import lru_cache
from typing import Annotated, Literal

from msgspec import Meta, Struct

from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.statements import Statement, read_statement
from megalfs.engine.swarm.calls import Digest32
from megalfs.stored.core.freeing import Pin
from megalfs.stored.core.lineage import Commit, SaveId, Text

STATEMENT = "checkpoint"
TREE = ".files"  # the list of a save's files lies among them, and is copied like them
HOLD_S_MAX = 2.0
FILES_MAX = 10_000  # of one save on one machine; an answer lists them
PEERS_MAX = 2048
_PLAIN = r"\.metadata|[0-9a-z][0-9a-z_.]{0,40}"

FileName = Annotated[str, Meta(pattern=rf"\A(\.files|{_PLAIN})\Z")]
Peers = Annotated[list[Text], Meta(max_length=PEERS_MAX)]


def flat_name(path: str) -> str:
    """The name under which holders store a path of a version. No path from another machine reaches their disks."""
    return path if re.fullmatch(_PLAIN, path) else hashlib.sha256(path.encode()).hexdigest()[:20]


class File(Struct, frozen=True, array_like=True):
    """One file of a save."""

    name: FileName
    oid: Digest32
    size: Annotated[int, Meta(ge=0)]


class Note(Struct, frozen=True):
    """What each holder stores of a commit.

    Attributes:
        line: the signed `Commit`.
        records: the name's record, and its echo.
        peers: some holders' addresses.
        remark: the record's remark, with its step and message.
    """

    line: bytes
    records: Annotated[list[bytes], Meta(max_length=2)]
    peers: Peers
    remark: bytes = b""

    @property
    def signed(self) -> Statement[Commit]:
        """Raises MegalfsError if the line is malformed or forged."""
        return _verified(self.line)

    @property
    def commit(self) -> Commit:
        """The commit without its signature."""
        return self.signed.content


@lru_cache(1024)
def _verified(line: bytes) -> Statement[Commit]:
    return read_statement(line, STATEMENT, Commit)


class Book(Struct, frozen=True):
    """What each holder stores of a run.

    Attributes:
        peers: the addresses of all its holders, so that they find each other without a tracker.
    """

    name: Text
    peers: Peers = []
    pins: list[Pin] = []


class WantedSurvey(Struct):
    """Asks for a machine's saves of a name. Without a name, it asks for the names.

    Attributes:
        signer: the key of the commit's signer, if that is not the caller.
        is_round: the caller looks after the run, so this machine need not do that soon.
    """

    name: Text
    signer: Digest32 | None = None
    is_round: bool = False


class Save(Struct):
    """One save on one machine.

    Attributes:
        files, coming, damaged: those that are whole, those that it is fetching, and those with other bytes.
        is_busy: it must stay for now.
        is_pinned: a pin is the only reason for that.
        note, staged: its commit, after and before the machine has heard that the name has moved.
    """

    files: list[FileName] = []
    coming: list[FileName] = []
    damaged: list[FileName] = []
    size: int = 0
    is_busy: bool = False
    is_pinned: bool = False
    note: Note | None = None
    staged: Note | None = None


class Survey(Struct, kw_only=True):
    """One machine's answer.

    Attributes:
        address: at which other machines reach it.
        accepts: it obeys the signer's commits of this name.
        is_lasting: it is a node that keeps names, and no tracker or `seed`.
        room: the bytes that its disk and `keep_quota` leave for copies.
        book: None from a node of 0.3.0, which knows no pins.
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


class WantedHold(Struct):
    """Asks a machine to fetch files into a save. It answers when they are whole, or after `wait_s`.

    Attributes:
        is_copy: they count against `keep_quota`. Those that the machine's own job restores do not.
    """

    name: Text
    save: SaveId
    files: Annotated[list[File], Meta(max_length=FILES_MAX)]
    peers: Peers
    wait_s: Annotated[float, Meta(ge=0, le=HOLD_S_MAX)] = HOLD_S_MAX
    is_copy: bool = True


class Held(Struct):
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
    note: Note


class WantedTidy(Struct):
    """Asks a machine to store a book, and to free saves that it does not need itself.

    Attributes:
        versions, killed: the saves that go, with and without a commit. One of the latter stays if it has a note there.
    """

    book: Book
    versions: list[SaveId] = []
    killed: list[SaveId] = []


class Done(Struct):
    """An answer without content."""


SURVEY = RemoteCall("checkpoint-survey", WantedSurvey, Survey, Callers.MEMBERS)
HOLD = RemoteCall("checkpoint-hold", WantedHold, Held, Callers.MEMBERS)
COMMIT = RemoteCall("checkpoint-commit", WantedCommit, Done, Callers.MEMBERS)
TIDY = RemoteCall("checkpoint-tidy", WantedTidy, Done, Callers.MEMBERS)
