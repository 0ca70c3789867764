"""Shares local repositories, and reads their current refs."""

import errno
import os
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.mounts import hangs, using, watched
from megalfs.engine.disk.os_errors import map_os_errors, mapped_error
from megalfs.engine.disk.paths import has_bytes
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.store.access import OF_CLUSTER, AccessRules
from megalfs.engine.store.membership import repository_mark
from megalfs.errors import BusyError, NotAuthorisedError, NotFoundError, StoreError, UsageError
from megalfs.forge.repos.core.refs import REFS_MAX, SHA1_BYTES, check_ref, fit_in_state, parse_commit
from megalfs.forge.repos.core.repo_state import check_description
from megalfs.forge.repos.core.repoid import RepoId, parse_repo_name
from megalfs.forge.repos.table import Repo, Repos
from megalfs.git.gitcmd import check_git, run_git
from megalfs.on_disk import ABSENT
from megalfs.syntax.node_key import NodeKey

DEFAULT_BRANCH = "refs/heads/main"
ROOT_KEY = "megalfs.root"
_SHARED_HEAD = "megalfs"  # in the .git of a work tree
_TIPS_COMPARED_MAX = 1000  # they must fit a command line
PATCHES = "refs/patches/"
_PATCH = rb"refs/patches/[0-9a-f]{7,64}"  # StGit and guilt keep private work in refs/patches/BRANCH/NAME
_SHOWN = re.compile(rb"HEAD|refs/(heads|tags)/.*|" + _PATCH)  # as `serving_settings` of server.py


class SharedRefs(Struct, frozen=True):
    """What a repository shares: branches and tags that other nodes accept, and which branch HEAD is on."""

    refs: dict[str, str]
    branch: str
    damaged: tuple[str, ...] = ()  # refs that keep their signed value


def add_repository(
    repos: Repos,
    own: NodeKey,
    path: Path,
    *,
    description: str = "",
    name: str | None = None,
    writers: Sequence[NodeKey] = (),
    readers: Sequence[NodeKey] | None = None,
    readers_if_new: Sequence[NodeKey] | None = None,
    allow_keys: frozenset[NodeKey] = frozenset(),
) -> Repo:
    """Shares the repository at `path`. Adding it again changes its description and name, but not its id.

    Args:
        readers: makes it private to these keys, its earlier readers and its writers. An empty list makes it public.
        readers_if_new: like `readers`, but used only if the repository is not shared yet.
        allow_keys: the readers if none are named. Without a list, these keys would serve the repository publicly.

    Raises:
        NotFoundError: the directory does not exist, or git is missing or too old. With `readers_if_new`, also if
            another repository has replaced a shared one.
        UsageError: the repository is incomplete or has no commit, or the name or description is invalid.
        BusyError: another repository here has that name, or that id.
    """
    check_git()
    check_description(description)
    git_dir = git_dir_of(path)
    known = repos.at(git_dir)
    if known and readers_if_new is not None:  # an unrelated repository must not inherit the readers
        check_present(known, repos)
    root = known.root if known else _root_of(git_dir)
    repo_id = RepoId.of(root, own)
    same = repos.find(repo_id)
    if (
        same is not None
        and not same.is_external
        and not same.is_at(git_dir)
        and on_disk.exists(Path(same.path))
    ):
        raise BusyError(
            f"{repo_id} is shared already, from {same.path!r}: both begin with the commit {root}",
            hint="share one of the two, or megalfs repo remove it first",
        )
    repo = Repo(
        id=repo_id,
        name=parse_repo_name(name if name is not None else known.name if known else _name_of(git_dir)),
        creator=own,
        description=description or (known.description if known else ""),
        path=str(git_dir),
        root=root,
        size=known.size if known else 0,
        latest_commit_at=known.latest_commit_at if known else _latest_commit_at(git_dir),
        bundle=known.bundle if known else "",
    )
    if same is None and readers is None:
        readers = readers_if_new
    _set_readers(repos.access, repo, readers, allow_keys)  # before any peer can request the repository
    repos.membership.release([repository_mark(repo.id)])
    if place_to_clone(git_dir) == git_dir:
        keep_head(git_dir, snapshot(git_dir).branch)
    repos.add(repo)
    _set_mark(repo)
    repos.set_gone(repo.id, is_gone=False)
    if writers:
        repos.access.set_writers(repo.id, [*repos.access.writers(repo.id), *writers])
    return repo


