"""Decides which member of a cluster reads a file whose SHA-256 no source lists.

An alias maps a foreign id to an oid. A member asks an arbiter for it, and hears *known*, *busy* or *yours*. *Yours* is
a lease: the member reads the file, and reports its oid. Each question carries the member's whole state, so a lost
message or a new arbiter needs no repair. Two arbiters cost only a second copy.

Without a tracker, members that are still finding each other choose different arbiters. So a member first *claims* a
new lease: it tells every member that it knows. It reads the file only if none of them knows another reader.

A file whose oid is known has a lease too, with that oid as its id. Members that start together would otherwise
each read the source until they meet. The arbiter stores no such report.
"""

from collections.abc import Iterable, Sequence
from typing import Annotated, Protocol

from msgspec import Meta, Struct
from msgspec.structs import replace

LEASE_S = 30.0
LEAD_S_MIN = 1.0  # far longer than a message travels
LEASES_MAX = 2  # of one member
SILENCE_S = 10.0  # without an arbiter, a member then reads for itself
WAITING_S = 5.0  # a member counts as waiting for so long after its question
IDS_MAX = 2048  # in each list of a message
MEMBERS_MAX = 8192
PAUSE_S_MIN, QUESTIONS_PER_S = 0.1, 400  # an arbiter spreads the questions of many members

type Id = Annotated[bytes, Meta(min_length=32, max_length=32)]
type Ids = Annotated[list[Id], Meta(max_length=IDS_MAX)]
VOID = bytes(32)
"""In place of an oid: members have reported different ones, so each reads the file itself."""


class Question(Struct, frozen=True, kw_only=True):
    """The state of one member's pull.

    Attributes:
        member: a random id of the pull.
        unknown: the files whose oids it lacks.
        free: how many of those it would read.
        reading: the files whose bytes arrive now, with the seconds since it began each. It gives up all other leases.
        pulling: the files that it is taking from other members, or will.
        read: the files that it has read, each with its oid.
        port: where it serves them.
    """

    member: Annotated[bytes, Meta(max_length=32)]
    unknown: Ids = []
    free: int = 0
    reading: Annotated[dict[Id, float], Meta(max_length=IDS_MAX)] = {}
    pulling: Ids = []
    read: Annotated[list[tuple[Id, Id]], Meta(max_length=IDS_MAX)] = []
    port: Annotated[int, Meta(ge=0, lt=1 << 16)] = 0


class Known(Struct, frozen=True, array_like=True):
    """An alias, and the address of the member that has read its file. The port is 0 if that member has left."""

    id: Id
    oid: Id
    host: str = ""
    port: Annotated[int, Meta(ge=0, lt=1 << 16)] = 0


class Answer(Struct, frozen=True, kw_only=True):
    """What an arbiter knows.

    Attributes:
        lost: the files that the member reads, although another one has their lease.
        readers: where the `busy` files are read. Their oids are `VOID`.
        is_awaited: another member still lacks a file that this one has read.
    """

    known: list[Known] = []
    busy: Ids = []
    yours: Ids = []
    lost: Ids = []
    readers: list[Known] = []
    is_awaited: bool = False
    pause_s: float = PAUSE_S_MIN


class Aliases(Protocol):
    """The aliases that an arbiter stores."""

    def get(self, foreign_id: bytes) -> bytes | None:
        """An oid, or `VOID`."""

    def report(self, foreign_id: bytes, oid: bytes, key: bytes) -> None:
        """Stores an alias with its reporter's key. A second oid makes it `VOID`."""


class _Member(Struct):
    heard_at: float
    host: str
    question: Question
    leases: dict[bytes, float]  # when it began to read each

    def has_begun(self, foreign_id: bytes) -> bool:
        """Whether it reads a file. A claim reports 0 seconds."""
        return self.question.reading.get(foreign_id, 0.0) > 0


