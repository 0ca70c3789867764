"""Checks of `megalfs doctor` for setups in which git-lfs fails, or reports only `EOF`."""

import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from msgspec import Struct

from megalfs import on_disk
from megalfs.config import Settings
from megalfs.engine.net import socks
from megalfs.engine.net.extras import add_packages
from megalfs.errors import MegalfsError
from megalfs.git.gitcmd import parse_git_version
from megalfs.git.lfs.lookup import LfsServers
from megalfs.git.lfs.server_url import plain_url, spelled_in
from megalfs.git.lfs.setup import LFSCONFIG, git, installed, is_complete, is_current, stub_path
from megalfs.lfs.worktree.worktree import WorkTree
from megalfs.redact import without_secrets
from megalfs.syntax.urls import S3_SCHEME

CONNECT_S_MAX = 2.0
CONNECTIONS_MAX = 16
GIT_WITH_CONFIG_HOOKS = (2, 54)
PREPUSH = "lfs.customtransfer.megalfs.prepush"
GIT_LFS_MIN = (3, 0)  # as in Debian 12 and Ubuntu 22.04; older versions lack transfer queue fixes


class Finding(Struct, frozen=True):
    """The result of one check. `seen` is the observation; `fix` is the remedy, empty if all is well."""

    id: str
    level: Literal["ok", "note", "bad"]
    seen: str
    fix: str = ""


def examine(directory: Path, root: Path, settings: Settings) -> Iterator[Finding]:
    """Looks at git's configuration, and at the repository that `directory` is in."""
    version = _git("lfs", "version")
    found = re.match(r"git-lfs/(\d+)\.(\d+)", version)
    if found is None:
        return  # another check reports that git-lfs is missing
    if (int(found[1]), int(found[2])) < GIT_LFS_MIN:
        yield Finding("lfs-version", "bad", version.split()[0], "install git-lfs 3 or newer")
    if not _git("config", "filter.lfs.process"):
        yield Finding("lfs-filter", "note", "git-lfs is not set up", "git lfs install")
    yield _agent()
    everywhere = _git("config", "--global", "lfs.standalonetransferagent")
    if everywhere:
        seen = f"every repository uses the transfer agent {everywhere!r}"
        yield Finding("lfs-global", "note", seen, "git config --global --unset lfs.standalonetransferagent")
    tree = WorkTree.find(directory)
    if tree is not None:
        yield from _repository(tree, root, settings)


def _agent() -> Finding:
    if not installed():
        return Finding("lfs-agent", "note", "git-lfs is not configured to use megalfs", "megalfs lfs install")
    if not is_current():
        seen = "git-lfs is configured to use a different or missing installation of megalfs"
        return Finding("lfs-agent", "bad", seen, "megalfs lfs install")
    if not is_complete():
        return Finding("lfs-agent", "note", "git lacks some settings of this version", "megalfs lfs install")
    return Finding("lfs-agent", "ok", str(stub_path()))


def _repository(tree: WorkTree, root: Path, settings: Settings) -> Iterator[Finding]:
    committed = _git("config", "--file", LFSCONFIG, "lfs.url", cwd=tree.top)
    url = _git("config", "--local", "lfs.url", cwd=tree.top) or _git("config", "--global", "lfs.url")
    agent = _git("config", "lfs.standalonetransferagent", cwd=tree.top)
    is_asking = bool(agent or spelled_in(f"url = {committed}")) or tree.remote().startswith("megalfs::")
    if url and committed and plain_url(committed) != plain_url(url):
        seen = f"git's configuration says lfs.url is {url!r}, {LFSCONFIG} says {committed!r}"
        seen = without_secrets(seen)
        yield Finding("lfs-url", "note", seen, "git config --unset lfs.url")
    if not url and not committed:
        yield from _remotes(tree)
    if is_asking or "filter=lfs" in _text(tree.top / ".gitattributes"):
        yield from _hook(tree)
    if spelled_in(f"url = {committed}"):  # locks need a server
        yield from _lock_check(tree)
    if is_asking:
        try:
            remotes = tree.remotes(settings)
        except MegalfsError as error:
            yield Finding("lfs-sources", "bad", str(error), "correct it, and commit")
        else:
            if remotes.is_empty:
                fix = "megalfs lfs init-repo --tracker URL, or: git config megalfs.peer HOST:PORT"
                yield Finding("lfs-sources", "bad", "this repository has no known peer or tracker", fix)
            else:
                yield Finding("lfs-sources", "ok", remotes.description)
                yield from _reach(remotes)
    with suppress(OSError):
        storage = next(path for path in (tree.storage, *tree.storage.parents) if on_disk.exists(path))
        if on_disk.exists(root) and storage.stat().st_dev != root.stat().st_dev:
            seen = (
                f"{str(tree.storage)!r} and {str(root)!r} are on different file systems: objects are copied"
            )
            yield Finding("lfs-storage", "note", seen, "put MEGALFS_ROOT on the same file system")


