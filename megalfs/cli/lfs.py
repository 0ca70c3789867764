"""`megalfs lfs`: make git-lfs use the swarm, for a user and for a repository."""

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group, add_many, http_url, peer

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Sequence

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.git.lfs.setup import Scope
    from megalfs.lfs.worktree.worktree import WorkTree

PRUNE_S_MAX = 600.0
TRACKERS_S_MAX = 10.0
IDLE_S_MAX = 7 * 86400.0  # files pushed on Friday must still be served on Monday


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "lfs", "large files of git repositories, through git-lfs")
    for name, run, text in (
        ("install", _install, "let git-lfs use megalfs where a repository asks for it"),
        ("uninstall", _uninstall, "undo install"),
    ):
        parser = add_command(actions, name, run, text)
        scope = parser.add_mutually_exclusive_group()
        scope.add_argument("--system", action="store_true", help="for all users of this machine")
        scope.add_argument("--local", action="store_true", help="for this repository only")
    _add_init_repo(actions)
    _add_prune(actions)
    token = add_command(
        actions,
        "token",
        _token,
        "manage the tokens that push to this node's LFS server, and read what was pushed",
    )
    token.add_argument(
        "name", nargs="?", metavar="NAME", help="makes a token for NAME; without NAME, lists the names"
    )
    token.add_argument("--revoke", action="store_true", help="revoke the token of NAME")
    text = "what git-lfs starts; speaks its protocol on stdin and stdout"
    add_command(actions, "agent", _agent, text, is_internal=True)
    text = "what the agent starts: the node of this root, on the first free port"
    node = add_command(actions, "node", _node, text, is_internal=True)
    node.add_argument(
        "--idle",
        type=float,
        default=IDLE_S_MAX,
        metavar="S",
        help="exit after this many seconds without a request (a week)",
    )


def _add_init_repo(actions: Commands) -> None:
    parser = add_command(
        actions, "init-repo", _init_repo, "commit the settings that let a plain git clone use the swarm"
    )
    parser.add_argument("--name", default="", metavar="SWARM/REPO", help="the name for the objects")
    add_many(parser, "--tracker", http_url, "URL", "a tracker for finding peers")
    add_many(parser, "--peer", peer, "HOST:PORT", "a node to ask")
    text = "an LFS server to fall back on, https://HOST/REPO.git/info/lfs, or s3://BUCKET/PREFIX"
    add_many(parser, "--server", str, "URL", text)
    parser.add_argument(
        "--home",
        metavar="URL",
        help="a --server that every push from this clone must reach (git config megalfs.home)",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="replace the repository's LFS server with the one named here, for all users",
    )


def _add_prune(actions: Commands) -> None:
    parser = add_command(
        actions, "prune", _prune, "remove objects that git no longer needs and other nodes hold"
    )
    parser.add_argument(
        "--verify-swarm", action="store_true", required=True, help="ask every peer and tracker that is known"
    )
    parser.add_argument(
        "--min-copies", type=int, default=2, metavar="N", help="how many other nodes must have it (2)"
    )
    parser.add_argument("-n", "--dry-run", action="store_true", help="only show what would be removed")


def _scope(context: Context) -> Scope:
    return "system" if context.args.system else "local" if context.args.local else "global"


def _install(context: Context) -> int:
    from megalfs.errors import StoreError
    from megalfs.git.lfs.setup import git, install
    from megalfs.lfs.worktree.worktree import WorkTree

    is_new = install(_scope(context))
    tree = WorkTree.find(Path.cwd())
    if tree is not None:  # so that locks work before the first transfer
        tree.offer_agent(context.settings(), context.root_path)
    context.ui.note(
        "git-lfs uses megalfs for repositories that ask for it" if is_new else "installed already"
    )
    try:
        git("config", "--get", "filter.lfs.process")
    except StoreError:
        context.ui.warn("git-lfs itself is not set up; run: git lfs install")
    return 0


