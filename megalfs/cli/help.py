"""Lays out the help. The first one fits a screen of 80 by 24; a command's begins with examples and common flags.

A command or flag that no table names still appears: under `more`, or under `options`.
"""

import argparse
from collections.abc import Mapping

FIRST_HELP = """\
megalfs moves large files, such as model weights, to many machines at once.

move files:
  megalfs seed FILE                serve a file; prints the line that pulls it
  megalfs pull NAME                fetch a name, a link, or hf://ORG/MODEL
  megalfs send FILE                give a file to one person, by a short code

start a cluster:
  megalfs cluster init > ticket    on the first machine
  megalfs cluster join ticket      on each other machine
  megalfs node start --detach      on all of them: serve files to the others

put a model on its machines:
  megalfs publish DIR --name NAME  offer a directory, or its next version
  megalfs keep NAME --on 'gpu*'    these machines fetch each new version
  megalfs fleet                    show which machine has which version

look around:
  megalfs ls                       list what is on this machine
  megalfs doctor                   find out why something is slow or fails

megalfs help lists all commands and topics; megalfs help COMMAND explains one.
"""
COMMAND_GROUPS = {
    "move files": ("pull", "seed", "send", "receive", "publish", "unpublish"),
    "run a cluster": (
        "cluster",
        "node",
        "tracker",
        "run",
        "keep",
        "drop",
        "versions",
        "label",
        "prune",
        "diff",
        "rollout",
        "fleet",
        "csi",
    ),
    "look after this machine": (
        "status",
        "ls",
        "info",
        "doctor",
        "verify",
        "repair",
        "rm",
        "gc",
        "pin",
        "unpin",
    ),
    "settings and keys": ("config", "auth", "name", "persona"),
    "git": ("lfs", "repo", "issue", "patch", "mango"),
    "help": ("help", "completion"),
}
FLAG_GROUPS = {
    "which files": ("--include", "--exclude", "--layers", "--experts"),
    "files on this disk": ("--force", "--delete", "--no-delete", "--link"),
    "sources": ("--peer", "--origin", "--key", "--wait-peers"),
    "sharing": ("--reader", "--linger", "--no-share"),
    "network": (
        *("--tracker", "--no-discover", "--listen", "--advertise", "--limit-up", "--limit-down"),
        *("--addr", "--bootstrap-node", "--cert-path"),
    ),
}
# The flags that most uses of a command need. They come first.
COMMON_FLAGS = {
    "pull": ("--output", "--include", "--peer", "--dry-run"),
    "seed": ("--name", "--reader", "--watch"),
    "publish": ("--name", "--message", "--reader", "--dry-run"),
    "node start": ("--detach", "--listen", "--tracker"),
    "keep": ("--on", "--wait", "--dir"),
}
UNGROUPED_MAX = 6  # so few flags are easier to read in one list


def help_text(parser: argparse.ArgumentParser) -> str:
    """The first help of the program, or the help of one command."""
    if " " not in parser.prog:
        return FIRST_HELP
    from megalfs.cli.examples import examples_of

    arguments = [each for each in shown_actions(parser) if not each.option_strings]
    formatter = _formatter(parser)
    formatter.add_text(_filled(f"{parser.prog}: {parser.description}"))
    if examples := examples_of(parser.prog):
        formatter.add_text("\n  ".join(["examples:", *examples]))
    formatter.add_usage(None, arguments, [])
    if listed := listed_commands(parser):
        formatter.add_text(listing({"actions": listed}))
        arguments = []
    _add_sections(formatter, [("arguments", arguments), *_flag_groups(parser)])
    formatter.add_text("--root, --json, -q and -v go with every command: megalfs help options")
    return formatter.format_help()


def common_options(main: argparse.ArgumentParser) -> str:
    """The flags that go with every command."""
    formatter = _formatter(main)
    _add_sections(formatter, [("with every command", [a for a in shown_actions(main) if a.option_strings])])
    return formatter.format_help()


def command_groups(main: argparse.ArgumentParser) -> dict[str, dict[str, str]]:
    """The purpose of each command, by group."""
    left = listed_commands(main)
    groups = {**COMMAND_GROUPS, "more": tuple(left)}
    return {
        title: {name: left.pop(name) for name in names if name in left} for title, names in groups.items()
    }


def listing(groups: Mapping[str, Mapping[str, str]]) -> str:
    """Words and their meanings in two columns, under the title of each group."""
    width = max(len(name) for group in groups.values() for name in group) + 2
    return "\n\n".join(
        "\n".join([f"{title}:", *(_filled(text, after=f"  {name:<{width}}") for name, text in group.items())])
        for title, group in groups.items()
        if group
    )


def _filled(text: str, *, after: str = "") -> str:
    from shutil import get_terminal_size

    from megalfs.cli.layout import wrapped

    return after + f"\n{' ' * len(after)}".join(wrapped(text, get_terminal_size().columns - len(after)))


def _formatter(parser: argparse.ArgumentParser) -> argparse.HelpFormatter:
    return argparse.RawDescriptionHelpFormatter(f"{parser.prog} [OPTIONS]", max_help_position=26)


def _add_sections(formatter: argparse.HelpFormatter, groups: list[tuple[str, list[argparse.Action]]]) -> None:
    for title, actions in groups:
        formatter.start_section(title)
        formatter.add_arguments(actions)
        formatter.end_section()


def _flag_groups(parser: argparse.ArgumentParser) -> list[tuple[str, list[argparse.Action]]]:
    flags = [each for each in shown_actions(parser) if each.option_strings and each.dest != "help"]
    left = {each.option_strings[-1]: each for each in flags}
    common = [left.pop(name) for name in COMMON_FLAGS.get(parser.prog.partition(" ")[2], ())]
    grouped = FLAG_GROUPS.items() if len(left) > UNGROUPED_MAX else ()
    groups = [(title, [left.pop(name) for name in names if name in left]) for title, names in grouped]
    return [("common options", common), ("more options" if common else "options", [*left.values()]), *groups]


def shown_actions(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """The arguments and flags that a command's help lists."""
    return [each for each in actions_of(parser) if each.help != argparse.SUPPRESS]


def listed_commands(parser: argparse.ArgumentParser) -> dict[str, str]:
    """The purpose of each subcommand, without aliases and internal commands."""
    groups = [each for each in actions_of(parser) if isinstance(each.choices, dict)]
    return {each.dest: each.help for group in groups for each in vars(group)["_choices_actions"]}


def actions_of(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """A parser's arguments and flags. argparse has no public name for them."""
    return list(vars(parser)["_actions"])


def commands_of(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """The subcommands by their names and aliases."""
    return next((each.choices for each in actions_of(parser) if isinstance(each.choices, dict)), {})


def flags_of(parser: argparse.ArgumentParser) -> list[str]:
    """All flags of a command."""
    return [flag for each in actions_of(parser) for flag in each.option_strings]
