"""The records of mango, and what their readers refuse. tests/real compares the encodings with other libraries."""

from contextlib import suppress
from random import Random

import pytest

from megalfs.errors import IntegrityError, PolicyError, UsageError
from megalfs.forge.mango.core import rlp
from megalfs.forge.mango.core.snapshots import (
    ENTRIES_MAX,
    MangoSnapshot,
    MangoUrl,
    SnapshotEntry,
    StorageName,
    decode_object,
    default_branch,
    encode_object,
    usable_refs,
)

HELLO = "8ab686eafeb1f44702738c8b0f24f2567c36da6d"
SINGLE = SnapshotEntry(HELLO, StorageName("ipfs", "b" * 59))
PACK = SnapshotEntry("1" * 40, StorageName("megalfs", "2" * 64, 300))
MIXED = MangoSnapshot(2, {"HEAD": "ref: refs/heads/ü", "refs/heads/ü": HELLO}, (SINGLE, PACK))
ADDRESS = "0x5aAeb6053F3E94C9b9A09f33669435E7Ef1BeAed"  # an example of EIP-55


def test_both_versions_round_trip_up_to_the_limit() -> None:
    for snapshot in (MIXED, MangoSnapshot(1, {}, (SINGLE,) * ENTRIES_MAX)):
        assert MangoSnapshot.decode(snapshot.encode()) == snapshot
    with pytest.raises(PolicyError, match="100000 entries"):
        MangoSnapshot.decode(rlp.encode([1, *[b"a"] * (ENTRIES_MAX + 1)]))


@pytest.mark.parametrize("version", [0, 3, 256])
def test_other_versions_are_refused(version: int) -> None:
    with pytest.raises(PolicyError, match=f"version {version};"):
        MangoSnapshot.decode(rlp.encode([version, [], []]))


@pytest.mark.parametrize(
    "value", [[], [2], [1, "ab"], [1, [HELLO]], [1, [HELLO, []]], [1, ["--all", "b"]], [1, [HELLO, "../b"]]]
)
def test_malformed_snapshots_are_refused(value: rlp.Encodable) -> None:
    with pytest.raises(IntegrityError):
        MangoSnapshot.decode(rlp.encode(value))


@pytest.mark.parametrize(
    "text", ["", "8100", "b80161", "8261", "c1826162", "6161", "bf", "c9c8c7c6c5c4c3c2c1c0"]
)
def test_malformed_rlp_is_refused(text: str) -> None:
    with pytest.raises(IntegrityError):
        rlp.decode(bytes.fromhex(text))


def test_a_changed_byte_is_refused_or_visible() -> None:
    rng, encoded = Random(1), MIXED.encode()
    for _ in range(2000):
        changed = bytearray(encoded)
        changed[rng.randrange(len(changed))] ^= rng.randrange(1, 256)
        with suppress(IntegrityError, PolicyError):
            assert MangoSnapshot.decode(bytes(changed)) != MIXED


def test_an_object_must_match_its_name_and_length() -> None:
    content = b"Hello, World!\n"
    assert decode_object(encode_object("blob", content), HELLO) == ("blob", content)
    with pytest.raises(IntegrityError, match="not the object"):
        decode_object(encode_object("tag", content), HELLO)
    with pytest.raises(IntegrityError, match="has 14 bytes, but says '15'"):
        decode_object(rlp.encode(["blob", "15", content]), HELLO)


def test_git_sees_only_well_formed_refs() -> None:
    good = {"HEAD": "ref: refs/heads/deleted", "refs/tags/v1": HELLO, "refs/heads/x": HELLO}
    bad = {
        "refs/heads/a\nb": HELLO,
        "refs/replace/a": HELLO,
        "refs/heads/c": f"{HELLO}\n",
        "refs/heads/d": "",
    }
    assert usable_refs((good | bad).items()) == good
    assert default_branch(good) == "refs/heads/x"


def test_urls() -> None:
    assert MangoUrl.parse(f"mango://{ADDRESS.lower()}/?snapshot=0") == MangoUrl(ADDRESS, 0)
    for text in (ADDRESS.replace("aA", "AA"), ADDRESS[:-1], f"{ADDRESS}?snapshot=-1", f"{ADDRESS}/x"):
        with pytest.raises(UsageError):
            MangoUrl.parse(f"mango://{text}")
