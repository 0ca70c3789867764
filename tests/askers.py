"""Asks a node over the wire who may read its blobs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from nodes import running
from processes import ask

from megalfs.engine.formats.hostport import HostPort
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.questions import Held, WantedBlob
from megalfs.errors import NotFoundError

NAMES = ("bob", "cat", "eve")  # no list names Eve
EVERYONE = frozenset({*NAMES, "curl"})
NOBODY = frozenset[str]()


class Askers:
    """Three nodes with keys, and a client without one."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.keys = {
            name: str(Root.open(directory / name, create=True).identity.create_key().public) for name in NAMES
        }

    def flags(self, *names: str) -> list[str]:
        """`--reader` for each name; `all` stays as it is."""
        return [word for name in names for word in ("--reader", self.keys.get(name, name))]

    def readers(self, address: str, blobs: Mapping[str, bytes]) -> dict[str, frozenset[str]]:
        """For each label, the askers that are offered its bytes. `curl` downloads them."""
        found = {label: set[str]() for label in blobs}
        host, _, port = address.partition(":")
        place = HostPort(host, int(port))

        async def ask_as(name: str) -> None:
            async with running(self._directory / name, durable=False) as node:
                for label, content in blobs.items():
                    wanted = WantedBlob(sha256(content).digest())
                    with suppress(NotFoundError):
                        while (await node.calls.ask(place, "offers", wanted, Held)).ready_s:
                            pass  # the node is hashing a file, and has held its answer for a moment
                        found[label].add(name)

        async def ask_all() -> None:
            await asyncio.wait_for(asyncio.gather(*map(ask_as, NAMES)), 60)

        for label, content in blobs.items():  # first, so that the node notices changed files
            if ask(address, f"/v1/file/{sha256(content).hexdigest()}").body == content:
                found[label].add("curl")
        asyncio.run(ask_all())
        return {label: frozenset(names) for label, names in found.items()}
