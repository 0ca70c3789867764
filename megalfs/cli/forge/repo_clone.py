"""`megalfs repo clone|pull|sync|object`: takes history from other nodes."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.forge.repo_common import (
    ask_sync,
    bind_persona,
    named_repo,
    open_repos,
    readers_line,
)
from megalfs.errors import (
    MegalfsError,
    NotFoundError,
    PolicyError,
    TemporaryError,
    UsageError,
)

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Ui
    from megalfs.forge.repos.core.repoid import RepoId
    from megalfs.forge.repos.table import Repo, Repos


def clone(context: Context) -> int:
    """`repo clone`."""
    from megalfs.forge.repos.clones import clone_repository
    from megalfs.git.gitcmd import set_socks_proxy

    with open_repos(context, create=False) as repos:
        repo = named_repo(context, repos)
        output: Path = context.args.directory or context.args.output or Path(repo.name)
        if on_disk.exists(output):
            raise UsageError(f"{str(output)!r} exists", hint="name another directory after the repository")
        _fetch_newest(context, repos, repo.id, lfs=context.args.lfs)
        seq = clone_repository(repos, repo.id, output.absolute())
    if context.args.persona:
        bind_persona(context, output.absolute() / ".git")
    else:
        set_socks_proxy(output.absolute() / ".git")
    if context.ui.is_json:
        context.ui.record({"repo": str(repo.id), "path": str(output.absolute()), "seq": seq})
    else:
        context.ui.result(str(output))
        context.ui.note(f"cloned {repo.name} at state {seq}")
        if count := _count_pointers(output):
            context.ui.note(
                f"{count} large {'file is' if count == 1 else 'files are'} still missing: megalfs pull {output}"
            )
    return 0


def _count_pointers(output: Path) -> int:
    """Counts the pointer files in a clone that was made without git-lfs."""
    from megalfs.engine.pull.patterns import Filter
    from megalfs.lfs.worktree.worktree import WorkTree

    tree = WorkTree.find(output)
    return sum(1 for _ in tree.pointers(tree.top, Filter())) if tree is not None else 0


def pull(context: Context) -> int:
    """`repo pull`."""
    from megalfs.forge.repos.clones import pull_clone

    with open_repos(context, create=False) as repos:
        repo = named_repo(context, repos)
        _fetch_newest(context, repos, repo.id)
        clones = repos.clones(repo.id)
        if not clones:
            raise NotFoundError(f"no clone of {repo.name!r} was made here", hint="megalfs repo clone")
        failures = _Failures(context.ui)
        for clone in clones:
            try:
                summary = pull_clone(repos, clone)
            except MegalfsError as error:
                failures.add(clone.path, error)
                continue
            if context.ui.is_json:
                context.ui.record({"repo": str(repo.id), "path": clone.path, "summary": summary})
            else:
                context.ui.result(f"{clone.path}: {summary}")
    failures.finish()
    return 0


def sync(context: Context) -> int:
    """`repo sync`."""
    with open_repos(context, create=False) as repos:
        wanted = [named_repo(context, repos)] if context.args.repo else [
            repo for repo in repos.all() if not repo.is_external or repo.is_followed
        ]  # fmt: skip
        if context.args.reader:
            _open_copy(context, repos, wanted)
    failures = _Failures(context.ui)
    for repo in wanted:
        try:
            answer = ask_sync(context, repo.id, lfs=context.args.lfs)
        except MegalfsError as error:
            failures.add(repo.name, error)
            continue
        if context.ui.is_json:
            kept: dict[str, object] = {
                name: answer[name] for name in ("seq", "large_files", "large_bytes") if name in answer
            }
            context.ui.record({"repo": str(repo.id), "name": repo.name, **kept})
        else:
            context.ui.result(f"{repo.name}: state {answer['seq']}{_kept(answer)}")
    failures.finish()
    return 0


def _open_copy(context: Context, repos: Repos, wanted: Sequence[Repo]) -> None:
    if not context.args.repo:
        raise UsageError("--reader needs a REPO")
    [repo] = wanted
    if not repo.is_external:
        raise UsageError(f"{repo.name} is not a copy", hint="type in it: megalfs repo add --reader all")
    if repos.access.readers(repo.id):
        raise PolicyError(f"{repo.name} is private, and only its owner can open it: {repo.creator}")
    repos.access.open_to_all(repo.id)
    context.ui.note(readers_line(context, repos, repo))


def _kept(answer: dict[str, object]) -> str:
    from megalfs.cli.ui import size_text

    match answer:
        case {"large_files": int(count), "large_bytes": int(size)}:
            return f", {count} large {'file' if count == 1 else 'files'} kept, {size_text(size)}"
        case _:
            return ""


class _Failures:
    """Collects the failures of several operations. Each is reported once; the last sets the exit code."""

    def __init__(self, ui: Ui) -> None:
        self._ui = ui
        self._last: MegalfsError | None = None

    def add(self, name: str, error: MegalfsError) -> None:
        """Records a failure, and prints the previous one."""
        if self._last is not None:
            self._ui.warn(str(self._last))
        self._last = type(error)(f"{name}: {error}", hint=error.hint)

    def finish(self) -> None:
        """Raises the last failure, if any."""
        if self._last is not None:
            raise self._last


def _fetch_newest(context: Context, repos: Repos, repo: RepoId, *, lfs: bool = False) -> None:
    """Fetches the newest state through the node. Falls back to the local copy if no peer is reachable."""
    try:
        ask_sync(context, repo, lfs=lfs)
    except (TemporaryError, NotFoundError) as error:
        row = repos.find(repo)
        if row is None or not row.path:
            raise
        context.ui.note(f"{error}; using the local copy")


def fetch(context: Context) -> int:
    """`repo object`."""
    import sys

    from megalfs.engine.net.event_loop import run_loop
    from megalfs.forge.repos.objects import fetch_object

    with open_repos(context, create=True) as repos:
        content = run_loop(
            fetch_object(
                context.root(create=True), repos, context.args.url, context.settings().cluster_secret
            )
        )
    if context.args.output is not None:
        context.args.output.write_bytes(content)
    else:
        sys.stdout.buffer.write(content)
    return 0