def _hook_files(tree: WorkTree) -> tuple[Path, ...]:
    """The pre-push hook, and the files that it calls if it is from pre-commit or husky."""
    hook = tree.top / _git("rev-parse", "--git-path", "hooks/pre-push", cwd=tree.top)
    return hook, hook.with_name("pre-push.legacy"), hook.parent.parent / hook.name


def _lock_check(tree: WorkTree) -> Iterator[Finding]:
    """Checks that locks also stop a push without large files."""
    if parse_git_version(_git("version").encode()) >= GIT_WITH_CONFIG_HOOKS:
        return
    called = _hook_files(tree)
    uses_locks = "lockable" in _text(tree.top / ".gitattributes").split()
    if uses_locks and not any(PREPUSH in _text(each) for each in called):
        line = f'sh -c "$(git config {PREPUSH})" pre-push "$@"'
        fix = f"run megalfs lfs install here; a hook of your own, or behind a symlink, needs: {line}"
        yield Finding(
            "lfs-locks", "note", f"{str(called[0])!r} checks no locks in a push without large files", fix
        )


def _hook(tree: WorkTree) -> Iterator[Finding]:
    """Checks the hook that pushes large files. Other tools replace it, and some of them call the old hook."""
    hook, *_ = called = _hook_files(tree)
    if any(re.search(r"git[ -]lfs\b", _text(each)) for each in called):
        return
    if on_disk.exists(hook):
        seen = f"{str(hook)!r} belongs to another program: git push sends no large files, only their pointers"
        yield Finding("lfs-hook", "bad", seen, "add the lines from `git lfs update --manual` to that hook")
    else:
        seen = "git push sends no large files, only their pointers: there is no pre-push hook"
        yield Finding("lfs-hook", "bad", seen, "git lfs update")


def _text(path: Path) -> str:
    with suppress(OSError):
        return path.read_text("utf-8", "replace")
    return ""


def _reach(remotes: LfsServers) -> Iterator[Finding]:
    """Checks that the sources accept connections, and that boto3 is installed if there is a bucket."""
    if any(url.startswith(S3_SCHEME) for url in remotes.servers) and find_spec("boto3") is None:
        yield Finding("lfs-s3", "bad", "a bucket needs the extra s3", add_packages("boto3"))
    urls = [url for url in (*remotes.sources.trackers, *remotes.servers) if not url.startswith(S3_SCHEME)]
    parts = [urlsplit(url) for url in urls]
    named = [(each.hostname or "", each.port or (443 if each.scheme == "https" else 80)) for each in parts]
    addresses = list(dict.fromkeys([*((peer.host, peer.port) for peer in remotes.sources.peers), *named]))
    with ThreadPoolExecutor(CONNECTIONS_MAX) as pool:
        answers = list(pool.map(_why_not_reached, addresses))
    silent = [f"{host}:{port} ({why})" for (host, port), why in zip(addresses, answers, strict=True) if why]
    if silent:
        level: Literal["note", "bad"] = "note" if len(silent) < len(addresses) else "bad"
        seen = f"does not answer: {', '.join(silent)}"
        yield Finding("lfs-reach", level, seen, "start it there (megalfs node start), or correct the address")


def _why_not_reached(address: tuple[str, int]) -> str:
    """Why a connection to the address fails; empty if it succeeds."""
    try:
        if socks.is_used_for(address[0]):
            socks.open_socket(*address, CONNECT_S_MAX).close()
        else:
            socket.create_connection(address, timeout=CONNECT_S_MAX).close()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _remotes(tree: WorkTree) -> Iterator[Finding]:
    for line in _git("remote", "-v", cwd=tree.top).splitlines():
        name, _, rest = line.partition("\t")
        url, _, kind = rest.partition(" ")
        is_ssh = url.startswith("ssh://") or re.match(r"[\w.-]+@[\w.-]+:", url)
        if is_ssh and kind == "(fetch)":
            seen = f"git-lfs runs git-lfs-transfer over ssh first, for {name} ({url})"
            yield Finding("lfs-ssh", "note", seen, "megalfs lfs init-repo, or set lfs.url")


def _git(*argv: str, cwd: Path | None = None) -> str:
    """The output of git; empty if it fails."""
    with suppress(MegalfsError):
        return git(*argv, cwd=cwd).strip()
    return ""
