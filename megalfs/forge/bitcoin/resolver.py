"""Looks up names on Bitcoin, in this root's own table or at the node of the setting `names_from`."""

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress

import msgspec

from megalfs import on_disk
from megalfs.config import Settings
from megalfs.engine.disk.records import write_record
from megalfs.engine.net import reach
from megalfs.engine.net.peer import tls
from megalfs.engine.net.peer.dial import open_stream
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.root import Root
from megalfs.errors import (
    ConfigError,
    MegalfsError,
    NotFoundError,
    PolicyError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.forge.bitcoin.chain import NameChain, StillReadingError
from megalfs.forge.bitcoin.client import BitcoinNode
from megalfs.forge.bitcoin.core import NAME, SERVICE, RegisteredName
from megalfs.forge.bitcoin.registry_table import RegistryTable
from megalfs.forge.repos.core.repoid import RepoUrl
from megalfs.forge.repos.table import Repos
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

STREAM = RemoteStream("names", Callers.ANYONE)  # for SERVICE/NAME, one RegisteredName as JSON
ANSWER_S_MAX = 30.0
RECHECK_S_MAX = 8.0
_NAMED_URL = re.compile(rf"(?:[a-z0-9]+:(?://|:))*(?:[^/@]*@)?({NAME.pattern})/")

KeyOf = Callable[[bytes], Awaitable[NodeKey]]
"""Finds the key that has a given SHA-1. Raises MegalfsError."""


class UnknownKeyError(NotFoundError):
    """A name is registered, but this root has not seen its key."""


async def _unknown_key(key_hash: bytes) -> NodeKey:
    raise UnknownKeyError(
        f"the name is registered, but its key (SHA-1 {key_hash.hex()}) is not known here",
        hint="add ?addr=HOST:PORT to the URL, or use the setting dht or bootstrap_nodes",
    )


class NameResolver:
    """`chain` is None without the setting `bitcoin`."""

    def __init__(
        self, settings: Settings, repos: Repos, key: SigningKey | None, proxies: Mapping[str, str]
    ) -> None:
        self._repos, self._remote = repos, settings.names_from
        self._key = key or SigningKey(secrets.token_bytes(32))
        self.chain: NameChain | None = None
        if settings.bitcoin:
            bitcoin = BitcoinNode(settings.bitcoin, settings.bitcoin_cookie, proxies)
            self.chain = NameChain(bitcoin, RegistryTable(repos.directory / "registry.sqlite"))

    @classmethod
    @contextmanager
    def opened(cls, root: Root, settings: Settings, proxies: Mapping[str, str]) -> Iterator[NameResolver]:
        """A resolver for one command."""
        with (
            closing(Repos(root)) as repos,
            closing(cls(settings, repos, root.identity.load_key(), proxies)) as resolver,
        ):
            yield resolver

    def close(self) -> None:
        """Closes the table."""
        if self.chain is not None:
            self.chain.table.close()

    async def lookup(self, service: str, name: str) -> RegisteredName:
        """The owner of a name.

        Raises:
            NotFoundError: it has none, or too few confirmations.
            MegalfsError: the registry cannot be read.
        """
        if self.chain is None:
            return await self._ask(f"{service}/{name}")
        return await in_daemon_thread(self.chain.lookup, service, name)

    async def _ask(self, subject: str) -> RegisteredName:
        if self._remote is None:
            raise ConfigError("names on Bitcoin need the setting bitcoin or names_from")
        address = self._remote.address
        reach.name([address])
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                remote = await open_stream(
                    self._key, self._remote.key, STREAM.name, subject, addresses=[address]
                )
                try:
                    return msgspec.json.decode(await remote.stream.receive(), type=RegisteredName)
                finally:
                    await remote.close()
        except TimeoutError as error:
            raise TemporaryError(f"{address} (names_from) did not answer") from error
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise RemoteProtocolError(f"{address} (names_from) gave a malformed answer") from error

    async def learn(self, url: str, say: Callable[[str], None], key_of: KeyOf = _unknown_key) -> None:
        """Makes the registered name in a URL one of the user's names.

        A name that the user set is never looked up. A name from the registry is checked against it again.

        Raises:
            PolicyError: the name means another key than at its first use.
            MegalfsError: as `lookup` and `key_of`, at the first use.
        """
        found = _NAMED_URL.match(url)
        if found is None:
            return
        name, nodes = found[1], self._repos.nodes
        if known := nodes.names().get(name):
            if on_disk.exists(self._repos.registry_mark(name)):
                await self._check_unchanged(name, known)
            return
        addresses = RepoUrl.parse(url, names={name: self._key.public}).addresses
        owner = None
        while owner is None:
            try:
                owner = await self.lookup(SERVICE, name)
            except StillReadingError as progress:
                say(str(progress))
        key_hash = bytes.fromhex(owner.key_hash)
        key = self.known_key(owner) or await self._key_at(addresses, key_hash) or await key_of(key_hash)
        await asyncio.to_thread(write_record, self._repos.registry_mark(name), owner)
        await asyncio.to_thread(nodes.set_name, name, key)
        say(f"{name} is {key}, by block {owner.height}; remembered")

    def known_key(self, owner: RegisteredName) -> NodeKey | None:
        """The chain has only a key's hash. Returns the key if this root has seen it."""
        key_hash = bytes.fromhex(owner.key_hash)
        return self._key.public if self._key.public.sha1 == key_hash else self._repos.nodes.key_with(key_hash)

    async def _key_at(self, addresses: Sequence[HostPort], key_hash: bytes) -> NodeKey | None:
        """The key that has a given hash, if a node at one of the URL's addresses proves that key."""
        reach.name(addresses)
        for address in addresses:
            with suppress(MegalfsError):
                connection = await tls.connect(address, self._key, key=None)
                connection.close()
                if connection.peer is not None and connection.peer.sha1 == key_hash:
                    return connection.peer
        return None

    async def _check_unchanged(self, name: str, known: NodeKey) -> None:
        try:
            async with asyncio.timeout(RECHECK_S_MAX):
                owner = await self.lookup(SERVICE, name)
        except MegalfsError, TimeoutError:
            return  # a remembered name works without the registry
        if owner.key_hash != known.sha1.hex():
            other = self.known_key(owner) or f"the key with the SHA-1 {owner.key_hash}"
            raise PolicyError(
                f"{name} was {known}, but by block {owner.height} it is {other}",
                hint=f"ask its owner which key is right, then: megalfs name set {name} KEY --yes",
            )
