"""`megalfs name register` and `megalfs name lookup`: names on Bitcoin."""

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command
from megalfs.cli.ui import count_text
from megalfs.errors import ConfigError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.bitcoin.chain import NameChain
    from megalfs.forge.bitcoin.resolver import NameResolver

_STATES = {
    "reserved": "{name} is reserved; it is revealed in {blocks}",
    "revealed": "{name} is revealed; others can use it in {blocks}",
    "registered": "{name} is registered: git clone p2p://{name}/REPO",
}


def add_commands(commands: Commands) -> None:
    """Adds both to the commands of `name`."""
    register = add_command(commands, "register", _register, "register a name for your key on Bitcoin")
    register.add_argument("name", metavar="NAME", help="up to 18 characters from a-z, 0-9 and '-'")
    register.add_argument("--yes", action="store_true", help="also pay a fee above 0.0005 BTC")
    lookup = add_command(commands, "lookup", _lookup, "show the owner of a name on Bitcoin")
    lookup.add_argument("name", metavar="NAME")


def _resolver(context: Context) -> AbstractContextManager[NameResolver]:
    from megalfs.config import api_proxies
    from megalfs.forge.bitcoin.resolver import NameResolver

    return NameResolver.opened(context.root(create=True), context.settings(), api_proxies(context.environ))


def _read_chain(context: Context, chain: NameChain) -> int:
    """Reads up to the tip, and returns its height."""
    from megalfs.forge.bitcoin.chain import StillReadingError

    while True:
        try:
            return chain.follow()
        except StillReadingError as progress:
            context.ui.note(str(progress))


def _register(context: Context) -> int:
    from megalfs.engine.store.repo_db import now_s
    from megalfs.forge.bitcoin.registrar import Registrar, new_request

    root, name = context.root(create=True), context.args.name
    request = new_request(name, root.identity.load_or_create_key().public)
    with _resolver(context) as resolver:
        if resolver.chain is None:
            raise ConfigError(
                "registering a name needs a Bitcoin node with a wallet",
                hint='set bitcoin = "http://127.0.0.1:8332" and bitcoin_cookie in the settings',
            )
        registrar = Registrar(resolver.chain, root, pays_any_fee=context.args.yes)
        done = registrar.register(request, height=_read_chain(context, resolver.chain), now=now_s())
    line = _STATES[done.state].format(name=name, blocks=count_text(done.blocks_left, "block"))
    context.ui.answer({"name": name, "state": done.state, "blocks_left": done.blocks_left}, line)
    if done.state == "reserved":
        context.ui.note(
            "a node with the setting bitcoin sends the reveal; without one, repeat this command then"
        )
    return 0


def _lookup(context: Context) -> int:
    from msgspec.structs import asdict

    from megalfs.engine.net.event_loop import run_loop
    from megalfs.forge.bitcoin.core import SERVICE

    with _resolver(context) as resolver:
        if resolver.chain is not None:
            _read_chain(context, resolver.chain)
        owner = run_loop(resolver.lookup(SERVICE, context.args.name))
        key = resolver.known_key(owner)
    line = f"{owner.name} {key or owner.key_hash} block {owner.height}"
    context.ui.answer(asdict(owner) | {"key": key and str(key)}, line)
    return 0
