"""The board: permission to close, hide and label, which note wins, and withheld notes."""

from random import Random

import pytest
from msgspec import structs

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import NotFoundError, UsageError
from megalfs.forge.board.core import drafts
from megalfs.forge.board.core.board import Board, Item, fold
from megalfs.forge.board.core.copies import missing_copies
from megalfs.forge.board.core.drafts import Draft
from megalfs.forge.board.core.notes import CLOSED, COMMENT, MAIL, MERGED, PATCH, Note, NoteAuthor, Tag
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.repos.core.repo_state import BundleRef
from megalfs.forge.repos.core.repoid import RepoId

KEYS = {name: SigningKey(name.encode() * 32) for name in "abe"}  # Ann owns it, Bob writes, Eve is a stranger
REPO = RepoId.of("1" * 40, KEYS["a"].public)
CLONE = "p2p://bob/tiny.git"
FIRST = PatchVersion("2" * 40, "1" * 40, BundleRef(Oid(b"p" * 32), 100))


class Talk:
    """Writes notes a minute apart, unless the clock is stopped."""

    def __init__(self) -> None:
        self.notes: list[Note] = []
        self.now = 1000

    def say(self, who: str, draft: Draft, *, minutes: int = 1) -> Note:
        self.now += 60 * minutes
        author = NoteAuthor.of(KEYS[who], name=who)
        note = drafts.sign(author, draft, repo=REPO, common=[], known=self.notes, now=self.now)
        self.notes.append(note)
        return note

    @property
    def board(self) -> Board:
        """The result does not depend on the order in which notes arrive."""
        board = fold(self.notes, {KEYS["a"].public})
        assert fold(Random(1).sample(self.notes, len(self.notes)), {KEYS["a"].public}) == board
        return board

    @property
    def item(self) -> Item:
        return self.board.items[-1]


@pytest.fixture
def talk() -> Talk:
    talk = Talk()
    talk.say("b", drafts.issue("It breaks\n\nWhen empty.\n", ["bug"]))
    return talk


def test_an_issue_and_its_comments(talk: Talk) -> None:
    talk.say("e", drafts.comment(talk.item, "Me too"))
    talk.say("a", drafts.comment(talk.item, "I look"))
    item = talk.item
    assert (item.subject, item.text, item.labels, item.status) == (
        "It breaks",
        "When empty.",
        ("bug",),
        "open",
    )
    assert [(each.author.name, each.text) for each in item.comments] == [("e", "Me too"), ("a", "I look")]
    assert item.author.node == KEYS["b"].public


@pytest.mark.parametrize(("who", "status"), [("a", "closed"), ("b", "closed"), ("e", "open")])
def test_permission_to_close_an_item(talk: Talk, who: str, status: str) -> None:
    talk.say(who, drafts.close(talk.item))
    assert talk.item.status == status


def test_an_author_with_an_imported_nostr_key_is_still_the_author(talk: Talk) -> None:
    for node, status in (("e", "open"), ("b", "closed")):
        author = NoteAuthor.of(KEYS[node], secret=node.encode() * 32)
        draft = drafts.close(talk.item)
        talk.now += 60
        talk.notes.append(drafts.sign(author, draft, repo=REPO, common=[], known=talk.notes, now=talk.now))
        assert talk.item.status == status


def test_one_nostr_key_on_two_machines(talk: Talk) -> None:
    """Two nodes share Ann's Nostr key, and one may push. They share no rights, and do not count as a fork."""

    def say(node: str, draft: Draft) -> None:
        talk.now += 60
        author = NoteAuthor.of(KEYS[node], name=node, secret=b"n" * 32)
        talk.notes.append(drafts.sign(author, draft, repo=REPO, common=[], known=talk.notes, now=talk.now))

    say("a", drafts.close(talk.item))
    say("e", drafts.comment(talk.item, "From home"))
    assert talk.item.status == "closed"
    assert [each.author.name for each in talk.item.comments] == ["e"]
    say("e", drafts.reopen(talk.item))
    assert (talk.item.status, talk.board.forked) == ("closed", ())


def test_the_last_status_within_one_second_wins(talk: Talk) -> None:
    for _ in range(5):
        talk.say("b", drafts.close(talk.item), minutes=0)
        assert talk.item.status == "closed"
        talk.say("b", drafts.reopen(talk.item), minutes=0)
        assert talk.item.status == "open"


