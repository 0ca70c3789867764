"""Publishes an owner's changed refs: stores a bundle of the new objects, and a signed state that names it.

A crash between the steps is harmless, because the next check finds that the refs still differ from the last state.

A new clone or a backup at the shared path stays shared if a branch or tag contains the first commit or a tip of the
last state, or did before `git filter-repo`. So does a history that is rewritten in place. If all branches and tags
are deleted, copies follow, and the node warns. The empty file `.git/megalfs-shared-*` identifies a repository; the
node checks only git directories that it can write.

A damaged ref keeps its last signed value. Until it is repaired, the node stops announcing once it must bundle that
ref again, such as after a forced push. An unreadable reftable stops the announcements at once. A node repairs its
copies' refs itself.
"""

import logging
import time
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.config import PERSONA_FILE
from megalfs.engine.disk.paths import has_bytes
from megalfs.engine.publish.ingest import publish
from megalfs.engine.store.blob_access import exactly
from megalfs.engine.store.reasons import PUBLIC
from megalfs.errors import BusyError, MegalfsError, NotFoundError, PolicyError, StoreError, UsageError
from megalfs.forge.for_lfs import SharedRepos
from megalfs.forge.repos.bundle_access import (
    close_large_files,
    delete_bundles,
    delete_past_bundles,
    is_made_for,
    of_repo,
    with_repo,
    withdraw_bundles,
)
from megalfs.forge.repos.bundles import kinds_of, make_bundle
from megalfs.forge.repos.core.refs import fit_in_state
from megalfs.forge.repos.core.repo_state import BundleRef, RepoState, SignedState
from megalfs.forge.repos.core.sync import succession
from megalfs.forge.repos.push_log import read_pushes
from megalfs.forge.repos.shared import (
    SharedRefs,
    damage_text,
    head_of,
    keep_head,
    keep_mark,
    not_copied,
    place_to_clone,
    refs_under_patches,
    shared_refs,
    snapshot,
)
from megalfs.forge.repos.shared_objects import SharedLfs
from megalfs.forge.repos.table import Repo, Repos
from megalfs.git.gitcmd import run_git
from megalfs.git.lfs.objects import Objects
from megalfs.git.lfs.pointers import referenced
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root

log = logging.getLogger(__name__)

STATE_LIFE_S = 366 * 86400  # an untouched repository is followed for a year
RENEW_S = 30 * 86400
BUNDLES_MAX = 16  # then one full bundle replaces them
SNAPSHOTS_MAX = 5  # attempts, if refs move while the bundle is made


def publish_repository(store: Store, repos: Repos, repo: Repo) -> SignedState | None:
    """Signs a new state if the repository differs from its last state. Otherwise returns None.

    Raises:
        BusyError: its refs keep changing.
        NotFoundError: the user has removed it meanwhile, or another repository is at its path.
        PolicyError: as `check_persona`.
        StoreError: git or the disk failed.
    """
    imported, before = repos.large_files(repo.id), repos.states.newest(repo.id)
    signed = _sign_changes(store, repos, repo)
    try:
        imported |= _pushed_unsigned(store, repos, repo, before[0].state.created if before else 0)
        if imported:
            SharedLfs(store, SharedRepos(repos), Objects(store)).take_back_unsigned(repo, imported)
    except MegalfsError as error:  # the state must still be announced; the next check tries again
        log.warning("%s: %s", repo.name, error)
    return signed


def _pushed_unsigned(store: Store, repos: Repos, repo: Repo, since_s: int) -> set[Oid]:
    """The stored large files of the commits that were pushed since `since_s`, and that the signed refs lack."""
    git_dir, signed = Path(repo.path), set(repos.refs(repo.id).values())
    tips = {push.new for push in read_pushes(store.root, only=repo.id, since_s=since_s)[repo.id]} - signed
    if not tips:
        return set()
    named = referenced(git_dir, [*kinds_of(git_dir, tips), *(f"^{tip}" for tip in signed)])
    return {oid for oid in named if store.find(oid)}


