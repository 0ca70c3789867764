"""Makes a client's request outlast an outage of the Hub for as long as the client would without a node."""

import asyncio
import math
import time
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.net.authorities import CertificateError
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.net.web.webseed import OriginLimitError
from megalfs.engine.node.http.signs_of_life import send_sign_of_life, signs_of_life
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.hub.answers import KnownHub
from megalfs.hub.client import AWAY, HubFailureError, HubHangError
from megalfs.hub.core.values import HfRepo
from megalfs.hub.proxy.refusals import refusal
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from megalfs.engine.node.http.requests import Handler
    from megalfs.hub.outage import Outage
    from megalfs.hub.proxy.clients import Clients


OUTAGE_S = 75.0  # a plain client survives a hang of 65 s: it tries six times
RETRY_S = 1.0


class Repeater:
    """Repeats handlers and the sending of files, while their response has not begun."""

    def __init__(
        self, now: Callable[[], float], is_draining: Callable[[], bool], clients: Clients, outage: Outage
    ) -> None:
        self._now = now
        self._is_draining = is_draining
        self._clients = clients
        self._outage = outage
        self._sent_at: dict[HfRepo, float] = {}

    def note_sent(self, repo: HfRepo) -> None:
        """Notes that a client has got bytes of a download that the Hub could supply."""
        self._sent_at[repo] = self._now()

    def would_outlast(self, request: web.Request, error: TemporaryError) -> bool:
        """Whether a client would try again after this error, and the Hub may be back by then.

        `huggingface_hub` tries again after a lost connection. Other programs fail at once.
        """
        if isinstance(error, HubFailureError | CertificateError):
            return error.is_retryable
        return self._outage.is_brief and "hf_hub/" in request.headers.get("User-Agent", "")

    async def outlasting(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Runs a handler again while it fails because the Hub hangs.

        The client gets no signs of life during the backoff, so it acts as it would without a node: it waits, or it
        times out and uses its cache. The wait for a file ends as soon as its URL answers, even without the API.
        """
        hub, until = self._clients.hub(request), self._now() + OUTAGE_S

        def may_wait() -> bool:
            return can_repeat(request) and self._now() < until and not self._is_draining()

        retries = _retries()
        while True:
            try:
                return await self._with_second_try(handler, request)
            except TemporaryError as error:
                if not (_is_outage(error) and self._outage.is_hanging(error) and may_wait()):
                    raise
                await retries.wait_async(error)
                while self._outage.is_away and may_wait():
                    if await in_daemon_thread(_serves_file, hub, request):
                        send_sign_of_life(request)
                        break
                    if not await in_daemon_thread(self._outage.is_back, hub, since=time.monotonic()):
                        await asyncio.sleep(RETRY_S)
                if not may_wait():
                    raise

    async def _with_second_try(self, handler: Handler, request: web.Request) -> web.StreamResponse:
        """Runs a handler again if it has failed during the backoff, and the Hub is back."""
        is_back = partial(self._outage.is_back, self._clients.hub(request), since=time.monotonic())
        try:
            return await handler(request)
        except TemporaryError:
            if not can_repeat(request):
                raise
            async with signs_of_life(request):
                if not await in_daemon_thread(is_back):
                    raise
        return await handler(request)

    async def sending(
        self, request: web.Request, wanted: WantedFile, send_once: Callable[[], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Tries to send a file until an outage is over. New clients do not repeat this request after a server error."""
        retries = _retries()
        while True:
            try:
                return await send_once()
            except OriginLimitError:
                raise
            except TemporaryError as error:
                if self._is_draining() and request.transport is not None:
                    request.transport.abort()  # the client tries again, and the node may be back by then
                if not can_repeat(request):
                    raise
                if (pause_s := retries.pause_after(error)) is None:
                    return refusal(AWAY, error.line)  # a retry would only double the wait
                async with signs_of_life(request):
                    if not await self._may_be_brief(request, wanted):
                        raise
                    send_sign_of_life(request)  # each step of a try may be shorter than LIFE_S
                    await asyncio.sleep(pause_s)

    async def _may_be_brief(self, request: web.Request, wanted: WantedFile) -> bool:
        """Whether an outage has interrupted a download of this repository, or a plain client would outlast it."""
        if self._outage.is_away:
            await in_daemon_thread(self._outage.is_back, wanted.hub, since=0.0)
        if self._now() - self._sent_at.get(wanted.repo, -math.inf) < OUTAGE_S:
            return True
        try:
            wanted.hub.check_here()
            if not wanted.commit.is_current:
                return False  # if the Hub is back, `_with_second_try` asks it for the commit
            await in_daemon_thread(wanted.hub.check_access, wanted.repo, wanted.commit.id, wanted.file.path)
        except TemporaryError as error:
            return isinstance(error, HubHangError) or self.would_outlast(request, error)
        return True  # only the storage fails


def _is_outage(error: MegalfsError) -> bool:
    return isinstance(error, TemporaryError) and not isinstance(error, OriginLimitError)


def _retries() -> Retries:
    return Retries(Patience(OUTAGE_S, asked_s_max=OUTAGE_S, pause_s_max=RETRY_S), is_passing=_is_outage)


def can_repeat(request: web.Request) -> bool:
    """Whether the client still waits, and its response has not begun."""
    return not (request.writer.output_size or request.transport is None or request.transport.is_closing())


def _serves_file(hub: KnownHub, request: web.Request) -> bool:
    """Whether a request is for a file, and the Hub answers for that file. Blocks."""
    is_file = "revision" in request.match_info and not request.path.startswith("/api/")
    return is_file and hub.answers.outage.serves_files(hub, request.rel_url.raw_path, insists=True)
