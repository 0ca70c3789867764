"""Notes are Nostr events: read as others write them, refused when a bit differs, the same bytes on every node."""

from random import Random

import msgspec
import pytest
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from hypothesis import given
from hypothesis import strategies as some

from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import MegalfsError, PolicyError, UsageError
from megalfs.forge.board.core.broadcasts import as_nostr, broadcast, is_about_one, last_update
from megalfs.forge.board.core.notes import (
    AUTHOR_BYTES_MAX,
    AUTHOR_NOTES_MAX,
    ISSUE,
    NOTE_BYTES_MAX,
    Note,
    NoteAuthor,
    nostr_secret,
    over_quota,
)
from megalfs.forge.board.core.versions import subject_of

BOB, EVE = SigningKey(b"b" * 32), SigningKey(b"e" * 32)
# Written by nostr-sdk 0.45 with keys 5555..., with content that its encoder and ours could treat differently.
FOREIGN = (
    '{"id":"811edfcc00429864f5ba2baa2a61f50def4ab5f59259038748ae1c852154dfe1",'
    '"pubkey":"9ac20335eb38768d2052be1dbbc3c8f6178407458e51e6b4ad22f1d91758895b","created_at":1790000000,"kind":1621,'
    f'"tags":[["a","30617:{"a" * 64}:tiny"],["subject","broken"],["t","bug"]],'
    '"content":"it breaks\\n\\t\xfcber \\"all\\" \\\\ \u2028 \x7f\\u0001",'
    '"sig":"b8d320d903d28469fa010d4a0f633c69622053a128673d0b144573fef658df15'
    'c22b3015c01138f101de84a10fbed4367aa493606a9ed842918dfcfea9ee14d5"}'
).encode()


def test_an_event_of_another_program() -> None:
    note = Note.parse(FOREIGN)
    assert note.encode() == FOREIGN
    assert (note.first("subject"), note.all("t"), note.node) == ("broken", ["bug"], None)
    # Another encoding of the same event gives the same bytes. Unsigned fields are dropped.
    loose = FOREIGN.replace(b'"kind":1621', b'"junk": "' + b"x" * 99 + b'",\n "kind" : 1621')
    assert Note.parse(loose).encode() == FOREIGN


def test_nostr_sdk_verifies_our_notes() -> None:
    nostr = pytest.importorskip("nostr_sdk")
    text = "".join(chr(code) for code in [*range(0x300), 0x2028, 0xD7FF, 0xFFFD, 0x1F600])
    note = NoteAuthor.of(BOB, name="Bob").write(
        kind=ISSUE, tags=[("t", text)], content=text, now=1_790_000_000
    )
    assert Note.parse(note.encode()) == note
    assert note.node == BOB.public
    assert nostr.Event.from_json(note.encode().decode()).verify()


def test_an_event_as_the_first_system_of_this_kind_wrote_it() -> None:
    """This format renames two fields. A request or an issue starts a thread, in the repository in `u`."""
    url = f"p2p://{BOB.public.peer_id}/pack/mega.git"
    tags = (
        ("p", BOB.public.peer_id),
        ("k", "mega"),
        ("t", "fork"),
        ("a", "issue"),
        ("u", url),
        ("i", "It breaks"),
    )
    note = NoteAuthor(b"n" * 32, ("c", "1de1c6f")).write(kind=111, tags=tags, content="Often", now=1)
    fields = msgspec.to_builtins(note)
    old = {"peer": fields.pop("pubkey"), "timestamp": fields.pop("created_at"), **fields}
    read = Note.parse(as_nostr(msgspec.json.encode(old)))
    assert read == note
    assert is_about_one(read, {(BOB.public, "mega")})
    assert not is_about_one(read, {(EVE.public, "mega"), (BOB.public, "tiny")})
    assert subject_of(read) == ("It breaks", "Often")
    with pytest.raises(PolicyError):
        Note.parse(as_nostr(msgspec.json.encode(old | {"timestamp": 2})))
    for text in (b"", b"[]", b'{"peer": 1}', b"\xff", b"[" * 100_000):
        assert as_nostr(text) == text


