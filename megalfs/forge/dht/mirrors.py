"""Mirrors: bare copies of public repositories on git servers, kept for the next `git clone gittorrent://`.

Mirrors are directories, not rows of the table of repositories, so they are never gossiped. Each has a file with
its URL, whose modification time is that of the last fetch.
"""

import hashlib
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import SpaceError, UsageError
from megalfs.forge.dht.core.server_urls import ServerUrl
from megalfs.forge.repos.bundles import kinds_of, make_mirror
from megalfs.forge.repos.core.refs import object_format
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.shared import shared_refs
from megalfs.forge.repos.table import Repo, Repos
from megalfs.git.gitcmd import only_writer, run_git
from megalfs.syntax.node_key import NodeKey

LIFE_S = 30 * 86400.0
_URL_FILE = "megalfs-mirror"
_UPLOAD_PACK = "git -c uploadpack.allowAnySHA1InWant=true upload-pack"  # a new clone has no refs yet


class Mirror(Struct, frozen=True):
    """One mirror. `fetched_at` is in seconds since 1970; `ca_file` is what the user's git trusts for the server."""

    url: ServerUrl
    path: Path
    fetched_at: float
    ca_file: str

    @property
    def id(self) -> RepoId:
        """The id by which peers fetch from it. It does not reveal the URL."""
        return RepoId(hashlib.sha3_256(self.url.target).digest())

    @property
    def name(self) -> str:
        """The last part of the URL."""
        return str(self.url).rpartition("/")[2].removesuffix(".git")

    def as_repo(self, own: NodeKey) -> Repo:
        """The mirror as a repository that can be served, but not pushed to."""
        return Repo(id=self.id, name=self.name, creator=own, path=str(self.path), is_external=True)


class Mirrors:
    """The mirrors of a root. All methods block."""

    def __init__(self, repos: Repos) -> None:
        self._directory = repos.directory.resolve() / "mirrors"

    def all(self) -> list[Mirror]:
        """The complete mirrors, the last fetched first."""
        found = []
        for file in on_disk.glob(self._directory, f"*/{_URL_FILE}"):
            with suppress(OSError, UnicodeError, UsageError):
                url, _, ca_file = file.read_text(encoding="utf-8").partition("\n")
                found.append(Mirror(ServerUrl.parse(url), file.parent, file.stat().st_mtime, ca_file))
        return sorted(found, key=lambda mirror: -mirror.fetched_at)

    def fill(
        self, url: ServerUrl, refs: Mapping[str, str], clone: Path, *, ca_file: str, bytes_max: int
    ) -> None:
        """Sets a mirror to those of the server's refs that a clone has. Nothing else of the clone is copied.

        Raises:
            SpaceError: the objects have more than `bytes_max`.
            StoreError: git or the disk failed.
        """
        present = kinds_of(clone, set(refs.values()))
        if not present:
            return
        size = int(run_git(clone, "rev-list", "--objects", "--disk-usage", "--stdin", stdin=_lines(*present)))
        if size > bytes_max:
            raise SpaceError(f"it has {size} bytes, more than sync_bytes_max")
        path = self._path(url)
        with map_os_errors(f"cannot write the mirror {str(path)!r}"):
            make_mirror(path, object_format(next(iter(present))))
            with only_writer(path) as fd:
                moved = [ref for ref, oid in shared_refs(path).items() if refs.get(ref) != oid]
                stale = [ref for ref in moved if refs.get(ref) not in present]
                run_git(
                    path,
                    "update-ref",
                    "--stdin",
                    stdin=_lines(*(f"delete {ref}" for ref in stale)),
                    holding=fd,
                )
                run_git(
                    path, "fetch", "--quiet", "--no-tags", "--no-write-fetch-head", "--stdin",
                    f"--upload-pack={_UPLOAD_PACK}", clone, holding=fd,
                    stdin=_lines(*(f"+{oid}:{ref}" for ref, oid in refs.items() if oid in present)),
                )  # fmt: skip
                write_atomic(path / _URL_FILE, f"{url}\n{ca_file}".encode(errors="replace"), durable=True)

    def touch(self, url: ServerUrl) -> None:
        """Records a fetch that brought nothing new."""
        with suppress(OSError):
            if on_disk.exists(file := self._path(url) / _URL_FILE):
                file.touch()

    def remove(self, url: ServerUrl) -> None:
        """Deletes a mirror, if there is one."""
        _delete(self._path(url))

    def sweep(self, now: float) -> None:
        """Deletes the mirrors that were not fetched for 30 days, and incomplete ones of that age."""
        for path in on_disk.glob(self._directory, "*.git"):
            with suppress(OSError):
                dated = path / _URL_FILE if on_disk.exists(path / _URL_FILE) else path
                if now - dated.stat().st_mtime > LIFE_S:
                    _delete(path)

    def _path(self, url: ServerUrl) -> Path:
        return self._directory / f"{url.target.hex()}.git"


def _delete(path: Path) -> None:
    (path / _URL_FILE).unlink(missing_ok=True)  # first, so that a half-deleted mirror is never served
    shutil.rmtree(path, ignore_errors=True)


def _lines(*lines: str) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode(errors="surrogateescape")
