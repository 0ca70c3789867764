"""`megalfs repo find`, and what other `repo` commands show of the DHT and of mirrors."""

from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any

from megalfs.cli.arguments import add_command
from megalfs.errors import NotFoundError, TemporaryError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.repos.core.repoid import RepoId
    from megalfs.forge.repos.table import Repos


def add_commands(commands: Commands) -> None:
    """Adds `find` to the commands of `repo`."""
    find = add_command(commands, "find", _find, "the owner, forks and copies of a repository")
    find.add_argument("what", metavar="WHAT", help="a name, repository id, key, commit or URL")


def _find(context: Context) -> int:
    from megalfs.remotes.helper_protocol import FIND, ask
    from megalfs.remotes.remote_helper import connect_node, connect_socket

    with ExitStack() as stack:
        node = connect_node(context.root_path)
        if node is None:
            from megalfs.remotes.temporary_node import temporary_node

            node = connect_socket(stack.enter_context(temporary_node(context.root_path, context.settings())))
        if node is None:
            raise NotFoundError("no node runs here", hint="megalfs node start")
        request = {
            "service": FIND,
            "what": context.args.what,
            "socks": context.environ.get("MEGALFS_SOCKS", ""),
        }
        answer = ask(stack.enter_context(node), request)
    for note in answer["notes"]:
        context.ui.warn(note)
    for record in answer["found"]:
        if context.ui.is_json:
            context.ui.record(record)
        else:
            for line in _lines(record):
                context.ui.result(line)
    return 0


def _lines(record: dict[str, Any]) -> list[str]:
    lines = [f"{record['name']} {record['url']}"]
    for each in record["upstreams"]:
        if not record["repo"]:
            lines.append(f"  mirror {each['peerId']}")
        elif each["upstream"] == record["url"]:
            role = "owner" if each["peerId"] == record["origin"] else "copy "
            lines.append(f"  {role} {each['hash'][:7]} state {each['seq']} {each['peerId']}")
    return lines + [
        f"  fork  {each['latest'][:7]} state {each['seq']} {each['url']}" for each in record["forks"]
    ]


def dht_state(context: Context) -> dict[str, Any]:
    """The running node's `problem` with the DHT, and `left_out` for each repository that it publishes there."""
    from megalfs.engine.node.local_node import ask_node, running_node

    with suppress(NotFoundError, TemporaryError):
        root = context.root(create=False)
        return ask_node(root, running_node(root), "/v1/local/p2p/dht")
    return {"problem": "not published: no node runs here", "left_out": {}}


def dht_fields(left_out: Mapping[str, int], repo: RepoId) -> dict[str, object]:
    """The fields of `repo list` about the DHT."""
    return {"dht": str(repo) in left_out, "dht_left_out": left_out.get(str(repo), 0)}


def dht_words(fields: Mapping[str, object]) -> list[str]:
    """Formats the result of `dht_fields` as text."""
    if count := fields.get("dht_left_out"):
        return [f"in the DHT without {count} of its commits (a node announces at most 2,000)"]
    return ["in the DHT"] if fields.get("dht") else []


def remove_mirror(context: Context, repos: Repos) -> bool:
    """Deletes the mirror that `repo remove` names, unless a repository has that name. Returns whether it did."""
    from megalfs.forge.dht.mirrors import Mirrors

    text, mirrors = context.args.repo, Mirrors(repos)
    found = [each for each in mirrors.all() if text in {each.name, str(each.id), str(each.url)}]
    if len(found) != 1 or any(repo.name == text for repo in repos.all()):
        return False
    mirrors.remove(found[0].url)
    context.ui.note(f"deleted the mirror of {found[0].url}")
    return True
