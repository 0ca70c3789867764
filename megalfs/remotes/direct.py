"""The remote helper without a running node: it dials the peer itself and splices git to the stream."""

import asyncio
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from megalfs.config import Settings
from megalfs.engine.net import reach, socks
from megalfs.engine.net.event_loop import run_loop
from megalfs.engine.net.peer.dial import open_stream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError, TemporaryError, UsageError
from megalfs.forge.repos.core.repoid import RepoUrl, key_hash_in
from megalfs.forge.repos.invitations import SERVICE as INVITE
from megalfs.forge.repos.invitations import invited_subject
from megalfs.forge.repos.pipes import LinkPipe, StreamPipe, splice
from megalfs.forge.repos.table import Repos
from megalfs.git.gitcmd import git_as_user
from megalfs.syntax.hostport import HostPort

READ_BYTES = 1 << 20


def connect_directly(
    home: Path, text: str, service: str, git_dir: Path, *, has_dht: bool = False, cluster_secret: str = ""
) -> bool:
    """Dials with this root's key, or else with a one-time key, since a public clone needs no identity.

    Args:
        git_dir: the repository that git works in.

    Returns:
        False if `has_dht` is set and the peer is at no known address. git has not been answered then.

    Raises:
        UsageError: not the URL of a repository.
        NotFoundError: the URL requires another key, a push has no key, or the peer's address is unknown.
        MegalfsError: the peer cannot be reached, or refused.
    """
    socks.enforce()
    root = None
    with suppress(NotFoundError):
        root = Root.open(home, create=False)
    try:
        url = _read_url(root, text)
    except UsageError:
        if not (key_hash := key_hash_in(text)):
            raise
        if has_dht:
            return False
        raise NotFoundError(
            f"no key with the SHA-1 {key_hash} is known here", hint="the setting dht lets megalfs look it up"
        ) from None
    if url.invite:  # the access list needs a lasting key
        root = Root.open(home, create=True)
        root.identity.load_or_create_key()
    private = root.identity.load_key() if root else None
    if private is None and service == "git-receive-pack":
        raise NotFoundError(
            "a push needs a key that the repository's owner can put on the access list",
            hint="megalfs auth init",
        )
    private = private or SigningKey(secrets.token_bytes(32))
    if url.me is not None and url.me != private.public:
        raise NotFoundError(
            f"the key {url.me.peer_id} does not belong to the root {str(home)!r}", hint="megalfs auth show"
        )
    reach.name(url.addresses)
    addresses = [
        *url.addresses,
        *(_known_addresses(root, url) if root else ()),
        *_addresses_above(url, git_dir),
    ]
    if not addresses and has_dht:
        return False
    if not addresses:
        raise NotFoundError(
            f"no address of {url.peer.peer_id} is known, and no node runs on {str(home)!r}",
            hint="megalfs node start, or ?addr=HOST:PORT in the URL",
        )
    return run_loop(_dial_and_splice(private, url, service, addresses, cluster_secret, has_dht=has_dht))


def learn_name(
    home: Path,
    url: str,
    settings: Settings,
    proxies: Mapping[str, str],
    say: Callable[[str], None],
    *,
    has_dht: bool = False,
) -> bool:
    """Runs `NameResolver.learn` if a registry is set. With `has_dht`, returns False for an unknown key."""
    if not (settings.bitcoin or settings.names_from):
        return True
    from megalfs.forge.bitcoin.resolver import NameResolver, UnknownKeyError

    with NameResolver.opened(Root.open(home, create=True), settings, proxies) as resolver:
        try:
            run_loop(resolver.learn(url, say))
        except UnknownKeyError:
            if has_dht:
                return False
            raise
    return True


def _read_url(root: Root | None, text: str) -> RepoUrl:
    if root is None:
        return RepoUrl.of_repository(text)
    with closing(Repos(root)) as repos:
        return repos.nodes.parse_url(text)


def _known_addresses(root: Root, url: RepoUrl) -> Sequence[HostPort]:
    """The peer's addresses that a node of this root recorded last."""
    with closing(Repos(root)) as repos:
        node = repos.nodes.find(url.peer)
    return node.addresses if node is not None else ()


def _addresses_above(url: RepoUrl, git_dir: Path) -> Sequence[HostPort]:
    """The peer's addresses in the superproject's remote URLs. git drops them from a relative submodule URL."""
    configs = [above.parent / "config" for above in git_dir.parents if above.name == "modules"]
    found: list[HostPort] = []
    for config in configs:
        listed = b""
        with suppress(MegalfsError):
            listed = git_as_user("config", "--file", str(config), "--get-regexp", r"^remote\..*\.url$")
        for line in listed.decode("utf-8", "replace").splitlines():
            with suppress(UsageError):
                other = RepoUrl.of_repository(line.partition(" ")[2])
                found += other.addresses if other.peer == url.peer else ()
    reach.name(found)
    return found


async def _dial_and_splice(
    private: SigningKey,
    url: RepoUrl,
    service: str,
    addresses: Sequence[HostPort],
    cluster_secret: str,
    *,
    has_dht: bool,
) -> bool:
    dial = partial(
        open_stream, private, url.peer, addresses=addresses, via=url.via, cluster_secret=cluster_secret
    )
    try:
        remote = await dial(service, url.repo)
    except TemporaryError, NotAuthorisedError:
        if has_dht:
            return False
        raise
    except NotFoundError:
        if not url.invite:
            raise
        await (await dial(INVITE.name, invited_subject(url, private.public))).close()
        remote = await dial(service, url.repo)
    try:
        os.write(1, b"\n")
        await splice(await _standard_streams(), LinkPipe(remote.stream))
        await remote.stream.finish()
    finally:
        await remote.close()
    return True


async def _standard_streams() -> StreamPipe:
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=READ_BYTES)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(0, "rb", 0))
    transport, protocol = await loop.connect_write_pipe(
        asyncio.streams.FlowControlMixin, os.fdopen(1, "wb", 0)
    )
    # Each write waits for git, because buffered bytes would be lost when this process exits.
    transport.set_write_buffer_limits(0)
    return StreamPipe(reader, asyncio.StreamWriter(transport, protocol, None, loop))
