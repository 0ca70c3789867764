"""Ethereum addresses as users type them."""

import pytest

from megalfs.errors import UsageError
from megalfs.forge.mango.core.ethereum import parse_address


@pytest.mark.parametrize("form", ["{}", "0x{}", "0x{}\r"])
def test_a_private_key_in_place_of_an_address_is_not_shown(form: str) -> None:
    with pytest.raises(UsageError) as raised:
        parse_address(form.format("5a" * 32))
    assert "5a5a" not in raised.value.line
