"""What the commands of `megalfs repo` share: the table, the repository that they name, and the running node."""

import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
from urllib.parse import quote

from megalfs.errors import (
    ConfigError,
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    PolicyError,
    SpaceError,
    TemporaryError,
    UsageError,
)

if TYPE_CHECKING:
    from contextlib import closing

    from megalfs.cli.context import Context
    from megalfs.forge.repos.core.repoid import RepoId
    from megalfs.forge.repos.table import Repo, Repos

SYNC_S_MAX = 3600.0
LFS_S_MAX = 7 * 86400.0  # a copy may have terabytes; the node goes on when the command is stopped
_ERRORS: dict[int, type[MegalfsError]] = {
    each.exit_code: each
    for each in (NotFoundError, IntegrityError, SpaceError, NotAuthorisedError, PolicyError)
}


def open_repos(context: Context, *, create: bool) -> closing[Repos]:
    """Opens the table of repositories, for a `with` statement."""
    from contextlib import closing

    from megalfs.engine.store.membership import Membership
    from megalfs.forge.repos.table import Repos

    context.show_warnings()
    root = context.root(create=create)
    with suppress(ConfigError):  # each command that needs the settings reports that
        if context.settings().cluster_secret:
            Membership(root).join()
    return closing(Repos(root))


def named_repo(context: Context, repos: Repos) -> Repo:
    """The repository that the command line names."""
    from megalfs.forge.repos.shared import find_repository

    text = context.args.repo_id or context.args.repo
    if not text:
        return _repository_here(repos)
    if ":" not in text or text.startswith("did:repo:"):
        return find_repository(repos, text)
    from megalfs.config import api_proxies
    from megalfs.remotes.direct import learn_name

    learn_name(context.root_path, text, context.settings(), api_proxies(context.environ), context.ui.note)
    url = repos.nodes.parse_url(text)
    found = [
        repo for repo in repos.all() if repo.creator == url.peer and url.repo in {repo.name, str(repo.id)}
    ]
    if not found:
        raise NotFoundError(f"this node does not know {url}", hint=f"git clone {shlex.quote(text)}")
    return found[0]


def _repository_here(repos: Repos) -> Repo:
    """The shared repository that contains the current directory. A fork takes precedence over its origin."""
    from megalfs.forge.repos.origin import CurrentRepo, origin_of

    if (tree := CurrentRepo.find(Path())) is not None:
        with suppress(NotFoundError):
            own = (repo for repo in repos.all() if repo.is_at(tree.git_dir))
            return next(own, None) or origin_of(repos, tree)
    raise UsageError("no repository is named", hint="megalfs repo list shows them")


def bind_persona(context: Context, git_dir: Path | None) -> None:
    """Gives a repository to the command's persona."""
    if git_dir is not None:
        from megalfs.forge.personas import Persona

        Persona(context.root_path).bind(git_dir)


def readers_line(context: Context, repos: Repos, repo: Repo) -> str:
    """Says who can read a repository at this machine."""
    from megalfs.engine.store.readers_text import readers_text
    from megalfs.engine.store.reasons import Lists, Reason, readers_of

    allow_keys, access = frozenset(map(str, context.settings().allow_keys)), repos.access
    lists = Lists({}, access.audience, allow_keys, is_closed=access.is_member())
    own = str(context.root(create=True).identity.public_key())
    return f"{readers_text(readers_of(Reason('repo', str(repo.id)), lists), lists, own)} can read {repo.name}"


def note_private(context: Context, repo: Repo) -> None:
    """Says how the owner opens a private repository."""
    if not repo.is_external and not context.settings().allow_keys:
        context.ui.note(
            f"{repo.name} stays private; megalfs repo add . --reader all, run in it, makes it public"
        )


def node_place(context: Context, *, starts_links: bool = False) -> dict[str, Any] | None:
    """The addresses at which peers reach this root's node. None if no node runs, or it has no links yet."""
    from megalfs.engine.node.local_node import ask_node, running_node

    root = context.root(create=False)
    with suppress(NotFoundError, TemporaryError):
        return ask_node(
            root, running_node(root), "/v1/local/p2p/place" + ("?start=1" if starts_links else "")
        )
    return None


def clone_url(repo: Repo, place: dict[str, Any] | None) -> str:
    """The clone URL."""
    address = "?" + "&".join(f"addr={each}" for each in place["addresses"]) if place else ""
    return f"p2p://{repo.creator.peer_id}/{repo.name}.git{address}"


def ask_sync(context: Context, repo: RepoId, *, lfs: bool = False) -> dict[str, object]:
    """Makes the running node bring a repository to its newest state."""
    from megalfs.engine.node.local_node import post_node, running_node

    root = context.root(create=False)
    path = f"/v1/local/p2p/sync/{quote(str(repo), safe='')}" + ("?lfs=1" if lfs else "")
    answer = post_node(root, running_node(root), path, timeout_s=LFS_S_MAX if lfs else SYNC_S_MAX)
    if "error" in answer:
        _raise(answer)
    return answer


def _raise(answer: dict[str, object]) -> NoReturn:
    code, hint = answer.get("code"), answer.get("hint")
    kind = _ERRORS.get(code, TemporaryError) if isinstance(code, int) else TemporaryError
    raise kind(str(answer["error"]), hint=str(hint) if hint else None)


def wake(context: Context) -> None:
    """Tells a running node that the table has changed."""
    from megalfs.engine.node.local_node import wake_node

    wake_node(context.root(create=False))
