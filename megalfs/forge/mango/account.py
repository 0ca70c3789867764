"""The user's Ethereum key, and the Ethereum node for each contract."""

import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from megalfs import on_disk
from megalfs.config import Settings
from megalfs.engine.disk.files import write_atomic, write_new
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.store.root import Root
from megalfs.errors import ConfigError, NotFoundError
from megalfs.forge.mango.contract import MangoContract
from megalfs.forge.mango.core.ethereum import address_of
from megalfs.forge.mango.ethereum_rpc import EthereumNode
from megalfs.syntax.text import decode_text

SECRET_BYTES = 32


class MangoAccount(Struct, frozen=True):
    """One user of mango. `say` shows a line of progress."""

    root_path: Path
    settings: Settings
    proxies: Mapping[str, str]
    say: Callable[[str], None]

    def root(self) -> Root:
        """Opens or creates the root. A clone from IPFS needs none."""
        return Root.open(self.root_path, create=True)

    def secret(self) -> bytes:
        """Returns the private key, and creates it at its first use. Raises ConfigError for a damaged file."""
        path = self.root().path / "ethereum.key"
        with map_os_errors(f"cannot use the key {str(path)!r}"):
            if not on_disk.exists(path) and write_new(path, f"{secrets.token_hex(SECRET_BYTES)}\n".encode()):
                self.say(f"created the Ethereum key {path}; keep a backup of it")
            text = decode_text(path.read_bytes(), name=repr(str(path)))
        with suppress(ValueError):
            secret = bytes.fromhex(text.strip().removeprefix("0x"))
            if len(secret) == SECRET_BYTES and address_of(secret):
                return secret
        raise ConfigError(f"{str(path)!r} is not an Ethereum private key", hint="64 hex digits are expected")

    def deploy(self, chain: str | None) -> tuple[str, int]:
        """Creates a contract and remembers `chain` for it. Returns its address and the gas used."""
        address, gas = MangoContract.deploy(self._node(chain), self.secret())
        if chain:
            with map_os_errors(f"cannot remember the node of mango://{address}"):
                self._chain_file(address).parent.mkdir(mode=0o700, exist_ok=True)
                write_atomic(self._chain_file(address), chain.encode())
        return address, gas

    def contract(self, address: str) -> MangoContract:
        """A contract, reached through the node that `deploy` remembered, or else that of the settings."""
        path = self._chain_file(address)
        with map_os_errors(f"cannot read {str(path)!r}"):
            content = path.read_bytes() if on_disk.exists(path) else b""
        chain = decode_text(content, name=repr(str(path))).strip()
        return MangoContract(self._node(chain), address)

    def _chain_file(self, address: str) -> Path:
        return self.root_path / "mango" / f"{address}.chain"

    def _node(self, chain: str | None) -> EthereumNode:
        url = chain or self.settings.ethereum
        if not url:
            raise NotFoundError(
                "mango needs an Ethereum node",
                hint='set ethereum = "http://127.0.0.1:8545" in the settings, or MEGALFS_ETHEREUM',
            )
        return EthereumNode(url, self.proxies, fee_wei_max=self.settings.ethereum_fee_max, say=self.say)
