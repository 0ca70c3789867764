"""A proxy's password may contain any character, and no error shows it."""

from __future__ import annotations

import base64
from urllib.parse import urlsplit

import pytest

from megalfs.engine.net.web.proxy import Proxy
from megalfs.errors import UsageError

ORIGIN = urlsplit("http://models.example/m")


@pytest.mark.parametrize("password", ["se/cret", "12#cret", "se?cret", "se[cret", "se@cret", "sé cret"])
def test_a_password_with_special_characters_is_sent_whole(password: str) -> None:
    proxy = Proxy.of(ORIGIN, {"http": f"http://me:{password}@proxy:3128/"})
    assert (proxy.host, proxy.port) == ("proxy", 3128)
    assert base64.b64decode(proxy.headers["Proxy-Authorization"].split()[1]).decode() == f"me:{password}"


@pytest.mark.parametrize("text", ["socks5://me:hidden/x@proxy:1", "me:hidden#x@proxy:port", "me:hidden@[::1"])
def test_an_invalid_proxy_is_named_without_its_password(text: str) -> None:
    with pytest.raises(UsageError) as raised:
        Proxy.of(ORIGIN, {"http": text})
    assert "hidden" not in raised.value.line
