"""Reads contracts and sends transactions through an Ethereum node. The private key never leaves this process."""

import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, cast

from msgspec import Meta, Struct

from megalfs.engine.net.web.json_rpc import JsonRpc, RpcError
from megalfs.errors import MegalfsError, NotAuthorisedError, PolicyError, TemporaryError
from megalfs.forge.mango.core.ethereum import EthereumTransaction, address_of, ether_text, keccak256

MINED_S_MAX = 600.0
POLL_S_MIN, POLL_S_MAX = 0.05, 2.0
NONCE_TRIES = 4

_Quantity = Annotated[str, Meta(pattern=r"^0x[0-9a-fA-F]{1,64}$")]
_Octets = Annotated[str, Meta(pattern=r"^0x(?:[0-9a-fA-F]{2})*+$")]


class RevertedError(PolicyError):
    """The contract rejected a call, and changed nothing."""


class Receipt(Struct, frozen=True, rename="camel"):
    """The result of a mined transaction."""

    status: _Quantity
    gas_used: _Quantity
    contract_address: str | None = None

    @property
    def gas(self) -> int:
        """The gas that it used."""
        return int(self.gas_used, 16)


class _BlockFee(Struct, rename="camel"):
    base_fee_per_gas: _Quantity | None = None


class EthereumNode:
    """All methods block, and raise MegalfsError if the node fails."""

    def __init__(
        self, url: str, proxies: Mapping[str, str], *, fee_wei_max: int, say: Callable[[str], None]
    ) -> None:
        self._rpc = JsonRpc("Ethereum", url, proxies)
        self._fee_wei_max, self._say = fee_wei_max, say
        self.name = self._rpc.name

    def height(self) -> int:
        """The number of the newest block."""
        return self._number("eth_blockNumber")

    def read(self, address: str, calls: Sequence[bytes], height: int | None = None) -> list[bytes]:
        """Runs view functions at one block, by default the newest. Raises RevertedError."""
        block = "latest" if height is None else hex(height)
        params = [({"to": address, "data": f"0x{call.hex()}"}, block) for call in calls]
        try:
            return [bytes.fromhex(each[2:]) for each in self._rpc.call_each(_Octets, "eth_call", params)]
        except RpcError as error:
            raise _as_revert(error) from None

    def transact(self, secret: bytes, to: str, calldata: bytes, *, wait_s: float = MINED_S_MAX) -> Receipt:
        """Sends a transaction and waits for its block. An empty `to` creates a contract.

        Raises:
            RevertedError: the contract rejected it. That is free, unless another transaction overtook this one.
            PolicyError: the fee is above the limit.
            NotAuthorisedError: the account cannot pay the fee.
            TemporaryError: no block had it in time.
        """
        self._wait_for_earlier(address_of(secret), wait_s)
        name = self._send(secret, to, calldata)
        deadline_s, pause_s = time.monotonic() + wait_s, POLL_S_MIN
        while (receipt := self._receipt(name)) is None:
            if time.monotonic() > deadline_s:
                raise TemporaryError(
                    f"the transaction {name} was not mined within {wait_s:.0f} s",
                    hint="it may still be mined: look it up before you try again",
                )
            time.sleep(pause_s)
            if pause_s < POLL_S_MAX <= 2 * pause_s:
                self._say(f"waiting for a block with the transaction {name}")
            pause_s = min(2 * pause_s, POLL_S_MAX)
        if not int(receipt.status, 16):
            raise RevertedError(f"the contract rejected the transaction {name}")
        return receipt

    def _wait_for_earlier(self, sender: str, wait_s: float) -> None:
        """An interrupted command may have sent the same call. Once that is mined, the contract refuses for free."""
        count = partial(self._number, "eth_getTransactionCount", sender)
        sent, deadline_s = count("pending"), time.monotonic() + wait_s
        if count("latest") >= sent:
            return
        self._say(f"waiting for a block with an earlier transaction of {sender}")
        while count("latest") < min(sent, count("pending")):  # the node may also drop it
            if time.monotonic() > deadline_s:
                raise TemporaryError(
                    f"an earlier transaction of {sender} was not mined within {wait_s:.0f} s",
                    hint="no new one was sent; try again later",
                )
            time.sleep(POLL_S_MAX)

    def _send(self, secret: bytes, to: str, calldata: bytes, tries: int = NONCE_TRIES) -> str:
        """Returns the transaction's hash."""
        signed = self._prepare(address_of(secret), to, calldata).signed(secret)
        name = f"0x{keccak256(signed).hex()}"
        try:
            self._rpc.call(str, "eth_sendRawTransaction", f"0x{signed.hex()}")
        except RpcError as error:
            if tries == 1 or not re.search(r"nonce too low|underpriced", error.reason):
                raise
            return self._send(secret, to, calldata, tries - 1)  # another push with this key took the nonce
        except TemporaryError as error:  # the node may have taken it, and only the answer is lost
            error.hint = f"the transaction {name} may still be mined: look it up before you try again"
            raise
        return name

    def _prepare(self, sender: str, to: str, calldata: bytes) -> EthereumTransaction:
        call = {"from": sender, "data": f"0x{calldata.hex()}"} | ({"to": to} if to else {})
        try:
            gas = self._number("eth_estimateGas", call, "latest") * 5 // 4  # unused gas is refunded
        except RpcError as error:
            raise _as_revert(error) from None
        price, tip = self._prices()
        if (fee := gas * price) > self._fee_wei_max:
            raise PolicyError(
                f"the fee is up to {ether_text(fee)}, and the limit is {ether_text(self._fee_wei_max)}",
                hint="try again later, or raise the setting ethereum_fee_max",
            )
        if (balance := self._number("eth_getBalance", sender, "latest")) < fee:
            raise NotAuthorisedError(
                f"your account {sender} has {ether_text(balance)}, and the fee is up to {ether_text(fee)}",
                hint="send funds to this address, then run the command again",
            )
        chain, nonce = self._number("eth_chainId"), self._number("eth_getTransactionCount", sender, "pending")
        return EthereumTransaction(
            chain=chain, nonce=nonce, gas_price=price, tip=tip, gas=gas, to=to, calldata=calldata
        )

    def _prices(self) -> tuple[int, int | None]:
        """The highest price of gas, and the tip on a chain that has a base fee."""
        base = self._rpc.call(_BlockFee, "eth_getBlockByNumber", "latest", False).base_fee_per_gas
        if base is None:
            return self._number("eth_gasPrice"), None
        tip = self._number("eth_maxPriorityFeePerGas")
        return 2 * int(base, 16) + tip, tip  # the base fee takes six full blocks to double

    def _receipt(self, name: str) -> Receipt | None:
        with suppress(MegalfsError):  # the transaction is out, so keep asking
            return self._rpc.call(cast("type[Receipt]", Receipt | None), "eth_getTransactionReceipt", name)
        return None

    def _number(self, method: str, *params: object) -> int:
        return int(self._rpc.call(_Quantity, method, *params), 16)


def _as_revert(error: RpcError) -> RpcError | RevertedError:
    if "revert" not in error.reason.lower():
        return error
    return RevertedError(f"the contract refused: {error.reason.removeprefix('execution reverted: ')[:200]}")
