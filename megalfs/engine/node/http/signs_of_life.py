"""Keeps a client waiting for its response with interim responses (RFC 9110 section 15.2).

The Hub's clients give up after 10 seconds without a byte. Python's `http.client` skips only `100 Continue`, and at most
99 of them. So one interim response carries many signs: its reason phrase grows by one byte for each. llama.cpp accepts
no header there. The `fetch` of Node.js fails on `100 Continue`, and gets a whole `102 Processing` for each sign.
Rust's `hf-hub` before 1.0 can take any interim response for the answer. It has no time-out, so it gets no sign.
OkHttp skips only one interim response, so that one carries all signs.
"""

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from aiohttp import web

LIFE_S = 3.0
OLD_RUST_CLIENT = "hf-hub/0."  # in its User-Agent
SIGNS_IN_ONE = 1000  # lines stay short, and Python waits for three days
_CONTINUE, _PROCESSING, _END = b"HTTP/1.1 100 Continue", b"HTTP/1.1 102 Processing", b"\r\n\r\n"

# By a request's writer: the signs in its unfinished interim response, or 0 if the last one is finished.
_unfinished: WeakKeyDictionary[object, int] = WeakKeyDictionary()


@asynccontextmanager
async def signs_of_life(request: web.Request) -> AsyncIterator[None]:
    """Sends a sign every LIFE_S while the block runs. The response must begin only afterwards."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def send() -> None:
        nonlocal timer
        timer = loop.call_later(LIFE_S, send)
        send_sign_of_life(request)

    timer = loop.call_later(LIFE_S, send)
    try:
        yield
    finally:
        timer.cancel()


def send_sign_of_life(request: web.Request) -> None:
    """Sends a few bytes that are not yet the response."""
    agent = request.headers.get("User-Agent", "")
    if request.transport is None or request.version < (1, 1) or OLD_RUST_CLIENT in agent:
        return
    count = _unfinished.get(request.writer)
    if "Sec-Fetch-Mode" in request.headers:
        sign, count = _PROCESSING + _END, 0
    elif "okhttp/" in agent:
        sign, count = b"." if count else _CONTINUE, 1
    elif count is None:  # a proxy forwards only whole responses
        sign, count = _CONTINUE + _END, 0
    elif count == SIGNS_IN_ONE:
        sign, count = _END, 0
    else:
        sign, count = b"." if count else _CONTINUE, count + 1
    _unfinished[request.writer] = count
    request.transport.write(sign)


async def end_signs_of_life(request: web.Request, _: web.StreamResponse) -> None:
    """Finishes the interim response. The application calls this before the headers of each response."""
    if _unfinished.pop(request.writer, 0) and request.transport is not None:
        request.transport.write(_END)
