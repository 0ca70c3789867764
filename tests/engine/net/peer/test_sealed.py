"""Tickets and sealed blocks: the format's test vectors, and on-path attacks."""

import hashlib
from collections.abc import Sequence

import pytest

from megalfs.engine.net.peer import sealed
from megalfs.engine.net.peer.sealed import (
    BLOCK_BYTES,
    BLOCK_BYTES_MAX,
    HEAD_BYTES,
    TAG_BYTES,
    Bulk,
    Counts,
    Mode,
    Seal,
    Ticket,
    lane_root,
)
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import RemoteProtocolError

ALICE, BOB = (SigningKey(bytes([number]) * 32).public for number in (1, 2))
SECRET = bytes(range(32))
ROOT = lane_root(SECRET, ALICE, BOB)
TICKET = Ticket(Bulk.FROM_ANSWERER, Mode.SEALED, 7, 1)
SALT = bytes(range(0x40, 0x50))


def seal(*contents: bytes, root: bytes = ROOT, ticket: Ticket = TICKET, salt: bytes = SALT) -> list[bytes]:
    """The blocks of a lane that sends these bytes."""
    end = Seal(root, ticket, salt, sends=True)
    return [one(end, content) for content in contents]


def one(end: Seal, content: bytes) -> bytes:
    room = memoryview(bytearray(HEAD_BYTES + BLOCK_BYTES_MAX + TAG_BYTES))
    return bytes(end.seal(memoryview(content), room))


def unseal(
    blocks: Sequence[bytes], *, root: bytes = ROOT, ticket: Ticket = TICKET, salt: bytes = SALT
) -> list[bytes]:
    """What the other end reads."""
    end = Seal(root, ticket, salt, sends=False)
    return [read(end, block) for block in blocks]


def read(end: Seal, block: bytes) -> bytes:
    head, octets = block[:HEAD_BYTES], bytearray(Seal.size_of(block[:HEAD_BYTES]))
    end.open(head, memoryview(block)[HEAD_BYTES:], memoryview(octets))
    return bytes(octets)


def test_vectors() -> None:
    assert ROOT.hex() == "b33b87d0e198b2f578911e0b40dad54b39e9d7a9565a03414407d7c2664d0092"
    assert TICKET.encode(ROOT).hex() == "004d4c3201010000000700000000000000019a8cb90bab16144fc0425fba1849f118"
    blocks = seal(b"megalfs", b"")
    assert blocks[0].hex() == "0000000750ba20e00c52337755d6a2c033721eb35e6835b92f810e"
    assert blocks[1].hex() == "0000000081b225d95689798a09ffdd82a02903d6"
    late = Seal(ROOT, TICKET, SALT, sends=True)
    late._count = 1 << 20
    assert one(late, b"megalfs").hex() == "000000075e11907d525832a7d229374de9bb110609ba0bc5e48f7c"
    (largest,) = seal(bytes(BLOCK_BYTES))
    digest = "e93db3e149c792b517b99030abb58e44cd1198020a5ad6a04e751343bd36df78"
    assert hashlib.sha256(largest).hexdigest() == digest


def test_a_ticket_is_good_for_one_lane_of_one_connection() -> None:
    octets = TICKET.encode(ROOT)
    assert Ticket.parse(octets) == TICKET
    assert TICKET.is_genuine(octets, ROOT)
    assert not TICKET.is_genuine(octets, lane_root(SECRET, BOB, ALICE))
    for at in range(len(octets)):
        changed = octets[:at] + bytes([octets[at] ^ 1]) + octets[at + 1 :]
        try:
            assert not Ticket.parse(changed).is_genuine(changed, ROOT)
        except RemoteProtocolError:
            continue
    for cut in (b"", octets[:-1], octets + b"\0"):
        with pytest.raises(RemoteProtocolError):
            Ticket.parse(cut)
    counts = Counts()
    taken = [counts.take(count) for count in (1, 1, 3, 2, 2, 1000, 744, 745, 2**64 - 1)]
    assert taken == [True, False, True, True, False, True, False, True, True]
    assert len(counts._seen) == 1


ONE, TWO, THREE, END = seal(b"one" * 99, b"two" * 99, b"three" * 99, b"")
OTHERS = {
    "role": {"ticket": Ticket(Bulk.FROM_DIALLER, Mode.SEALED, 7, 1)},
    "count": {"ticket": Ticket(Bulk.FROM_ANSWERER, Mode.SEALED, 7, 2)},
    "salt": {"salt": bytes(16)},
    "peers": {"root": lane_root(SECRET, BOB, ALICE)},
}


@pytest.mark.parametrize(
    "blocks",
    [
        [ONE[:50] + bytes([ONE[50] ^ 1]) + ONE[51:]],
        [(296).to_bytes(4, "big") + ONE[4:-1]],
        [TWO, ONE],
        [ONE, THREE],
        [ONE, ONE],
        [ONE, END],
        [ONE, TWO, THREE, END, ONE],
    ],
    ids=["flipped", "shortened", "swapped", "left-out", "twice", "end-moved", "after-the-end"],
)
def test_changed_reordered_or_replayed_blocks_are_rejected(blocks: list[bytes]) -> None:
    assert unseal([ONE, TWO, THREE, END])[1] == b"two" * 99
    with pytest.raises(RemoteProtocolError):
        unseal(blocks)


@pytest.mark.parametrize("other", OTHERS.values(), ids=OTHERS.keys())
def test_blocks_of_another_lane_are_rejected(other: dict[str, object]) -> None:
    with pytest.raises(RemoteProtocolError):
        unseal([ONE], **other)  # type: ignore[arg-type]


def test_a_fault_is_final_and_a_lane_has_one_direction() -> None:
    reader = Seal(ROOT, TICKET, SALT, sends=False)
    with pytest.raises(RemoteProtocolError):
        read(reader, ONE[:-1] + bytes([ONE[-1] ^ 1]))
    with pytest.raises(RemoteProtocolError):
        read(reader, TWO)
    with pytest.raises(RemoteProtocolError):
        one(Seal(ROOT, TICKET, SALT, sends=False), b"x")


@pytest.mark.parametrize("size", [BLOCK_BYTES_MAX + 1, 2**32 - 1])
def test_a_block_that_is_too_long_is_refused_by_its_head(size: int) -> None:
    with pytest.raises(RemoteProtocolError):
        Seal.size_of(size.to_bytes(4, "big"))


def test_both_ends_rotate_keys_in_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sealed, "KEY_BLOCKS", 4)
    contents = [str(number).encode() for number in range(100)]
    blocks = seal(*contents)
    assert unseal(blocks) == contents
    monkeypatch.undo()  # a reader that keeps the first key
    assert unseal(blocks[:4]) == contents[:4]
    with pytest.raises(RemoteProtocolError):
        unseal(blocks[:5])
