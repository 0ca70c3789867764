"""Completion for shells. Their scripts only pass on the line, so they never become outdated.

The answer's first line says what the others are: `words`, `names` that need quoting, or `files` if paths fit too.
"""

import argparse
import shlex
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.help import actions_of, commands_of, listed_commands, shown_actions
from megalfs.cli.known_names import known_names, takes_names

if TYPE_CHECKING:
    from megalfs.cli.context import Context

WAIT_S = 1.5  # for the cluster's names; the shell takes no key meanwhile
_OF_FILES = {"TARGET", "PATH", "DEST", "DIR", "FILE", "A", "B"}
SCRIPTS = {
    "bash": """\
_megalfs() {
    local found
    mapfile -t found < <(command megalfs completion bash --line="${COMP_LINE:0:COMP_POINT}" --word="$2" 2>/dev/null)
    COMPREPLY=("${found[@]:1}")
    [[ ${found[0]-} == words ]] || compopt -o filenames
    if [[ ${found[0]-} == files ]]; then
        compopt -o default
        ((${#COMPREPLY[@]})) && mapfile -t -O "${#COMPREPLY[@]}" COMPREPLY < <(compgen -f -- "$2")
    fi
    return 0
}
complete -F _megalfs megalfs
""",
    "zsh": """\
#compdef megalfs
_megalfs() {
    local -a found
    found=("${(@f)$(command megalfs completion zsh --line="${words[1,CURRENT]}" 2>/dev/null)}")
    compadd -- "${(@)found[2,-1]}"
    [[ $found[1] == files ]] && _files
    return 0
}
if [[ $funcstack[1] == _megalfs ]]; then
    _megalfs "$@"
else
    (( $+functions[compdef] )) || { autoload -Uz compinit && compinit }
    compdef _megalfs megalfs
fi
""",
    "fish": """\
function __megalfs
    set -l found (command megalfs completion fish --line=(commandline -cp | string collect) 2>/dev/null)
    string join -- \\n $found[2..-1]
    test "$found[1]" = files; and __fish_complete_path (commandline -ct)
end
complete -c megalfs -f -a '(__megalfs)'
""",
}


def completed(context: Context, *, topics: Collection[str]) -> list[str]:
    """The answer for `--line`. bash replaces only `--word`, which begins at the last `:`, `@` or `=`."""
    *before, begun = _words(context.args.line)
    if "--root" in before[:-1]:
        context.args.root = Path(before[before.index("--root") + 1]).expanduser()
    kind, candidates = _candidates(context, before[1:], begun, topics)
    start = 0 if context.args.word is None else max(0, len(begun) - len(_words(context.args.word)[-1]))
    return [kind, *sorted({each[start:] for each in candidates if each.startswith(begun)})]


def _words(line: str) -> list[str]:
    """Splits as a shell does. The last word is the begun one, which may be empty or have an open quote."""
    for end in ("", "'", '"'):
        with suppress(ValueError):
            *before, begun = shlex.split(f"{line}x{end}")
            return [*before, begun[:-1]]
    return [""]


def _candidates(
    context: Context, before: list[str], begun: str, topics: Collection[str]
) -> tuple[str, Iterable[str]]:
    if "--" in before:  # the program of `run`
        return "files", ()
    is_help = before[:1] == ["help"]
    words = before[1:] if is_help else before
    parser, action = _place(context.args.make_parser(*words[:1]), words)
    if is_help:
        return "words", [*listed_commands(parser), *(() if words else topics)]
    if begun.startswith("-"):
        every = [*shown_actions(parser), *shown_actions(context.args.make_parser("help"))]
        own = {flag for each in actions_of(parser) for flag in each.option_strings}
        return "words", [flag for each in every for flag in each.option_strings if flag in own]
    return ("words", ()) if action is None else _values(context, parser, action)


def _values(
    context: Context, parser: argparse.ArgumentParser, action: argparse.Action
) -> tuple[str, Iterable[str]]:
    if action.choices:
        return "words", listed_commands(parser) if isinstance(action.choices, dict) else action.choices
    if parser.prog.startswith("megalfs config ") and action.dest == "key":
        from megalfs.config import KEYS

        return "words", KEYS
    names = known_names(context, wait_s=WAIT_S) if takes_names(parser, action) else ()
    return "files" if action.type is Path or action.metavar in _OF_FILES else "names", names


def _place(
    parser: argparse.ArgumentParser, words: list[str]
) -> tuple[argparse.ArgumentParser, argparse.Action | None]:
    """The command that some words name, and its argument or flag that takes the next word."""
    waiting, count = None, 0
    for word in words:
        if waiting is not None:
            waiting = None
        elif word.startswith("-"):
            flags = (each for each in actions_of(parser) if word in each.option_strings and each.nargs != 0)
            waiting = next(flags, None)
        elif word in commands_of(parser):
            parser = commands_of(parser)[word]
        else:
            count += 1
    arguments = [each for each in actions_of(parser) if not each.option_strings]
    left = arguments[count:] or [each for each in arguments if each.nargs in {"*", "+"}]
    return parser, waiting or next(iter(left), None)
