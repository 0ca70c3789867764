"""Decides which stored bundles belong to a repository. All functions block.

A state or a patch can name any SHA-256, and forks can have equal bundles. So a name alone does not let a repository
read, hide or delete a blob.
"""

from typing import TYPE_CHECKING

from megalfs.engine.disk.paths import real_path
from megalfs.engine.publish.unpublishing import forget_files
from megalfs.engine.store.blob_access import ranked
from megalfs.engine.store.reasons import EVERYONE, PUBLIC, File, Reason, Reasons, audience
from megalfs.forge.repos.bundles_again import applied_bundles, has_header

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.forge.repos.core.repoid import RepoId
    from megalfs.forge.repos.table import Repo, Repos


def named_bundles(repos: Repos, repo: Repo) -> set[Oid]:
    """The bundles that a repository's newest states and its patches name."""
    return _history(repos, repo.id) | repos.notes(repo).bundles()


def of_repo(repo: RepoId) -> Reasons:
    """The reasons of a repository's bundle or large file."""
    return frozenset({Reason("repo", str(repo))})


def may_use(store: Store, repos: Repos, repo: RepoId, oid: Oid) -> bool:
    """Whether a repository may apply a blob, and send it to its readers. A removed repository leaves its files."""
    access = store.access
    files = access.files([oid]).get(oid) or [File("", each) for each in access.last_reasons([oid]).values()]
    return (
        not files
        or audience(files, access.lists()) is EVERYONE
        or any(file.reasons >= of_repo(repo) for file in files)
        or has_header(repos.mirror(repo), oid)
    )


def adopt_bundle(store: Store, repos: Repos, repo: RepoId, oid: Oid) -> None:
    """Serves a bundle to a repository's readers, after a holder of that repository has supplied its bytes."""
    path = repos.bundle_path(str(oid))
    known = store.index.place_of(oid, path)
    store.records.adopt_bare(path, oid, with_repo(known.reasons if known else frozenset(), repo))


def share_bundles(store: Store, repos: Repos, repo: RepoId, oids: Iterable[Oid]) -> None:
    """Serves stored bundles to the readers of a repository whose history they are. A fork may have brought them."""
    directories = {repos.bundles, real_path(repos.bundles)}
    places = [(oid, place) for oid, place in store.index.places_of(oids) if place.path.parent in directories]
    store.access.rewrite(places, lambda _, place: with_repo(place.reasons, repo))


def with_repo(reasons: Reasons, repo: RepoId) -> Reasons:
    """Gives a file in our own directories to a repository. That replaces the list of its sender, which may be old."""
    kept = frozenset(each for each in reasons if each.kind in {"repo", "public", "hub"})
    return kept if any(each.name == str(repo) for each in kept) else kept | of_repo(repo)


def close_large_files(store: Store, repo: RepoId, oids: Iterable[Oid]) -> None:
    """Makes the stored objects of a repository that has become private so too, wherever else they lie."""
    public = [oid for oid, keys in store.access.audiences(oids).items() if keys is EVERYONE]
    files, [reason] = store.access.files(public), of_repo(repo)
    places = [(oid, place) for oid, place in store.index.places_of(files) if place.path.name == str(oid)]
    store.access.rewrite(
        places, lambda oid, place: place.reasons - PUBLIC - {reason} | {ranked(reason, files[oid])}
    )


def restrict_bundles(store: Store, repos: Repos, repo: Repo) -> None:
    """Gives a private repository the bundles that an older release recorded as public, unless a public one has them."""
    if repos.access.readers(repo.id):
        named = named_bundles(repos, repo) | applied_bundles(repos.mirror(repo.id))
        places = [(oid, place) for oid, place in store.index.places_of(named) if place.reasons >= PUBLIC]
        files = _sole_files(store, repos, repo.id, {oid for oid, _ in places}, among_public=True)
        own = (each for each in places if each[1].path in files)
        store.access.rewrite(own, lambda _, place: with_repo(place.reasons - PUBLIC, repo.id))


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
    for blob in store.blobs(files.values()):
        store.access.remember(blob.oid, blob.places)
    forget_files(store, files)
    ours = set() if repo.is_external else _history(repos, repo.id)
    for path in (path for path, oid in files.items() if oid in ours):
        path.unlink(missing_ok=True)


def is_made_for(repo: RepoId, path: Path) -> bool:
    """We name the bundles that we make after their repository, and all others after their oid."""
    return path.name.startswith(f"{repo.digest.hex()}-")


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
    made = {path: oid for path, oid in files.items() if is_made_for(repo, path)}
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