def _set_readers(
    access: AccessRules, repo: Repo, readers: Sequence[NodeKey] | None, allow_keys: frozenset[NodeKey]
) -> None:
    listed = access.readers(repo.id)
    if readers:
        access.set_readers(repo.id, {repo.creator, *listed, *readers})
    elif readers is not None:
        access.open_to_all(repo.id)
        access.set_readers(repo.id, ())
    elif not listed:
        access.close_unlisted(repo.id, repo.creator, allow_keys)
    elif allow_keys and OF_CLUSTER not in listed:
        access.set_readers(repo.id, {*listed, *allow_keys})


def find_repository(repos: Repos, text: str) -> Repo:
    """Finds a repository by its id or its unique name.

    Raises:
        NotFoundError: there is none, or there are several.
    """
    found = [repo for repo in repos.all() if text in {str(repo.id), repo.name}]
    own = [repo for repo in found if not repo.is_external]
    if len(own or found) != 1:
        many = "several repositories are" if found else "no repository is"
        raise NotFoundError(f"{many} named {text[:100]!r} here", hint="megalfs repo list shows them")
    return (own or found)[0]


def snapshot(git_dir: Path, signed: Mapping[str, str] | None = None) -> SharedRefs:
    """The shared refs of a repository now.

    Args:
        signed: the refs of the last state. git omits a ref whose file is damaged or unreadable, or lists its older
            packed value. Copies would then lose commits, so such a ref keeps its signed value.

    Raises:
        StoreError: git fails, or has lost signed refs in a damaged reftable.
    """
    refs, damaged = shared_refs(git_dir), []
    signed = signed or {}
    if signed.keys() - refs.keys() and _lost_reftable(git_dir):
        raise StoreError("git cannot read the reftable; copies keep the last signed branches and tags")
    new = {name.lower() for name in refs.keys() - signed.keys()}  # a file system may ignore case
    for name, before in signed.items():
        may_be_missed = refs.get(name) != before and name.lower() not in new
        if may_be_missed and ((now := _loose_ref(git_dir / name)) is not None or _lost_packed_refs(git_dir)):
            refs[name] = now or before
            damaged += [] if now else [name]
    return SharedRefs(refs, _branch(git_dir, refs), tuple(damaged))


def damage_text(name: str, signed: Mapping[str, str], git_dir: Path | None = None) -> str:
    """Tells the owner of a damaged ref, and of the value that restores it."""
    kept = f"copies keep its last value, {signed[name]}"
    if git_dir is not None and _lost_packed_refs(git_dir):
        return f"packed-refs is empty, and {name} is gone; {kept}. If you deleted that ref, delete packed-refs too"
    return f"the file of {name} is damaged or unreadable; {kept}"


def _lost_packed_refs(git_dir: Path) -> bool:
    """Whether `packed-refs` is empty, as after a power cut. git itself always writes a header."""
    with map_os_errors("cannot read packed-refs"), suppress(FileNotFoundError):
        return (git_dir / "packed-refs").stat().st_size == 0
    return False


def _lost_reftable(git_dir: Path) -> bool:
    """Whether a reftable lacks even HEAD. git then lists no refs, and reports no error."""
    if not os.path.isfile(git_dir / "refs" / "heads"):  # noqa: PTH113 - raises no errors
        return False
    for words in (("symbolic-ref",), ("rev-parse", "--verify")):
        with suppress(StoreError):
            run_git(git_dir, *words, "HEAD")
            return False
    return True


def _loose_ref(path: Path) -> str | None:
    """The object in a ref's own file. Empty if that is damaged or closed to this user; None if absent or symbolic.

    Raises:
        StoreError: the disk fails.
    """
    try:
        text = _text_of(path)
        return None if text is None or text.startswith("ref:") else parse_commit(text.strip().lower())
    except NotAuthorisedError, UsageError:
        return ""