def _sign_changes(store: Store, repos: Repos, repo: Repo) -> SignedState | None:
    known = repos.states.newest(repo.id)
    last = known[0].state if known else None
    git_dir = Path(repo.path)
    now = int(time.time())  # noqa: TID251 - a record's dates are read on other machines
    found = snapshot(git_dir, last.refs if last else None)
    keep_mark(repos, repo)
    for name in found.damaged:
        log.warning("%s: %s", repo.name, damage_text(name, found.refs, git_dir))
    place = place_to_clone(git_dir)
    if place == git_dir or head_of(place) != found.branch:
        keep_head(git_dir, found.branch)
    writers = tuple(repos.access.writers(repo.id))
    listed = repos.access.readers(repo.id)
    readers = tuple(sorted({*listed, *writers})) if listed else ()
    is_sound = last is not None and len(known) == 1 and all(_has_file(store, each) for each in last.bundles)
    if last is not None and is_sound and _is_current(last, repo, found, writers, readers, now):
        if repos.refs(repo.id) != found.refs:
            repos.set_copy(repo.id, git_dir, found.refs)
        return None
    if not fit_in_state(found.refs):
        raise UsageError(not_copied(git_dir))
    seq, previous, conflicts = succession(known)
    found, bundles = _bundle(store, repos, repo, last, found, seq)
    shared, tips = SharedLfs(store, SharedRepos(repos), Objects(store)), sorted(set(found.refs.values()))
    if last is not None:
        shared.take_back(repo, last, tips)
    made = [
        each
        for each in store.index.places_of(bundle.oid for bundle in bundles)
        if is_made_for(repo.id, each[1].path)
    ]
    store.access.rewrite(
        made, lambda _, place: with_repo(place.reasons - PUBLIC, repo.id)
    )  # those of older releases
    if readers and tips and (last is None or not last.readers):
        close_large_files(store, repo.id, referenced(git_dir, tips))
    elif not readers and last is not None and last.readers:
        shared.follow_history(repo)
    state = RepoState(
        name=repo.name,
        description=repo.description,
        root=repo.root,
        creator=repo.creator,
        seq=seq,
        previous=previous,
        conflicts=conflicts,
        created=now,
        expires=now + STATE_LIFE_S,
        branch=found.branch,
        delegates=writers,
        readers=readers,
        refs=found.refs,
        bundles=bundles,
    )
    _stop_if_removed(store, repos, repo, bundles)
    private = store.root.identity.load_or_create_key()
    signed = SignedState.sign(private, state)
    repos.states.put(signed)
    if last is not None and last.refs and not state.refs:
        name = last.branch if last.branch in last.refs else min(last.refs)
        text = "%s has no branches or tags left, so copies delete theirs; %s was at %s"
        log.warning(text, repo.name, name, last.refs[name])
    repos.note_published(state)
    repos.set_copy(repo.id, git_dir, found.refs)
    delete_past_bundles(store, repos, repo.id)
    return signed


def _stop_if_removed(
    store: Store, repos: Repos, repo: Repo, bundles: tuple[BundleRef, ...], unserved: Path | None = None
) -> None:
    """`repo remove` cannot withdraw a bundle that is still being made, so its maker does."""
    if repos.find(repo.id) is not None:
        return
    if unserved is not None:
        unserved.unlink()
    delete_bundles(store, repos, repo.id, (each.oid for each in bundles))
    withdraw_bundles(store, repos, repo)
    raise NotFoundError(f"{repo.name} was removed while its bundle was made")


def check_persona(root: Root, repos: Repos, repo: Repo, refs: dict[str, str] | None = None) -> None:
    """Raises PolicyError if a persona's repository has new commits or tags that would identify its user. Blocks.

    Commits from a signed state, a patch or a push are public already.

    Args:
        refs: the refs to check; by default the shared refs of this moment.
    """
    if repo.is_external or not on_disk.is_file(root.path / PERSONA_FILE):
        return
    from megalfs.forge.personas import Persona

    git_dir = Path(repo.path)
    tips = set((shared_refs(git_dir) if refs is None else refs).values()) - set(repos.refs(repo.id).values())
    if not tips:
        return
    states = [signed.state for each in repos.all() for signed in repos.states.newest(each.id)]
    public = [
        *(oid for state in states for oid in state.refs.values()),
        *(push.new for push in read_pushes(root)[repo.id] if push.new.strip("0")),
        *refs_under_patches(git_dir)[0].values(),
    ]
    try:
        Persona(root.path).check_commits(git_dir, tips, public)
    except PolicyError as error:  # the node's log shows no hints
        raise PolicyError(f"no new state is published: {error.line}") from error


