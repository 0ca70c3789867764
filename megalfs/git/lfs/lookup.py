"""Finds the servers, peers and trackers of a repository: in the settings, git's configuration and `.megalfs.toml`.

`.megalfs.toml` is committed, so strangers may have written it. Its peers and trackers are not trusted, and it may not
name a link-local address. It may name LFS servers, since git-lfs itself would ask a server that a repository names.
"""

import io
import logging
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from urllib.parse import urlsplit

from msgspec import Struct

from megalfs.config import Settings
from megalfs.engine.net import reach
from megalfs.engine.protocol.endpoints import endpoint_fault, is_loopback
from megalfs.errors import ConfigError, MegalfsError, UsageError
from megalfs.git.gitcmd import run_git
from megalfs.git.lfs.server_url import as_reached, plain_url, server_beside, server_elsewhere
from megalfs.git.lfs_settings import LfsSettings, decoded
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources
from megalfs.syntax.toml import parse_toml
from megalfs.syntax.urls import S3_SCHEME, parse_http_url, parse_s3_url

log = logging.getLogger(__name__)

CONFIG_NAME = ".megalfs.toml"
SSH_SCHEME = "ssh://"
_SSH = re.compile(
    r"ssh://(?:[A-Za-z0-9_][\w.-]*@)?[A-Za-z0-9][A-Za-z0-9.-]*(?::\d{1,5})?/[\w./~+-]+", re.ASCII
)
DEFAULT_PORT = 7427
_ADDRESS = re.compile(r"[0-9.]+\Z|.*:")  # matches IP addresses, but not host names
NOBODY = "127.0.0.1:9"  # the "discard" port, which has been unused for decades
ENTRIES_MAX = 64  # peers, and trackers, that one repository may name


class RepositoryFile(Struct, frozen=True):
    """The content of `.megalfs.toml`."""

    peers: tuple[HostPort, ...] = ()
    trackers: tuple[str, ...] = ()
    servers: tuple[str, ...] = ()

    @staticmethod
    @lru_cache(maxsize=64)  # called for every object of a clone
    def parse(text: str) -> RepositoryFile:
        """Parses the file. Unsafe keys and keys of later versions are ignored and logged.

        Raises:
            ConfigError: the text is not TOML, or a value is invalid.
        """
        if "\0" in text:
            raise ConfigError(f"{CONFIG_NAME} is not UTF-8 text", hint="save it as UTF-8")
        document = parse_toml(text, name=CONFIG_NAME)
        for name in sorted(set(document) - {"peers", "trackers", "servers"}):
            log.warning("%s: the key %r is not supported here and is ignored", CONFIG_NAME, name)
        try:
            peers = tuple(_stranger_peer(text) for text in _texts(document.get("peers", [])))
            trackers = tuple(_stranger_url(text) for text in _texts(document.get("trackers", [])))
            servers = tuple(_stranger_server(text) for text in _texts(document.get("servers", [])))
        except UsageError as error:
            raise ConfigError(f"{CONFIG_NAME}: {error}") from error
        return RepositoryFile(peers, trackers, servers)


def later_trackers(directory: Path, remote: str, text: str) -> tuple[str, ...]:
    """The trackers that a remote's default branch has added since `text` was its `.megalfs.toml`. Blocks.

    A file that was never on that branch gets none, since its author may have omitted those trackers on purpose.
    """
    with suppress(MegalfsError):
        named = RepositoryFile.parse(text).trackers
        branches = [f"refs/remotes/{remote}/{each}" for each in ("HEAD", "main", "master")]
        if named and (files := _files_at(directory, branches)):
            branch, newest = next(iter(files.items()))
            if later := tuple(url for url in newest.trackers if url not in named):
                commits = run_git(directory, "rev-list", branch, "--", CONFIG_NAME).decode().split()
                if any(each.trackers == named for each in _files_at(directory, commits).values()):
                    return later
    return ()