def _text_of(path: Path) -> str | None:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError as error:
        if error.errno in ABSENT | {errno.EISDIR, errno.ENAMETOOLONG}:
            return None
        raise mapped_error(error, f"cannot read the ref {path.name!r}") from error


def shared_refs(git_dir: Path) -> dict[str, str]:
    """Branches and tags with the objects they name, without those that other nodes refuse."""
    return _refs_of(git_dir)[0]


def not_copied(git_dir: Path) -> str:
    """A message for the owner about refs that other nodes cannot copy; empty if they can copy all."""
    refs, refused = _refs_of(git_dir)
    if not fit_in_state(refs):
        return (
            f"{len(refs)} branches and tags exceed the limit for a copy ({REFS_MAX}, with short names);"
            " others can clone it while this node runs"
        )
    if refused:
        count = "a branch or tag whose name" if len(refused) == 1 else f"{len(refused)} refs whose names"
        return f"copies omit {count} other nodes refuse: {refused[0][:100]!r}"
    return ""


def _refs_of(git_dir: Path) -> tuple[dict[str, str], list[str]]:
    """Branches and tags with the objects they name, and the names that other nodes refuse."""
    listed = run_git(git_dir, "for-each-ref", "--format=%(objectname) %(refname)", "refs/heads", "refs/tags")
    refs: dict[str, str] = {}
    refused: list[str] = []
    for line in listed.split(b"\n")[:-1]:
        oid, _, name = line.decode(errors="surrogateescape").partition(" ")
        try:
            refs[check_ref(name)] = oid
        except UsageError:
            refused.append(name)
    return refs, refused


def shown_tips(git_dir: Path) -> list[str]:
    """The objects that git advertises to clients: the tips of branches, tags, patches and the shared HEAD."""
    listed = b""
    with suppress(StoreError):  # there is no ref yet
        listed = run_git(place_to_clone(git_dir), "show-ref", "--head", "--dereference")
    lines = (line.partition(b" ") for line in listed.splitlines())
    return sorted({oid.decode() for oid, _, ref in lines if _SHOWN.fullmatch(ref)})


def refs_under_patches(git_dir: Path) -> tuple[dict[str, str], list[str]]:
    """The refs of patches with their commits, and the names of other programs' refs beside them."""
    listed = run_git(git_dir, "for-each-ref", "--format=%(refname) %(objectname)", PATCHES)
    pairs = [line.partition(b" ")[::2] for line in listed.splitlines()]
    ours = {ref.decode(): oid.decode() for ref, oid in pairs if re.fullmatch(_PATCH, ref)}
    return ours, [name for ref, _ in pairs if (name := os.fsdecode(ref)) not in ours]


def refs_stamp(git_dir: Path) -> tuple[tuple[str, int | str], ...]:
    """A value that changes whenever a shared ref does.

    A node may check a thousand repositories every minute. Two git processes for each would take a fifth of a core. If
    refs are stored as files, git replaces the files, so the modification times of their directories show a change.
    Other ref formats are read through git.
    """
    found: list[tuple[str, int | str]] = []
    if not on_disk.is_dir(git_dir / "refs" / "heads"):
        now = snapshot(git_dir)
        return (("", now.branch), *now.refs.items())
    waiting = [
        place_to_clone(git_dir) / "HEAD",
        git_dir / "packed-refs",
        git_dir / "refs" / "heads",
        git_dir / "refs" / "tags",
    ]
    while waiting:
        path = waiting.pop()
        try:
            found.append((str(path), path.stat().st_mtime_ns))
            if on_disk.is_dir(path):
                waiting += path.iterdir()
        except OSError:
            found.append((str(path), 0))
    return tuple(sorted(found))


def check_present(repo: Repo, repos: Repos | None = None) -> None:
    """Raises a MegalfsError if a repository is gone or its disk fails. Peers may see the text. Blocks.

    Args:
        repos: also refuse an unrelated repository at the path.
    """

    def check() -> None:
        with using(repo.path, name=repo.name):
            if not on_disk.exists(Path(repo.path, "HEAD")):
                raise NotFoundError(f"the repository {repo.name!r} is no longer at its path")
            if repos is not None and not (repo.is_external or on_disk.exists(_mark(repo))):
                _check_related(repo, repos)

    watched(check)