def _is_current(
    last: RepoState,
    repo: Repo,
    found: SharedRefs,
    writers: tuple[NodeKey, ...],
    readers: tuple[NodeKey, ...],
    now: int,
) -> bool:
    same = replace(last, name=repo.name, description=repo.description, branch=found.branch, refs=found.refs)
    keys = (set(writers), set(readers)) == (set(last.delegates), set(last.readers))
    return same == last and keys and now < last.expires - RENEW_S


def _has_file(store: Store, bundle: BundleRef) -> bool:
    """Whether a bundle's file exists. A touched file counts, since the node will hash it again."""
    return any(has_bytes(place.path) for place in store.index.places(bundle.oid))


def _bundle(
    store: Store, repos: Repos, repo: Repo, last: RepoState | None, found: SharedRefs, seq: int
) -> tuple[SharedRefs, tuple[BundleRef, ...]]:
    """Returns the refs and the bundles that a new copy needs for them. Makes a new bundle if necessary."""
    git_dir, signed = Path(repo.path), last.refs if last else None
    for _ in range(SNAPSHOTS_MAX):
        check_persona(store.root, repos, repo, found.refs)
        bundles, basis = _still_shown(store, git_dir, last.bundles if last else (), found)
        names = set(found.refs)
        if found.damaged and last is not None and bundles == last.bundles and len(bundles) < 2 * BUNDLES_MAX:
            names -= set(found.damaged)  # git cannot bundle them, and the last bundles have their commits
        elif len(bundles) >= BUNDLES_MAX or _is_heavy(bundles):
            bundles, basis = (), []
        path = repos.bundle_path(f"{repo.id.digest.hex()}-{seq}")
        try:
            has_new = bool(names) and make_bundle(git_dir, path, sorted(names), basis)
        except StoreError:  # git fails if a ref was deleted meanwhile
            if (after := snapshot(git_dir, signed)) == found:
                raise
            found = after
            continue
        after = snapshot(git_dir, signed)
        keep_mark(repos, repo)  # it may have been replaced meanwhile
        if after == found:
            if has_new:
                _stop_if_removed(store, repos, repo, bundles, path)
                blob = publish(store, path, is_signed=True, why=exactly(of_repo(repo.id)))
                log.info("made the bundle %s of %s: %d bytes", blob.oid, repo.id, blob.size)
                bundles = (*bundles, BundleRef(blob.oid, blob.size))
            return found, bundles
        found = after
    raise BusyError(f"the refs of {repo.name!r} keep changing")


def _still_shown(
    store: Store, git_dir: Path, bundles: tuple[BundleRef, ...], found: SharedRefs
) -> tuple[tuple[BundleRef, ...], list[str]]:
    """The bundles before the first one that holds retracted commits, and their tips."""
    tips: set[str] = set()
    for index, bundle in enumerate(bundles):
        ends, is_shown = set[str](), False
        try:
            with store.open(bundle.oid) as blob:
                listed = run_git(git_dir, "bundle", "list-heads", blob.path).decode()
            ends = {line.split()[0] for line in listed.splitlines()}
            asked = "".join(f"{oid}\n" for oid in [*ends, *(f"^{tip}" for tip in found.refs.values())])
            is_shown = not run_git(git_dir, "rev-list", "--objects", "--stdin", stdin=asked.encode())
        except StoreError, NotFoundError:  # the file is gone, or git has pruned its objects
            pass
        if not is_shown:
            return bundles[:index], sorted(tips)
        tips |= ends
    return bundles, sorted(tips)


def _is_heavy(bundles: tuple[BundleRef, ...]) -> bool:
    """Whether the increments outweigh the full bundle, so that a new copy would fetch most data twice."""
    return len(bundles) > 1 and sum(bundle.size for bundle in bundles[1:]) > bundles[0].size + (1 << 20)
