"""Bundles: a repository's history as files. The first is complete, and each later one is incremental.

Packs are not reproducible, so the owner makes each bundle once. Other nodes keep and seed the bytes that the signed
state names. Applying the bundles sets exactly the refs of the state, or changes nothing. The commits of a patch also
travel as a bundle.

Old histories may have bad time zones, zero-padded modes and missing spaces in author lines. Other errors of `git
fsck` are refused.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.formats.ids import Oid
from megalfs.errors import IntegrityError, StoreError, UsageError
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.repos.bundles_again import has_header, keep_header, read_header
from megalfs.forge.repos.core.refs import ObjectFormat, object_format
from megalfs.forge.repos.core.repo_state import BundleRef, RepoState
from megalfs.git.gitcmd import OLD_HISTORY, Setting, check_git, only_writer, run_git

if TYPE_CHECKING:
    from megalfs.forge.repos.table import Repos

PATCH_BYTES_MAX = 16 << 20  # large files are for git-lfs

ASKED_BYTES = 256 << 20  # added to the size that limits unpacking, when the user requested the sync

_CHECKS = "--strict=" + ",".join(f"{message}=ignore" for message in OLD_HISTORY)
STRICT: tuple[Setting, ...] = (
    ("fetch.fsckObjects", "true"),
    ("fetch.unpackLimit", "1"),
    ("fetch.recurseSubmodules", "false"),
)
_COUNT_AT = 8  # in a pack, the number of objects follows its magic and version
_EMPTY = "Refusing to create empty bundle"


def make_bundle(git_dir: Path, path: Path, refs: Iterable[str], basis: Iterable[str]) -> bool:
    """Writes what `refs` reach and `basis` does not; False when there is nothing.

    Raises:
        StoreError: git failed.
    """
    lines = [*refs, *(f"^{oid}" for oid in basis)]
    try:
        run_git(
            git_dir, "bundle", "create", "--quiet", path, "--stdin", stdin="\n".join(lines).encode() + b"\n"
        )
    except StoreError as error:
        path.unlink(missing_ok=True)
        if _EMPTY in str(error):
            return False
        raise
    with map_os_errors("cannot store a bundle"):
        sync_files([path])  # a signed state or a patch will name it
    return True


def make_version(repos: Repos, work_tree: Path, upstreams: Sequence[str]) -> PatchVersion:
    """Bundles the commits of HEAD that upstream lacks, and stores the bundle for this root's node.

    Args:
        upstreams: candidates for the work tree's upstream ref. The first one that exists is used.

    Raises:
        UsageError: there are no such commits, or they are too large.
    """
    upstream = next((ref for ref in upstreams if commit_of(work_tree, ref)), None)
    if upstream is None:
        raise UsageError("no upstream branch to compare HEAD with", hint="git fetch")
    tip = run_git(work_tree, "rev-parse", "HEAD^{commit}", error=UsageError).decode().strip()
    base = run_git(work_tree, "merge-base", "HEAD", upstream, error=UsageError).decode().strip()
    path = repos.bundle_path(f"patch-{tip}")
    if not make_bundle(work_tree, path, ["HEAD"], [base]):
        raise UsageError(f"HEAD has no commit that {upstream} lacks", hint="git commit first")
    with map_os_errors(f"cannot read {str(path)!r}"):
        if (size := path.stat().st_size) > PATCH_BYTES_MAX:
            path.unlink()
            raise UsageError(
                f"these commits have {size} bytes; the limit is {PATCH_BYTES_MAX}", hint="git-lfs"
            )
        oid = Oid(hashlib.sha256(path.read_bytes()).digest())
        path.rename(repos.bundle_path(str(oid)))
    return PatchVersion(tip, base, BundleRef(oid, size))


def commit_of(git_dir: Path, ref: str) -> str:
    """The commit that a ref leads to; empty when there is none."""
    with suppress(StoreError):
        return run_git(git_dir, "rev-parse", "--verify", "--quiet", f"{ref}^{{commit}}").decode().strip()
    return ""


def has_objects(git_dir: Path, oids: Iterable[str]) -> list[str]:
    """The oids that exist in the repository."""
    return list(kinds_of(git_dir, oids))


def reachable_objects(git_dir: Path, revisions: Iterable[str]) -> list[str]:
    """The names of all objects in the history of some revisions."""
    stdin = "".join(f"{each}\n" for each in revisions).encode()
    listed = run_git(git_dir, "rev-list", "--objects", "--no-object-names", "--stdin", stdin=stdin)
    return listed.decode().split()


def kinds_of(git_dir: Path, oids: Iterable[str]) -> dict[str, str]:
    """Maps each oid that exists in the repository to its type: `commit`, `tree`, `blob` or `tag`."""
    asked = "".join(f"{oid}\n" for oid in oids).encode()
    answer = run_git(git_dir, "cat-file", "--batch-check=%(objectname) %(objecttype)", stdin=asked).decode()
    pairs = (line.split() for line in answer.splitlines())
    return {name: kind for name, kind in pairs if kind != "missing"}


@contextmanager
def scratch_repository(git_dir: Path, commit: str) -> Iterator[Path]:
    """A temporary bare repository that can read the objects of `git_dir`, such as `commit`."""
    with map_os_errors("cannot write a temporary repository"), TemporaryDirectory(prefix="megalfs-") as top:
        desk = Path(top, "desk.git")
        run_git(None, "init", "--quiet", "--bare", f"--object-format={object_format(commit)}", desk)
        (desk / "objects" / "info" / "alternates").write_text(f"{git_dir / 'objects'}\n")
        yield desk


def index_bundle(git_dir: Path, path: Path, *, is_strangers: bool = False) -> None:
    """Imports the objects of a bundle, without checking their form. `is_strangers` is as for `run_git`."""
    with map_os_errors(f"cannot read {str(path)!r}"), path.open("rb") as file:
        file.seek(len(read_header(path)))
        run_git(git_dir, "index-pack", "--stdin", "--fix-thin", stdin=file, is_strangers=is_strangers)


def objects_in(git_dir: Path, path: Path, tip: str) -> set[str]:
    """The objects that a peer's bundle contains. `git_dir` has the bases of its deltas."""
    with scratch_repository(git_dir, tip) as desk, path.open("rb") as file:
        index_bundle(desk, path, is_strangers=True)
        file.seek(len(read_header(path)) + _COUNT_AT)
        count = int.from_bytes(file.read(4), "big")
        listed = run_git(
            desk, "show-index", stdin=on_disk.glob(desk / "objects/pack", "*.idx")[0].read_bytes()
        )
    entries = sorted(map(str.split, listed.decode().splitlines()), key=lambda entry: int(entry[0]))
    return {entry[1] for entry in entries[:count]}  # git has appended the bases