def test_only_the_owners_update_events_count() -> None:
    def update(of: SigningKey, commit: str, now: int) -> Note:
        tags = broadcast("update", pubkey="", url="", name="tiny", commit=commit)
        return NoteAuthor.of(of).write(kind=111, tags=tags, content="", now=now)

    told = [update(BOB, "old", 1), update(BOB, "new", 2), update(EVE, "evil", 3)]
    assert last_update(told, BOB.public) == "new"
    forged = msgspec.structs.replace(told[1], tags=(*told[0].tags,), created_at=4)
    with pytest.raises(PolicyError):
        last_update([*told, forged], BOB.public)


def test_every_flipped_bit_is_refused() -> None:
    text = bytearray(NoteAuthor.of(BOB, name="Bob").write(kind=ISSUE, tags=[], content="x", now=1).encode())
    for index in range(0, len(text), 5):
        text[index] ^= 1
        with pytest.raises(MegalfsError):
            Note.parse(bytes(text))
        text[index] ^= 1
    Note.parse(bytes(text))


def test_a_note_with_another_nodes_did_tag_is_refused() -> None:
    """Eve signs with her own Nostr key and shows Bob's tag."""
    eve = msgspec.structs.replace(NoteAuthor.of(EVE), did=NoteAuthor.of(BOB).did)
    with pytest.raises(PolicyError, match="persona"):
        Note.parse(eve.write(kind=ISSUE, tags=[], content="I am Bob", now=1).encode())


def test_the_nostr_key_is_derived_and_stays() -> None:
    assert nostr_secret(BOB) == HKDF(SHA256(), 32, None, b"megalfs:nostr:v1").derive(BOB.seed)
    assert NoteAuthor.of(BOB).pubkey == "45989f9495825ce2af11dc8d6a9054596461d7ae7a02237bdd9a053b6812f6d0"


def test_limits() -> None:
    bob = NoteAuthor.of(BOB)
    frame = len(bob.write(kind=ISSUE, tags=[], content="", now=1).encode())
    note = bob.write(kind=ISSUE, tags=[], content="x" * (NOTE_BYTES_MAX - frame), now=1)
    assert Note.parse(note.encode()) == note
    with pytest.raises(UsageError, match="limit"):
        bob.write(kind=ISSUE, tags=[], content="x" * (NOTE_BYTES_MAX - frame + 1), now=1)
    with pytest.raises(UsageError, match="kind 1"):
        Note.parse(bob.write(kind=1, tags=[], content="a tweet", now=1).encode())
    with pytest.raises(UsageError, match="Unicode"):
        bob.write(kind=ISSUE, tags=[], content="\ud800", now=1)


SIZES = some.lists(some.integers(0, AUTHOR_BYTES_MAX // 2), max_size=12)


@given(SIZES, SIZES, some.randoms(use_true_random=False))
def test_nodes_that_meet_in_any_order_keep_the_same_notes(
    one: list[int], other: list[int], rng: Random
) -> None:
    def kept(notes: set[tuple[int, str, int]]) -> set[tuple[int, str, int]]:
        dropped = over_quota(notes)
        return {note for note in notes if note[1] not in dropped}

    left = {(rng.randrange(9), f"l{index}", size) for index, size in enumerate(one)}
    right = {(rng.randrange(9), f"r{index}", size) for index, size in enumerate(other)}
    assert kept(kept(left) | kept(right)) == kept(left | right) == kept(left | kept(right))


def test_the_latest_note_over_the_quota_is_dropped() -> None:
    notes = [(at, str(at), 10) for at in range(AUTHOR_NOTES_MAX + 1)]
    assert over_quota(notes[:-1]) == []
    assert over_quota(notes) == [str(AUTHOR_NOTES_MAX)]
