"""Passes the Hub's bytes to one client when the node cannot store the file, or has no list of files.

The bytes are fetched with the client's own token and hashed on their way. The last block is sent only if the SHA-256 is
right. Hash states are kept between requests, since clients resume downloads and Xet clients fetch a file in ranges.
"""

import asyncio
import hashlib
import logging
import os
from collections import OrderedDict, deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple

from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.pull.blob.ranges import Ranges
from megalfs.errors import IntegrityError

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.hub.wanted import WantedFile


log = logging.getLogger(__name__)

BLOCK_BYTES = 1 << 20
DOWNLOADS_MAX = 64
STATES_MAX = 64  # one for each block; they cover more than a socket buffers
TURN_S = 10.0  # a range waits for earlier ranges until they have stalled this long
POLL_S = 0.02


class _State(NamedTuple):
    offset: int
    hasher: hashlib._Hash  # of all bytes before the offset


# Marks a download that cannot be verified. It lies beyond every range, so no range waits for its turn.
_LOST = _State(1 << 63, hashlib.sha256())


class Passing:
    """One for each node. Owned by the event loop."""

    def __init__(self, node: PeerNode) -> None:
        self._node = node
        self._states: OrderedDict[tuple[bytes, str], deque[_State]] = OrderedDict()

    async def take_over(self, wanted: WantedFile, fd: int, offset: int) -> None:
        """Hashes the start of a file, which the client got from the disk before the disk failed."""
        self._states_of(wanted).append(_State(offset, await in_daemon_thread(_hash_start, fd, offset)))

    async def blocks(
        self, wanted: WantedFile, start: int, stop: int, *, is_ahead: bool
    ) -> AsyncGenerator[bytes]:
        """Yields a range of a file.

        Args:
            is_ahead: the client fetches earlier ranges at the same time.

        Raises:
            IntegrityError: the file's SHA-256 is wrong.
            MegalfsError: the Hub has failed.
        """
        file, states = wanted.file, self._states_of(wanted)
        if not start:
            states.clear()
            states.append(_State(0, hashlib.sha256()))
        elif is_ahead:
            await self._wait_for_turn(states, start)
        known = next((each for each in reversed(states) if 0 <= start - each.offset <= BLOCK_BYTES), None)
        offset, hasher = (start, None) if known is None else (known.offset, known.hasher.copy())
        if file.oid is None:
            offset, hasher = start, None
        elif hasher is None and not (states and states[-1] is _LOST):
            log.warning("%s cannot be verified: its client asks only for bytes from %d on", file.path, start)
            if is_ahead:
                states.append(_LOST)
        ranges = ranges_at_hub(self._node, wanted)
        inspect = (lambda _: None) if hasher is None else hasher.update
        async with aclosing(ranges.stream(offset, stop - offset, inspect=inspect)) as blocks:
            async for block in blocks:
                begun, offset = offset, offset + len(block)
                if hasher is not None:
                    states.append(_State(offset, hasher.copy()))
                    if offset == file.size and hasher.hexdigest() != file.etag:
                        raise IntegrityError(f"the bytes from {wanted.url} do not match {file.oid}")
                if offset > start:
                    yield block[max(0, start - begun) :]

    def _states_of(self, wanted: WantedFile) -> deque[_State]:
        key = hashlib.sha256(wanted.hub.token.encode()).digest(), wanted.file.etag
        states = self._states.setdefault(key, deque(maxlen=STATES_MAX))
        self._states.move_to_end(key)
        if len(self._states) > DOWNLOADS_MAX:
            self._states.popitem(last=False)
        return states

    async def _wait_for_turn(self, states: deque[_State], start: int) -> None:
        reached, moved_at = 0, self._node.now()
        while self._node.now() - moved_at < TURN_S:
            if states and states[-1].offset != reached:
                reached, moved_at = states[-1].offset, self._node.now()
            if reached >= start:
                return
            await asyncio.sleep(POLL_S)


def _hash_start(fd: int, size: int) -> hashlib._Hash:
    hasher = hashlib.sha256()
    for at in range(0, size, BLOCK_BYTES):
        hasher.update(os.pread(fd, min(BLOCK_BYTES, size - at), at))
    return hasher


def ranges_at_hub(node: PeerNode, wanted: WantedFile) -> Ranges:
    """The Hub as a source of one client's ranges."""
    if not wanted.origins:
        wanted.hub.check_here()
    return Ranges(node, wanted.file.oid, wanted.file.size, wanted.origins, is_for_client=True)