def test_a_reply_follows_a_note_from_a_clock_that_is_ahead(talk: Talk) -> None:
    talk.say("b", drafts.reopen(talk.item), minutes=10)
    talk.say("a", drafts.close(talk.item), minutes=-10)
    assert talk.item.status == "closed"
    talk.say("a", drafts.comment(talk.item, "Tomorrow"), minutes=24 * 60)
    today = talk.say("a", drafts.comment(talk.item, "My clock is right again"), minutes=-24 * 60)
    assert today.created_at < talk.now + 11 * 60


def test_only_maintainers_hide_and_label(talk: Talk) -> None:
    rude = talk.say("e", drafts.comment(talk.item, "Rude"))
    for who in "eb":
        talk.say(who, drafts.hide(rude.id, is_undone=False))
        talk.say(who, drafts.hide(talk.item.id, is_undone=False))
        talk.say(who, drafts.label(talk.item, ["spam"], is_undone=False))
        talk.say(who, drafts.label(talk.item, ["bug"], is_undone=True))
        assert (len(talk.item.comments), talk.item.is_hidden, talk.item.labels) == (1, False, ("bug",))
    talk.say("a", drafts.hide(rude.id, is_undone=False))
    talk.say("a", drafts.label(talk.item, ["soon", "easy"], is_undone=False))
    talk.say("a", drafts.label(talk.item, ["bug", "easy"], is_undone=True))
    assert (talk.item.comments, talk.item.labels) == ((), ("soon",))
    talk.say("a", drafts.hide(rude.id, is_undone=True))
    talk.say("a", drafts.hide(talk.item.id, is_undone=False))
    assert (len(talk.item.comments), talk.item.is_hidden) == (1, True)


def test_only_its_author_updates_a_patch(talk: Talk) -> None:
    talk.say("b", drafts.patch("Check", FIRST, branch="fix", clone=CLONE))
    second = PatchVersion("3" * 40, "1" * 40, BundleRef(Oid(b"q" * 32), 200))
    patch = talk.board.items[0]
    talk.say("e", drafts.update(patch, second, "Mine", clone=CLONE))
    assert talk.board.items[0].versions == (FIRST,)
    talk.say("b", drafts.update(patch, second, "As Ann wished", clone=CLONE))
    assert talk.notes[-1].all("clone") == [CLONE], "other programs for Nostr fetch from there"
    assert talk.board.items[0].versions == (FIRST, second)
    assert [comment.text for comment in talk.board.items[0].comments] == ["As Ann wished"]
    talk.say("a", drafts.merged(talk.board.items[0], "4" * 40))
    assert (talk.board.items[0].status, talk.board.items[0].merge_commit) == ("merged", "4" * 40)


def test_an_author_who_does_not_know_of_the_merge(talk: Talk) -> None:
    talk.say("b", drafts.patch("Check", FIRST, branch="fix", clone=CLONE))
    patch = talk.board.items[0]
    talk.say("a", drafts.merged(patch, "4" * 40))
    second = PatchVersion("3" * 40, "1" * 40, BundleRef(Oid(b"q" * 32), 200))
    update = talk.say("b", drafts.update(patch, second, "", clone=CLONE))
    assert talk.board.items[0].status == "open", "nobody merged these commits"
    talk.say("a", drafts.merged(talk.board.items[0], "5" * 40))
    talk.say("b", drafts.close(patch))
    assert (talk.board.items[0].status, talk.board.items[0].merge_commit) == ("merged", "5" * 40)
    talk.notes.remove(update)
    assert talk.board.items[0].status == "merged"
    talk.say("a", drafts.reopen(patch))
    talk.say("a", drafts.close(patch))
    assert talk.board.items[0].status == "closed"


@pytest.mark.parametrize("size", ["", "-1", "0", "9" * 5000, "x"])
def test_a_malformed_patch_is_left_off_the_board(talk: Talk, size: str) -> None:
    """A signed but malformed note must not break the board."""
    good = drafts.patch("Check", FIRST, branch="fix", clone=CLONE)
    tags = tuple(("bundle", tag[1], size) if tag[0] == "bundle" else tag for tag in good.tags)
    talk.say("e", Draft(good.kind, good.content, (*tags, ("e",), ("l",), ("t",), ("prev",))))
    assert [item.subject for item in talk.board.items] == ["It breaks"]


def test_a_withheld_note_is_reported_as_missing(talk: Talk) -> None:
    second = talk.say("b", drafts.comment(talk.item, "Two"))
    talk.say("b", drafts.comment(talk.item, "Three"))
    assert (talk.board.missing, talk.board.forked) == ((), ())
    talk.notes.remove(second)
    assert talk.board.missing == (second.id,)


