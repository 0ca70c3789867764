"""Pulls and their arbiter on a virtual clock, with lost messages and dying machines."""

import hashlib
from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest

from megalfs.catalogs.core.leases import (
    LEASE_S,
    LEASES_MAX,
    SILENCE_S,
    VOID,
    Answer,
    Arbiter,
    Known,
    Lessee,
    Question,
)

STEP_S, READ_S = 0.25, 20.0
FILES = [bytes([number]) * 32 for number in range(1, 9)]
SEEDS = range(20)


def oid_of(file: bytes) -> bytes:
    return hashlib.sha256(file).digest()


class Log(dict[bytes, bytes]):
    def report(self, foreign_id: bytes, oid: bytes, _key: bytes) -> None:
        self[foreign_id] = oid if self.get(foreign_id, oid) == oid else VOID


@dataclass
class Member:
    name: bytes
    lessee: Lessee
    own: Arbiter = field(default_factory=lambda: Arbiter(Log()))
    reading: dict[bytes, float] = field(default_factory=dict)  # the seconds that are left
    has: set[bytes] = field(default_factory=set)
    is_stalled: bool = False


class World:
    """Eight members, each asking as `aliases.Asking` does with a tracker. `copies` counts the reads of the source."""

    def __init__(self, seed: int, *, loss: float = 0.0) -> None:
        self.random, self.loss, self.now = Random(seed), loss, 0.0
        self.arbiter: Arbiter | None = Arbiter(Log())
        self.members = [Member(bytes([n]), Lessee(bytes([n]), port=1, now=0.0)) for n in range(8)]
        self.copies = Counter[bytes]()  # in steps
        for member in self.members:
            member.lessee.want(FILES)

    @property
    def copies_read(self) -> float:
        return self.copies.total() * STEP_S / READ_S / len(FILES)

    def run(self, until_s: float | None = None) -> None:
        while not all(len(each.has) == len(FILES) for each in self.members) and self.now != until_s:
            assert self.now < 1000
            self.now += STEP_S
            for member in self.random.sample(self.members, len(self.members)):
                self.ask(member)
                self.read(member)

    def ask(self, member: Member) -> None:
        lessee, now, answers = member.lessee, self.now, []
        own = member.own.answer(lessee.question(now), key=member.name, host="", now=now)
        if self.arbiter is not None and self.random.random() >= self.loss:
            answer = self.arbiter.answer(
                lessee.question(now, after=[own]), key=member.name, host="h", now=now
            )
            answers = [own, answer] if self.random.random() >= self.loss else []
        if lessee.is_cut_off(now, has_arbiter=bool(answers)):
            answers = [
                member.own.answer(lessee.question(now, after=[own]), key=member.name, host="", now=now)
            ]
        for file in lessee.heard(answers, now):
            if known := lessee.known.get(file):
                assert known.oid == oid_of(file)
                member.has.add(file)
                lessee.ended(file)
            else:
                member.reading[file] = READ_S
        for file in answers[-1].lost if answers else ():
            del member.reading[file]
            lessee.ended(file)
            lessee.want([file])
        assert len(member.reading) <= LEASES_MAX

    def read(self, member: Member) -> None:
        for file in [] if member.is_stalled else list(member.reading):
            self.copies[file] += 1
            member.reading[file] -= STEP_S
            member.lessee.progressed(file, self.now)
            if member.reading[file] <= 0:
                del member.reading[file]
                member.has.add(file)
                member.lessee.ended(file, oid_of(file))

    def reader(self) -> Member:
        return next(each for each in self.members if each.reading)


@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_one_copy_leaves_the_source_although_messages_are_lost(loss):
    for seed in SEEDS:
        (world := World(seed, loss=loss)).run()
        assert world.copies_read <= 1.01, seed


def test_another_member_takes_over_from_a_dead_reader():
    for seed in SEEDS:
        (world := World(seed, loss=0.1)).run(until_s=5)
        world.members.remove(world.reader())
        world.run()
        assert world.copies_read <= 1 + LEASES_MAX * 5 / READ_S / len(FILES), seed
        assert world.now < 5 + LEASE_S + READ_S + 5, seed