def keep_mark(repos: Repos, repo: Repo) -> None:
    """Marks a new clone at the path of our repository. Raises NotFoundError if the repository there is unrelated."""
    if not on_disk.exists(_mark(repo)):
        _check_related(repo, repos)
        _set_mark(repo)


def remove_mark(repo: Repo) -> None:
    """Removes the mark of a repository that is no longer shared, unless its disk fails or hangs."""
    if not (repo.is_external or hangs(repo.path)):
        with suppress(OSError):
            _mark(repo).unlink()


def _mark(repo: Repo) -> Path:
    """An empty file that tells a rewritten history from another repository. Their commits look equally unrelated."""
    return Path(repo.path, f"megalfs-shared-{repo.root}")


def _set_mark(repo: Repo) -> None:
    with suppress(OSError):  # the history still identifies it
        _mark(repo).touch()


def _check_related(repo: Repo, repos: Repos) -> None:
    """Raises NotFoundError unless a repository without a mark continues the shared history."""
    git_dir = Path(repo.path)
    if not os.access(git_dir, os.W_OK):  # it can have no mark, so a rewritten history would stay refused
        return
    with suppress(StoreError):
        if run_git(git_dir, "config", "--local", "--get", ROOT_KEY).strip() == repo.root.encode():
            return
    known = [repo.root, *repos.refs(repo.id).values()]
    with suppress(OSError):  # git filter-repo asks for a new clone, and may change every commit
        if set((git_dir / "filter-repo" / "commit-map").read_text("latin-1").split()).intersection(known):
            return
    asked = "".join(f"{oid}^{{commit}}\n" for oid in known[:_TIPS_COMPARED_MAX]).encode()
    found = run_git(git_dir, "cat-file", "--batch-check=%(objectname)", stdin=asked).decode().splitlines()
    words = [f"--contains={oid}" for oid in found if " " not in oid]
    if not (words and run_git(git_dir, "for-each-ref", "--count=1", *words, "refs/heads", "refs/tags")):
        raise NotFoundError(
            f"the repository {repo.name!r} is no longer at its path: one without its history has replaced it;"
            " its owner can restore it, or share the new one with megalfs repo add"
        )


def has_updates(repos: Repos, repo: Repo) -> bool:
    """Whether our own repository has unannounced commits, or a clone of an external one is behind its state.

    Raises:
        MegalfsError: our own repository cannot be read.
    """
    if not repo.is_external:
        check_present(repo, repos)
        signed = repos.refs(repo.id)
        if shared_refs(Path(repo.path)) == signed:
            return False
        if damaged := snapshot(Path(repo.path), signed).damaged:
            raise StoreError(damage_text(damaged[0], signed, Path(repo.path)))
        return True
    states = repos.states.newest(repo.id)
    return bool(states) and any(clone.seq < states[0].state.seq for clone in repos.clones(repo.id))


def place_to_clone(git_dir: Path) -> Path:
    """The git directory to serve. It has its own HEAD, since a work tree's HEAD follows the owner's checkouts."""
    place = git_dir / _SHARED_HEAD
    with map_os_errors("cannot read the shared HEAD"):
        return place if has_bytes(place / "HEAD") and has_bytes(place / "commondir") else git_dir


def keep_head(git_dir: Path, branch: str) -> None:
    """Makes clones start on `branch`, whatever is checked out, with a separate HEAD as in a linked work tree.

    A bare repository does not need this, because only its owner's explicit command moves its HEAD.
    """
    place = git_dir / _SHARED_HEAD
    if run_git(git_dir, "rev-parse", "--is-bare-repository") != b"false\n":
        return
    with suppress(OSError, StoreError):  # a read-only repository needs no second HEAD: its own cannot move
        (place / "reftable").mkdir(parents=True, exist_ok=True)  # git does not make it
        write_atomic(place / "commondir", b"..\n", mode=0o644)
        write_atomic(place / "HEAD", f"ref: {branch}\n".encode(), mode=0o644)
        run_git(place, "symbolic-ref", "HEAD", branch)  # with reftable HEAD is not in that file
        sync_files([place / "commondir", place / "HEAD"])


