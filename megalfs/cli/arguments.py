"""The types of argument values, and the flags that several commands share.

Everything heavier than argparse is imported when a value is read, so `--version` and `--help` stay quick.
"""

import argparse
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs.errors import UsageError

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.formats.profile import Profile
    from megalfs.hub.core.excerpt import Numbers
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_address import NodeAddress
    from megalfs.syntax.node_key import NodeKey

# What `add_subparsers` returns; argparse has no public name for it.
type Commands = argparse._SubParsersAction[argparse.ArgumentParser]  # noqa: SLF001 - see above


def add_common(parser: argparse.ArgumentParser, *, is_main: bool = False) -> None:
    """Adds the flags that may come before or after the command's name. The main help shows them.

    On a subcommand they have no default, so that they do not override a flag given before its name.
    """

    def default(value: object) -> object:
        return value if is_main else argparse.SUPPRESS

    def text(about: str) -> str:
        return about if is_main else argparse.SUPPRESS

    group = parser.add_argument_group("with every command")
    group.add_argument(
        "--root",
        type=Path,
        default=default(None),
        metavar="DIR",
        help=text("where keys and the list of files are kept ($MEGALFS_ROOT, else ~/.megalfs)"),
    )
    group.add_argument(
        "--persona", default=default(None), metavar="NAME", help=text("act as this persona (megalfs persona)")
    )
    group.add_argument(
        "--json", action="store_true", default=default(False), help=text("one JSON object a line on stdout")
    )
    group.add_argument(
        "-q", "--quiet", action="store_true", default=default(False), help=text("no progress, no notes")
    )
    group.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        default=default(False),
        help=text("print more details on stderr"),
    )
    group.add_argument("--debug", action="store_true", default=default(False), help=text("show tracebacks"))


def add_command(
    commands: Commands,
    name: str,
    run: Callable[[Context], int],
    text: str,
    *,
    aliases: Sequence[str] = (),
    is_internal: bool = False,
) -> argparse.ArgumentParser:
    """Adds a command with the common flags. `text` is its line in the command list, and its description.

    Args:
        is_internal: the command is started by other programs, and is not listed.
    """
    # argparse lists only commands that have a help text
    listed: dict[str, Any] = {} if is_internal else {"help": text}
    parser: argparse.ArgumentParser = commands.add_parser(
        name,
        aliases=aliases,
        description=text,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        **listed,
    )
    parser.allow_abbrev = False  # a future flag could make an abbreviation ambiguous
    parser.set_defaults(run=run, parser=parser)
    add_common(parser)
    return parser


def add_group(
    commands: Commands, name: str, text: str, *, run: Callable[[Context], int] | None = None
) -> Commands:
    """Adds a command with subcommands, such as `node`. Without a subcommand it lists them, or calls `run`."""
    parser: argparse.ArgumentParser = commands.add_parser(name, help=text, description=text)
    parser.allow_abbrev = False
    parser.set_defaults(run=run or show_help, parser=parser)
    add_common(parser)
    return parser.add_subparsers(metavar="ACTION", title="actions")


def show_help(context: Context) -> int:
    """Prints the help of a command that was given without its subcommand."""
    context.args.parser.print_help()
    return 0


def add_many(
    parser: argparse.ArgumentParser, flag: str, read: Callable[[str], object], metavar: str, text: str
) -> None:
    """Adds a flag that may repeat. `read` parses each value."""
    parser.add_argument(
        flag, type=read, action="append", default=[], metavar=metavar, help=f"{text}; may repeat"
    )


def add_address(parser: argparse.ArgumentParser, *, listen_help: str) -> None:
    """Flags of every command that listens."""
    parser.add_argument("--listen", type=host_port, metavar="HOST:PORT", help=listen_help)
    parser.add_argument("--advertise", type=peer, metavar="HOST:PORT", help="the address others should dial")


def add_sharing(parser: argparse.ArgumentParser, *, listen_help: str) -> None:
    """Flags of every command that sends files to peers."""
    add_address(parser, listen_help=listen_help)
    parser.add_argument(
        "--limit-up", type=rate, metavar="RATE", help="bytes per second sent, such as 200M (any)"
    )
    parser.add_argument("--limit-down", type=rate, metavar="RATE", help="bytes per second received (any)")
    add_many(parser, "--tracker", http_url, "URL", "a tracker for finding peers")
    parser.add_argument(
        "--no-discover", action="store_true", help="only the peers, trackers and origins that are named"
    )


