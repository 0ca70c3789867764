"""Nodes write notes while they are cut off in turn, and always end with equal sets and equal boards.

The table and the exchange are those of a real node. The simulation chooses which nodes meet, when, and for how long.
"""

from pathlib import Path
from random import Random

import pytest
from sim import IS_LONG

from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.repo_db import RepoDb
from megalfs.errors import BusyError, PolicyError
from megalfs.forge.board.core import drafts
from megalfs.forge.board.core.board import Board, fold
from megalfs.forge.board.core.copies import missing_copies
from megalfs.forge.board.core.note_exchange import answer, exchange
from megalfs.forge.board.core.notes import AUTHOR_NOTES_MAX, EARLY_S_MAX, ISSUE, NoteAuthor
from megalfs.forge.board.table import RepoNotes
from megalfs.forge.repos.core.repoid import RepoId

# Notes per node, by seed. A thousand per node take a minute.
RUNS = [1000, *[200] * 20] if IS_LONG else [40]
ROUNDS = 20
KEYS = [SigningKey(bytes([number + 1]) * 32) for number in range(3)]
OWNER, FRIEND, STRANGER = range(3)
ROOT = "1" * 40
REPO = RepoId.of(ROOT, KEYS[OWNER].public)
MAINTAINERS = frozenset(KEYS[number].public for number in (OWNER, FRIEND))


