"""Stores each patch as a ref, so that stock git can fetch and merge it."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.errors import IntegrityError, StoreError, TemporaryError
from megalfs.git.gitcmd import only_writer, run_git
from megalfs.git.repos.bundles import STRICT, commit_of, has_objects
from megalfs.git.repos.shared import refs_under_patches

if TYPE_CHECKING:
    from megalfs.core.repos.versions import PatchVersion
    from megalfs.store.repos import Repo

_INCOMING = "refs/megalfs/patch"


def patch_refs(row: Repo) -> dict[str, str]:
    """Maps the patch refs in our copy to their commits."""
    return refs_under_patches(Path(row.path))[0] if row.path else {}


def take_patch(row: Repo, bundle: Path, version: PatchVersion, ref: str) -> None:
    """Imports the commits of a bundle, and sets `ref` to their tip.

    Raises:
        TemporaryError: their base commit has not arrived yet.
        IntegrityError: they are damaged, or their tip is not the one that the author signed.
    """
    git_dir = Path(row.path)
    if not has_objects(git_dir, [version.base]):
        raise TemporaryError(f"it is based on {version.base}, which is not here")
    with only_writer(git_dir) if row.is_external else nullcontext() as fd:
        run_git(
            git_dir, "fetch", "--quiet", "--no-tags", "--no-write-fetch-head", "--no-auto-gc", bundle,
            f"+HEAD:{_INCOMING}", settings=STRICT, error=IntegrityError, holding=fd, is_strangers=True,
        )  # fmt: skip
        tip = commit_of(git_dir, _INCOMING)
        commands = f"delete {_INCOMING}\n" + (f"update {ref} {tip}\n" if tip == version.tip else "")
        run_git(git_dir, "update-ref", "--stdin", stdin=commands.encode(), holding=fd)
    if tip != version.tip:
        raise IntegrityError(f"its bundle ends at {tip} instead of {version.tip}")


def has_changes(git_dir: Path, head: str, tip: str) -> bool:
    """Whether a branch contains the changes of a patch, even under other commit ids."""
    try:
        compared = run_git(git_dir, "cherry", head, tip, is_strangers=True).decode().splitlines()
    except StoreError:  # they are too large to compare
        return False
    return all(line.startswith("-") for line in compared) if compared else _is_in(git_dir, head, tip)


def _is_in(git_dir: Path, head: str, tip: str) -> bool:
    return run_git(git_dir, "merge-base", head, tip).decode().strip() == tip
