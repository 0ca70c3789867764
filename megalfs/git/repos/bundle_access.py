"""Decides which stored bundles belong to a repository. All functions block.

A state or a patch can name any SHA-256, and forks can have equal bundles. So a name alone does not let a repository
read, hide or delete a blob.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from megalfs.engine.disk.files import real_path
from megalfs.engine.publish.unpublishing import forget_files
from megalfs.git.repos.bundles_again import applied_bundles, has_header

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.git.repos.core.repoid import RepoId
    from megalfs.git.repos.table import Repo, Repos


def named_bundles(repos: Repos, repo: Repo) -> set[Oid]:
    """The bundles that a repository's newest states and its patches name."""
    return _history(repos, repo.id) | repos.notes(repo).bundles()


def may_use(repos: Repos, repo: RepoId, oid: Oid) -> bool:
    """Whether a repository may apply a blob, and send it to its readers."""
    access = repos.access
    return (
        access.may_read(None, oid)
        or access.is_restricted_to(repo, oid)
        or has_header(repos.mirror(repo), oid)
    )


def adopt_bundle(store: Store, repos: Repos, repo: RepoId, oid: Oid) -> None:
    """Serves a bundle to a repository's readers, after a holder of that repository has supplied its bytes."""
    if repos.access.readers(repo) and store.find(oid) is None:
        repos.access.restrict(repo, [oid], new=[oid])
    else:
        repos.access.add_readers_of(repo, oid)
    store.adopt_bare(repos.bundle_path(str(oid)), oid)


def restrict_bundles(store: Store, repos: Repos, repo: Repo) -> None:
    """Restricts the bundles that a private repository got while it was public, unless a public one has them too."""
    if repos.access.readers(repo.id):
        applied = applied_bundles(repos.mirror(repo.id))
        public = repos.access.readable(None, list(named_bundles(repos, repo) | applied))
        if files := _sole_files(store, repos, repo.id, public, among_public=True):
            repos.access.restrict(repo.id, files.values())


def delete_bundles(store: Store, repos: Repos, repo: RepoId, oids: Iterable[Oid]) -> None:
    """Deletes bundles, except those of the repository's present history and those of other repositories."""
    files = _sole_files(store, repos, repo, set(oids) - _history(repos, repo))
    for path in files:
        path.unlink(missing_ok=True)
    forget_files(store, files)


def delete_past_bundles(store: Store, repos: Repos, repo: RepoId) -> None:
    """Deletes the bundles that only older states name, since they may hold retracted commits."""
    delete_bundles(store, repos, repo, _past(repos, repo))


def withdraw_bundles(store: Store, repos: Repos, repo: Repo) -> None:
    """Stops serving the bundles of a removed repository. Deletes only those that we can make again."""
    files = _sole_files(store, repos, repo.id, named_bundles(repos, repo) | _past(repos, repo.id))
    forget_files(store, files)
    ours = set() if repo.is_external else _history(repos, repo.id)
    for path in (path for path, oid in files.items() if oid in ours):
        path.unlink(missing_ok=True)


def _history(repos: Repos, repo: RepoId) -> set[Oid]:
    return {bundle.oid for each in repos.states.newest(repo) for bundle in each.state.bundles}


def _past(repos: Repos, repo: RepoId) -> set[Oid]:
    """The bundles of all states. A copy that has skipped many states has only the headers of its old ones."""
    named = {bundle.oid for each in repos.states.all(repo) for bundle in each.state.bundles}
    return named | applied_bundles(repos.mirror(repo))


def _sole_files(
    store: Store, repos: Repos, repo: RepoId, oids: Iterable[Oid], *, among_public: bool = False
) -> dict[Path, Oid]:
    """The bundle files of those blobs that no other repository here uses."""
    directories = {repos.bundles, real_path(repos.bundles)}
    places = ((place.path, blob.oid) for blob in store.blobs(list(oids)) for place in blob.places)
    files = {path: oid for path, oid in places if path.parent in directories}
    # We name the bundles that we make after their repository, and all others after their oid.
    made = {path: oid for path, oid in files.items() if path.name.startswith(f"{repo.digest.hex()}-")}
    unused = {oid for path, oid in files.items() if path.stem == str(oid)}
    history = _applied(repos, repo, unused)
    for other, _ in repos.discussed() if unused else ():
        if other.id != repo and not (among_public and repos.access.readers(other.id)):
            named = unused & _history(repos, other.id)
            unused -= _applied(repos, other.id, named) if other.is_external else named
            unused -= repos.notes(other).bundles() - history
    return made | {path: oid for path, oid in files.items() if path.stem == str(oid) and oid in unused}


def _applied(repos: Repos, repo: RepoId, oids: set[Oid]) -> set[Oid]:
    return {oid for oid in oids if has_header(repos.mirror(repo), oid)}