class Arbiter:
    """The leases that one node grants. `now` is in seconds."""

    def __init__(self, aliases: Aliases) -> None:
        self._aliases = aliases
        self._members: dict[bytes, _Member] = {}  # the longest silent first
        self._lessees: dict[bytes, _Member] = {}
        self._holders: dict[bytes, _Member] = {}

    def answer(self, question: Question, *, key: bytes, host: str, now: float) -> Answer:
        """Answers a member that has proven this key."""
        name = key + question.member
        self._forget(name)
        while self._members:
            oldest, silent = next(iter(self._members.items()))
            if now < silent.heard_at + LEASE_S and len(self._members) < MEMBERS_MAX:
                break
            self._forget(oldest)
        self._members[name] = member = _Member(now, host, question, {})
        for foreign_id, oid in question.read:
            if foreign_id != oid:
                self._aliases.report(foreign_id, oid, key)
            self._holders[foreign_id] = member
        for foreign_id, read_s in question.reading.items():
            self._lease(foreign_id, member, began_at=now - read_s)
        lost = [each for each in question.reading if each not in member.leases and self._oid_of(each) is None]
        known, readers, yours = [], [], list[bytes]()
        for foreign_id in question.unknown:
            if (found := self._oid_of(foreign_id)) is not None:
                # A reader stores the alias before it reports that it has finished.
                holder = self._holders.get(foreign_id) or self._lessees.get(foreign_id)
                known.append(
                    Known(foreign_id, found, *((holder.host, holder.question.port) if holder else ("", 0)))
                )
            elif (reader := self._lessees.get(foreign_id)) is not None:
                readers.append(Known(foreign_id, VOID, reader.host, reader.question.port))
            elif len(yours) < min(question.free, LEASES_MAX - len(question.reading)):
                self._lease(foreign_id, member, began_at=now)
                yours.append(foreign_id)
        pause_s = max(PAUSE_S_MIN, len(self._members) / QUESTIONS_PER_S)
        is_awaited = self._is_awaited(member, since=now - WAITING_S - pause_s)
        busy = [each.id for each in readers]
        return Answer(
            known=known,
            busy=busy,
            yours=yours,
            lost=lost,
            readers=readers,
            is_awaited=is_awaited,
            pause_s=pause_s,
        )

    def _oid_of(self, foreign_id: bytes) -> bytes | None:
        holder = self._holders.get(foreign_id)
        is_own_oid = holder is not None and (foreign_id, foreign_id) in holder.question.read
        return foreign_id if is_own_oid else self._aliases.get(foreign_id)

    def _lease(self, foreign_id: bytes, member: _Member, *, began_at: float) -> None:
        """Of two readers, the earlier one gets the lease. A new arbiter may not have heard that one yet.

        A reader also wins against a member that has not begun.
        """
        if (other := self._lessees.get(foreign_id)) is not None:
            is_only_reader = member.has_begun(foreign_id) and not other.has_begun(foreign_id)
            if not is_only_reader and other.leases[foreign_id] <= began_at + LEAD_S_MIN:
                return
            del other.leases[foreign_id]
        self._lessees[foreign_id], member.leases[foreign_id] = member, began_at

    def _forget(self, name: bytes) -> None:
        if (member := self._members.pop(name, None)) is not None:
            for foreign_id in member.leases:
                del self._lessees[foreign_id]
            for foreign_id, _ in member.question.read:
                if self._holders.get(foreign_id) is member:
                    del self._holders[foreign_id]

    def _is_awaited(self, member: _Member, *, since: float) -> bool:
        read = {foreign_id for foreign_id, _ in member.question.read}
        return bool(read) and any(
            other is not member
            and other.heard_at >= since
            and not (read.isdisjoint(other.question.unknown) and read.isdisjoint(other.question.pulling))
            for other in self._members.values()
        )


def uncontested(granted: Answer, answers: Sequence[Answer]) -> Answer:
    """Drops the granted leases whose files another member reads, or has read. `answers` are those to the claim."""
    taken = {each for answer in answers for each in (*answer.lost, *(known.id for known in answer.known))}
    return replace(granted, yours=[each for each in granted.yours if each not in taken])


