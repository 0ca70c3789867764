"""Keys of Nostr as people copy them, with the examples of NIP-19."""

import pytest

from megalfs.errors import UsageError
from megalfs.forge.board.core import bech32

NSEC = "nsec1vl029mgpspedva04g90vltkh6fvh240zqtv9k0t9af8935ke9laqsnlfe5"
NPUB = "npub10elfcs4fr0l0r8af98jlmgdh9c8tcxjvz9qkw038js35mp4dma8qzvjptg"


def test_the_examples_of_the_standard() -> None:
    secret = bytes.fromhex("67dea2ed018072d675f5415ecfaed7d2597555e202d85b3d65ea4e58d2d92ffa")
    public = bytes.fromhex("7e7e9c42a91bfef19fa929e5fda1b72e0ebc1a4c1141673e2794234d86addf4e")
    assert (bech32.decode("nsec", NSEC), bech32.encode("nsec", secret)) == (secret, NSEC)
    assert (bech32.decode("npub", NPUB), bech32.encode("npub", public)) == (public, NPUB)


@pytest.mark.parametrize("at", range(0, len(NSEC), 3))
def test_a_wrong_character_is_reported_without_the_secret(at: int) -> None:
    wrong = NSEC[:at] + ("q" if NSEC[at] != "q" else "p") + NSEC[at + 1 :]
    for text in (wrong, NSEC[:at], NSEC[:at] + NSEC[at + 1 :]):
        with pytest.raises(UsageError) as refused:
            bech32.decode("nsec", text)
        assert NSEC[8:20] not in str(refused.value)


def test_another_kind_is_refused() -> None:
    with pytest.raises(UsageError, match="not nsec1"):
        bech32.decode("nsec", NPUB)
