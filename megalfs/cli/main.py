"""`megalfs`: parse, call one command, turn what went wrong into one line and an exit code.

Everything heavy is imported by the command that needs it: `megalfs --version` reads argparse and little else.
"""

import argparse
import atexit
import errno
import gc
import io
import os
import re
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from megalfs.cli import hints, persona, petnames
from megalfs.cli.arguments import add_common, may_be_empty, show_help
from megalfs.cli.help import help_text
from megalfs.cli.limits import save_address_space
from megalfs.cli.signals import catch_signals, received_signal, repeat_lost_signals
from megalfs.cli.ui import Ui
from megalfs.errors import MegalfsError, UsageError, shortage
from megalfs.version import __version__

if TYPE_CHECKING:
    from megalfs.cli.context import Context

# New objects between collections. A pull imports 5 % faster; uncollected cycles take 2 MB of small objects.
GC_THRESHOLD = 20_000
FIRST_GC_THRESHOLD = 100_000  # more than the imports of a short command make
EXIT_UNEXPECTED = 1
EXIT_INTERRUPTED = 130  # 128 + SIGINT
EXIT_PIPE = 141  # 128 + SIGPIPE: broken pipe on stdout
EXIT_TERMINATED = 143  # 128 + SIGTERM

# The modules that define commands.
FAMILIES = {
    "cli.publish": ("publish",),
    "cli.unpublish": ("unpublish",),
    "cli.pull": ("pull",),
    "cli.send": ("send", "receive"),
    "cli.serve": ("seed", "tracker", "status", "node"),
    "cli.cluster": ("cluster",),
    "cli.keep": ("keep", "drop"),
    "cli.run": ("run",),
    "cli.diff": ("diff",),
    "cli.versions": ("versions", "rollout"),
    "cli.stored": ("label", "prune"),
    "cli.fleet": ("fleet",),
    "cli.csi": ("csi",),
    "cli.inspect": ("ls", "list", "info", "verify", "repair", "gc", "rm", "pin", "unpin", "doctor"),
    "cli.auth": ("auth",),
    "cli.persona": ("persona",),
    "cli.config": ("config",),
    "cli.lfs": ("lfs",),
    "cli.forge.repo": ("repo",),
    "cli.forge.issue": ("issue",),
    "cli.forge.patch": ("patch",),
    "cli.petnames": ("name",),
    "cli.forge.mango": ("mango",),
    "cli.guide": ("help", "completion"),
}
_COMMON_FLAG = re.compile(r"-[qv]+|--(quiet|verbose|json|debug|(root|persona)=.*)")


class _Parser(argparse.ArgumentParser):
    """Reports argument errors in the same format as all other errors."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(message, hint=f"{self.prog} --help")

    def format_help(self) -> str:
        return help_text(self)

    def _check_value(self, action: argparse.Action, value: object) -> None:
        if isinstance(action.choices, dict) and value not in action.choices:  # a command
            hint = hints.for_command(str(value), self, make_parser())
            raise UsageError(f"no such command: {self.prog} {value}", hint=hint)
        super()._check_value(action, value)

    def _get_value(self, action: argparse.Action, arg_string: str) -> object:
        """Rejects an empty argument, such as a script's unset variable. As a path it would mean `.`."""
        is_place = not action.option_strings or action.type in (Path, str)
        if (
            not arg_string
            and is_place
            and action.nargs != argparse.PARSER
            and action.type is not may_be_empty
        ):
            raise argparse.ArgumentError(action, "it is empty")
        return super()._get_value(action, arg_string)


def entry() -> NoReturn:
    """The console script."""
    if sys.getfilesystemencoding() != "utf-8":
        # A file has the same name on all machines, whatever the locale of this one.
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606 - ourselves
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):  # the parent may have closed them
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115, PTH123 - for the life of the process
    # A name that the terminal cannot encode must not cause an error.
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")
    # numpy's OpenBLAS would start one thread per core, each with 30 MB of address space. megalfs does no linear
    # algebra.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    save_address_space()
    repeat_lost_signals()
    # Imported objects stay alive. At the default threshold of 700 the collector scans them hundreds of times.
    gc.set_threshold(FIRST_GC_THRESHOLD, 10, 10)
    gc.callbacks.append(_after_imports)
    codes: list[int] = []
    atexit.register(_leave, codes)  # it runs last: after all threads, and after the command's own handlers
    codes.append(main(sys.argv[1:], os.environ))
    sys.exit(codes[0])


def _leave(codes: Sequence[int]) -> None:
    """Ends the process of a command that has returned. Freeing all modules would take 4 % of a short pull."""
    for code in codes:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)