def _branch(git_dir: Path, refs: Iterable[str]) -> str:
    """The default branch for clones. If it was renamed or deleted, the checked-out branch is used."""
    names = sorted(name for name in refs if name.startswith("refs/heads/"))
    heads = [head_of(place) for place in dict.fromkeys([place_to_clone(git_dir), git_dir])]
    return next((head for head in heads if head in names), names[0] if names else heads[0])


def head_of(git_dir: Path) -> str:
    """The branch that HEAD is on."""
    with suppress(StoreError, UnicodeDecodeError):  # HEAD is detached, or on a branch that is not shared
        return run_git(git_dir, "symbolic-ref", "HEAD").decode().removesuffix("\n")
    with suppress(UsageError):  # git also fails if the branch is damaged
        return check_ref((_text_of(git_dir / "HEAD") or "").removeprefix("ref: ").removesuffix("\n"))
    return DEFAULT_BRANCH


def git_dir_of(path: Path) -> Path:
    """The git directory that sharing a path means. Raises NotFoundError or UsageError."""
    if not on_disk.is_dir(path):
        raise NotFoundError(f"no such directory: {str(path)!r}")
    found = run_git(
        path.resolve(), "rev-parse", "--path-format=absolute", "--git-common-dir", error=UsageError
    )
    try:
        return Path(found.decode().rstrip("\n")).resolve()
    except UnicodeDecodeError:
        raise UsageError(f"the name {str(path.resolve())!r} is not UTF-8", hint="rename it") from None


def _root_of(git_dir: Path) -> str:
    """The root for a repository's id: its first commit, or a random value if it was shared while empty.

    A project may begin as an empty bare repository that people push to. The random value is stored in its git config,
    so the id stays the same if the owner loses the table of repositories.
    """
    with suppress(StoreError):
        return parse_commit(run_git(git_dir, "config", "--local", "--get", ROOT_KEY).decode().strip())
    facts = run_git(git_dir, "rev-parse", "--is-bare-repository", "--show-object-format").decode().split()
    if facts[0] != "true" or run_git(git_dir, "for-each-ref", "--count=1"):
        return root_commit(git_dir)
    root = secrets.token_hex(32 if facts[1] == "sha256" else SHA1_BYTES)
    run_git(git_dir, "config", "--local", ROOT_KEY, root)
    return root


def root_commit(git_dir: Path) -> str:
    """The first commit in the history of HEAD, following first parents.

    Raises:
        UsageError: there is no commit, or the history is incomplete.
    """
    _check_complete(git_dir)
    try:
        roots = run_git(
            git_dir, "rev-list", "--first-parent", "--max-parents=0", "HEAD", error=UsageError
        ).split()
    except UsageError as error:
        if branches := sorted(shared_refs(git_dir)):
            raise UsageError(
                f"the HEAD of {str(git_dir)!r} is on a branch without commits",
                hint=f"git symbolic-ref HEAD {branches[0]}",
            ) from error
        raise UsageError(f"{str(git_dir)!r} has no commit yet", hint="git commit first") from error
    return roots[-1].decode()


def _check_complete(git_dir: Path) -> None:
    """Raises UsageError for a shallow clone, or a partial clone that lacks objects."""
    if run_git(git_dir, "rev-parse", "--is-shallow-repository") != b"false\n":
        raise UsageError(
            f"{str(git_dir)!r} is a shallow clone: its history is incomplete", hint="git fetch --unshallow"
        )
    try:
        run_git(git_dir, "config", "--get-regexp", r"^remote\..*\.promisor$")
    except StoreError:  # there is no promisor remote
        return
    listed = run_git(git_dir, "rev-list", "--objects", "--all", "--missing=print", "--no-object-names")
    if b"?" in listed:
        raise UsageError(
            f"{str(git_dir)!r} is a partial clone: some of its files are missing",
            hint="git clone without --filter",
        )


def _name_of(git_dir: Path) -> str:
    directory = git_dir.parent if git_dir.name == ".git" else git_dir
    return directory.name.removesuffix(".git")


def _latest_commit_at(git_dir: Path) -> int:
    return int(run_git(git_dir, "log", "--all", "-1", "--no-show-signature", "--format=%ct").strip() or b"0")