def test_conflicting_notes_of_one_author_are_reported_as_a_fork(talk: Talk) -> None:
    other = Talk()
    other.notes = talk.notes[:]
    talk.say("b", drafts.comment(talk.item, "Yes"))
    other.say("b", drafts.comment(talk.item, "No"))
    talk.notes += other.notes[1:]
    assert [author.name for author in talk.board.forked] == ["b"]


def test_ids(talk: Talk) -> None:
    for number in range(400):  # some ids share a prefix
        talk.say("b", drafts.issue(str(number), []))
    board = talk.board
    assert len({item.short for item in board.items}) == 401
    assert all(board.find(item.short) == item for item in board.items)
    with pytest.raises(NotFoundError):
        board.find("0" * 64)
    for text in ("", "abc", "xyzxyz", "../../x"):
        with pytest.raises(UsageError):
            board.find(text)


@pytest.mark.parametrize("message", ["", " \n ", "x" * 501])
def test_an_issue_has_a_subject(message: str) -> None:
    with pytest.raises(UsageError, match="first line"):
        drafts.issue(message, [])


def afar(talk: Talk, kind: int, content: str, *tags: Tag, key: bytes = b"f" * 32) -> Note:
    """A note of another program for Nostr, whose user has no node."""
    talk.now += 60
    author = NoteAuthor.of(KEYS["e"], secret=key)
    signed = author.write(kind=kind, tags=tags, content=content, now=talk.now)
    note = structs.replace(signed, tags=signed.tags[:-1])
    talk.notes.append(note)
    return note


def test_earlier_notes_get_copies_with_the_nostr_address(talk: Talk) -> None:
    """Each author signs copies with the `a` tag, by which other programs find notes. The board shows one of each."""
    issue, place = talk.item, f"30617:{'0' * 64}:tiny"
    talk.say("e", drafts.comment(issue, "Me too"))
    talk.say("b", drafts.label(issue, ["soon"], is_undone=False))
    before = talk.board

    def copies(who: str) -> list[Note]:
        return list(missing_copies(NoteAuthor.of(KEYS[who], name=who), talk.notes, place))

    assert not copies("e"), "a copy of the comment must name the copy of the issue"
    for who in "be":
        talk.notes += copies(who)
        assert not copies(who)
    copied = [note for note in talk.notes if note.first("copy")]
    assert [note.first("copy") for note in copied] == [talk.notes[0].id, talk.notes[2].id, talk.notes[1].id]
    assert all(note.all("a") == [place] and Note.parse(note.encode()) == note for note in copied)
    assert {note.root for note in copied[1:]} == {copied[0].id}
    assert talk.board == before

    afar(talk, COMMENT, "From afar", ("E", copied[0].id))
    assert [each.text for each in talk.item.comments] == ["Me too", "From afar"]
    afar(talk, COMMENT, "No copy of mine", ("copy", issue.id), ("E", issue.id))
    assert talk.item.comments[-1].text == "No copy of mine"


def test_an_issue_resolved_by_another_client_is_closed(talk: Talk) -> None:
    """NIP-34 has one kind for both: `1631` is merged for a patch and resolved for an issue."""
    talk.say("b", Draft(MERGED, "", (("e", talk.item.id, "", "root"),), talk.item.id))
    assert talk.item.status == "closed"


def test_mails_continued_as_a_pull_request_are_one_patch(talk: Talk) -> None:
    """As ngit does for a series that is too long for mails: the request names the first mail, and closes it."""
    mail = afar(talk, MAIL, "Subject: [PATCH] Check\n---\n", ("t", "root"))
    clone = ("clone", "https://example.invalid/tiny.git")
    foreign = afar(talk, PATCH, "Mine", ("c", "5" * 40), ("e", mail.id), clone, key=b"g" * 32)
    request = afar(talk, PATCH, "Again", ("c", "3" * 40), ("e", mail.id), clone)
    afar(talk, CLOSED, "", ("e", mail.id, "", "root"))
    assert {each.id for each in talk.board.items[:2]} == {foreign.id, mail.id}
    item = talk.board.find(mail.id)
    assert (item.status, item.versions[-1].tip, item.revision) == ("open", "3" * 40, request.id)
    talk.say("a", drafts.comment(item, "I look"))
    talk.say("a", drafts.merged(item, "4" * 40))
    assert request.id in talk.notes[-1].all("e"), "other programs look for the status of the request"
    item = talk.board.find(mail.id)
    assert (item.status, item.merge_commit, len(item.comments)) == ("merged", "4" * 40, 1)