def _files_at(directory: Path, revisions: Sequence[str]) -> dict[str, RepositoryFile]:
    """The `.megalfs.toml` of each revision that has a valid one."""
    asked = "".join(f"{each}:{CONFIG_NAME}\n" for each in revisions).encode(errors="replace")
    answer, files = io.BytesIO(run_git(directory, "cat-file", "--batch=%(objectsize)", stdin=asked)), {}
    for revision in revisions:
        if (size := answer.readline().strip()).isdigit():
            with suppress(ConfigError):
                files[revision] = RepositoryFile.parse(decoded(answer.read(int(size) + 1)[:-1]))
    return files


def _texts(value: object) -> list[str]:
    if not isinstance(value, list) or len(value) > ENTRIES_MAX or not all(isinstance(v, str) for v in value):
        raise UsageError(f"expected a list of at most {ENTRIES_MAX} strings, not {str(value)[:80]!r}")
    return value


def _stranger_peer(text: str) -> HostPort:
    peer = HostPort.parse(text, default_port=DEFAULT_PORT)
    _check_host(peer.host)
    return peer


def _stranger_url(text: str) -> str:
    url = parse_http_url(text)
    _check_host(urlsplit(url).hostname or "")
    return url


def _stranger_server(text: str) -> str:
    """Parses the URL of an LFS server or a bucket. Only the user can choose a bucket's endpoint."""
    if text.startswith(S3_SCHEME):
        return parse_s3_url(text)
    return parse_ssh_url(text) if text.startswith(SSH_SCHEME) else _stranger_url(text)


def parse_ssh_url(text: str) -> str:
    """Checks the `ssh://[USER@]HOST[:PORT]/PATH` of a repository; raises UsageError.

    ssh must not read any part as an option, and the remote shell must not read any part as more than one word.
    """
    if not _SSH.fullmatch(text):
        raise UsageError(f"not ssh://USER@HOST/PATH: {text[:200]!r}")
    _check_host(urlsplit(text).hostname or "")
    return text


def parse_home(text: str) -> str:
    """The URL of an LFS server or of a bucket; raises UsageError."""
    if text.startswith(S3_SCHEME):
        return parse_s3_url(text)
    return parse_ssh_url(text) if text.startswith(SSH_SCHEME) else parse_http_url(text)


def _check_host(host: str) -> None:
    """Refuses an address that no peer can have. Host names are checked later, when they are dialled."""
    fault = endpoint_fault(host, DEFAULT_PORT) if _ADDRESS.match(host) and not is_loopback(host) else None
    if fault is not None:
        raise UsageError(f"a repository may not name {host!r}: {fault}")


class LfsServers(Struct, frozen=True):
    """The servers, peers and trackers of one repository, and where each was configured."""

    sources: Sources
    homes: tuple[str, ...]  # LFS servers and buckets that a push must reach
    servers: tuple[str, ...]  # LFS servers and buckets for downloads, including the homes
    description: str
    stand_ins: frozenset[str]  # as `host:port`: the repository's nodes that it does not list as servers

    @property
    def is_empty(self) -> bool:
        """Whether no source and no server is known."""
        return not self.sources and not self.servers

    def is_server(self, url: str) -> bool:
        """Whether the server at a URL stores objects. A tracker's or peer's URL may be only a placeholder."""
        parts = urlsplit(url)
        return parts.scheme != "file" and parts.netloc not in self.stand_ins

    def lock_server(self, url: str) -> str:
        """The lock server for an LFS URL. A directory cannot keep locks, so a server or node is used instead."""
        parts = urlsplit(url)
        if parts.scheme != "file":
            return url
        servers = [each for each in self.servers if each.startswith("http")]
        nodes = [*self.sources.trackers, *(f"http://{peer}" for peer in self.sources.peers)]
        path = parts.path.rstrip("/").removesuffix(".git") + ".git/info/lfs"
        return next(iter([*servers, *(node.rstrip("/") + path for node in nodes)]), url)


