"""Looks after the runs that this node holds. A *round* frees what goes, spreads pins, and replaces lost copies.

A run gets a round when one of its holders is missed or returns, or a file is damaged. Each holder watches only the next
few in the run's list, whatever the number of runs. Beside that, one run after the other gets a round, slowly.
"""

import asyncio
import logging
from bisect import bisect
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from megalfs.engine.names.steps import STEP
from megalfs.engine.net.tasks import Tasks, jittered, repeat
from megalfs.engine.node.http.callers import Users
from megalfs.engine.node.http.local_routes import json_route
from megalfs.engine.protocol.names import main_name, parse_name
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.errors import MegalfsError
from megalfs.stored.answers import HolderAnswers
from megalfs.stored.counting import CHECKPOINTS_PATH, WantedNames, all_counted, step_meant
from megalfs.stored.holders import NameHolders, endpoints_of
from megalfs.stored.pinning import LABELLED_PATH, PIN_PATH, Labelled, WantedPin, keep_labelled, pin
from megalfs.stored.pruning import PRUNE_PATH, WantedPrune, prune
from megalfs.stored.tidying import is_short, repair, staying, tidy

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.syntax.hostport import HostPort

log = logging.getLogger(__name__)

TICK_S = 11.5  # 10 s on average
SWEEP_S = 30.0
GONE_ROUNDS = 3  # a node that restarts is back by then
WATCHED = 2  # holders that each one watches


class CheckpointService:
    """Implements `node.node.Service`."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        self._answers = HolderAnswers(node)
        self._answers.serve()
        node.calls.serve(STEP, partial(step_meant, node))
        self._tasks = Tasks()
        self._known: tuple[int, object] | None = None  # when the next three were read
        self._names: list[str] = []  # in the order of the sweep
        self._watched: dict[HostPort, set[str]] = {}
        self._damaged: set[str] = set()
        self._instances: dict[HostPort, bytes | None] = {}  # None for a holder that is silent
        self._due: dict[str, int] = {}  # the rounds in a row that each has had
        self._swept_at = node.now()

    def routes(self) -> Sequence[web.AbstractRouteDef]:
        """The routes for commands on this machine."""
        return [
            json_route(CHECKPOINTS_PATH, Users.STEERING, WantedNames, self._counted),
            json_route(PIN_PATH, Users.STEERING, WantedPin, self._pin),
            json_route(LABELLED_PATH, Users.STEERING, Labelled, self._labelled),
            json_route(PRUNE_PATH, Users.STEERING, WantedPrune, self._prune),
        ]

    async def start(self) -> None:
        """Starts the rounds on a member that keeps names."""
        if not self._node.cluster.is_alone and self._node.keeps_names:
            self._tasks.keep_running(repeat, self._tick, lambda: jittered(TICK_S), about="checkpoints")

    async def close(self) -> None:
        """Stops the rounds and the fetches."""
        await self._tasks.close()
        await self._answers.close()

    async def _counted(self, _: web.Request, wanted: WantedNames) -> web.Response:
        return web.json_response(await all_counted(self._node, wanted.names))

    async def _pin(self, _: web.Request, wanted: WantedPin) -> web.Response:
        return web.json_response(await pin(self._node, wanted))

    async def _labelled(self, _: web.Request, wanted: Labelled) -> web.Response:
        return web.json_response(await keep_labelled(self._node, wanted))

    async def _prune(self, _: web.Request, wanted: WantedPrune) -> web.Response:
        return web.json_response(
            await prune(NameHolders(self._node, main_name(parse_name(wanted.name))), wanted)
        )

    async def _tick(self) -> None:
        if self._known is None:  # the other members may have started with this node
            await asyncio.to_thread(self._read_runs)
            self._due = dict.fromkeys(self._names, 0)
            for name in self._names:
                with suppress(MegalfsError):  # the name's first round says what is wrong
                    await self._answers.recall(name)
            return
        await asyncio.to_thread(self._read_runs)
        await self._watch()
        now, tended_at = self._node.now(), self._answers.tended_at
        if self._names and now >= self._swept_at + SWEEP_S:
            self._swept_at = now
            self._names.append(name := self._names.pop(0))
            if now >= tended_at.setdefault(name, now - SWEEP_S) + SWEEP_S:
                self._due.setdefault(name, 0)
        for name, rounds in list(self._due.items()):
            try:
                is_settled = await self._round(name, may_move=rounds + 1 >= GONE_ROUNDS)
            except MegalfsError as error:
                log.info("%s: %s", name, error)
                is_settled = rounds >= GONE_ROUNDS
            self._due[name] = rounds + 1
            if is_settled:
                del self._due[name]

    def _read_runs(self) -> None:
        """Reads the books, if anything has changed. A run with new damage becomes due. Blocks."""
        saves, known = self._answers.saves, (self._answers.changes, self._node.store.version())
        if known == self._known:
            return
        self._known, books, own = known, saves.books(), str(next(iter(self._node.own_addresses()), ""))
        names = {each.name for each in books}
        self._names = [*(each for each in self._names if each in names), *names.difference(self._names)]
        self._watched = {}
        for book in books:
            peers = sorted(set(book.peers) - {own})
            for endpoint in endpoints_of((peers[bisect(peers, own) :] + peers)[:WATCHED]):
                self._watched.setdefault(endpoint, set()).add(book.name)
        folders = saves.damaged()
        damaged = {each for each in names if saves.folder(each) in folders}
        self._due = dict.fromkeys(damaged - self._damaged, 0) | self._due
        self._damaged = damaged

    async def _watch(self) -> None:
        """Makes the runs of a holder due that has fallen silent, returned or restarted."""
        peers = self._node.peers

        async def instance_of(endpoint: HostPort) -> bytes:
            with suppress(OwnNodeError):  # a book may have another address of this node
                await peers.calls.ping(endpoint)
                return (await peers.connect(endpoint.host, endpoint.port)).hello.instance
            return peers.instance

        answers = await ask_all(peers, self._watched, instance_of, is_optional=True)
        instances = {at: each if isinstance(each, bytes) else None for at, each in answers.items()}
        for endpoint, instance in instances.items():
            if instance != self._instances.get(endpoint, instance or b""):
                self._due = dict.fromkeys(self._watched[endpoint], 0) | self._due
        self._instances = instances

    async def _round(self, name: str, *, may_move: bool) -> bool:
        """Returns whether nothing is left that another round could do."""
        holders = NameHolders(self._node, name, is_round=True)
        await holders.look()
        await tidy(holders)
        own, is_settled = holders.machines.get(str(self._node.key.public)), True
        if own is None:
            return True
        for commit in staying(holders):
            if commit.save not in holders.notes:  # its holders have just fallen silent
                continue
            is_working = await repair(holders, commit, own, may_move=may_move)
            if is_working or (not may_move and is_short(holders, commit)):
                is_settled = False
        return is_settled
