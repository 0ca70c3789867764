"""Stores each patch as a ref, so that stock git can fetch and merge it."""

from contextlib import nullcontext
from pathlib import Path

from megalfs import on_disk
from megalfs.errors import IntegrityError, StoreError, TemporaryError
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.repos.bundles import (
    STRICT,
    commit_of,
    has_objects,
    kinds_of,
    objects_in,
    reachable_objects,
    scratch_repository,
)
from megalfs.forge.repos.shared import refs_under_patches, shown_tips
from megalfs.forge.repos.table import Repo
from megalfs.git.gitcmd import only_writer, run_git

_INCOMING = "refs/megalfs/patch"


def patch_refs(row: Repo) -> dict[str, str]:
    """Maps the patch refs in our copy to their commits."""
    return refs_under_patches(Path(row.path))[0] if row.path else {}


def take_patch(row: Repo, bundle: Path, version: PatchVersion, ref: str) -> None:
    """Imports the commits of a bundle, and sets `ref` to their tip.

    Raises:
        TemporaryError: their base commit has not arrived yet or is not shared, or the bundle was deleted.
        IntegrityError: they are damaged, or their tip is not the one that the author signed.
    """
    git_dir = Path(row.path)
    if not has_objects(git_dir, [version.base]):
        raise TemporaryError(f"it is based on {version.base}, which is not here")
    if not on_disk.exists(bundle):
        raise TemporaryError("its bundle is no longer here")
    with only_writer(git_dir) if row.is_external else nullcontext() as fd:
        run_git(
            git_dir, "fetch", "--quiet", "--no-tags", "--no-write-fetch-head", "--no-auto-gc", bundle,
            f"+HEAD:{_INCOMING}", settings=STRICT, error=IntegrityError, holding=fd, is_strangers=True,
        )  # fmt: skip
        tip = commit_of(git_dir, _INCOMING)
        is_taken = tip == version.tip and not _reaches_hidden(git_dir, bundle, tip)
        commands = f"delete {_INCOMING}\n" + (f"update {ref} {tip}\n" if is_taken else "")
        run_git(git_dir, "update-ref", "--stdin", stdin=commands.encode(), holding=fd)
    if tip != version.tip:
        raise IntegrityError(f"its bundle ends at {tip} instead of {version.tip}")
    if not is_taken:
        raise TemporaryError("it is based on commits or files that no branch or tag has")


def _reaches_hidden(git_dir: Path, bundle: Path, tip: str) -> bool:
    """Whether a patch needs objects that are neither shared nor in its bundle, such as a retracted commit."""
    shown = shown_tips(git_dir)
    new = set(reachable_objects(git_dir, [tip, *(f"^{each}" for each in shown)]))
    if not new or not (unsent := new - objects_in(git_dir, bundle, tip)):
        return False
    # `^` excludes all shared commits, but not the files of old ones.
    has_commit = "commit" in kinds_of(git_dir, unsent).values()
    return has_commit or not unsent.issubset(reachable_objects(git_dir, shown))


def has_changes(git_dir: Path, head: str, tip: str) -> bool:
    """Whether a branch contains the changes of a patch: merged, rebased, cherry-picked or squashed."""
    try:
        base = run_git(git_dir, "merge-base", head, tip).decode().strip()
        if base in {head, tip}:
            return base == tip
        trees = run_git(git_dir, "rev-parse", *(f"{each}^{{tree}}" for each in (base, tip, head)))
        base_tree, tip_tree, head_tree = trees.decode().split()
        if base_tree == tip_tree:  # to git, all empty commits are the same change
            return False
        if _is_picked(git_dir, head, tip):
            return True
        with scratch_repository(git_dir, head) as desk:
            author = (("user.name", "megalfs"), ("user.email", "megalfs@invalid"))
            squashed = run_git(desk, "commit-tree", "-p", base, "-m", "all", tip_tree, settings=author)
            if _is_picked(desk, head, squashed.decode().strip()):
                return True
            # `git cherry` also compares the lines around a change, which the branch may have edited.
            merged = run_git(desk, "merge-tree", "--write-tree", head, tip, is_strangers=True)
            return merged.decode().strip() == head_tree
    except StoreError:  # they are unrelated, conflict or are too large, or git is older than 2.38
        return False


def _is_picked(git_dir: Path, head: str, tip: str) -> bool:
    """Whether each commit of a patch has an equivalent in a branch."""
    compared = run_git(git_dir, "cherry", head, tip, is_strangers=True).splitlines()
    return bool(compared) and all(line.startswith(b"-") for line in compared)
