"""The calls of Bitcoin Core's JSON-RPC that names need. All methods block, and raise MegalfsError."""

import base64
from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from megalfs.engine.net.web.json_rpc import JsonRpc, RpcError
from megalfs.errors import ConfigError, NotAuthorisedError, RemoteProtocolError
from megalfs.forge.bitcoin.core import BitcoinBlock, may_have_texts, text_of
from megalfs.syntax.text import decode_text

SATOSHI_PER_BTC = 10**8
ALREADY_IN_CHAIN = -27
REJECTED = (-25, -26)  # its inputs are spent, or its fee is too low by now


class ChainInfo(Struct, frozen=True):
    """`blocks` is the height of the tip. `headers` is higher while the node is still downloading."""

    chain: str
    blocks: int
    headers: int


class _Hex(Struct):
    hex: str


class _Funded(_Hex):
    fee: float


class _SignedTransaction(_Hex):
    complete: bool


class _Output(Struct, rename={"script": "scriptPubKey"}):
    script: _Hex


class _Outputs(Struct):
    vout: list[_Output]


class _DecodedBlock(Struct):
    tx: list[_Outputs]


class BitcoinNode:
    """The user's node, and its wallet."""

    def __init__(self, url: str, cookie: str, proxies: Mapping[str, str]) -> None:
        self._cookie = cookie
        self._rpc = JsonRpc("Bitcoin", url, proxies, self._login)

    def _login(self) -> dict[str, str]:
        """Reads the cookie for each call, since Bitcoin Core writes a new one when it starts."""
        if not self._cookie:
            return {}
        try:
            pair = decode_text(Path(self._cookie).read_bytes(), name="bitcoin_cookie").strip()
        except OSError as error:
            raise ConfigError(f"cannot read bitcoin_cookie: {error}") from error
        return {"Authorization": f"Basic {base64.b64encode(pair.encode()).decode()}"}

    def info(self) -> ChainInfo:
        """The chain and its height."""
        try:
            return self._rpc.call(ChainInfo, "getblockchaininfo")
        except NotAuthorisedError as error:
            error.hint = "the setting bitcoin_cookie names a file with its USER:PASSWORD"
            raise

    def block_hash(self, height: int) -> str:
        """The hash of a block of the best chain."""
        return self._rpc.call(str, "getblockhash", height)

    def block(self, height: int) -> BitcoinBlock:
        """A block of the best chain."""
        name = self.block_hash(height)
        try:
            raw = bytes.fromhex(self._rpc.call(str, "getblock", name, 0))
            decoded = self._rpc.call(_DecodedBlock, "getblock", name, 2).tx if may_have_texts(raw) else []
            texts = [text_of(bytes.fromhex(output.script.hex)) for each in decoded for output in each.vout]
        except ValueError as error:
            raise RemoteProtocolError(f"{self._rpc.name} sent a malformed block") from error
        return BitcoinBlock(height, name, raw[4:36][::-1].hex(), [*filter(None, texts)])

    def sign_text(self, text: str) -> tuple[str, int]:
        """Has the wallet fund and sign a transaction with a text. Returns it, unsent, and its fee in satoshi."""
        bare = self._rpc.call(str, "createrawtransaction", [], {"data": text.encode().hex()})
        funded = self._rpc.call(_Funded, "fundrawtransaction", bare)
        signed = self._rpc.call(_SignedTransaction, "signrawtransactionwithwallet", funded.hex)
        if not signed.complete:
            raise NotAuthorisedError(f"the wallet of {self._rpc.name} cannot sign for its coins")
        return signed.hex, round(funded.fee * SATOSHI_PER_BTC)

    def send(self, transaction: str) -> None:
        """Broadcasts a signed transaction. Sending it again costs nothing."""
        try:
            self._rpc.call(str, "sendrawtransaction", transaction)
        except RpcError as error:
            if error.code != ALREADY_IN_CHAIN:
                raise
