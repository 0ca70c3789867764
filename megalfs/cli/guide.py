"""`megalfs help` and `megalfs completion`: the commands that explain the others."""

import argparse
from typing import TYPE_CHECKING

from megalfs.cli import hints
from megalfs.cli.arguments import add_command, may_be_empty
from megalfs.cli.help import command_groups, commands_of, common_options, listing
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context

SHELLS = ("bash", "zsh", "fish")
TOPICS = {
    "options": "the options of every command, such as --json",
    "exit-codes": "what the exit codes mean",
    "removing": "rm, drop, unpublish, unpin or gc: which one removes what",
    "words": "node, root, name, link and other words of these pages",
}
_ENTRIES = {
    "exit-codes": {
        "0": "done",
        "1": "a bug, or a disk that fails; doctor found something",
        "2": "usage: an unknown option, a bad value",
        "3": "not found: every source that answers says so",
        "4": "integrity: no source has the right bytes",
        "5": "temporary: no peers, a time-out; try again later",
        "6": "no space; make room, and the same command resumes",
        "7": "not authorised: a key or a token is missing",
        "8": "busy: a port, a root or a file is in use",
        "9": "partial: some files or machines are not ready",
        "10": "refused: a bad signature, or a policy",
        "11": "the origin refused",
        "130": "ended by ctrl-c",
        "141": "broken pipe",
        "143": "ended by SIGTERM",
    },
    "removing": {
        "rm PATH": "deletes a file or a directory that was pulled here",
        "drop NAME": "stops keeping a name here; the node then deletes its files",
        "unpublish PATH": "stops serving a file or a directory, and deletes nothing",
        "unpublish NAME": "withdraws a name, or the checkpoints of a run",
        "unpin NAME@REV": "lets a pinned checkpoint be freed like any other",
        "gc": "frees what nothing needs any more, and says why the rest stays",
    },
    "words": {
        "node": "the program that serves a machine's files: megalfs node start",
        "root": "the directory with a node's key and its list of files, ~/.megalfs",
        "cluster": "machines that share a secret, and read each other's files",
        "ticket": "the line with which a machine joins a cluster; keep it secret",
        "tracker": "a node that tells machines about each other",
        "name": "a word such as llama that stands for its newest version",
        "NAME@REV": "one version of a name, by a label, a channel, a step or its first digits",
        "link": "a line that begins with megalfs: and stands for exactly these bytes",
        "oid": "the SHA-256 of a file, or of a directory's list of files",
        "origin": "a source that is no node, such as the Hub, a bucket or a web server",
    },
}


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    helping = add_command(commands, "help", _help, "list all commands, or explain a command or a topic")
    helping.add_argument("words", nargs="*", metavar="COMMAND", help=f"a command, or: {', '.join(TOPICS)}")
    text = "print the script with which Tab completes commands and names"
    completion = add_command(commands, "completion", _completion, text)
    completion.add_argument("shell", choices=SHELLS, metavar="SHELL", help="bash, zsh or fish")
    for flag in ("--line", "--word"):  # for the script
        completion.add_argument(flag, type=may_be_empty, help=argparse.SUPPRESS)


def _help(context: Context) -> int:
    main, words = context.args.make_parser(), context.args.words
    match words:
        case []:
            text = listing({**command_groups(main), "topics, for megalfs help TOPIC": TOPICS})
        case ["options"]:
            text = common_options(main)
        case [topic] if topic in _ENTRIES:
            text = listing({topic.replace("-", " "): _ENTRIES[topic]})
        case _:
            _command(main, words).print_help()
            return 0
    context.ui.result(*text.splitlines())
    return 0


def _command(main: argparse.ArgumentParser, words: list[str]) -> argparse.ArgumentParser:
    """The command that some words begin with."""
    parser = main
    for word in words:
        if not (known := commands_of(parser)):
            break
        if word not in known:
            raise UsageError(f"no such command or topic: {word}", hint=hints.for_command(word, parser, main))
        parser = known[word]
    return parser


def _completion(context: Context) -> int:
    from megalfs.cli.completion import SCRIPTS, completed

    args = context.args
    if args.line is None:
        context.ui.result(*SCRIPTS[args.shell].splitlines())
    else:
        context.ui.result(*completed(context, topics=TOPICS))
    return 0
