"""`megalfs repo add|fork|invite|allow|forbid|remove`: which repositories are shared, and with which keys."""

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs.cli.arguments import readers
from megalfs.cli.forge import repo_find
from megalfs.cli.forge.repo_common import (
    bind_persona,
    clone_url,
    named_repo,
    node_place,
    open_repos,
    readers_line,
    wake,
)
from megalfs.errors import (
    NotFoundError,
    PolicyError,
    UsageError,
)

if TYPE_CHECKING:
    from megalfs.cli.context import Context


def add(context: Context) -> int:
    """`repo add`."""
    return _share(context, context.args.directory or context.args.path or Path())


def fork(context: Context) -> int:
    """Shares the same history under our key. `origin` stays, so that issues and patches go there."""
    from megalfs.git.gitcmd import git_as_user

    if not context.args.repo:
        return _share(context, Path())
    url = context.args.repo
    if ":" not in url or url.startswith("did:repo:"):
        with open_repos(context, create=False) as repos:
            repo = named_repo(context, repos)
        url = f"p2p://{repo.creator.peer_id}/{repo.name}.git"
    name = url.partition("?")[0].rstrip("/").rpartition("/")[2].removesuffix(".git")
    path: Path = context.args.directory or Path(name)
    git_as_user("clone", "--quiet", "--", url, str(path))
    return _share(context, path)


def _share(context: Context, path: Path) -> int:
    from megalfs.forge.repos.shared import add_repository, not_copied

    args = context.args
    to_bind = _check_persona(context, path)
    context.warn_of_unanswered([*args.allow, *(readers(args.reader) or ())])
    with open_repos(context, create=True) as repos:
        own = context.root(create=True).identity.public_key()
        repo = add_repository(
            repos,
            own,
            path,
            description=args.description,
            name=args.name,
            writers=args.allow,
            readers=readers(args.reader),
            allow_keys=context.settings().allow_keys,
        )
        bind_persona(context, to_bind)
        line = readers_line(context, repos, repo)
        if context.settings().allow_keys and not args.reader:
            line += " (allow_keys)"
        elif repos.access.readers(repo.id) and not args.reader:
            line += "; megalfs repo add . --reader all, run in it, makes it public"
    if incomplete := not_copied(Path(repo.path)):
        context.ui.warn(incomplete)
    wake(context)
    place = node_place(context)
    if context.ui.is_json:
        context.ui.record(
            {"repo": str(repo.id), "name": repo.name, "creator": str(own), "path": repo.path}
            | {"url": clone_url(repo, place)}
        )
        return 0
    context.ui.result(str(repo.id))
    context.ui.note(line)
    if place is None:
        context.ui.note(f"shared as {clone_url(repo, place)} once a node runs here: megalfs node start")
        return 0
    context.ui.note(f"others type: git clone '{clone_url(repo, place)}' {repo.name}")
    _note_reach(context, place)
    return 0


def _check_persona(context: Context, path: Path) -> Path | None:
    """A persona shares only its own commits, and those that it cloned. Returns the git directory to bind."""
    from megalfs.forge.repos.shared import git_dir_of, shared_refs

    if context.args.persona:
        from megalfs.forge.personas import Persona

        persona, git_dir = Persona(context.root_path), git_dir_of(path)
        with open_repos(context, create=True) as repos:
            states = [signed.state for repo in repos.all() for signed in repos.states.newest(repo.id)]
        public = [oid for state in states for oid in state.refs.values()]
        try:
            persona.check_commits(git_dir, shared_refs(git_dir).values(), public)
        except PolicyError as error:
            if not persona.is_bound(git_dir):  # the suggested rebase must use the persona's name
                error.hint = (
                    f"to give this repository to {persona.name}, type in it:"
                    f" git config --add include.path {shlex.quote(persona.included)}; {error.hint}"
                )
            raise
        return git_dir
    return None