def find_sources(
    settings: Settings,
    git: Mapping[str, Sequence[str]],
    text: str,
    where: str,
    *,
    remote: str = "",
    configured: str = "",
    hints: Sequence[HostPort] = (),
    reported: Sequence[HostPort] = (),
    later: Sequence[str] = (),
) -> LfsServers:
    """Collects the servers, peers and trackers of a repository.

    Args:
        git: the values of `megalfs.*` in git's own configuration (never `.lfsconfig`), which the user wrote.
        text: the content of the repository's `.megalfs.toml`; `where` says where it was found.
        remote: URL of the git remote.
        configured: the LFS server in the settings of git-lfs.
        hints: peers that the user's own LFS server named.
        reported: holders of the repository, as reported by the peer whose key is in the user's p2p:// remote.
        later: see `later_trackers`.

    Raises:
        UsageError: a value is not a valid peer or URL.
    """
    own_peers = [
        *settings.peers,
        *(HostPort.parse(v, default_port=DEFAULT_PORT) for v in git.get("megalfs.peer", ())),
    ]
    own_trackers = [*settings.trackers, *map(parse_http_url, git.get("megalfs.tracker", ()))]
    theirs = RepositoryFile.parse(text) if text else RepositoryFile()
    homes = tuple(map(parse_home, git.get("megalfs.home", ())))
    own_servers = (*map(parse_home, git.get("megalfs.server", ())), *homes)
    chosen = LfsSettings(git)
    configured = plain_url(chosen.rewritten(plain_url(configured), is_push=False))
    nodes = [*theirs.trackers, *(f"http://{peer}" for peer in theirs.peers)]
    stand_ins = _hosts(nodes, chosen) - _hosts(theirs.servers, chosen) | {NOBODY}
    named = list(theirs.servers)
    if configured.startswith(("http", SSH_SCHEME)) and urlsplit(configured).netloc not in stand_ins:
        if chosen.users("lfs.url"):
            own_servers = (configured, *own_servers)
        else:
            named.append(configured)
    their_servers = _for_remote(named, remote)
    servers = tuple(dict.fromkeys((*own_servers, *their_servers)))
    keys = settings.trusted_keys | set(map(NodeKey.parse, git.get("megalfs.key", ())))
    parts = [
        _listed("peers", own_peers, "your configuration"),
        _listed("trackers", own_trackers, "your configuration"),
        _listed("peers", theirs.peers, where),
        _listed("trackers", theirs.trackers, where),
        _listed("trackers", later, "the remote's default branch"),
        _listed("peers", hints, "the LFS server"),
        _listed("peers", reported, "the p2p remote"),
        _listed("server", own_servers, "your configuration"),
        _listed("server", their_servers, where),
        _listed("key", sorted(map(str, keys)), "your configuration"),
    ]
    reach.name((*own_peers, *own_trackers, *own_servers, *_contacted(chosen, remote)))
    own = Sources(peers=(*own_peers, *reported), trackers=tuple(own_trackers), keys=keys)
    return LfsServers(
        sources=own
        | Sources.of_strangers(peers=(*theirs.peers, *hints), trackers=(*later, *theirs.trackers)),
        homes=homes,
        servers=servers,
        description="; ".join(filter(None, parts)),
        stand_ins=stand_ins,
    )


def _contacted(chosen: LfsSettings, remote: str) -> list[str]:
    """The URLs that git and git-lfs contact too."""
    keys = [key for key in chosen.git if key.startswith("remote.") and key.endswith("url")]
    remotes = [url for key in keys for url in chosen.git[key]]
    return list(filter(None, (remote, *remotes, chosen.users("lfs.url"), chosen.users("lfs.pushurl"))))


def _hosts(urls: Sequence[str], settings: LfsSettings) -> frozenset[str]:
    """The `host:port` of each URL, before and after `insteadOf`."""
    rewritten = (settings.rewritten(f"{url}/", is_push=is_push) for url in urls for is_push in (False, True))
    return frozenset(urlsplit(plain_url(url)).netloc for url in (*urls, *rewritten))


def _for_remote(servers: Sequence[str], remote: str) -> list[str]:
    """The servers' URLs in this clone's protocol. If the remote is a fork, its servers are added."""
    beside = (server_beside(server, remote) or server_elsewhere(server, remote) for server in servers)
    reached = [as_reached(server, remote) for server in servers]
    return list(dict.fromkeys((*reached, *(each for each in beside if each.startswith(("http", "ssh"))))))


def _listed(kind: str, entries: Sequence[object], where: str) -> str:
    return f"{kind} {', '.join(map(str, entries))} of {where}" if entries else ""
