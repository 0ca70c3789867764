"""LFS objects of shared repositories, and the keys that may read them.

`megalfs repo add` publishes only the history, since the large files may be terabytes that no peer wants. An object
stays in git-lfs's storage, and enters the node's store when a peer first asks for its oid.
"""

import functools
import logging
import threading
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.mounts import MountHangError, real_unless_hanging, using
from megalfs.engine.disk.paths import real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.reasons import PUBLIC, Reason, Reasons
from megalfs.engine.store.root import REPOS_NAME
from megalfs.errors import MegalfsError, StoreError
from megalfs.forge.for_lfs import (
    SharedRepos,
    index_bundle,
    of_repo,
    refs_stamp,
    scratch_repository,
    shared_refs,
    with_repo,
)
from megalfs.git.lfs.objects import Objects, object_path, storage_of
from megalfs.git.lfs.pointers import referenced

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Place
    from megalfs.forge.for_lfs import Repo, RepoId, RepoState

log = logging.getLogger(__name__)


class SharedLfs:
    """The LFS storages of the repositories of a root."""

    def __init__(self, store: Store, repos: SharedRepos, objects: Objects) -> None:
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
        if self._store.holds(oid) and self._store.access.is_public(oid):
            return True
        try:
            repo = self._repos.served(name)
            if not is_for_us:
                self._repos.check_present(repo)
        except MountHangError:
            raise
        except MegalfsError:
            return self._store.holds(oid)
        self._import(repo, oid, is_for_us=is_for_us)
        return self._store.holds(oid)

    def _import(self, repo: Repo, oid: Oid, *, is_for_us: bool) -> None:
        """Only an object in the repository's storage, or one that it has hidden, gets the repository's readers."""
        storage = storage_of(Path(repo.path))
        path, reasons = (
            object_path(storage, oid),
            {each for place in self._store.index.places(oid) for each in place.reasons},
        )
        is_there = on_disk.is_file(path) and not on_disk.is_symlink(path)
        is_given = any(each[:2] == ("repo", str(repo.id)) for each in reasons) and self._store.holds(oid)
        if is_given or not (is_there or reasons >= _hidden(storage)):
            return
        if is_named := is_shown(Path(repo.path), oid):
            self._repos.put_large_file(repo.id, oid)  # for `take_back_unsigned`
        if is_there and (is_named or (is_for_us and not self._store.holds(oid))):
            with self._lock:
                if not self._objects.is_kept(oid):
                    self._objects.take_in(path, oid, of_repo(repo.id) if is_named else _hidden(storage))
        if is_named:
            self._grant(repo.id, [oid])

    def _grant(self, repo: RepoId, oids: Iterable[Oid]) -> None:
        """Gives our own files of some objects to a repository."""
        places = [
            (oid, place) for oid, place in self._store.index.places_of(oids) if place.path.name == str(oid)
        ]
        self._store.access.rewrite(places, lambda _, place: with_repo(place.reasons, repo))

    def for_upload(self, repo: RepoId | None) -> Reasons:
        """The reasons of an object that a client sends to a repository, or to a name that is none."""
        return PUBLIC if repo is None else of_repo(repo)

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
            imported: the objects to check. The caller must read `SharedRepos.large_files` before it reads the refs.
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
        index, git_dir = self._store.index, Path(repo.path)
        hidden = {oid for oid, _ in index.places_with(_hidden(storage_of(git_dir)).__contains__)}
        places = index.places_with(lambda each: each[:2] == ("repo", str(repo.id)))
        if hidden and (returned := shown_among(git_dir, hidden)):
            self._grant(repo.id, returned)
        stored = {oid for oid, place in places if place.path.name == str(oid)}  # no bundles
        if stored and not self._repos.readers(repo.id):
            self._withdraw(repo, stored - shown_among(git_dir, stored))

    def _withdraw(self, repo: Repo, oids: Iterable[Oid]) -> None:
        """Takes objects from a repository. Other repositories that reference a public one keep it."""
        tree, hidden = real_path(repo.path.removesuffix("/.git")), _hidden(storage_of(Path(repo.path)))
        for oid in oids:
            users = [each.id for each in self._repos.all() if each.path and _surely_shows(each, oid)]
            if repo.id in users:
                continue
            heirs = (
                [each for user in users for each in of_repo(user)]
                if self._store.access.is_public(oid)
                else []
            )

            def change(_: Oid, place: Place, heirs: Sequence[Reason] = heirs) -> Reasons:
                left = frozenset(each for each in place.reasons if each[:2] != ("repo", str(repo.id)))
                path = real_unless_hanging(place.path, besides=tree)
                if path.parent == self._objects.directory or path.is_relative_to(tree):
                    left = frozenset(each for each in left - PUBLIC if each.kind not in {"forge", "pushed"})
                    return left | hidden | frozenset(heirs)
                return left or hidden

            self._store.access.rewrite(self._store.index.places_of([oid]), change)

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

    def note_pushed(self, oid: Oid) -> None:
        """As `Objects.note_pushed`."""
        self._objects.note_pushed(oid)

    def came(self, repo: RepoId, oid: Oid) -> None:
        """Gives an object to a repository, after a client has sent it or has shown that it may read it.

        A non-bare repository also gets it in its LFS storage.
        """
        self._grant(repo, [oid])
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
        return repo is not None and self._repos.may_read(None, repo)


