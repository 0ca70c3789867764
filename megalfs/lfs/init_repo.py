"""`megalfs lfs init-repo`: commits the two files that lead a fresh clone to its objects."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from megalfs import on_disk
from megalfs.engine.net import reach
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    StoreError,
    TemporaryError,
    UsageError,
)
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.client.requests import NoServerError
from megalfs.git.lfs.lookup import CONFIG_NAME, NOBODY, RepositoryFile, parse_home
from megalfs.git.lfs.server_url import as_reached, plain_url, server_beside, server_of, spelled_url, ssh_url
from megalfs.git.lfs.setup import LFSCONFIG, git, remote_name
from megalfs.lfs.worktree.worktree import WorkTree
from megalfs.syntax.urls import S3_SCHEME

# The URL of a repository that names no server, tracker or peer.
NOWHERE = f"http://{NOBODY}/this-repository-needs-megalfs/"
_UNTRACKED = (
    "no large file is tracked yet, so git would store them itself; "
    "to track some, run: git lfs track '*.safetensors' && git add .gitattributes"
)
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}/[A-Za-z0-9][A-Za-z0-9._-]{0,99}\Z")
_LFSCONFIG = """\
# An ordinary URL of an LFS server. Its capital letter says that this repository uses megalfs: after
# `megalfs lfs install`, large files also come from other machines that have them. megalfs is in no package index:
# install it with `pipx install .` in a clone of its source, or with `pipx install git+URL`.
# Without megalfs, a fork or another protocol needs its own server: git config lfs.url URL
"""


async def init_repository(
    tree: WorkTree,
    *,
    name: str,
    trackers: Sequence[str],
    peers: Sequence[str],
    servers: Sequence[str],
    home: str | None,
    force: bool,
    usual_trackers: Sequence[str] = (),
) -> list[str]:
    """Writes and commits `.lfsconfig` and `.megalfs.toml`. Returns notes for the user.

    The repository keeps its LFS server, at the new address if it was renamed. A repository without a server gets the
    first named node.

    Args:
        force: the first server or node named here replaces the repository's server.
        usual_trackers: for a repository that names no tracker or peer.

    Raises:
        UsageError: the name is not SWARM/REPO, or a repository may not name one of the addresses.
    """
    name, before = _checked_name(name, tree.top), tree.repository_file()
    given = [*servers, *([parse_home(home)] if home is not None else [])]
    if not (trackers or peers or before.trackers or before.peers):
        trackers = usual_trackers
    nodes = [*trackers, *(f"http://{peer}" for peer in peers)]
    stand_ins = {NOBODY, *map(str, before.peers), *(urlsplit(url).netloc for url in before.trackers)}
    stand_ins -= {urlsplit(url).netloc for url in before.servers}
    if force:
        stand_ins |= {urlsplit(url).netloc for url in nodes}
    async with tree.client() as client:
        survey = _Survey(tree, client)
        known = await survey.servers(stand_ins)
    named = [url for url in given if not url.startswith(S3_SCHEME)]
    named += [f"{node.rstrip('/')}/{name}.git/info/lfs" for node in nodes]
    unchanged = _committed_url(tree) or NOWHERE + name
    # An earlier `force` has left the servers listed for downloads only.
    are_retired = urlsplit(_committed_url(tree)).netloc in stand_ins and set(known) <= set(before.servers)
    if force:
        url = [*named, *known, unchanged][0]
    else:
        url = [*named, unchanged][0] if are_retired else [*known, *named, unchanged][0]
    if not nodes:
        trackers, peers = before.trackers, list(map(str, before.peers))
    if not given and not (nodes and force):
        given = [survey.moved.get(each, each) for each in before.servers]
    if nodes and home is None and not any(each.startswith(S3_SCHEME) for each in given):
        given += [each for each in before.servers if each.startswith(S3_SCHEME)]
    text = _repository_file(
        trackers, peers, [*given, *(each for each in known if not each.startswith("file:"))]
    )
    # These are the user's own choices, so they go into git's configuration too.
    if home is not None:
        git("config", "--local", "megalfs.home", home, cwd=tree.top)
    for each in servers:
        git(
            "config", "--local", "--replace-all", "megalfs.server", each, f"^{re.escape(each)}$", cwd=tree.top
        )
    _commit(tree.top, spelled_url(url), text, is_same=RepositoryFile.parse(text) == before)
    with suppress(StoreError):  # the user has a hook of their own
        git("lfs", "update", cwd=tree.top)  # the first push could extend its hook only for the next one
    notes = survey.notes if known[:1] == [url] else []
    return notes if _tracks_files(tree) else [*notes, _UNTRACKED]


def _tracks_files(tree: WorkTree) -> bool:
    """Whether git-lfs has a file of this repository, or a pattern for future ones."""
    if tree.has_lfs_files([tree.top]):
        return True
    with suppress(StoreError):  # git fails if nothing matches
        return bool(
            git(
                "grep",
                "--untracked",
                "-l",
                "-E",
                "^[^#]*[[:space:]]filter=lfs",
                "--",
                ":(glob)**/.gitattributes",
                cwd=tree.top,
            )
        )
    return False


class _Survey:
    """Finds the LFS servers that a repository has now, with the user's logins.

    Attributes:
        moved: the new URL of each renamed server.
    """

    def __init__(self, tree: WorkTree, client: LfsClient) -> None:
        self._tree = tree
        self._client = client
        self._remote = tree.remote()
        self.moved: dict[str, str] = {}
        self.notes: list[str] = []

    async def servers(self, stand_ins: set[str]) -> list[str]:
        """The configured servers, or else the remote's. `stand_ins` are nodes, as `host:port`, that keep no objects."""
        settings = self._tree.settings
        own = [settings.users("lfs.url"), settings.remote_server(remote_name(self._tree.top), is_push=False)]
        reach.name(filter(None, (*own, self._remote)))
        listed = dict.fromkeys(map(plain_url, filter(None, (_committed_url(self._tree), *own))))
        found = [await self._newest(url) for url in listed if urlsplit(url).netloc not in stand_ins]
        return found or list(filter(None, [await self._of_remote()]))

    async def _newest(self, server: str) -> str:
        """The address of a server after a rename: the forge redirects git, or the user has changed the remote."""
        if not self._remote.startswith("http") and not ssh_url(self._remote):
            return server
        asked = as_reached(server, self._remote)
        error = await self._error_of(asked)
        newest = self._client.moved.newest(asked)
        if error is None and newest == asked:
            return server
        if error is not None:
            newest = server_beside(server, self._remote)
            # A server that is down, or that refuses the owner of a fork, has not moved.
            if not (isinstance(error, NotFoundError) and newest and await self._error_of(newest) is None):
                self.notes.append(
                    f"{error}; if the server has moved: megalfs lfs init-repo --force --server URL"
                )
                return server
        self.moved[server] = newest
        self.notes.append(f"the LFS server has moved to {newest}; to update other clones, run: git push")
        return newest

    async def _of_remote(self) -> str:
        """The server that git-lfs derives from the remote; empty if the remote has none."""
        url, ssh = server_of(self._remote, self._tree.top), ssh_url(self._remote)
        if not url.startswith("http"):
            return url
        if ssh:
            try:
                url = await self._client.behind_ssh(ssh)
            except MegalfsError:
                ssh = ""
        reach.name([url])
        try:
            await self._client.ping(url)
        except (NotAuthorisedError, NotFoundError) as error:  # forges answer 404 for private repositories too
            if isinstance(error, NoServerError) and not ssh:
                return url if await self._error_of(url) is None else ""
            self._note_login(url, ssh)
            return ssh or url
        except MegalfsError as error:
            if ssh or ssh_url(self._remote):
                return ssh
            # The web server may be down for now.
            return url if isinstance(error, TemporaryError) else ""
        self.notes.append(
            "without megalfs, a push to a fork first needs: git config lfs.url FORK.git/info/lfs"
        )
        return url

    def _note_login(self, url: str, ssh: str) -> None:
        """Plain git-lfs uses the committed URL whatever a clone's remote is."""
        protocol, other = ("https", url) if ssh else ("ssh", "SSH_URL")
        self.notes.append(
            f"without megalfs, a clone by {protocol} needs: git clone -c lfs.url={other} ...; "
            "a push to a fork needs: git config lfs.url FORK.git/info/lfs"
        )

    async def _error_of(self, server: str) -> MegalfsError | None:
        try:
            await self._client.check(server)
        except MegalfsError as error:
            return error
        return None


