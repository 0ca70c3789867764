"""LFS objects of shared repositories, and the keys that may read them.

`megalfs repo add` publishes only the history, since the large files may be terabytes that no peer wants. An object
stays in git-lfs's storage, and enters the node's store when a peer first asks for its oid.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.errors import MegalfsError, StoreError
from megalfs.formats.ids import Oid
from megalfs.git.lfs.objects import Objects, object_path, storage_of
from megalfs.git.lfs.pointers import is_shown, pointers_of
from megalfs.store.repos import REPOS_NAME, Repos

if TYPE_CHECKING:
    from megalfs.core.repos.repoid import RepoId
    from megalfs.store.blobs import Store
    from megalfs.store.repos import Repo


class SharedLfs:
    """The LFS storages of the repositories of a root."""

    def __init__(self, store: Store, repos: Repos, objects: Objects) -> None:
        self._store = store
        self._repos = repos
        self._objects = objects
        self._lock = threading.Lock()  # hashing fills a core, and two may ask for one object

    def take_in(self, name: str, oid: Oid, *, is_for_us: bool = False) -> bool:
        """Whether the node has an object now, after a look into the storage of one repository. Blocks.

        Args:
            is_for_us: else what no branch or tag shows stays where it is: it was taken back, or is of a stash.

        Raises:
            IntegrityError: the storage holds something else under that name.
        """
        if self._store.holds(oid) and self._repos.access.may_read(None, oid):
            return True
        path = self._look(name, oid, is_for_us=is_for_us)
        if path is not None:
            with self._lock:
                if not self._store.holds(oid):
                    self._objects.take_in(path, oid)
        return self._store.holds(oid)

    def _look(self, name: str, oid: Oid, *, is_for_us: bool) -> Path | None:
        """An object that may be taken in, once it is noted whom it is for."""
        try:
            repo = self._repos.served(name)
        except MegalfsError:
            return None
        storage = storage_of(Path(repo.path))
        path = object_path(storage, oid)
        is_there = path.is_file() and not path.is_symlink()
        if not (is_there or self._repos.access.is_restricted_to(storage, oid)):
            return None
        if is_shown(Path(repo.path), oid):
            self.expect(repo.id, [oid])
            self._repos.access.add_readers_of(repo.id, oid)
        elif is_for_us:
            self.hide(repo, [oid])
        else:
            return None
        return path if is_there else None

    @asynccontextmanager
    async def coming(self, repo: RepoId | None, oid: Oid) -> AsyncIterator[None]:
        """While the bytes of an object come for a repository: a private one's are for its readers from the first on."""
        if repo is None:
            yield
            return
        is_new = bool(await asyncio.to_thread(self.expect, repo, [oid]))
        has_come = False
        try:
            yield
            has_come = await asyncio.to_thread(self._store.holds, oid)
        finally:
            if is_new and not has_come:
                await asyncio.to_thread(self.expect_no_more, repo, oid)

    def expect(self, repo: RepoId, oids: Iterable[Oid]) -> list[Oid]:
        """Before objects come for a repository: as `AccessRules.restrict_pending`. Blocks.

        Those that are here came from elsewhere: that one more repository names them neither opens nor closes them.
        """
        if not self._repos.access.readers(repo):
            return []
        return self._repos.access.restrict_pending(repo, [oid for oid in oids if not self._store.holds(oid)])

    def expect_no_more(self, repo: RepoId, oid: Oid) -> None:
        """An object did not come. Blocks."""
        self._repos.access.release_pending(repo, oid, is_here=self._store.holds(oid))

    def restrict_history(self, repo: Repo, commits: Sequence[str]) -> None:
        """Large files of a repository of ours that git-lfs brought here before it was private. Blocks."""
        if commits:
            named = [each.oid for each in pointers_of(Path(repo.path), commits, with_history=True)]
            own = self._objects.directory
            self._repos.access.restrict_pending(
                repo.id, [oid for oid in named if self._store.holds(oid, at=own / str(oid))]
            )

    def hide(self, repo: Repo, oids: Iterable[Oid]) -> None:
        """What a repository of ours has and does not show is for us alone, as long as that is so. Blocks."""
        storage = storage_of(Path(repo.path))
        for oid in oids:
            self._repos.access.set_readers(storage, {self._store.root.public_key()})
            self._repos.access.restrict(storage, [oid])
            self._repos.access.release_pending(repo.id, oid, is_here=True)

    def take_back(self, repo: Repo, before: Iterable[str], now: Iterable[str]) -> None:
        """Hides the large files that only commits of before name, unless they are here for another reason. Blocks."""
        with suppress(StoreError):  # git has thrown away what was there before
            revisions = [*before, *(f"^{tip}" for tip in now)]
            gone = [each.oid for each in pointers_of(Path(repo.path), revisions, with_history=True)]
            self.hide(
                repo, [oid for oid in gone if self._store.holds(oid) and not self._is_elsewhere(repo, oid)]
            )

    def _is_elsewhere(self, repo: Repo, oid: Oid) -> bool:
        """Whether somebody published an object by itself, or a repository that is here shows it."""
        blob, tree = self._store.find(oid), Path(repo.path.removesuffix("/.git"))
        places = [each.path for each in blob.places] if blob else []
        return any(
            each.parent != self._objects.directory and not each.is_relative_to(tree) for each in places
        ) or any(is_shown(Path(each.path), oid) for each in self._repos.all() if each.path)

    def came(self, repo: RepoId, oid: Oid) -> None:
        """As `AccessRules.add_readers_of`; who works in the repository finds the object where git-lfs looks for it."""
        self._repos.access.add_readers_of(repo, oid)
        row = self._repos.find(repo)
        if row is not None and Path(row.path).name == ".git":
            with suppress(MegalfsError, OSError):  # it is here all the same
                self._objects.give(oid, storage_of(Path(row.path)))

    def named(self, name: str) -> RepoId | None:
        """The repository that a URL of this node means, if there is one. Blocks."""
        with suppress(MegalfsError):
            return self._repos.served(name).id
        return None

    def is_open(self, name: str) -> bool:
        """Whether a URL of this node means a repository that everybody may read. Blocks."""
        repo = self.named(name)
        return repo is not None and self._repos.access.may_read(None, repo)


def expect_from(storage: Path, store: Store, oids: Iterable[Oid]) -> None:
    """Before objects are taken in from git-lfs's storage for us: whom they are for, if that is of a repository of ours.

    Blocks.
    """
    if (store.root.host / REPOS_NAME).exists():
        with closing(Repos(store.root)) as repos:
            if (repo := repos.at(storage.parent.resolve())) is not None:
                new = {oid for oid in oids if not store.holds(oid)}
                shown = {oid for oid in new if is_shown(Path(repo.path), oid)}
                repos.access.restrict_pending(repo.id, shown)
                SharedLfs(store, repos, Objects(store)).hide(repo, new - shown)