def _uninstall(context: Context) -> int:
    from megalfs.git.lfs.setup import uninstall

    done = uninstall(_scope(context), context.root_path)
    context.ui.note("uninstalled" if done else "not installed there; nothing to do")
    return 0


def _init_repo(context: Context) -> int:
    from megalfs.engine.net.event_loop import run_loop
    from megalfs.errors import NotFoundError
    from megalfs.git.lfs.lookup import CONFIG_NAME
    from megalfs.git.lfs.setup import LFSCONFIG
    from megalfs.lfs.init_repo import init_repository
    from megalfs.lfs.worktree.worktree import WorkTree

    args, tree = context.args, WorkTree.find(Path.cwd())
    if tree is None:
        raise NotFoundError(f"no git work tree at {str(Path.cwd())!r}", hint="git init")
    trackers, settings = tree.repository_file().trackers, context.settings()
    work = init_repository(
        tree,
        name=args.name,
        trackers=args.tracker,
        peers=[str(each) for each in args.peer],
        servers=args.server,
        home=args.home,
        force=args.force,
        usual_trackers=settings.trackers if settings.cluster_secret else (),
    )
    notes = run_loop(work)
    for name in (LFSCONFIG, CONFIG_NAME):
        context.ui.result(str(tree.top / name))
    tree.keep_to_agent(context.settings(), context.root_path)
    said = tree.repository_file()
    if trackers and trackers != said.trackers:
        _tell_trackers(context, said.trackers, [tree.settings.server(is_push=False), tree.remote()])
    for note in notes:
        context.ui.note(note)
    if not said.peers and not said.trackers:
        asked = " and ".join(said.servers) or "the sources in their user's settings"
        context.ui.note(f"no tracker or peer is named: clones ask only {asked}")
    context.ui.note(_readers_line(context, tree))
    return 0


def _readers_line(context: Context, tree: WorkTree) -> str:
    """Says who will be able to read a repository's large files at this machine."""
    from megalfs.engine.store.readers_text import readers_text
    from megalfs.engine.store.reasons import PUBLIC, readers_of
    from megalfs.forge.repos.bundle_access import of_repo
    from megalfs.forge.repos.shared_objects import repo_with
    from megalfs.git.lfs.forges import OF_UNKNOWN_FORGE

    settings = context.settings()
    with context.store(create=True) as store:
        shared = repo_with(tree.storage, store)
        lists = store.access.lists(frozenset(map(str, settings.allow_keys)))
        who, otherwise = (
            readers_text(readers_of(reason, lists), lists, str(shared.creator) if shared else "")
            for [reason] in ((of_repo(shared.id),) * 2 if shared else (PUBLIC, OF_UNKNOWN_FORGE))
        )
    if who != otherwise and tree.remotes(settings).servers:
        return f"{who} can read its large files if their server gives them without a login; otherwise {otherwise}"
    return f"{who} can read its large files"


def _tell_trackers(context: Context, trackers: Sequence[str], urls: Sequence[str]) -> None:
    """Announces previously pushed files to new trackers, if a running node has them."""
    from megalfs.engine.node.local_node import post_node, running_node
    from megalfs.errors import MegalfsError

    try:
        root = context.root(create=False)
        body = {"urls": list(urls), "trackers": list(trackers)}
        post_node(root, running_node(root), "/v1/local/lfs/trackers", body=body, timeout_s=TRACKERS_S_MAX)
    except MegalfsError:  # only a push or an explicit command starts a node
        context.ui.note("to tell the new tracker about older files: git lfs push --all origin")


