"""Keeps the IP addresses of some hosts, for code that must not wait for a DNS server."""

import asyncio
import ipaddress
import socket
from collections.abc import Iterable
from contextlib import suppress

from megalfs.engine.net import socks
from megalfs.engine.net.tasks import Tasks

START_S_MAX = 2.0
RENEW_S = 60.0


class ResolvedHosts:
    """Resolves host names to IPv4 addresses in the background. A failed lookup keeps the last address."""

    def __init__(self, hosts: Iterable[str]) -> None:
        self._addresses = dict.fromkeys(hosts, "")
        self._tasks = Tasks()

    @property
    def addresses(self) -> list[str]:
        """The addresses known so far, in the order of the hosts."""
        return [each for each in self._addresses.values() if each]

    async def start(self) -> None:
        """Waits briefly for the first answers. With a SOCKS server, no name is resolved."""
        lookups = []
        for host in self._addresses:
            try:
                self._addresses[host] = str(ipaddress.ip_address(host))
            except ValueError:
                if not socks.server():
                    lookups.append(self._tasks.start(self._resolve(host)))
                    self._tasks.keep_running(self._renew, host)
        if lookups:
            await asyncio.wait(lookups, timeout=START_S_MAX)

    async def close(self) -> None:
        """Stops the lookups."""
        await self._tasks.close()

    async def _renew(self, host: str) -> None:
        while True:
            await asyncio.sleep(RENEW_S)
            await self._resolve(host)

    async def _resolve(self, host: str) -> None:
        with suppress(OSError, UnicodeError):
            found = await asyncio.get_running_loop().getaddrinfo(host, None, family=socket.AF_INET)
            self._addresses[host] = str(found[0][4][0])