def make_mirror(mirror: Path, names: ObjectFormat) -> None:
    """Creates our bare copy with the owner's object format, unless it exists.

    git does not sync its small files, so a power cut can leave them empty. They are removed, and made again.
    """
    check_git()
    if not on_disk.is_file(mirror / "HEAD") or torn_files(mirror):
        mirror.mkdir(mode=0o700, parents=True, exist_ok=True)
        with only_writer(mirror) as fd:
            for path in torn_files(mirror):
                path.unlink()
            run_git(mirror, "init", "--quiet", "--bare", f"--object-format={names}", ".", holding=fd)


def torn_files(mirror: Path) -> list[Path]:
    """The refs and settings of a copy that are empty, or filled with zeros."""
    refs = (Path(folder, name) for folder, _, names in os.walk(mirror / "refs") for name in names)
    torn = []
    for path in (mirror / "HEAD", mirror / "config", *refs):
        with suppress(OSError):
            torn += [] if path.suffix == ".lock" or path.read_bytes().strip(b"\0") else [path]
    return torn


def apply_bundles(mirror: Path, bundles: Sequence[Path], state: RepoState, *, is_asked: bool = False) -> None:
    """Imports the objects of the bundles, then sets branches and tags to exactly those of the state.

    Args:
        is_asked: whether a local user is waiting for this sync.

    Raises:
        IntegrityError: a bundle is damaged or expands far beyond its size, or the bundles lack objects that
            the state's refs need.
    """
    with only_writer(mirror) as fd:
        _apply(mirror, bundles, state, fd, is_asked=is_asked)


def _apply(mirror: Path, bundles: Sequence[Path], state: RepoState, fd: int, *, is_asked: bool) -> None:
    size, settings = sum(bundle.size for bundle in state.bundles), STRICT
    if is_asked:
        size, settings = size + ASKED_BYTES, (*STRICT, ("pack.threads", "0"))  # as many as there are cores
    for path, bundle in zip(bundles, state.bundles, strict=True):
        header = read_header(path)
        tips = [line.split()[0].decode() for line in header.splitlines() if line[:1] not in b"#@-"]
        if has_header(mirror, bundle.oid) and len(has_objects(mirror, tips)) == len(tips):
            continue  # an earlier state had it too
        # `git fetch` would create a file per ref, and only new versions of it check the objects.
        with map_os_errors(f"cannot read {str(path)!r}"), path.open("rb") as file:
            file.seek(len(header))
            run_git(
                mirror, "index-pack", "--stdin", "--fix-thin", _CHECKS, stdin=file,
                settings=settings, error=IntegrityError, holding=fd, is_strangers=True, size=size,
            )  # fmt: skip
        keep_header(mirror, bundle, header)
    wanted = sorted(set(state.refs.values()))
    missing = set(wanted) - set(has_objects(mirror, wanted))
    if missing:
        raise IntegrityError(f"the bundles of {state.name!r} lack {min(missing)}, which its state names")
    if not wanted:  # a project that has just begun
        _set_refs(mirror, state, fd)
        return
    # Check that every object reachable from the state's refs is present.
    stdin = "".join(f"{oid}\n" for oid in wanted).encode()
    run_git(
        mirror, "rev-list", "--quiet", "--objects", "--stdin", "--not", "--all",
        stdin=stdin, error=IntegrityError, is_strangers=True, size=size,
    )  # fmt: skip
    _set_refs(mirror, state, fd)


def _set_refs(mirror: Path, state: RepoState, fd: int) -> None:
    """Sets the branches and tags of the state, and deletes all others."""
    listed = run_git(mirror, "for-each-ref", "--format=%(refname) %(objectname)").decode().splitlines()
    present = dict(line.split(" ") for line in listed)
    # Patch refs come from other authors, and patches.py manages them.
    past = [name for name in present if name not in state.refs and not name.startswith("refs/patches/")]
    new = [(name, oid) for name, oid in state.refs.items() if present.get(name) != oid]
    # Delete separately, because one transaction cannot replace `topic` with `topic/a`.
    _update_refs(mirror, [f"delete {name}\n" for name in past], fd)
    _update_refs(mirror, [f"update {name} {oid}\n" for name, oid in new], fd)
    run_git(mirror, "symbolic-ref", "HEAD", state.branch, holding=fd)


def _update_refs(mirror: Path, commands: Sequence[str], fd: int) -> None:
    if commands:
        stdin = "".join(commands).encode()
        run_git(mirror, "update-ref", "--stdin", stdin=stdin, error=IntegrityError, holding=fd)