def _surely_shows(repo: Repo, oid: Oid) -> bool:
    """As `is_shown`, but False if the repository is unreadable. `take_in` restores its readers' access later."""
    with suppress(MegalfsError), using(repo.path):
        return is_shown(Path(repo.path), oid)
    return False


def _hidden(storage: Path) -> Reasons:
    """The reasons of an object that no branch or tag of its repository references."""
    return frozenset({Reason("hidden", str(storage))})


def reasons_in(
    storage: Path, store: Store, oids: Iterable[Oid], otherwise: Reasons = PUBLIC
) -> dict[Oid, Reasons]:
    """The reasons of objects that we import from a git-lfs storage for our own use. Blocks.

    Args:
        otherwise: the reasons unless the storage belongs to one of our repositories.
    """
    if (repo := repo_with(storage, store)) is None:
        return dict.fromkeys(oids, otherwise)
    own, hidden = of_repo(repo.id), _hidden(storage_of(Path(repo.path)))
    return {oid: own if is_shown(Path(repo.path), oid) else hidden for oid in oids}


def repo_with(storage: Path, store: Store) -> Repo | None:
    """Our repository that has a git-lfs storage. Blocks."""
    if not on_disk.exists(store.root.host / REPOS_NAME):
        return None
    with closing(SharedRepos.open(store.root)) as repos:
        return repos.at(storage.parent.resolve())


def is_shown(git_dir: Path, oid: Oid) -> bool:
    """Whether a branch or tag references an object, now or in its history. Cached until a ref moves. Blocks.

    Patches do not count, because the author of a patch may know only the object's SHA-256.
    """
    return bool(shown_among(git_dir, {oid}))


def shown_among(git_dir: Path, oids: set[Oid]) -> set[Oid]:
    """As `is_shown`, for many objects."""
    others, stamp = oids, refs_stamp(git_dir)
    for each in (False, True):  # tips come first: they are requested most, and are faster to list
        others = others and others - _shown(str(git_dir), stamp, with_history=each)
    return oids - others


@functools.lru_cache(maxsize=64)
def _shown(git_dir: str, _: object, *, with_history: bool) -> frozenset[Oid]:
    refs = shared_refs(Path(git_dir))
    tips = sorted({tip for name, tip in refs.items() if with_history or name.startswith("refs/heads/")})
    return referenced(Path(git_dir), tips, with_history=with_history)
