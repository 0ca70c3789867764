"""The registry in a running node: follows the chain, sends the user's reveals, and answers nodes and programs."""

import asyncio
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec
from aiohttp import web

from megalfs.engine.net.tasks import Tasks, repeat
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.errors import MegalfsError, TemporaryError
from megalfs.forge.bitcoin.chain import StillReadingError, UnregisteredError
from megalfs.forge.bitcoin.registrar import Registrar
from megalfs.forge.bitcoin.resolver import STREAM, NameResolver

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.config import Settings
    from megalfs.engine.net.peer.stream import Stream
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.blobs import Store
    from megalfs.forge.bitcoin.chain import NameChain
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repos

log = logging.getLogger(__name__)

ANSWER_S_MAX = 20.0


class RegistryService:
    """Exists only with the setting `bitcoin` or `names_from`."""

    def __init__(
        self,
        store: Store,
        settings: Callable[[], Settings],
        key: SigningKey,
        repos: Repos,
        p2p: P2p,
        proxies: Mapping[str, str],
    ) -> None:
        self.resolver = NameResolver(settings(), repos, key, proxies)
        self._store = store
        self._settings = settings
        self._tasks = Tasks()
        self._turn = asyncio.Lock()  # strangers cause one lookup at a time on the Bitcoin node
        if self.resolver.chain is not None:  # requests are not forwarded, so they cannot loop
            p2p.register(STREAM, self._answer_node)

    def routes(self) -> list[web.RouteDef]:
        """The table for other programs."""
        return [web.get("/v1/registry/{service}/{name}", self._answer_http)] if self.resolver.chain else []

    def start(self) -> None:
        """Starts to follow the chain."""
        if self.resolver.chain is not None:
            self._tasks.keep_running(self._follow, self.resolver.chain)

    async def close(self) -> None:
        """Stops following."""
        await self._tasks.close()
        self.resolver.close()

    async def _follow(self, chain: NameChain) -> None:
        """Logs each problem once."""
        logged: set[str] = set()

        async def step() -> float | None:
            nonlocal logged
            try:
                problems = await in_daemon_thread(self._step, chain)
            except StillReadingError:
                return 0.0
            except MegalfsError as error:
                problems = {error.line}
            for problem in problems - logged:
                log.warning("names on Bitcoin: %s", problem)
            logged = problems
            return None

        await repeat(step, lambda: self._settings().sync_interval_s)

    def _step(self, chain: NameChain) -> set[str]:
        height, registrar, problems = chain.follow(), Registrar(chain, self._store.root), set()
        for registration in registrar.pending():
            try:
                registrar.advance(registration, height)
            except MegalfsError as error:
                problems.add(error.line)
        return problems

    async def _lookup(self, service: str, name: str) -> bytes:
        """Raises UnregisteredError, or a TemporaryError that tells a stranger nothing about the Bitcoin node."""
        try:
            async with asyncio.timeout(ANSWER_S_MAX), self._turn:
                return msgspec.json.encode(await self.resolver.lookup(service, name))
        except UnregisteredError:
            raise
        except (MegalfsError, TimeoutError) as error:
            raise TemporaryError("the table of names on that node is not up to date") from error

    async def _answer_http(self, request: web.Request) -> web.Response:
        try:
            body = await self._lookup(request.match_info["service"], request.match_info["name"])
        except MegalfsError as error:
            return web.Response(status=503 if error.is_retryable else 404, text=f"megalfs: {error}\n")
        return web.Response(body=body, content_type="application/json")

    async def _answer_node(self, stream: Stream) -> None:
        service, _, name = stream.subject.partition("/")
        try:
            body = await self._lookup(service, name)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept()
        await stream.send(body)
        await stream.finish()
