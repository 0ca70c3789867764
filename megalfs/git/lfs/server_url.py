"""Derives the URL of a repository's LFS server as git-lfs does, and spells it so that it selects megalfs.

For safety, git-lfs ignores a transfer agent that a repository names. So the repository has an ordinary `lfs.url`, with
the last letter of the scheme in upper case: `httpS://host/repo.git/info/lfs`. git-lfs and all other programs treat that
as the same URL, so the repository works without megalfs. `megalfs lfs install` adds an `insteadOf` rule for these
otherwise unused spellings, which makes git-lfs use the agent.

A branch from before `init-repo` uses the settings at `origin/HEAD`, `main` or `master`, or else the remote's
server. Its own `.lfsconfig` outranks them, as with plain git-lfs. Older commits also use the trackers of the
remote's default branch. After a rename, transfers follow the redirect, and locks follow after the next transfer.
"""

import re
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit, urlunsplit

from megalfs import on_disk

if TYPE_CHECKING:
    from megalfs.git.lfs_settings import LfsSettings

SCHEMES = ("http", "https", "ssh", "file")
_SPELLED = re.compile(r"^\s*url\s*=\s*\"?((?:httP|httpS|ssH|filE)://[^\s\"]+)", re.MULTILINE)
_LOGIN = re.compile(r"\A(https?://)[^/]*@", re.IGNORECASE)
NODE_PORT = 7427
_SCP = re.compile(r"(?:(?P<user>[\w.-]+)@)?(?P<host>[A-Za-z0-9][\w.-]+):(?!/?/)(?P<path>.+)")


def spelled_url(url: str) -> str:
    """The same URL, in the spelling that selects megalfs."""
    scheme, colon, rest = plain_url(url).partition(":")
    return f"{scheme[:-1]}{scheme[-1].upper()}{colon}{rest}"


def plain_url(url: str) -> str:
    """The URL with its usual scheme, and without an HTTP login: `log_in` finds that in git's configuration."""
    scheme, colon, rest = _LOGIN.sub(r"\1", url).partition(":")
    return f"{scheme.lower()}{colon}{rest}"


def spelled_in(lfsconfig: str) -> str:
    """The LFS server in a `.lfsconfig`, if its spelling selects megalfs; else empty."""
    found = _SPELLED.search(lfsconfig)
    return plain_url(found[1]) if found else ""


def server_of(remote: str, directory: Path) -> str:
    """The LFS server that git-lfs derives from a git remote; empty where there is none to derive.

    Args:
        directory: where a remote that is a relative path begins.
    """
    parts = urlsplit(remote)
    if "::" in remote:
        return ""
    if parts.scheme in {"http", "https"}:
        return _with_suffix(plain_url(remote))
    if parts.scheme in {"ssh", "git+ssh", "ssh+git", "git"} and parts.hostname:
        return _with_suffix(urlunsplit(("https", parts.hostname, parts.path, "", "")))
    if parts.scheme == "file":
        return remote
    path = directory / remote
    if remote and on_disk.is_dir(path):
        return f"file://{quote(str(path.resolve()))}"
    found = _SCP.fullmatch(remote)
    return _with_suffix(f"https://{found['host']}/{found['path']}") if found else ""


def usual_server(settings: LfsSettings, remote: str, directory: Path, *, is_push: bool) -> str:
    """The LFS server that plain git-lfs uses: the configured one, or the one derived from the git remote."""
    found = settings.server(is_push=is_push) or settings.remote_server(remote, is_push=is_push)
    if found:
        return settings.rewritten(found, is_push=is_push)
    return server_of(settings.remote_url(remote, is_push=is_push), directory)


def ssh_url(remote: str) -> str:
    """A remote that is reached by ssh, as a URL; empty for any other."""
    if urlsplit(remote).scheme == "ssh":
        return remote
    found = None if "://" in remote or "::" in remote else _SCP.fullmatch(remote)
    return (
        f"ssh://{found['user'] + '@' if found['user'] else ''}{found['host']}/{found['path']}"
        if found
        else ""
    )


def server_beside(server: str, remote: str, directory: Path = Path("/")) -> str:
    """The LFS server of a git remote on the same host as `server`, such as a fork or a renamed repository.

    Returns an empty string for any other host, which may not have an LFS server.
    """
    known, by_ssh = urlsplit(server), ssh_url(remote)
    # A forge names its LFS server over ssh. A node beside a plain sshd does not.
    own = by_ssh if by_ssh and _is_forge(server) else server_of(remote, directory)
    found = urlsplit(own)
    is_same_port = found.port == known.port or [found.scheme, known.scheme].count("ssh") == 1
    return own if found.hostname == known.hostname and is_same_port else ""


def as_reached(server: str, remote: str) -> str:
    """The LFS server of a repository, by the protocol of this clone's remote.

    A clone by https may have no ssh key, and a clone by ssh may have no password.
    """
    return server_beside(server, remote) if is_server_of(server, remote) else server


def aliases(server: str, remote: str) -> list[str]:
    """The other URLs of a server. git-lfs reads the settings of an ssh server under its https URL."""
    urls = (server, as_reached(server, remote))
    return [server_of(url, Path()) if url.startswith("ssh:") else url for url in urls]


def is_server_of(server: str, remote: str) -> bool:
    """Whether an LFS server is that of a git remote on a forge."""
    own = server_beside(server, remote)
    return own.startswith(("http", "ssh")) and _repository(own) == _repository(server)


def server_elsewhere(server: str, remote: str) -> str:
    """The LFS server of a remote that may be a fork on another host than the forge of `server`; else empty."""
    own = ssh_url(remote) or (server_of(remote, Path("/")) if remote.startswith("http") else "")
    return own if _is_forge(server) and urlsplit(own).hostname != urlsplit(server).hostname else ""


def _is_forge(server: str) -> bool:
    known = urlsplit(server)
    return known.scheme == "ssh" or (known.path.endswith(".git/info/lfs") and known.port != NODE_PORT)


def without_ssh(server: str, configured: str) -> str:
    """Converts an ssh server's URL to a URL at the configured HTTP server; empty if the hosts differ."""
    (host, name), parts = _repository(server), urlsplit(plain_url(configured))
    is_beside = parts.scheme.startswith("http") and parts.hostname == host
    return _with_suffix(f"{parts.scheme}://{parts.netloc}/{name}") if is_beside else ""


def _repository(url: str) -> tuple[str | None, str]:
    """The host and the repository name of a URL."""
    parts = urlsplit(url)
    return parts.hostname, parts.path.strip("/").removesuffix("/info/lfs").removesuffix(".git")


def _with_suffix(url: str) -> str:
    url = url.rstrip("/")
    return url + ("" if url.endswith(".git") else ".git") + "/info/lfs"
