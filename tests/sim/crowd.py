"""A cluster of any size in one process. Its tracker lists all members. Each becomes a real node at its first call."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

from nodes import keeper, place, running, url

from megalfs.engine.node.node import PeerNode
from megalfs.engine.swarm.calls import Calls
from megalfs.engine.swarm.peers import Peers
from megalfs.stored import committing
from megalfs.stored.committing import About, Intent, Terms
from megalfs.stored.core.lineage import Turn
from megalfs.stored.saves import Saves
from megalfs.stored.service import CheckpointService
from megalfs.syntax.hostport import HostPort

UNBORN = 1  # the port of the members that the tracker lists


class Crowd(AsyncExitStack):
    """`calls` counts the calls between all nodes by their service."""

    def __init__(self, directory, monkeypatch, size):
        super().__init__()
        self.directory, self.size = directory, size
        self.calls, self.members = Counter(), {}
        directory.mkdir()
        (directory / "secret").write_text("ab" * 32)
        (directory / "secret").chmod(0o600)
        connect, reply = Peers.connect, Calls._reply

        async def connect_to_member(peers, host, port):
            if port == UNBORN:
                host, port = (at := place(await self.member(host))).host, at.port
            return await connect(peers, host, port)

        def counted(calls, asker, name, body):
            self.calls[name] += 1
            return reply(calls, asker, name, body)

        self._patch = self.enter_context(monkeypatch.context())
        self._patch.setattr(Peers, "connect", connect_to_member)
        self._patch.setattr(Calls, "_reply", counted)

    async def __aenter__(self):
        self.tracker = await self._start("tracker")
        self.listed = [HostPort(f"127.1.{at // 200}.{at % 200 + 1}", UNBORN) for at in range(self.size - 1)]
        self.tracker.announcer.members = lambda _: self.listed
        return self

    async def _start(self, name, **settings):
        home = self.directory / name
        return await self.enter_async_context(
            running(
                home, services=[keeper(home / "hub"), CheckpointService], follow_cluster=True, host=name,
                cluster_secret=str(self.directory / "secret"), **settings,
            )
        )  # fmt: skip

    async def member(self, host):
        if host not in self.members:
            self.members[host] = asyncio.ensure_future(self._start(host, trackers=(url(self.tracker),)))
        return await asyncio.shield(self.members[host])

    async def save(self, name, ranks, step):
        """A job on the first members saves one file for each rank, through a node that does not listen."""
        nodes = [await self.member(each.host) for each in self.listed[:ranks]]
        terms = Terms(name=name, copies=2, keep=1, every=None, to="", overwrite=False, wait_s=20)
        job = [(str(each.key.public), str(place(each))) for each in nodes]
        intent = Intent(terms, Turn(job="a" * 8, branch="b" * 8, began=step), About(step, "", "", False), job)
        async with AsyncExitStack() as stack:
            errands = [PeerNode(each.store, each.settings, each.key, has_root=False) for each in nodes]
            for each in errands:
                stack.push_async_callback(each.close)
            shares, entries = await committing.begin(errands[0], intent), []
            for node, share in zip(errands, shares, strict=True):
                saves = Saves(node.store, node.settings)
                stack.enter_context(saves.lock(name, share.save))
                saves.write(name, share.save, path := f"{share.rank}.bin", f"{name} {step} {path}".encode())
                entries.append(await committing.add_file(node, name, share, path, is_early=True))
            return await committing.commit(errands[0], intent, shares[0], entries)