class World:
    """Three nodes with their tables."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = Random(seed)
        self.now = 1_790_000_000.0
        self.sent = 0
        self.notes = [self.node(directory / f"{number}.sqlite") for number in range(3)]

    def node(self, path: Path) -> RepoNotes:
        db = RepoDb(path)
        db.rows("PRAGMA synchronous = OFF")  # power cuts are not simulated
        return RepoNotes(
            db,
            REPO,
            owner=KEYS[OWNER].public,
            root=ROOT,
            maintainers=MAINTAINERS,
            names=frozenset({(KEYS[OWNER].public, "tiny")}),
            now=lambda: self.now,
        )

    def write(self, number: int, count: int) -> None:
        """One action of a user who sees only the local board."""
        notes = self.notes[number]
        author = NoteAuthor.of(KEYS[number])
        board = self.board(number)
        for _ in range(count):
            self.now += self.rng.random()
            item = self.rng.choice(board.items) if board.items else None
            acts = [drafts.issue("It breaks", [])]
            if item is not None:
                acts += [drafts.comment(item, "Yes"), drafts.close(item), drafts.reopen(item)]
                acts += [drafts.label(item, ["bug"], is_undone=self.rng.random() < 0.5)]
            notes.write(author, self.rng.choice(acts))

    def meet(self, one: int, other: int, *, messages_max: int = 1 << 20) -> int:
        """Two nodes exchange notes until the connection breaks; returns how many notes the first node gained."""
        talk = exchange(self.notes[one])
        request = next(talk)
        for _ in range(messages_max):
            reply, _ = answer(self.notes[other], request)
            self.sent += len(request) + len(reply)
            try:
                request = talk.send(reply)
            except StopIteration as ended:
                return int(ended.value)
        talk.close()
        return 0

    def board(self, number: int) -> Board:
        return fold(self.notes[number].all(), MAINTAINERS)


@pytest.mark.parametrize(("seed", "count"), list(enumerate(RUNS)))
def test_equal_sets_after_any_order_of_meetings(tmp_path: Path, seed: int, count: int) -> None:
    print(f"seed {seed}")
    world = World(tmp_path, seed)
    for turn in range(ROUNDS):
        away = turn % 3
        for number in range(3):
            world.write(number, count // ROUNDS)
        one, other = world.rng.sample([number for number in range(3) if number != away], 2)
        world.meet(one, other, messages_max=world.rng.choice([1, 2, 3, 99]))
    for one, other in ((0, 1), (1, 2), (0, 1)):
        world.meet(one, other)
    assert [len(notes.ids()) for notes in world.notes] == [3 * count] * 3
    assert world.board(0) == world.board(1) == world.board(2)
    assert (world.board(0).missing, world.board(0).forked) == ((), ())
    # One new note costs little, and equal sets next to nothing.
    world.write(FRIEND, 1)
    world.sent = 0
    assert world.meet(OWNER, FRIEND) == 1
    assert world.sent < 10_000
    assert world.meet(OWNER, FRIEND) == 0


def test_unrelated_future_and_forged_notes_are_not_stored(tmp_path: Path) -> None:
    world = World(tmp_path, 0)
    owner, stranger = world.notes[OWNER], NoteAuthor.of(KEYS[STRANGER])
    now = int(world.now)
    own = ("repo", str(REPO))
    elsewhere = ("repo", str(RepoId.of("2" * 40, KEYS[OWNER].public)))
    good = stranger.write(kind=ISSUE, tags=[own], content="Yes", now=now)
    early = stranger.write(kind=ISSUE, tags=[own], content="Tomorrow", now=now + EARLY_S_MAX + 1)
    other = stranger.write(kind=ISSUE, tags=[elsewhere], content="Elsewhere", now=now)
    tweet = stranger.write(kind=1, tags=[own], content="A tweet", now=now)
    assert owner.take([each.encode() for each in (other, tweet, early, good)]) == 1
    assert owner.take([good.encode()]) == 0
    assert owner.all() == [good]
    # A forged note is reported to its sender. The notes before it stay.
    second = stranger.write(kind=ISSUE, tags=[own], content="Two", now=now)
    forged = bytearray(stranger.write(kind=ISSUE, tags=[own], content="Three", now=now).encode())
    forged[forged.index(b"Three")] ^= 1
    with pytest.raises(PolicyError):
        owner.take([second.encode(), bytes(forged)])
    assert {each.content for each in owner.all()} == {"Yes", "Two"}


def test_a_comment_of_another_client_belongs_to_its_issues_repository(tmp_path: Path) -> None:
    owner = World(tmp_path, 0).notes[OWNER]
    writer = NoteAuthor(b"n" * 32, ("client", "ngit"))
    owner.take(
        [
            NoteAuthor.of(KEYS[OWNER])
            .write(kind=30617, tags=[("d", "tiny"), ("repo", str(REPO))], content="", now=1)
            .encode()
        ]
    )
    (place,) = [f"30617:{note.pubkey}:tiny" for note in owner.all()]
    issue = writer.write(kind=ISSUE, tags=[("a", place)], content="From afar", now=1)
    comment = writer.write(kind=1111, tags=[("E", issue.id)], content="And more", now=2)
    lost = writer.write(kind=1111, tags=[("E", "0" * 64)], content="To nothing", now=2)
    foreign = writer.write(kind=ISSUE, tags=[("a", f"30617:{writer.pubkey}:tiny")], content="His own", now=1)
    assert owner.take([each.encode() for each in (issue, comment, lost, foreign)]) == 2


def test_a_new_nostr_key_continues_the_notes_of_its_node(tmp_path: Path) -> None:
    world = World(tmp_path, 0)
    for secret in (None, b"n" * 32, None):
        world.notes[OWNER].write(NoteAuthor.of(KEYS[OWNER], secret=secret), drafts.issue("It breaks", []))
    assert world.board(OWNER).forked == ()


def test_notes_are_taken_in_any_order(tmp_path: Path) -> None:
    """`issue import` reads them in the order of their ids."""
    writer, other = NoteAuthor.of(KEYS[FRIEND]), NoteAuthor(b"n" * 32, ("client", "ngit"))
    issue = writer.write(kind=ISSUE, tags=[("repo", str(REPO))], content="It breaks", now=5)
    (copy,) = missing_copies(writer, [issue], "place")
    comment = other.write(kind=1111, tags=[("E", copy.id)], content="From a slow clock", now=4)
    assert World(tmp_path, 0).notes[OWNER].take([each.encode() for each in (comment, copy, issue)]) == 3


def test_quota_of_strangers(tmp_path: Path) -> None:
    world = World(tmp_path, 0)
    stranger = NoteAuthor.of(KEYS[STRANGER])
    notes = [
        stranger.write(kind=ISSUE, tags=[("repo", str(REPO))], content=str(at), now=at).encode()
        for at in range(AUTHOR_NOTES_MAX + 1)
    ]
    assert world.notes[OWNER].take(notes) == AUTHOR_NOTES_MAX
    assert str(AUTHOR_NOTES_MAX) not in {note.content for note in world.notes[OWNER].all()}
    with pytest.raises(BusyError, match="no more notes"):
        world.notes[OWNER].write(stranger, drafts.issue("One more", []))
    # A key that may push has no quota.
    world.notes[OWNER].maintainers = MAINTAINERS | {KEYS[STRANGER].public}
    world.notes[OWNER].write(stranger, drafts.issue("One more", []))
