"""Work trees made from our copy of a repository, and brought up to date from it."""

from pathlib import Path

from megalfs import on_disk
from megalfs.errors import BusyError, NotFoundError, PolicyError, UsageError
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.table import Clone, Repos
from megalfs.git.gitcmd import run_git


def clone_repository(repos: Repos, repo: RepoId, output: Path) -> int:
    """Clones our copy to `output`, with the peer's URL as `origin`; returns the number of the state.

    Raises:
        NotFoundError: there is no copy of the repository here.
    """
    row, states = repos.find(repo), repos.states.newest(repo)
    if row is None or not row.path or not states:
        raise NotFoundError(f"there is no copy of {repo} here yet", hint="megalfs repo sync")
    output.parent.mkdir(parents=True, exist_ok=True)
    run_git(None, "clone", "--quiet", "--no-hardlinks", "--", row.path, output, error=UsageError)
    url = f"p2p://{row.creator.peer_id}/{row.name}.git"
    run_git(output, "remote", "set-url", "origin", url)
    repos.put_clone(Clone(str(output), repo, states[0].state.seq))
    return states[0].state.seq


def pull_clone(repos: Repos, clone: Clone) -> str:
    """Fetches from our copy and moves the current branch forward, whatever it is called.

    Raises:
        NotFoundError: the clone is gone.
        PolicyError: the branch has commits of its own, or was rewritten by the owner.
        BusyError: local changes are in the way; they are left as they are.
    """
    path = Path(clone.path)
    row, states = repos.find(clone.repo), repos.states.newest(clone.repo)
    if not on_disk.exists(path / ".git"):
        raise NotFoundError(f"the clone {clone.path!r} is gone")
    if row is None or not row.path or not states:
        raise NotFoundError(f"there is no copy of {clone.repo} here yet")
    run_git(
        path, "fetch", "--quiet", "--prune", "--no-write-fetch-head", row.path,
        "+refs/heads/*:refs/remotes/origin/*", "+refs/tags/*:refs/tags/*",
    )  # fmt: skip
    branch = run_git(path, "rev-parse", "--abbrev-ref", "HEAD").decode().strip()
    upstream = f"refs/remotes/origin/{branch}"
    summary = "fetched; none of the owner's branches is checked out"
    if f"refs/heads/{branch}" in states[0].state.refs:
        summary = _advance(path, branch, upstream)
    repos.put_clone(Clone(clone.path, clone.repo, states[0].state.seq))
    return summary


def _advance(path: Path, branch: str, upstream: str) -> str:
    counts = run_git(path, "rev-list", "--left-right", "--count", f"HEAD...{upstream}").split()
    ahead, behind = int(counts[0]), int(counts[1])
    if not behind:
        return f"{branch} is up to date"
    if ahead:
        raise PolicyError(
            f"{branch} and the owner's branch have diverged: {ahead} commits here, {behind} there; nothing was changed",
            hint=f"git rebase origin/{branch}, or git merge",
        )
    run_git(path, "merge", "--quiet", "--ff-only", upstream, error=BusyError)
    return f"{branch} moved forward by {behind} {'commit' if behind == 1 else 'commits'}"