def _committed_url(tree: WorkTree) -> str:
    """The `lfs.url` of `.lfsconfig`. A user who deletes that file starts over."""
    return tree.settings.committed.get("lfs.url", [""])[-1] if on_disk.exists(tree.top / LFSCONFIG) else ""


def _checked_name(name: str, top: Path) -> str:
    name = name or f"open/{re.sub('[^A-Za-z0-9._-]', '-', top.name).lstrip('.-_') or 'repo'}"
    if not _NAME.match(name):
        raise UsageError(f"not SWARM/REPO in letters, digits, '.', '_' and '-': {name!r}")
    return name


def _repository_file(trackers: Sequence[str], peers: Sequence[str], servers: Sequence[str]) -> str:
    """The content of `.megalfs.toml`, checked as a clone will check it."""
    text = "# Where megalfs finds the large files of this repository.\n"
    for key, values in (("peers", peers), ("trackers", trackers), ("servers", servers)):
        if values:
            text += f"{key} = {json.dumps(list(dict.fromkeys(values)), ensure_ascii=False)}\n"
    RepositoryFile.parse(text)
    return text


def _commit(top: Path, url: str, text: str, *, is_same: bool) -> None:
    """Commits both files. An unchanged `.megalfs.toml` keeps its comments."""
    git("config", "--file", LFSCONFIG, "lfs.url", url, cwd=top)
    settings = (top / LFSCONFIG).read_bytes().removeprefix(b"\xef\xbb\xbf")
    if not settings.startswith(b"#"):
        (top / LFSCONFIG).write_bytes(_LFSCONFIG.encode() + settings)
    if not is_same or not on_disk.exists(top / CONFIG_NAME):
        (top / CONFIG_NAME).write_text(text, encoding="utf-8")
    names = ("--", LFSCONFIG, CONFIG_NAME)
    git("add", "--force", *names, cwd=top)
    if git("status", "--porcelain", *names, cwd=top):
        git("commit", "--quiet", "-m", "Large files come from the swarm", *names, cwd=top)
