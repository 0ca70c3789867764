"""`megalfs name`: names of the user's choice for keys, as in `git clone p2p://ann/tiny`."""

from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import KeyName, add_command, add_group, word
from megalfs.cli.forge import name_registry
from megalfs.errors import NotFoundError, PolicyError, UsageError

if TYPE_CHECKING:
    from contextlib import closing

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.repos.table import Repos
    from megalfs.syntax.node_key import NodeKey


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "name", "names for keys, for use in p2p:// URLs", run=_list)
    name = add_command(actions, "set", _set, "give a key a name")
    name.add_argument("name", type=word, metavar="NAME", help="such as ann, for p2p://ann/REPO")
    name.add_argument(
        "key", metavar="KEY[@HOST:PORT]", help="did:key:... or 12D3KooW..., and where it was last seen"
    )
    name.add_argument("--yes", action="store_true", help="replace the name's current key")
    add_command(actions, "list", _list, "the names and their keys")
    remove = add_command(actions, "remove", _remove, "forget a name")
    remove.add_argument("name", metavar="NAME")
    name_registry.add_commands(actions)


def resolve_key_names(context: Context) -> None:
    """Replaces each name among the arguments by its key."""
    for flag, value in vars(context.args).items():
        if isinstance(value, KeyName):
            setattr(context.args, flag, _key_named(context, value))
        elif isinstance(value, list):
            value[:] = [_key_named(context, each) if isinstance(each, KeyName) else each for each in value]


def _key_named(context: Context, name: str) -> NodeKey:
    from contextlib import closing, suppress

    from megalfs.forge.repos.table import Repos

    with suppress(NotFoundError, KeyError), closing(Repos(context.root(create=False))) as repos:
        key = repos.nodes.names()[name]
        if on_disk.exists(repos.registry_mark(name)):  # it may stem from an untrusted submodule URL
            raise PolicyError(
                f"the name {name} came from Bitcoin, where anyone can register a free name",
                hint=f"if this is the key you mean: megalfs name set {name} {key}",
            )
        return key
    raise UsageError(
        f"not a key, and no key has this name: {name[:100]!r}",
        hint="megalfs auth show prints a machine's key; megalfs name list shows the names",
    )


def _open(context: Context) -> closing[Repos]:
    from contextlib import closing

    from megalfs.forge.repos.table import Repos

    return closing(Repos(context.root(create=True)))


def _set(context: Context) -> int:
    """Names a key. Changing the key needs `--yes`, since a name that changes silently cannot be trusted."""
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_key import NodeKey

    name, (text, _, address) = context.args.name, context.args.key.partition("@")
    key = NodeKey.parse(text)
    with _open(context) as repos:
        known = repos.nodes.names().get(name)
        if known not in {None, key} and not context.args.yes:
            raise PolicyError(
                f"{name} is {known} until now, and not {key}",
                hint="check whose key it is; add --yes if the new key is right",
            )
        repos.nodes.set_name(name, key)
        repos.registry_mark(name).unlink(missing_ok=True)
        if address:
            repos.nodes.prefer_address(key, HostPort.parse(address))
    context.ui.answer({"name": name, "key": str(key)}, f"{name} {key}")
    return 0


def _list(context: Context) -> int:
    with _open(context) as repos:
        names = repos.nodes.names()
    rows = (
        ({"name": name, "key": str(key)}, f"{name} {key}", (name, str(key))) for name, key in names.items()
    )
    context.ui.rows(("NAME", "KEY"), rows)
    if not names:
        context.ui.note("no key has a name yet: megalfs name set ann did:key:...")
    return 0


def _remove(context: Context) -> int:
    with _open(context) as repos:
        if not repos.nodes.remove_name(context.args.name):
            raise NotFoundError(f"no key is named {context.args.name!r}", hint="megalfs name list")
    return 0
