"""LFS objects of shared repositories, and the keys that may read them.

`megalfs repo add` publishes only the history, since the large files may be terabytes that no peer wants. An object
stays in git-lfs's storage, and enters the node's store when a peer first asks for its oid.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import exists, real_path
from megalfs.engine.disk.mounts import MountHangError, real_unless_hanging, using
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.root import REPOS_NAME
from megalfs.errors import MegalfsError, StoreError
from megalfs.git.lfs.objects import Objects, object_path, storage_of
from megalfs.git.lfs.pointers import is_shown, referenced, shown_among
from megalfs.git.repos.bundles import index_bundle, scratch_repository
from megalfs.git.repos.shared import check_present
from megalfs.git.repos.table import Repos

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.git.repos.core.repo_state import RepoState
    from megalfs.git.repos.core.repoid import RepoId
    from megalfs.git.repos.table import Repo

log = logging.getLogger(__name__)


class SharedLfs:
    """The LFS storages of the repositories of a root."""

    def __init__(self, store: Store, repos: Repos, objects: Objects) -> None:
        self._store = store
        self._repos = repos
        self._objects = objects
        self._lock = threading.Lock()  # hashing occupies a core, and two requests may be for one object

    def take_in(self, name: str, oid: Oid, *, is_for_us: bool = False) -> bool:
        """Imports an object from a repository's LFS storage, and returns whether the node has it now. Blocks.

        Args:
            is_for_us: also import an object that no branch or tag references, such as a withdrawn or stashed one.

        Raises:
            IntegrityError: the file in the storage does not match its oid.
            MountHangError: the repository's disk hangs. Our own request waits instead.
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
        """Records the readers of an object, and returns its path if it may be imported."""
        try:
            repo = self._repos.served(name)
            if not is_for_us:
                check_present(repo, self._repos)
        except MountHangError:
            raise
        except MegalfsError:
            return None
        storage = storage_of(Path(repo.path))
        path = object_path(storage, oid)
        is_there = path.is_file() and not path.is_symlink()
        if not (is_there or self._repos.access.is_restricted_to(storage, oid)):
            return None
        if is_shown(Path(repo.path), oid):
            if not self._repos.access.is_restricted_to(repo.id, oid):
                self._repos.put_large_file(repo.id, oid)  # for `take_back_unsigned`
            self.expect(repo.id, [oid], storage)
            self._repos.access.add_readers_of(repo.id, oid)
        elif is_for_us:
            self.hide(repo, [oid])
        else:
            return None
        return path if is_there else None

    @asynccontextmanager
    async def coming(self, repo: RepoId | None, oid: Oid) -> AsyncIterator[bool]:
        """Wraps an object's transfer. An object of a private repository is restricted from its first byte.

        Yields whether this transfer has claimed the object.
        """
        if repo is None:
            yield False
            return
        is_new = bool(await asyncio.to_thread(self.expect, repo, [oid]))
        has_come = False
        try:
            yield is_new
            has_come = await asyncio.to_thread(self._store.holds, oid)
        finally:
            if is_new and not has_come:
                await asyncio.to_thread(self.expect_no_more, repo, oid)

    def expect(self, repo: RepoId, oids: Iterable[Oid], storage: Path | None = None) -> list[Oid]:
        """Applies `AccessRules.restrict_pending` before objects arrive for a repository. Blocks.

        Objects that are already here came from elsewhere. A reference from one more repository does not change their
        access.

        Args:
            storage: the git-lfs storage that they come from. Its files overrule the claims of other repositories.
        """
        access = self._repos.access
        if not access.readers(repo):
            return []
        coming = [oid for oid in oids if not self._store.holds(oid)]
        local = [oid for oid in coming if storage and object_path(storage, oid).is_file()]
        if new := self._store.index.unknown(local):
            access.restrict(repo, new, new=new)
        return [*new, *access.restrict_pending(repo, coming)]

    def expect_no_more(self, repo: RepoId, oid: Oid) -> None:
        """Undoes `expect` for an object that did not arrive. Blocks."""
        self._repos.access.release_pending(repo, oid, is_here=self._store.holds(oid))

    def restrict_history(self, repo: Repo, commits: Sequence[str]) -> None:
        """Restricts the objects that git-lfs stored here before our repository became private. Blocks."""
        if commits:
            named = referenced(Path(repo.path), commits)
            own = self._objects.directory
            self._repos.access.restrict_pending(
                repo.id, [oid for oid in named if self._store.holds(oid, at=own / str(oid))]
            )

    def hide(self, repo: Repo, oids: Iterable[Oid]) -> None:
        """Restricts objects of a repository to our own key while no branch or tag references them. Blocks."""
        storage = storage_of(Path(repo.path))
        for oid in oids:
            self._repos.access.set_readers(storage, {self._store.root.identity.public_key()})
            self._repos.access.restrict(storage, [oid], new=self._store.index.unknown([oid]))
            self._repos.access.release_pending(repo.id, oid, is_here=True)

    def take_back(self, repo: Repo, before: RepoState, now: Iterable[str]) -> None:
        """Hides objects that only withdrawn commits reference, unless they are here for another reason. Blocks."""
        revisions = [*set(before.refs.values()), *(f"^{tip}" for tip in now)]
        try:
            gone = referenced(Path(repo.path), revisions)
        except StoreError:
            gone = self._referenced_in_bundles(repo, before, revisions)
        self._withdraw(repo, [oid for oid in gone if self._store.find(oid)])

    def take_back_unsigned(self, repo: Repo, imported: set[Oid]) -> None:
        """Hides objects whose commits came and went between two states. Blocks.

        Args:
            imported: the objects to check. The caller must read `Repos.large_files` before it reads the refs.
        """
        gone, tips = imported, sorted(set(self._repos.refs(repo.id).values()))
        for with_history in (False, True):
            gone = gone and gone - referenced(Path(repo.path), tips, with_history=with_history)
        self._withdraw(repo, gone)
        self._repos.forget_large_files(repo.id, imported)

    def follow_history(self, repo: Repo) -> None:
        """Opens only those objects of a formerly private repository that its history references. Blocks.

        The others are hidden until a ref names them again.
        """
        access, git_dir = self._repos.access, Path(repo.path)
        hidden = set(access.blobs_of(storage_of(git_dir)))
        listed = access.blobs_of(repo.id)
        if hidden and (returned := shown_among(git_dir, hidden.difference(listed))):
            access.restrict(repo.id, returned)
        if listed and not access.readers(repo.id):
            places = ((blob.oid, place) for blob in self._store.blobs(listed) for place in blob.places)
            stored = {oid for oid, place in places if place.path.name == str(oid)}  # no bundles
            self._withdraw(repo, stored - shown_among(git_dir, stored))

    def _withdraw(self, repo: Repo, oids: Iterable[Oid]) -> None:
        """Hides objects, except from the readers of other repositories that reference them."""
        access = self._repos.access
        for oid in oids:
            if self._is_published(repo, oid):
                continue
            users = [each.id for each in self._repos.all() if each.path and _surely_shows(each, oid)]
            is_public = access.may_read(None, oid)
            if repo.id in users or (is_public and any(access.may_read(None, each) for each in users)):
                continue
            self.hide(repo, [oid])
            for each in users if is_public else ():
                access.restrict(each, [oid])

    def _referenced_in_bundles(self, repo: Repo, state: RepoState, revisions: list[str]) -> frozenset[Oid]:
        """As `referenced`, for commits that git has pruned. Reads them from the bundles of `state`."""
        try:
            with scratch_repository(Path(repo.path), revisions[0].removeprefix("^")) as scratch:
                for bundle in state.bundles:
                    with self._store.open(bundle.oid) as blob:
                        index_bundle(scratch, blob.path)
                return referenced(scratch, revisions)
        except MegalfsError as error:  # the new state must still withdraw the commits
            hint = "megalfs unpublish SHA256 stops that"
            log.warning(
                "%s: large files of removed commits may still be served (%s); %s", repo.name, error, hint
            )
            return frozenset()

    def _is_published(self, repo: Repo, oid: Oid) -> bool:
        """Whether an object also has a file outside of the repository and our LFS directory."""
        blob, tree = self._store.find(oid), real_path(repo.path.removesuffix("/.git"))
        places = [real_unless_hanging(each.path, besides=tree) for each in blob.places] if blob else []
        return any(
            each.parent != self._objects.directory and not each.is_relative_to(tree) for each in places
        )

    def note_pushed(self, oid: Oid) -> None:
        """As `Objects.note_pushed`."""
        self._objects.note_pushed(oid)

    def came(self, repo: RepoId, oid: Oid, *, is_claimed: bool = False) -> None:
        """Applies `AccessRules.add_readers_of`, and puts the object into a non-bare repository's LFS storage.

        Args:
            is_claimed: the result of `coming`. The pusher's outdated access list may have replaced that claim.
        """
        if is_claimed and not self._repos.access.is_restricted_to(repo, oid):
            self._repos.access.restrict(repo, [oid], new=[oid])
        self._repos.access.add_readers_of(repo, oid)
        row = self._repos.find(repo)
        if row is not None and Path(row.path).name == ".git":
            with suppress(MegalfsError, OSError):  # the node still has the object
                self._objects.give(oid, storage_of(Path(row.path)))

    def named(self, name: str) -> RepoId | None:
        """The repository that a URL of this node means, if there is one. Blocks."""
        with suppress(MegalfsError):
            return self._repos.served(name).id
        return None

    def is_open(self, name: str) -> bool:
        """Whether a URL of this node names a public repository. Blocks."""
        repo = self.named(name)
        return repo is not None and self._repos.access.may_read(None, repo)


def _surely_shows(repo: Repo, oid: Oid) -> bool:
    """As `is_shown`, but False if the repository is unreadable. `take_in` restores its readers' access later."""
    with suppress(MegalfsError), using(repo.path):
        return is_shown(Path(repo.path), oid)
    return False


def expect_from(storage: Path, store: Store, oids: Iterable[Oid]) -> None:
    """Records the readers of objects before we import them from a git-lfs storage for our own use. Blocks.

    Does nothing unless the storage belongs to one of our repositories.
    """
    if exists(store.root.host / REPOS_NAME):
        with closing(Repos(store.root)) as repos:
            if (repo := repos.at(storage.parent.resolve())) is not None:
                new = {oid for oid in oids if not store.holds(oid)}
                shown = {oid for oid in new if is_shown(Path(repo.path), oid)}
                shared = SharedLfs(store, repos, Objects(store))
                shared.expect(repo.id, shown, storage)
                shared.hide(repo, new - shown)
