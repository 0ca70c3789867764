"""Keeps the table of names in step with the best chain of a Bitcoin node."""

import time
from bisect import bisect_left
from typing import TYPE_CHECKING

from megalfs.errors import MegalfsError, NotFoundError, TemporaryError
from megalfs.forge.bitcoin.core import CONFIRMATIONS_MIN, MAINNET_START, BitcoinBlock, RegisteredName

if TYPE_CHECKING:
    from megalfs.forge.bitcoin.client import BitcoinNode
    from megalfs.forge.bitcoin.registry_table import RegistryTable, Tip

READ_S_MAX = 5.0  # at a time, so that a lookup answers during the first long read


class StillReadingError(TemporaryError):
    """The table is behind the chain. The next call continues reading."""


class UnregisteredError(NotFoundError):
    """A name has no confirmed owner."""


class NameChain:
    """All methods block."""

    def __init__(self, bitcoin: BitcoinNode, table: RegistryTable) -> None:
        self.bitcoin, self.table = bitcoin, table

    def follow(self) -> int:
        """Undoes blocks that were replaced, and applies new ones. Returns the chain's height.

        Raises:
            StillReadingError: the time is up.
            MegalfsError: the Bitcoin node fails, or is behind its network.
        """
        deadline_s = float("inf")  # starts with the first step, so that each call makes progress
        while True:
            tip, info = self.table.tip(), self.bitcoin.info()  # in this order: another process may append
            is_behind = info.headers > info.blocks + 1
            start = MAINNET_START if info.chain == "main" else 0
            if tip and (
                tip[0] < start  # the table is from a test chain
                or (not (is_behind and tip[0] > info.blocks) and self._is_replaced(tip, info.blocks))
            ):
                self._undo(tip, info.blocks)
                continue
            if is_behind:
                raise TemporaryError(
                    f"the Bitcoin node has only {info.blocks} of {info.headers} blocks so far"
                )
            height = tip[0] + 1 if tip else start
            if height > info.blocks:
                return info.blocks
            if time.monotonic() > deadline_s:
                raise StillReadingError(f"reading names on Bitcoin: block {height} of {info.blocks}")
            deadline_s = min(deadline_s, time.monotonic() + READ_S_MAX)
            self.table.append(tip, self._blocks(tip, range(height, info.blocks + 1), deadline_s))

    def _is_replaced(self, block: Tip, height: int) -> bool:
        return block[0] > height or self.bitcoin.block_hash(block[0]) != block[1]

    def _undo(self, tip: Tip, height: int) -> None:
        """Takes back all replaced blocks in one step, so that no lookup answers from the rest of them."""
        below = [block for block in self.table.blocks() if block[0] < tip[0]]
        valid = bisect_left(below, True, key=lambda block: self._is_replaced(block, height))
        self.table.undo(tip, count=len(below) - valid + 1)

    def _blocks(self, tip: Tip | None, heights: range, deadline_s: float) -> list[BitcoinBlock]:
        """Reads blocks until the time is up, or until the chain changes under the reader."""
        blocks, parent = [], tip[1] if tip else None
        for block in map(self.bitcoin.block, heights):
            if parent not in {None, block.parent}:
                break
            blocks.append(block)
            parent = block.hash
            if time.monotonic() > deadline_s:
                break
        return blocks

    def lookup(self, service: str, name: str) -> RegisteredName:
        """The owner of a name. A table that is behind still answers for the names that it has.

        Raises:
            UnregisteredError: the name has no owner, or too few confirmations.
            MegalfsError: as `follow`.
        """
        failure: MegalfsError | None = None
        try:
            self.follow()
        except MegalfsError as error:
            failure = error
        owner = self.table.find(service, name)
        if owner is None:
            raise failure or UnregisteredError(f"the name {name[:40]!r} is not registered on Bitcoin")
        if owner.confirmations < CONFIRMATIONS_MIN:
            raise failure or UnregisteredError(
                f"the name {name!r} has only {owner.confirmations} of {CONFIRMATIONS_MIN} confirmations so far"
            )
        return owner