def _after_imports(*_: object) -> None:
    gc.set_threshold(GC_THRESHOLD)


def main(argv: Sequence[str], environ: Mapping[str, str]) -> int:
    """Runs one command and returns its exit code."""
    program: Sequence[str] = ()
    if "--" in argv and command_in(argv) == "run":
        argv, program = argv[: (at := argv.index("--"))], argv[at + 1 :]  # argparse would read its flags
    # Parsing can fail, so the flags that affect error output are first read directly from argv.
    ui = Ui(
        is_json="--json" in argv, is_quiet=not {"-q", "--quiet"}.isdisjoint(argv), is_debug="--debug" in argv
    )
    try:
        catch_signals()
        args, unknown = make_parser(command_in(argv)).parse_known_args(argv)
        args.program = program
        if hasattr(args, "intermixed"):
            unknown = _take_intermixed(args, unknown)
        if unknown:
            hint = hints.for_flag(unknown[0], args.parser)
            raise UsageError(f"unrecognized arguments: {' '.join(unknown)}", hint=hint)
        ui = Ui(is_json=args.json, is_quiet=args.quiet, is_verbose=args.verbose, is_debug=args.debug)
        from megalfs.cli.context import Context

        return _run(args.run, persona.as_persona(Context(args, environ, ui), argv))
    except MegalfsError as error:
        ui.error(error)
        return error.exit_code
    except KeyboardInterrupt:
        return _stopped(ui)
    except Exception as error:  # noqa: BLE001 - the last resort: a bug is one line and exit 1
        if received_signal() is not None:
            return _stopped(ui)
        if isinstance(error, BrokenPipeError) and error.errno != errno.ESHUTDOWN:  # Lustre's eviction
            _forget_stdout()
            return EXIT_PIPE
        return _unexpected(ui, error)


def command_in(argv: Sequence[str]) -> str:
    """The first word after the flags of `add_common`. Empty if another flag comes first, such as `--help`."""
    words = iter(argv)
    for word in words:
        if word in {"--root", "--persona"}:
            next(words, None)
        elif not word.startswith("-"):
            return word
        elif not _COMMON_FLAG.fullmatch(word):
            break
    return ""


def _take_intermixed(args: argparse.Namespace, unknown: Sequence[str]) -> list[str]:
    """Adds the values after a flag to those before it, which argparse cannot do. Returns the unknown flags."""
    name, read = args.intermixed
    getattr(args, name).extend(read(word) for word in unknown if not word.startswith("-"))
    return [word for word in unknown if word.startswith("-")]


def _unexpected(ui: Ui, error: Exception) -> int:
    """Reports a shortage or an unusable path (too long, or no permission) as such, and anything else as a bug."""
    known: MegalfsError | None = shortage(error)
    if known is None and isinstance(error, OSError) and error.filename is not None:
        from megalfs.engine.disk.os_errors import mapped_error

        known = mapped_error(error, f"cannot use {error.filename!r}")
    if known is None:
        ui.unexpected(error)
        return EXIT_UNEXPECTED
    known.__cause__ = error
    ui.error(known)
    return known.exit_code


def _run(run: Callable[[Context], int], context: Context) -> int:
    petnames.resolve_key_names(context)
    try:
        code = run(context)
    except MegalfsError as error:
        from megalfs.cli.next_steps import hint_after

        error.hint = error.hint and hints.fitted(error.hint, context.args.parser)
        error.hint = hint_after(error, context)
        raise
    sys.stdout.flush()  # a broken pipe is still handled here
    return code


def _stopped(ui: Ui) -> int:
    """Reports the signal that has ended a command."""
    is_terminated = received_signal() == signal.SIGTERM
    ui.warn("terminated" if is_terminated else "interrupted")
    return EXIT_TERMINATED if is_terminated else EXIT_INTERRUPTED


def _forget_stdout() -> None:
    """Python flushes stdout when it exits; that must not fail a second time."""
    with suppress(OSError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def make_parser(command: str = "") -> argparse.ArgumentParser:
    """The parser of all commands. For a known `command` it leaves out the other families, which take 30 ms to load."""
    parser = _Parser(
        prog="megalfs",
        description="Moves large files, such as model weights, to many machines at once, verified.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"megalfs {__version__}")
    add_common(parser, is_main=True)
    parser.set_defaults(run=show_help, parser=parser, make_parser=make_parser)
    commands = parser.add_subparsers(metavar="COMMAND", title="commands")
    for family in [family for family, names in FAMILIES.items() if command in names] or FAMILIES:
        import_module(f"megalfs.{family}").add_commands(commands)
    return parser
