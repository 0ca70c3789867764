"""The arguments of `megalfs repo`: share repositories, list those of peers, clone and update them by id."""

import argparse
from pathlib import Path

from megalfs.cli.arguments import Commands, add_command, add_group, add_many, node_key, reader, seconds
from megalfs.cli.forge import pack_list, relay, repo_clone, repo_find, repo_list, repo_share

INVITED_S = 7 * 86400.0


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "repo", "git repositories between nodes")
    add = add_command(actions, "add", repo_share.add, "share a repository of this machine; prints its id")
    add.add_argument(
        "directory", nargs="?", type=Path, metavar="DIR", help="a work tree or a bare repository (this one)"
    )
    add.add_argument("--path", type=Path, help=argparse.SUPPRESS)
    _add_sharing(add)
    fork = add_command(
        actions, "fork", repo_share.fork, "share your own version of another user's repository"
    )
    fork.add_argument("repo", nargs="?", metavar="REPO", help="p2p://..., or a name or id (this clone)")
    fork.add_argument("directory", nargs="?", type=Path, metavar="DIR", help="where it is cloned to")
    _add_sharing(fork)
    relay.add_commands(actions)
    repo_find.add_commands(actions)
    pack_list.add_commands(actions)
    invite = add_command(
        actions, "invite", repo_share.invite, "print a URL that lets one person clone a private repository"
    )
    _add_repo(invite, default="this one, which is then shared as private")
    invite.add_argument(
        "--for",
        type=seconds,
        dest="for_s",
        default=INVITED_S,
        metavar="TIME",
        help="how long the URL is valid (7d)",
    )
    for word, run, text in (
        ("allow", repo_share.allow, "let keys push to a repository"),
        ("forbid", repo_share.forbid, "revoke keys' access: pushing, and reading a private repository"),
    ):
        listing = add_command(actions, word, run, text)
        listing.add_argument("repo", metavar="REPO", help="a name or id")
        listing.add_argument(
            "keys", nargs="+", type=node_key, metavar="KEY", help="did:key:... or 12D3KooW..."
        )
    remove = add_command(actions, "remove", repo_share.remove, "stop sharing a repository; its files stay")
    remove.add_argument("repo", metavar="REPO", help="a name or id")
    add_command(
        actions, "list", repo_list.show_list, "the repositories of this node, and those it knows from peers"
    )
    pushes = add_command(actions, "log", repo_list.show_log, "who pushed what to a repository of this node")
    _add_repo(pushes, default="this one")
    clone = add_command(actions, "clone", repo_clone.clone, "clone a repository from any peer that has it")
    _add_repo(clone)
    clone.add_argument(
        "directory", nargs="?", type=Path, metavar="DIR", help="must not exist (the repository's name)"
    )
    clone.add_argument("--output", type=Path, help=argparse.SUPPRESS)
    _add_lfs(clone)
    pull = add_command(actions, "pull", repo_clone.pull, "update the clones of a repository")
    _add_repo(pull)
    for parser in (clone, pull):
        parser.add_argument("--repo-id", help=argparse.SUPPRESS)
    sync = add_command(
        actions, "sync", repo_clone.sync, "look for new states now, instead of within a minute"
    )
    _add_repo(sync, default="all that are shared or followed")
    _add_lfs(sync)
    text = "on a member of a cluster, serve the copy of a public repository to other machines too"
    sync.add_argument("--reader", choices=["all"], metavar="all", help=text)
    thing = add_command(actions, "object", repo_clone.fetch, "one git object of a peer, to stdout or a file")
    thing.add_argument("url", metavar="URL", help="p2p://KEY/object/NAME?addr=HOST:PORT")
    thing.add_argument("--output", type=Path, metavar="FILE", help="instead of stdout")


def _add_sharing(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--description", default="", metavar="TEXT", help="one line, shown in peers' lists")
    parser.add_argument("--name", metavar="NAME", help="its name in URLs (the directory's name)")
    add_many(parser, "--allow", node_key, "KEY", "may push")
    text = "only this key may read the repository, besides keys that may push (all: make it public)"
    add_many(parser, "--reader", reader, "KEY", text)


def _add_repo(parser: argparse.ArgumentParser, *, default: str = "") -> None:
    """Adds the REPO argument."""
    more = f" ({default})" if default else ""
    parser.add_argument(
        "repo", nargs="?", metavar="REPO", help=f"a unique name, did:repo:z... or p2p://...{more}"
    )
    parser.set_defaults(repo_id=None)


def _add_lfs(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--lfs",
        action="store_true",
        help="from now on also keep this copy's large files, whatever their size",
    )