def invite(context: Context) -> int:
    """Prints a URL for one guest, who then needs only `git clone`."""
    import secrets

    from megalfs.engine.net.peer.sealed import SECRET_BYTES
    from megalfs.forge.repos.shared import add_repository, find_repository

    if context.settings().allow_keys:
        raise PolicyError(
            "this node answers only the keys in the setting allow_keys, and a guest's is not known yet",
            hint="add the guest's key there (megalfs auth show prints it), then: megalfs repo add --reader KEY",
        )
    place = node_place(context, starts_links=True)
    if place is None:  # the URL must contain the node's address
        raise NotFoundError("no node runs here that a guest could reach", hint="megalfs node start")
    named, token = context.args.repo, secrets.token_bytes(SECRET_BYTES)
    to_bind = None if named else _check_persona(context, Path())
    with open_repos(context, create=True) as repos:
        own = context.root(create=True).identity.public_key()
        repo = (
            find_repository(repos, named)
            if named
            else add_repository(repos, own, Path(), readers_if_new=[own])
        )
        bind_persona(context, to_bind)
        if repo.is_external:
            raise PolicyError(f"only the creator of {repo.name!r} invites others: {repo.creator}")
        if not repos.access.readers(repo.id):
            raise UsageError(
                f"{repo.name} is public: cloning it needs no invitation",
                hint=f"megalfs repo add --reader {own} makes it private",
            )
        repos.access.invite(repo.id, token, for_s=context.args.for_s)
    wake(context)
    url = f"{clone_url(repo, place)}&invite={token.hex()}"
    if context.ui.is_json:
        context.ui.record({"repo": str(repo.id), "name": repo.name, "url": url})
        return 0
    context.ui.result(f"git clone '{url}' {repo.name}")
    context.ui.note(
        "send this line to one person: the first user who runs it may read the repository from then on"
    )
    _note_reach(context, place)
    return 0


def _note_reach(context: Context, place: dict[str, Any]) -> None:
    """If the node is not publicly reachable, tells the user how to change that."""
    if not place["public"]:
        context.ui.note(
            f"only this network reaches {' and '.join(place['addresses'])}; to be reachable from anywhere,"
            " join a node that has relay = true: megalfs node start --bootstrap-node KEY@HOST:PORT"
        )


def allow(context: Context) -> int:
    """`repo allow`."""
    return _change_writers(context, is_added=True)


def forbid(context: Context) -> int:
    """`repo forbid`."""
    return _change_writers(context, is_added=False)


def _change_writers(context: Context, *, is_added: bool) -> int:
    from megalfs.engine.store.access import OF_CLUSTER
    from megalfs.forge.repos.shared import find_repository

    context.warn_of_unanswered(context.args.keys if is_added else ())
    with open_repos(context, create=False) as repos:
        repo = find_repository(repos, context.args.repo)
        if repo.is_external:
            raise PolicyError(f"only the creator of {repo.name!r} can grant push access: {repo.creator}")
        keys = writers = set(repos.access.writers(repo.id))
        listed = set(repos.access.readers(repo.id))
        allow_keys = context.settings().allow_keys
        if not is_added and OF_CLUSTER in listed and allow_keys.intersection(context.args.keys):
            listed = listed - {OF_CLUSTER} | allow_keys  # the setting would admit the key again
        keys = keys | set(context.args.keys) if is_added else keys - set(context.args.keys)
        repos.access.set_writers(repo.id, sorted(keys))
        if not is_added and listed:
            repos.access.set_readers(
                repo.id, {repo.creator, *listed} - (set(context.args.keys) - {repo.creator})
            )
    wake(context)
    for key in () if is_added else context.args.keys:
        rights = (["read"] if bool(listed) and key in listed | writers else []) + (
            ["push to"] if key in writers else []
        )
        if key == repo.creator:
            context.ui.note(f"{key} owns {repo.name} and keeps all rights")
        elif rights:
            context.ui.note(f"{key} may no longer {' or '.join(rights)} {repo.name}")
        else:
            context.ui.note(f"{key} was not listed for {repo.name}" + ("" if listed else ", which is public"))
    if is_added or keys != writers:
        count = "1 key" if len(keys) == 1 else f"{len(keys)} keys"
        context.ui.note(f"{count} besides the owner may push to {repo.name}")
    return 0


def remove(context: Context) -> int:
    """`repo remove`."""
    from megalfs.engine.store.blobs import Store
    from megalfs.forge.repos.bundle_access import withdraw_bundles
    from megalfs.forge.repos.shared import find_repository, remove_mark

    with open_repos(context, create=False) as repos:
        if repo_find.remove_mirror(context, repos):
            wake(context)
            return 0
        repo = find_repository(repos, context.args.repo)
        with Store(context.root(create=False)) as store:
            repos.remove(repo.id)
            withdraw_bundles(store, repos, repo)
    wake(context)
    remove_mark(repo)
    context.ui.note(f"{repo.name} is no longer shared; its files are where they were")
    return 0
