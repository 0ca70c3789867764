"""Gives the requests of the clouds' libraries the proxy and the errors that our own client has."""

import os
from collections.abc import Callable
from typing import Protocol
from urllib.parse import urlsplit

from megalfs.config.proxy_variables import proxies
from megalfs.engine.net.authorities import refusal
from megalfs.engine.net.web.proxy import Proxy, login_headers


class _Answer(Protocol):
    @property
    def status_code(self) -> int: ...


def proxy_headers(proxy_url: str) -> dict[str, str]:
    """The login for a proxy's URL. The libraries' own functions fail for a password that is not ASCII."""
    return login_headers(urlsplit(proxy_url))


def send_by_library[Answer: _Answer](url: str, send: Callable[[str | None], Answer]) -> Answer:
    """Calls `send` with the URL of the proxy, if there is one.

    A lasting failure is raised as MegalfsError, so that the library does not repeat the request.
    """
    parts = urlsplit(url)
    if (proxy := Proxy.of(parts, proxies(os.environ))) is not None:  # noqa: TID251 - as the libraries do
        proxy.check_login()
    try:
        answer = send(proxy.url if proxy else None)
    except Exception as error:
        if proxy is not None:
            proxy.check_answer(error)
        if (refused := refusal(parts.netloc, error)) is not None:
            raise refused from error
        raise
    if proxy is not None:
        proxy.check_answer(answer.status_code)
    return answer
