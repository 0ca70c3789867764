"""Hints that fit the command: what a mistyped word may mean, and advice without flags that the command lacks.

Lower layers do not know which command called them, and their hints name the flags of `pull`.
"""

import argparse
import re
from collections.abc import Iterator

from megalfs.cli.help import commands_of, flags_of

# Command names of other programs, and their megalfs equivalents.
COMMAND_SYNONYMS = {
    **dict.fromkeys(("add", "upload", "push", "put"), "publish"),
    **dict.fromkeys(("clone", "download", "fetch", "get", "cp", "sync"), "pull"),
    **dict.fromkeys(("serve", "share"), "seed"),
    **dict.fromkeys(("delete", "del", "remove"), "rm"),
    **dict.fromkeys(("forget", "unseed", "unshare"), "unpublish"),
    **dict.fromkeys(("dir", "files"), "ls"),
    **dict.fromkeys(("check", "fsck"), "verify"),
    **dict.fromkeys(("clean", "prune"), "gc"),
    **dict.fromkeys(("start", "daemon", "run", "up"), "node start"),
    **dict.fromkeys(("stop", "down"), "node stop"),
    **dict.fromkeys(("peers", "nodes"), "node list"),
    **dict.fromkeys(("whoami", "id", "key", "login"), "auth show"),
    **dict.fromkeys(("settings", "env"), "config show"),
    "restart": "node stop && megalfs node start",
    "recv": "receive",
    "completions": "completion",
    "version": "--version",
}
ACTION_SYNONYMS = {
    "ls": "list",
    "rm": "remove",
    "delete": "remove",
    "get": "show",
    "list": "show",
    "create": "new",
}
# Flags of other programs, and those that may serve instead.
FLAG_SYNONYMS = {
    **dict.fromkeys(("--port", "-p", "--host", "--bind", "--address"), ("--listen", "--peer")),
    **dict.fromkeys(("--local-dir", "--out", "--dest", "--dir", "--to", "-O", "-d"), ("--output", "--dir")),
    **dict.fromkeys(("--limit-rate", "--bwlimit", "--limit"), ("--limit-down", "--limit-up")),
    **dict.fromkeys(("-f", "--overwrite", "--force-download"), ("--force",)),
    **dict.fromkeys(("--from", "--source"), ("--peer",)),
    "--relay": ("--tracker",),
    **dict.fromkeys(("--timeout", "--wait"), ("--wait", "--wait-peers")),
}
# The lists among the settings that do for every command what a flag does for one.
SETTING_OF_FLAG = {"--key": "trusted_keys", "--peer": "peers", "--tracker": "trackers", "--origin": "origins"}
_FLAG = r"(?<![\w-])(--[a-z][a-z-]+|-o)\b(?: ([A-Z][A-Z:]+\b|\S+:[^\s,;]+))?"
_OTHER_COMMAND = r"\b(?:megalfs|git|hf|pipx?|curl|systemctl|ulimit|seed|publish|rm) [^;]*"


def for_command(word: str, parser: argparse.ArgumentParser, main: argparse.ArgumentParser) -> str:
    """The hint for a word that is no subcommand of `parser`. `main` knows all commands."""
    from megalfs.syntax.spelling import close_words

    own = commands_of(parser)
    if parser.prog == main.prog:
        exact = [COMMAND_SYNONYMS[word]] if word in COMMAND_SYNONYMS else []
        exact = exact or [f"{name} {word}" for name, each in own.items() if word in commands_of(each)]
    elif ACTION_SYNONYMS.get(word) in own:
        exact = [f"{parser.prog.partition(' ')[2]} {ACTION_SYNONYMS[word]}"]
    else:
        other = word if word in commands_of(main) else COMMAND_SYNONYMS.get(word, "")
        exact = [other] if other == word or f"{main.prog} {other}".startswith(parser.prog) else []
    found = [f"{main.prog} {each}" for each in exact[:3]]
    found = found or [f"{parser.prog} {each}" for each in close_words(word, own)]
    listing = "megalfs help" if parser.prog == main.prog else f"{parser.prog} --help"
    return f"did you mean {' or '.join(found)}?" if found else f"{listing} lists all"


def for_flag(word: str, parser: argparse.ArgumentParser) -> str:
    """The hint for a word that the command does not take."""
    from megalfs.syntax.spelling import close_words

    help_, flag, flags = f"{parser.prog} --help", word.partition("=")[0], flags_of(parser)
    if not flag.startswith("-") and parser.prog == "megalfs gc":
        return "gc takes no names; megalfs help removing says which command removes what"
    if not flag.startswith("-"):
        is_pattern = "--exclude" in flags and any(each in word for each in "*?[")
        return (
            "each pattern needs a flag of its own, such as --exclude A --exclude B" if is_pattern else help_
        )
    if flag in SETTING_OF_FLAG and parser.prog.endswith(" keep"):
        return _as_setting(flag, "")
    found = [each for each in FLAG_SYNONYMS.get(flag, ()) if each in flags][:1] or close_words(flag, flags)
    return f"did you mean {' or '.join(found)}? {help_} lists all" if found else help_


def fitted(hint: str, parser: argparse.ArgumentParser) -> str:
    """The parts of a hint that the user can follow with this command. `keep` gets settings in place of flags."""
    return "; ".join(dict.fromkeys(_fitted_parts(hint, parser)))


def _fitted_parts(hint: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    flags = flags_of(parser)
    for part in hint.split("; "):
        named = re.findall(_FLAG, re.sub(_OTHER_COMMAND, "", part))
        if not named or any(flag in flags for flag, _ in named):
            yield part
        elif parser.prog.endswith(" keep"):
            yield from [_as_setting(flag, value) for flag, value in named if flag in SETTING_OF_FLAG][:1]


def _as_setting(flag: str, value: str) -> str:
    value = value or {"--key": "KEY", "--peer": "HOST:PORT"}.get(flag, "URL")
    return f"megalfs config set {SETTING_OF_FLAG[flag]} --add {value} && megalfs node reload"
