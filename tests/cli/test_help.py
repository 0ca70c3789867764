"""The help fits a terminal and its examples can be typed. Tab completes commands, flags and names."""

import argparse
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from machines import Terminal, commands_path
from processes import REPOSITORY, Megalfs, environment, wait_until

from megalfs.cli.guide import TOPICS
from megalfs.cli.help import commands_of, listed_commands, shown_actions
from megalfs.cli.main import main, make_parser

type Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def narrow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


def printed(capsys: Capture, *argv: str, home: Path) -> str:
    assert main(argv, environment(home)) == 0
    return capsys.readouterr().out


def commands_below(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for name in listed_commands(parser):
        yield commands_of(parser)[name]
        yield from commands_below(commands_of(parser)[name])


def test_the_first_help_fits_one_screen(capsys: Capture, tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["--help"], {})
    text = capsys.readouterr().out
    assert text == printed(capsys, home=tmp_path)
    assert len(text.splitlines()) < 24  # the prompt takes a line
    assert max(map(len, text.splitlines())) < 80


def test_help_lists_all_commands_and_topics(capsys: Capture, tmp_path: Path) -> None:
    text = printed(capsys, "help", home=tmp_path)
    assert set(re.findall(r"^  (\S+)", text, re.MULTILINE)) == {*listed_commands(make_parser()), *TOPICS}
    assert "\nmore:" not in text  # each command has its group
    topics = {topic: printed(capsys, "help", topic, home=tmp_path) for topic in TOPICS}
    assert max(len(line) for each in (text, *topics.values()) for line in each.splitlines()) <= 80
    assert "--json" in topics["options"]
    errors = (REPOSITORY / "megalfs" / "errors.py").read_text()
    assert set(re.findall(r"exit_code = (\d+)", errors)) < set(re.findall(r"\d+", topics["exit-codes"]))
    assert printed(capsys, "help", "node", "start", home=tmp_path).startswith("megalfs node start: ")
    assert main(["help", "pul"], environment(tmp_path)) == 2
    assert "did you mean megalfs pull?" in capsys.readouterr().err


def test_the_help_of_a_command_begins_with_examples_that_can_be_typed() -> None:
    parser_for = cache(make_parser)
    for parser in commands_below(make_parser()):
        text = parser.format_help()
        assert not re.search(r"show tracebacks|git-lfs starts|this root|\boid\b", text)
        own = [each for each in shown_actions(parser) if each.dest != "help"]
        assert all(flag in text for each in own for flag in each.option_strings)
        assert all(len(line) <= 80 for line in text.splitlines() if not line.startswith("  megalfs "))
        if commands_of(parser):
            continue
        title, *examples = text.split("\n\n")[1].splitlines()
        assert title == "examples:", parser.prog
        for example in examples:
            words = shlex.split(re.split(" (?:[<>#]+|--) ", example)[0])[1:]  # the rest is not for argparse
            assert parser_for(words[0]).parse_args(words).parser.prog == parser.prog
    assert "\ncommon options:\n  -o" in commands_of(parser_for("pull"))["pull"].format_help()


@pytest.fixture
def named(megalfs: Megalfs) -> Path:
    """A root with two names."""
    (megalfs.directory / "model.bin").write_bytes(b"weights")
    for name in ("llama", "our model"):
        megalfs.ok("publish", "model.bin", "--name", name)
    return megalfs.root


def test_what_a_line_is_completed_with(capsys: Capture, named: Path, tmp_path: Path) -> None:
    for line, expected in {
        "pu": ["words", "publish", "pull"],
        "-q node st": ["words", "start", "stop"],
        "help ex": ["words", "exit-codes"],
        "help cluster j": ["words", "join"],
        "pull --li": ["words", "--limit-down", "--limit-up", "--linger", "--link", "--listen"],
        "ls --js": ["words", "--json"],
        "pull --link h": ["words", "hard"],
        "config set keep_di": ["words", "keep_dir"],
        "keep ": ["names", "llama", "our model"],
        "keep llama --now 'our m": ["names", "our model"],
        "pull -o l": ["files"],
        "pull -o here l": ["files", "llama"],
        "publish . --name l": ["names", "llama"],
        "versions llama ": ["words"],
        "run llama -- l": ["files"],
        "name remove l": ["names"],
    }.items():
        argv = ["--root", str(named), "completion", "zsh", f"--line=megalfs {line}"]
        assert printed(capsys, *argv, home=tmp_path).splitlines() == expected, line
    line = f"--line=megalfs --root {named} keep lla"
    assert printed(capsys, "completion", "bash", line, "--word=a", home=tmp_path) == "names\nama\n"


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_tab_completes_in_a_real_shell(shell: str, named: Path, tmp_path: Path) -> None:
    if (program := shutil.which(shell)) is None:
        pytest.skip(f"{shell} is not installed")
    environ = environment(tmp_path, {"PATH": commands_path(), "MEGALFS_ROOT": str(named), "TERM": "dumb"})
    flag = {"bash": "--norc", "zsh": "-f"}[shell]
    (tmp_path / "ticket").touch()
    terminal = Terminal([program, flag, "-i"], cwd=tmp_path, environ=environ, columns=200, rows=50)
    try:
        # Tab is typed on a line that the shell then runs with a function in place of the program.
        echo = 'megalfs() { printf "<%s>" "$@"; }'
        terminal.type(f"megalfs completion {shell} > script; source ./script; {echo}; megalfs ready\n")
        for keys, shown in (
            ("", "<ready>"),
            ("megalfs kee\tou\t\n", "<keep><our model>"),
            ("megalfs cluster join tic\t\n", "<join><ticket>"),
        ):
            terminal.type(keys)
            wait_until(lambda shown=shown: shown in "".join(terminal.lines), shown)
    finally:
        terminal.process.kill()
        terminal.wait()


def test_fish_completes(named: Path, tmp_path: Path) -> None:
    if (fish := shutil.which("fish")) is None:
        pytest.skip("fish is not installed")
    environ = environment(tmp_path, {"PATH": commands_path(), "MEGALFS_ROOT": str(named)})
    (tmp_path / "lorem").touch()
    script = "megalfs completion fish | source; complete -C 'megalfs keep '; complete -C 'megalfs pull l'"
    shown = subprocess.check_output([fish, "--no-config", "-c", script], env=environ, cwd=tmp_path, text=True)
    assert shown.splitlines() == ["llama", "our model", "llama", "lorem"]