class Lessee:
    """One pull's side. It asks the other members first, and then its arbiter for what they neither know nor read.

    Attributes:
        known: the aliases that it has heard.
    """

    def __init__(self, member: bytes, *, port: int, now: float) -> None:
        self.known: dict[bytes, Known] = {}
        self._member = member
        self._port = port
        self._unknown: dict[bytes, None] = {}
        self._reading: dict[bytes, tuple[float, float]] = {}  # when it began, and when its last bytes came
        self._pulling: set[bytes] = set()
        self._read: dict[bytes, bytes] = {}
        self._heard_at = now

    @property
    def has_read(self) -> bool:
        """Whether other members may need this one."""
        return bool(self._read)

    def want(self, foreign_ids: Iterable[bytes]) -> None:
        """Adds files whose oids are needed."""
        self._unknown.update(dict.fromkeys(foreign_ids))

    def lack(self, oid: bytes) -> None:
        """Adds a file for which its reader should stay, until it has `ended`."""
        self._pulling.add(oid)

    def question(self, now: float, *, after: Sequence[Answer] | None = None) -> Question:
        """The next question. `after` the other members' answers, it asks the arbiter for leases on the other files."""
        taken = {
            each for answer in after or () for each in (*answer.busy, *(known.id for known in answer.known))
        }
        unknown = [each for each in list(self._unknown)[:IDS_MAX] if each not in taken]
        waiting = [each for each in self._unknown if each in taken]
        reading = [(each, now - began) for each, (began, at) in self._reading.items() if now < at + LEASE_S]
        return Question(
            member=self._member,
            unknown=unknown,
            free=0 if after is None else max(0, LEASES_MAX - len(self._reading)),
            reading=dict(reading[:IDS_MAX]),
            pulling=[*self._pulling, *waiting][:IDS_MAX],
            read=list(self._read.items())[-IDS_MAX:],
            port=self._port,
        )

    def claim(self, now: float, granted: Answer) -> Question:
        """The question that tells the other members of new leases."""
        question = self.question(now)
        return replace(question, reading=question.reading | dict.fromkeys(granted.yours, 0.0))

    def heard(self, answers: Sequence[Answer], now: float) -> list[bytes]:
        """Takes a round's answers. Returns the decided files: `known` has them, or this pull reads them."""
        decided: dict[bytes, Known] = {}
        for each in (each for answer in answers for each in answer.known if each.id in self._unknown):
            first = decided.setdefault(each.id, each)
            if first.oid != each.oid:
                decided[each.id] = Known(each.id, VOID)
            elif each.port:
                decided[each.id] = each
        self.known |= {each.id: each for each in decided.values() if each.oid != VOID}
        granted = [each for answer in answers for each in answer.yours if each in self._unknown]
        found = list(dict.fromkeys([*decided, *granted]))
        for foreign_id in found:
            del self._unknown[foreign_id]
            if foreign_id in self.known:
                self._pulling.add(foreign_id)
            else:
                self._reading[foreign_id] = now, now
        return found

    def is_cut_off(self, now: float, *, has_arbiter: bool) -> bool:
        """Records a round. Returns whether the arbiter has been silent for too long, so that this pull is its own."""
        if has_arbiter:
            self._heard_at = now
        return now >= self._heard_at + SILENCE_S

    def progressed(self, foreign_id: bytes, now: float) -> None:
        """Renews a lease."""
        if foreign_id in self._reading:
            began, at = self._reading[foreign_id]
            self._reading[foreign_id] = began if now < at + LEASE_S else now, now

    def ended(self, foreign_id: bytes, oid: bytes | None = None) -> None:
        """A file is here, or has failed. `oid` is given if this node has read it from its source."""
        self._unknown.pop(foreign_id, None)
        self._reading.pop(foreign_id, None)
        self._pulling.discard(foreign_id)
        self.known.pop(foreign_id, None)
        if oid is not None:
            self._read[foreign_id] = oid