def may_be_empty(text: str) -> str:
    """Any text. The parser refuses an empty argument of every other type."""
    return text


def host_port(text: str) -> HostPort:
    """`HOST:PORT`; port 0 means any free port."""
    from megalfs.syntax.hostport import HostPort

    return _parsed(HostPort.parse, text)


def peer(text: str) -> HostPort:
    """`HOST:PORT` of a listening peer."""
    from megalfs.config.values import parse_peer

    return _parsed(parse_peer, text)


def http_url(text: str) -> str:
    """An http or https URL without credentials. `HOST:PORT` becomes `http://HOST:PORT`."""
    from megalfs.config.values import parse_url

    return _parsed(parse_url, text)


def origin(text: str) -> str:
    """As `http_url`, or a bucket: `s3://BUCKET/PREFIX`."""
    from megalfs.config.values import parse_origin

    return _parsed(parse_origin, text)


def bucket(text: str) -> str:
    """`s3://BUCKET/PREFIX`."""
    from megalfs.syntax.urls import parse_s3_url

    return _parsed(parse_s3_url, text)


class KeyName(str):
    """A key's name from `megalfs name set`. `petnames.resolve_key_names` replaces it before a command runs."""

    __slots__ = ()


def node_key(text: str) -> NodeKey | KeyName:
    """`did:key:z...`, `12D3KooW...`, or the name of a key."""
    if not text.startswith(("did:", "12D3KooW")):
        return KeyName(text)
    from megalfs.syntax.node_key import NodeKey

    return _parsed(NodeKey.parse, text)


def reader(text: str) -> NodeKey | KeyName | None:
    """A key; None for `all`."""
    return None if text == "all" else node_key(text)


def readers(given: Sequence[NodeKey | None]) -> list[NodeKey] | None:
    """The keys of `--reader`: None without the flag, empty for `all`. Raises UsageError for `all` with keys."""
    keys = [key for key in given if key is not None]
    if keys and None in given:
        raise UsageError("--reader all makes it public; leave the keys out")
    return keys if given else None


def node_address(text: str) -> NodeAddress:
    """`did:key:z...@HOST:PORT`."""
    from megalfs.syntax.node_address import NodeAddress

    return _parsed(NodeAddress.parse, text)


def word(text: str) -> str:
    """Letters, digits, `.`, `_` and `-`."""
    from megalfs.config.values import parse_word

    return _parsed(parse_word, text)


def add_on(parser: argparse.ArgumentParser, text: str) -> None:
    """Adds `--on`, which makes a command an operator's order."""
    add_many(
        parser, "--on", _pattern, "PATTERN", f"{text} whose host name, rack or zone matches, such as 'gpu*'"
    )


def _pattern(text: str) -> str:
    from megalfs.engine.protocol.orders import parse_pattern

    return _parsed(parse_pattern, text)


def message(text: str) -> str:
    """The text of `--message`."""
    from megalfs.engine.protocol.remarks import parse_message

    return _parsed(parse_message, text)


def kept_name(text: str) -> str:
    """A published name that a machine can keep."""
    from megalfs.keep.core.keep import parse_kept_name

    return _parsed(parse_kept_name, text)


def numbers(text: str) -> Numbers:
    """`0-39`, or `0,4,8-11`."""
    from megalfs.hub.core.excerpt import Numbers

    return _parsed(Numbers.parse, text)


def rate(text: str) -> int:
    """`200M` is 200 million bytes per second."""
    from megalfs.config.units import parse_rate

    return _parsed(parse_rate, text)


def seconds(text: str) -> float:
    """`30`, `250ms`, `5m`."""
    from megalfs.config.units import parse_duration

    return _parsed(parse_duration, text)


def chunk_size(text: str) -> Profile:
    """The profile with this average chunk size, in binary units: `128K` or `1M`."""
    from megalfs.engine.formats.profile import Profile

    return _parsed(Profile.sized, text)


def _parsed[S, T](parse: Callable[[S], T], text: S) -> T:
    """Converts UsageError to argparse's own error, so that the message names the flag."""
    try:
        return parse(text)
    except UsageError as error:
        from megalfs.config.keys import without_value

        raise argparse.ArgumentTypeError(str(without_value(error, text))) from error
