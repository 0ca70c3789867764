"""Asks nodes and buckets in such a way that a silent one does not delay the work."""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Coroutine, Iterable
from functools import lru_cache
from typing import Any

from megalfs.engine.net.failing_sources import OF_PROCESS
from megalfs.engine.net.threads import DaemonPool
from megalfs.engine.swarm.dialler import OverdueError
from megalfs.engine.swarm.peers import Peers
from megalfs.errors import MegalfsError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import endpoint_of

log = logging.getLogger(__name__)

BUCKET_REQUESTS_MAX = 16
# The wait for a bucket if another source can replace it. The first request also loads boto3 and the keys.
BUCKET_S = 10.0


class BucketLookups:
    """The threads for one bucket's lookups. A lookup that hangs runs on for two minutes after it is cancelled."""

    def __init__(self, bucket: str) -> None:
        self._bucket = bucket
        self._pool = DaemonPool(BUCKET_REQUESTS_MAX)

    def is_overdue(self, waited_s: float) -> bool:
        """Whether to stop waiting. The wait of earlier lookups counts, so a dead bucket delays only the first files."""
        silence = OF_PROCESS.of(self._bucket)
        return waited_s > BUCKET_S or (silence is not None and time.monotonic() - silence.first_at > BUCKET_S)

    async def run[T](self, look_up: Callable[[], T]) -> T:
        """Runs a lookup in a thread."""

        def timed() -> T:
            OF_PROCESS.unanswered(self._bucket)
            try:
                return look_up()
            finally:
                OF_PROCESS.answered(self._bucket)

        return await self._pool.run(timed)


@lru_cache(maxsize=64)
def lookups_of(bucket: str) -> BucketLookups:
    """The lookups of this process at a bucket."""
    return BucketLookups(bucket)


async def ask_all[Node: (str, HostPort), T](
    peers: Peers,
    nodes: Iterable[Node],
    ask: Callable[[Node], Coroutine[Any, Any, T]],
    *,
    is_enough: Callable[[T], bool] = lambda _: True,
    is_optional: bool = False,
) -> dict[Node, T | MegalfsError]:
    """Returns each node's answer or error, in the given order.

    Once an answer is enough, the result for an overdue node is an OverdueError. All nodes are slow on a slow link, so
    the wait lasts at least twice as long as that answer took.

    Args:
        is_optional: the caller can do without any answer, so an overdue node is never awaited.
    """
    now = asyncio.get_running_loop().time
    began = now()
    until = began if is_optional else math.inf

    async def answer_of(node: Node) -> T | MegalfsError:
        nonlocal until
        try:
            answer = await ask(node)
        except MegalfsError as error:
            log.info("%s: %s", node, error)
            return error
        if is_enough(answer):
            until = min(until, 2 * now() - began)
        return answer

    endpoints = {node: endpoint_of(node) if isinstance(node, str) else node for node in nodes}
    tasks = {node: asyncio.create_task(answer_of(node)) for node in endpoints}
    try:
        while pending := {task: endpoints[node] for node, task in tasks.items() if not task.done()}:
            left_s = max(until - now(), *map(peers.dialler.patience_s, pending.values()))
            timeout = None if left_s == math.inf else left_s
            await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if not left_s:
                break
        return {
            node: task.result()
            if task.done()
            else OverdueError(f"{endpoints[node]} has not answered in time")
            for node, task in tasks.items()
        }
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
