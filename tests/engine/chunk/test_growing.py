"""What a node concludes when a growing blob turns out to have wrong bytes."""

import pytest

from megalfs.engine.chunk.growing import SIZE_MIN, Growing
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.signing import SigningKey

US, LIAR, OTHER = (SigningKey(bytes([number]) * 32) for number in range(3))


def read_by(*keys: SigningKey, round_: int) -> Growing:
    """A round in which the nodes read the pieces in turn and agreed."""
    growing = Growing.of(Oid(bytes(32)), SIZE_MIN, US, round=round_)
    for piece in range(len(growing.lengths)):
        reader = Growing.of(growing.oid, SIZE_MIN, keys[piece % len(keys)], round=round_)
        claim = reader.sign(piece, bytes([piece]) * 32)
        assert growing.accept(piece, claim)
        assert growing.check(piece, claim) == claim[:32]
    return growing


@pytest.mark.parametrize(
    ("first", "second", "is_confirmed"),
    [
        ([LIAR], [OTHER], True),
        ([US], [US], True),
        ([LIAR, OTHER], [OTHER, LIAR], True),
        ([LIAR, OTHER], [LIAR, US], False),
        ([LIAR, US], [LIAR, OTHER], False),
    ],
)
def test_a_peer_cannot_confirm_its_own_claim(
    first: list[SigningKey], second: list[SigningKey], is_confirmed: bool
) -> None:
    assert read_by(*first, round_=0).is_confirmed_by(read_by(*second, round_=1)) == is_confirmed


def test_readable_pieces_end_at_the_first_claim_of_an_untrusted_key() -> None:
    growing, trusted = read_by(US, US, OTHER, LIAR, round_=0), {US.public, OTHER.public}
    ends = [growing.signed_until(first, 6, trusted.__contains__) for first in range(5)]
    assert ends == [3, 3, 3, 3, 6]
    assert Growing.of(growing.oid, SIZE_MIN, US).signed_until(0, 6, lambda _: True) == 0
