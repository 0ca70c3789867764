"""`megalfs mango`: creates the contract of a `mango://` remote, and manages its writers."""

from functools import partial
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group, http_url

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.mango.account import MangoAccount


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "mango", "git remotes with their refs in an Ethereum contract")
    new = add_command(actions, "new", _new, "create the contract of a repository; prints its URL")
    new.add_argument("--chain", type=http_url, metavar="URL", help="an Ethereum node (the setting ethereum)")
    add_command(actions, "address", _address, "print the Ethereum address that pays for your pushes")
    for name, text in (("grant", "let an address push"), ("revoke", "stop an address from pushing")):
        command = add_command(actions, name, partial(_grant, may_write=name == "grant"), text)
        command.add_argument("url", metavar="URL", help="mango://0x...")
        command.add_argument("address", metavar="ADDRESS", help="as `megalfs mango address` prints it")


def _account(context: Context) -> MangoAccount:
    from megalfs.config import api_proxies
    from megalfs.forge.mango.account import MangoAccount

    return MangoAccount(context.root_path, context.settings(), api_proxies(context.environ), context.ui.note)


def _new(context: Context) -> int:
    address, gas = _account(context).deploy(context.args.chain)
    context.ui.note(f"created the contract for {gas} gas; everything that you push to it is public")
    context.ui.answer({"url": f"mango://{address}", "gas": gas}, f"mango://{address}")
    return 0


def _address(context: Context) -> int:
    from megalfs.forge.mango.core.ethereum import address_of

    address = address_of(_account(context).secret())
    context.ui.answer({"address": address}, address)
    return 0


def _grant(context: Context, *, may_write: bool) -> int:
    from megalfs.forge.mango.core.ethereum import parse_address
    from megalfs.forge.mango.core.snapshots import MangoUrl

    account, address = _account(context), parse_address(context.args.address)
    contract = account.contract(MangoUrl.parse(context.args.url).address)
    gas = contract.grant(account.secret(), address, may_write=may_write)
    line = f"{address} may push" if may_write else f"{address} may no longer push"
    context.ui.answer({"address": address, "writer": may_write, "gas": gas}, line)
    return 0
