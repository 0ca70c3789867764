"""Only nodes with a cluster's secret are recognised as its members."""

from pathlib import Path

import pytest

from megalfs.engine.net.peer.cluster import Cluster, read_secrets
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import ConfigError

ALICE, BOB, EVE = (SigningKey(bytes([number]) * 32).public for number in (1, 2, 3))
SECRET, OTHER = bytes(range(32)), bytes(32)


def test_the_proof_matches_its_test_vector() -> None:
    proof = "59c6d13f489567a513824869af73926e38347033fcf4d5166899da5232a494c6"
    assert Cluster(ALICE, [SECRET]).proof(BOB).hex() == proof


def test_only_nodes_with_the_secret_are_members() -> None:
    alice, bob = Cluster(ALICE, [SECRET]), Cluster(BOB, [SECRET])
    bob.hear(ALICE, alice.proof(BOB))
    assert bob.has(ALICE)
    alice.hear(EVE, alice.proof(EVE))  # sent back
    alice.hear(EVE, bob.proof(ALICE))  # of another pair
    alice.hear(EVE, bytes(32))
    alice.hear(EVE, b"")
    alice.hear(EVE, Cluster(EVE, [OTHER]).proof(ALICE))
    assert not alice.has(EVE)
    assert not alice.has(None)
    stranger = Cluster(EVE)
    assert stranger.proof(BOB) != stranger.proof(BOB), "a proof does not reveal a missing secret"
    stranger.hear(BOB, bytes(32))
    assert [stranger.has(key) for key in (BOB, EVE)] == [False, True]


def test_the_secret_is_rotated_without_downtime() -> None:
    old, both, new = Cluster(ALICE, [OTHER]), Cluster(BOB, [SECRET, OTHER]), Cluster(EVE, [SECRET])
    both.hear(ALICE, old.proof(BOB))
    both.hear(EVE, new.proof(BOB))
    new.hear(BOB, both.proof(EVE))
    assert both.has(ALICE)
    assert both.has(EVE)
    assert new.has(BOB)


@pytest.mark.parametrize("content", ["", "correct horse battery staple", "ab" * 31, "ab" * 32 + "\npassword"])
def test_only_secrets_of_64_hex_digits_are_accepted(tmp_path: Path, content: str) -> None:
    path = tmp_path / "secret"
    path.write_text(content)
    with pytest.raises(ConfigError):
        read_secrets(str(path))
    path.write_text("ab" * 32 + "\n" + "cd" * 32 + "\n")
    assert read_secrets(str(path)) == (b"\xab" * 32, b"\xcd" * 32)