def test_a_reader_without_progress_loses_its_lease():
    (world := World(1)).run(until_s=5)
    (stalled := world.reader()).is_stalled = True
    world.run(until_s=5 + LEASE_S + READ_S + 2)
    assert all(len(each.has) == len(FILES) for each in world.members if each is not stalled)


def test_a_restarted_arbiter_learns_the_leases_from_the_questions():
    for seed in SEEDS:
        (world := World(seed, loss=0.1)).run(until_s=5)
        world.arbiter = None
        world.run(until_s=10)
        world.arbiter = Arbiter(Log())
        world.run()
        assert world.copies_read <= 1.05, seed


def test_without_an_arbiter_each_member_reads_for_itself():
    (world := World(1)).run(until_s=5)
    world.arbiter = None
    world.run(until_s=5 + SILENCE_S - STEP_S)
    assert sum(len(each.reading) for each in world.members) == len(FILES)
    world.run()
    assert world.copies_read == len(world.members)


def test_members_stop_their_second_copies_when_the_arbiter_returns():
    (world := World(1)).run(until_s=1)
    world.arbiter = None
    world.run(until_s=2 + SILENCE_S)
    world.arbiter = Arbiter(Log())
    world.run()
    assert world.copies_read < 2


def test_two_oids_for_one_file_make_a_member_read_it_itself():
    lessee, [file, *_] = Lessee(b"a", port=0, now=0), FILES
    lessee.want([file])
    assert lessee.heard([Answer(known=[Known(file, oid_of(each))]) for each in (b"1", b"2")], 0) == [file]
    assert not lessee.known


def test_a_listed_oid_is_known_only_while_its_first_member_is_there():
    arbiter, [oid, *_] = Arbiter(log := Log()), FILES
    arbiter.answer(Question(member=b"a", read=[(oid, oid)], port=1), key=b"a", host="a", now=0)
    question = Question(member=b"b", unknown=[oid], free=1)
    assert arbiter.answer(question, key=b"b", host="b", now=1).known == [Known(oid, oid, "a", 1)]
    assert arbiter.answer(question, key=b"b", host="b", now=LEASE_S).yours == [oid]
    assert not log


@pytest.mark.parametrize("rival", [{"unknown": FILES[:1], "free": 1}, {"reading": {FILES[0]: 0.0}}])
def test_a_new_arbiter_does_not_stop_a_reader_for_one_that_has_not_begun(rival):
    arbiter, [file, *_] = Arbiter(Log()), FILES
    arbiter.answer(Question(member=b"b", **rival), key=b"b", host="b", now=0)
    assert not arbiter.answer(Question(member=b"a", reading={file: 0.1}), key=b"a", host="a", now=0.2).lost
    assert arbiter.answer(Question(member=b"b", reading={file: 0.0}), key=b"b", host="b", now=0.3).lost == [
        file
    ]


def test_a_reader_that_has_just_finished_is_named_as_the_holder():
    arbiter, [file, *_] = Arbiter(log := Log()), FILES
    arbiter.answer(Question(member=b"a", reading={file: 1.0}, port=1), key=b"a", host="a", now=0)
    log[file] = oid_of(file)
    answer = arbiter.answer(Question(member=b"b", unknown=[file]), key=b"b", host="b", now=0)
    assert answer.known == [Known(file, oid_of(file), "a", 1)]


def test_a_reader_is_awaited_until_the_others_have_its_file():
    arbiter, [file, *_] = Arbiter(Log()), FILES

    def is_awaited(other: Question, now: float = 0) -> bool:
        arbiter.answer(other, key=b"b", host="b", now=0)
        read = Question(member=b"a", read=[(file, oid_of(file))])
        return arbiter.answer(read, key=b"a", host="a", now=now).is_awaited

    assert is_awaited(Question(member=b"b", unknown=[file]))
    assert is_awaited(Question(member=b"b", pulling=[file]))
    assert not is_awaited(Question(member=b"b"))
    assert not is_awaited(Question(member=b"b", pulling=[file]), now=LEASE_S / 2)