def _prune(context: Context) -> int:
    from megalfs.cli.ui import size_text
    from megalfs.engine.node.local_node import post_node, running_node
    from megalfs.errors import UsageError
    from megalfs.lfs.prune import CHUNKS_SHOWN
    from megalfs.lfs.worktree.worktree import WorkTree

    args, ui, root = context.args, context.ui, context.root(create=False)
    tree = WorkTree.find(Path.cwd())
    if tree is None:
        raise UsageError("no git work tree here")
    if args.min_copies < 1:
        raise UsageError(f"--min-copies {args.min_copies}: at least one other node must have an object")
    remotes = tree.remotes(context.settings())
    body = {
        "oids": tree.prunable(),
        "storage": str(tree.storage),
        "peers": [str(each) for each in remotes.sources.peers],
        "trackers": list(remotes.sources.trackers),
        "strangers": sorted(remotes.sources.strangers),
        "min_copies": args.min_copies,
        "dry": args.dry_run,
    }
    answer = post_node(root, running_node(root), "/v1/local/lfs/prune", body=body, timeout_s=PRUNE_S_MAX)
    objects = answer["objects"]
    assert isinstance(objects, list)
    removed = [each for each in objects if each["removed"]]
    for each in objects:
        if ui.is_json:
            ui.record(each)
        elif not each["removed"]:
            ui.warn(f"kept {each['oid']}: {each['copies']} of {args.min_copies} copies found elsewhere")
    freed, what = (
        size_text(sum(each["size"] for each in removed)),
        f"{len(removed)} of {len(objects)} objects",
    )
    ui.note(f"{'would remove' if args.dry_run else 'removed'} {what}, {freed}")
    if pushed := sum("pushed_here" in each for each in removed):
        ui.note(
            f"the node keeps {pushed} of them, since they were pushed to it; megalfs rm SHA256 removes one"
        )
    if in_copy := sum("in_copy" in each for each in removed):
        ui.note(f"the node keeps {in_copy} of them for the copies in megalfs repo list")
    if removed:
        ui.note(f"each copy elsewhere was checked by up to {CHUNKS_SHOWN} random chunks, not read in full")
    return 0


def _token(context: Context) -> int:
    from megalfs.errors import UsageError
    from megalfs.lfs.server.users import Users

    name, users = context.args.name, Users(context.root(create=True))
    if name is None and context.args.revoke:
        raise UsageError("--revoke needs a NAME", hint="megalfs lfs token NAME --revoke")
    if name is None:
        for each in users.names():
            context.ui.result(each)
    elif context.args.revoke:
        users.remove(name)
        context.ui.note(f"{name} may no longer push or read")
    else:
        context.ui.result(users.add(name))
        context.ui.note(f"git asks for it: user {name}, and this token as the password")
    return 0


def _agent(context: Context) -> int:
    from megalfs.git.lfs.setup import stub_path

    environ = {**context.environ, "MEGALFS_ROOT": str(context.root_path)}
    os.execve(sys.executable, [sys.executable, "-I", "-S", str(stub_path())], environ)  # noqa: S606 - our own program


def _node(context: Context) -> int:
    """Serves repositories and git-lfs's objects. It runs unattended, so it moves on from a busy port."""
    settings = context.settings()
    from megalfs.cli.running import run_until_signal
    from megalfs.config.loading import unknown_variable_warnings
    from megalfs.engine.api import PULL_PORTS, run_node
    from megalfs.lfs.idle import ends_alone
    from megalfs.lfs.service import git_services
    from megalfs.syntax.hostport import HostPort

    # By default a node that pulls also shares, on all interfaces.
    host = settings.listen.host if settings.listen else "0.0.0.0" if settings.share else "127.0.0.1"  # noqa: S104
    port = settings.listen.port if settings.listen else 0
    for line in unknown_variable_warnings(context.environ):
        context.ui.warn(line)
    with context.store(create=True) as store:

        async def work(stop: asyncio.Event) -> None:
            await run_node(
                store=store,
                settings=settings,
                paths=[],
                listen=HostPort(host, port),
                # A persona leaves the usual ports to the user's own node.
                ports=range(port, port + 1) if port or context.args.persona else PULL_PORTS,
                on_ready=lambda info: context.ui.note(f"serving on {info.host}:{info.port} as {info.key}"),
                on_start=lambda node: node.access.scope.add_git(),
                stop=stop,
                services=[*git_services(), ends_alone(stop, context.args.idle)],
            )

        run_until_signal(context.ui, work)
    return 0
