"""Hints work when they are typed."""

import argparse
import ast
import re
from collections.abc import Iterator
from functools import cache

import pytest
from processes import REPOSITORY

from megalfs.cli import hints
from megalfs.cli.help import actions_of, commands_of, flags_of
from megalfs.cli.main import _take_intermixed, main, make_parser
from megalfs.errors import UsageError

FILLED = "FILLED"  # stands for the variable part of a text
# Where a command begins, and where its clause ends.
COMMAND = re.compile(r"(?<![\w./-])(?<!\ba )(?<!\bthe )megalfs ((?:[^\s`);,]|[ ](?![ &>]|\())+)")
VALUE = re.compile(r"-.*|[A-Z'.~].*|.*[/:@].*|all|dht|ann")


@cache
def loose_parser() -> argparse.ArgumentParser:
    """The real parser, except that it takes placeholders for values."""
    top = make_parser()
    parsers = [top]
    for parser in parsers:
        parsers += commands_of(parser).values()
        for action in actions_of(parser):
            if not isinstance(action.choices, dict):
                action.type = action.choices = None
    return top


def texts() -> Iterator[tuple[str, str, bool]]:
    """The place of each text in the source, the text, and whether it is a hint. Docstrings are left out."""
    for path in sorted((REPOSITORY / "megalfs").rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        nodes = list(ast.walk(ast.parse(source))) if re.search("megalfs [a-z-]|hint", source) else []
        skipped = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
        skipped |= {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
        of_hints = {id(part) for node in nodes if names_hint(node) for part in ast.walk(node)}
        for node in nodes:
            if isinstance(node, ast.JoinedStr):
                text = "".join(
                    each.value if isinstance(each, ast.Constant) else FILLED for each in node.values
                )
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in skipped:
                text = node.value.replace("%s", FILLED)
            else:
                continue
            yield f"{path.relative_to(REPOSITORY)}:{node.lineno}", text, id(node) in of_hints


def names_hint(node: ast.AST) -> bool:
    if isinstance(node, ast.Assign):
        return ast.unparse(node.targets[0]).lower().endswith("hint")
    return isinstance(node, ast.keyword) and node.arg == "hint"


def fault_in(clause: str) -> str | None:
    """Why the parser would refuse the command at the start of a clause. Prose may follow the command."""
    words = re.sub(rf"(?<=[a-z]){FILLED}", "", clause).rstrip(".?:").split() or [""]
    parser, typed = loose_parser(), []
    if words[0] not in commands_of(parser):  # a sentence about megalfs, unless it has flags
        return "no such command" if words[0].islower() and words[1:2] and words[1].startswith("--") else None
    while words and words[0] in commands_of(parser):
        parser = commands_of(parser)[words[0]]
        typed.append(words.pop(0))
    if words and commands_of(parser) and not words[0].startswith(("-", FILLED)):
        return f"no such action: {words[0]}"
    while words and (VALUE.fullmatch(words[0]) or typed[-2:] == ["config", "set"]):
        typed.append(words.pop(0))
    if "--help" in typed or (commands_of(parser) and any(FILLED in each for each in typed)):
        return None
    try:
        args, unknown = loose_parser().parse_known_args([each.removesuffix(FILLED) or each for each in typed])
    except UsageError as error:
        # A text may name a command or a flag without its values.
        return None if re.search("are required|expected one argument", str(error)) else str(error)
    unknown = _take_intermixed(args, unknown) if hasattr(args, "intermixed") else unknown
    return f"unrecognized arguments: {unknown}" if unknown else None


def test_the_parser_takes_every_command_and_flag_that_a_text_names() -> None:
    parsers = [loose_parser()]
    for parser in parsers:
        parsers += commands_of(parser).values()
    flags, faults, count = {flag for each in parsers for flag in flags_of(each)}, [], 0
    for place, text, is_hint in texts():
        for found in COMMAND.finditer(re.sub(r"\n +", " ", text)):
            count += 1
            faults += [f"{place}: {found[0]}: {fault}" for fault in filter(None, [fault_in(found[1])])]
        ours = re.sub(r"\b(git|hf|pipx?|curl|docker|ollama|aws|systemctl) [^;]*", "", text) if is_hint else ""
        faults += [
            f"{place}: {flag}" for flag in re.findall(r"(?<![\w-])--[a-z-]+", ours) if flag not in flags
        ]
    assert count > 200
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize("clause", ["keep llama@a --key KEY", "node status", "get --force", "doctor PATH"])
def test_a_wrong_command_would_be_found(clause: str) -> None:
    assert fault_in(clause)


@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("node status", "did you mean megalfs status?"),
        ("version", "did you mean megalfs --version?"),
        ("reload", "did you mean megalfs node reload?"),
        ("config get", "did you mean megalfs config show?"),
        ("repo ls", "did you mean megalfs repo list?"),
        ("node restart", "did you mean megalfs node stop && megalfs node start?"),
        ("node delete", "megalfs node --help lists all"),
        ("seed x --port 80", "did you mean --listen? megalfs seed --help lists all"),
        ("pull x --local-dir y", "did you mean --output? megalfs pull --help lists all"),
        ("ls --port 80", "megalfs ls --help"),
        ("keep x --peer a:1", "megalfs config set peers --add HOST:PORT && megalfs node reload"),
    ],
)
def test_a_mistyped_word_leads_to_what_was_meant(
    capsys: pytest.CaptureFixture[str], typed: str, hint: str
) -> None:
    assert main(typed.split(), {}) == UsageError.exit_code
    assert capsys.readouterr().err.splitlines()[-1] == f"megalfs: hint: {hint}"


def test_every_synonym_is_a_command() -> None:
    for meant in {*hints.COMMAND_SYNONYMS.values()} - {"--version"}:
        assert meant.split()[0] in commands_of(loose_parser())
        assert fault_in(meant.partition(" &&")[0]) is None


@pytest.mark.parametrize(
    ("command", "fitted"),
    [
        ("pull", "check the name; name one with --peer HOST:PORT; git push --no-verify"),
        ("receive", "check the name; git push --no-verify"),
        (
            "keep",
            "check the name; megalfs config set peers --add HOST:PORT && megalfs node reload; git push --no-verify",
        ),
    ],
)
def test_a_hint_names_no_flag_that_its_command_lacks(command: str, fitted: str) -> None:
    hint = "check the name; name one with --peer HOST:PORT; git push --no-verify"
    assert hints.fitted(hint, commands_of(loose_parser())[command]) == fitted
