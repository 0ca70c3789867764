"""The pages for users are transcripts: each ```console block of README.md and docs/ is typed, and its output compared.

    ann$ megalfs pull minilm          a command on the machine `ann`, on a terminal
    ~/model.safetensors               its output; `[..]` is anything within a line
    ...                               any number of lines

Each page has a LAN of its own, and each machine an address, a host name and a home, default settings and default ports:
the page shows what a reader sees. Where no network namespaces can be made the tests skip, and say why.

A command whose output has `ctrl-c stops` keeps running in its own terminal until the page ends. A command must exit
with 0 unless it looks at `$?`. Keys, ids of repositories and commits differ on each machine: what a page shows is an
example, and stands for what appeared in its place from there on. `~` is the home.

Comments, which readers do not see, set up what the page assumes:

    <!-- file: ann/model.bin 3000000 bytes -->
    <!-- hub: org/model for ann bob -->                  a Hub with this model, and its clients on these machines
    <!-- ann$ git config --global user.name Ann -->
"""

import json
import os
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest
from hf_clients import hf_client
from machines import Lan, Machine, Screen, Terminal, commands_path, lan
from processes import REPOSITORY, wait_until

__all__ = ["lan"]

DOCUMENTS = [
    path
    for path in (REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md")))
    if "```console" in (text := path.read_text(encoding="utf-8")) and "<!-- typed by tests/real" not in text
]
PROMPT = re.compile(r"(?:<!-- )?(?P<machine>[a-z][a-z0-9]*)\$ (?P<command>.*?)(?: -->)?")
FILE = re.compile(r"<!-- file: (?P<path>\S+) (?P<size>\d+) bytes -->")
HUB = re.compile(r"<!-- hub: (?P<model>\S+) for (?P<machines>.+) -->")
# Keys in both spellings, ids of repositories, codes of `send`, names of commits in full and in short.
EXAMPLE = re.compile(r"did:(?:key|repo):z\w{40,}|12D3KooW\w{44}|\b\d{4}(?:-[a-z]{3,8}){3}\b|\b[0-9a-f]{40}\b")
STOPPED_BY_CTRL_C = "ctrl-c stops"
COLUMNS = 400  # a page does not wrap its lines


@dataclass
class Step:
    """One command and what it should show; `is_hidden` when readers do not see it."""

    line: int
    machine: str
    command: str
    expected: list[str] = field(default_factory=list)
    is_hidden: bool = False

    @property
    def goes_on(self) -> bool:
        return any(STOPPED_BY_CTRL_C in line for line in self.expected)


@dataclass
class Given:
    """A file that is there before the next command."""

    path: str
    size: int


@dataclass
class Hub:
    """A stand-in for the Hugging Face Hub, and the machines whose programs ask it."""

    model: str
    machines: list[str]


def parse(text: str) -> Iterator[Step | Given | Hub]:
    """The files and steps of a page, in order."""
    step: Step | None = None
    is_block = False
    for number, line in enumerate(text.splitlines(), start=1):
        if found := FILE.fullmatch(line):
            yield Given(found["path"], int(found["size"]))
        elif found := HUB.fullmatch(line):
            yield Hub(found["model"], found["machines"].split())
        elif line == "```console":
            is_block = True
        elif line.startswith("```"):
            if step is not None:
                yield step
            step, is_block = None, False
        elif (found := PROMPT.fullmatch(line)) and (is_block or line.startswith("<!-- ")):
            if step is not None:
                yield step
            step = Step(number, found["machine"], found["command"], is_hidden=not is_block)
            if step.is_hidden:
                yield step
                step = None
        elif is_block:
            assert step is not None, f"line {number}: output before any command"
            step.expected.append(line)


class Examples:
    """Maps the example keys and ids of a page to their actual values."""

    def __init__(self) -> None:
        self._real: dict[str, str] = {}

    def fill_in(self, text: str) -> str:
        """Returns the text with its examples replaced by their actual values."""
        return EXAMPLE.sub(lambda found: self._real.get(found[0], found[0]), text)

    def matches(self, expected: list[str], actual: list[str], *, is_prefix: bool = False) -> bool:
        """Whether the lines match; with `is_prefix`, more may follow. A match records the examples' values."""
        if not expected:
            return is_prefix or not actual
        if expected[0] == "...":
            return any(
                self.matches(expected[1:], actual[skip:], is_prefix=is_prefix)
                for skip in range(len(actual) + 1)
            )
        if not actual:
            return False
        learnt = self._match_line(expected[0], actual[0])
        if learnt is None:
            return False
        before = dict(self._real)
        self._real |= learnt
        if self.matches(expected[1:], actual[1:], is_prefix=is_prefix):
            return True
        self._real = before
        return False

    def _match_line(self, expected: str, actual: str) -> dict[str, str] | None:
        names: list[str] = []

        def as_pattern(found: re.Match[str]) -> str:
            if found[0] == "[..]":
                return ".*"
            if found[0] in self._real:
                return re.escape(self._real[found[0]])
            names.append(found[0])
            return rf"({EXAMPLE.pattern})"

        tokens = re.compile(rf"\[\.\.\]|{EXAMPLE.pattern}")
        pattern, end = "", 0
        for found in tokens.finditer(expected):
            pattern += re.escape(expected[end : found.start()]) + as_pattern(found)
            end = found.end()
        match = re.fullmatch(pattern + re.escape(expected[end:]), actual)
        # different examples must be different keys
        if match is None or set(match.groups()) & set(self._real.values()):
            return None
        return dict(zip(names, match.groups(), strict=True))


class Page:
    """The machines of one page, and what runs on them."""

    def __init__(self, lan: Lan) -> None:
        self._lan = lan
        self._examples = Examples()
        self._servers: list[tuple[Step, Terminal]] = []

    def give(self, given: Given) -> None:
        """Makes a file that is the same in every run: a safetensors file when its name says so."""
        name, _, path = given.path.partition("/")
        target = self._lan[name].home / path
        target.parent.mkdir(parents=True, exist_ok=True)
        header = b""
        if target.suffix == ".safetensors":
            fields = {"weight": {"dtype": "U8", "shape": [given.size], "data_offsets": [0, given.size]}}
            text = json.dumps(fields).encode()
            header = len(text).to_bytes(8, "little") + text
        target.write_bytes(header + Random(given.path).randbytes(given.size))

    def serve(self, hub: Hub) -> None:
        """Starts a Hub on a machine of its own."""
        program = REPOSITORY / "tests" / "stand_in_hub.py"
        self._lan["hub"].start(f"{sys.executable} {program} {hub.model}", until="ready")
        for name in hub.machines:
            client = hf_client(self._lan[name].home, "")
            path = os.pathsep.join([commands_path(), str(client.bin)])
            quiet = {key: value for key, value in client.environ.items() if key.startswith("HF_HUB_DISABLE")}
            own = {"HF_ENDPOINT": "http://hub", "HF_HUB_DISABLE_XET": "1"}  # the stand-in has no such store
            self._lan[name].environ |= {"MEGALFS_HUB_UPSTREAM": "http://hub", "PATH": path, **quiet, **own}

    def run(self, step: Step) -> None:
        """Types one command and compares."""
        machine = self._lan[step.machine]
        terminal = machine.terminal(self._script(machine, step), columns=COLUMNS)
        if step.goes_on:
            self._servers.append((step, terminal))
            self._wait_for(machine, step, terminal)
            return
        screen = terminal.wait()
        shown = self._shown(machine, screen.lines)
        assert step.is_hidden or self._examples.matches(step.expected, shown), _difference(step, shown)
        assert screen.code == 0 or "$?" in step.command, (
            f"line {step.line}: exit {screen.code}\n{screen.text}"
        )

    def _script(self, machine: Machine, step: Step) -> str:
        """Wraps the command to run with the directory and variables of this machine's previous shell."""
        state = machine.home.parent / f"{machine.name}.state"
        begin = f"[ -e {state} ] && . {state}; "
        command = self._examples.fill_in(step.command)
        if step.goes_on:
            return f"{begin}exec {command}"
        end = f"{{ export -p; echo cd \"'$PWD'\"; }} > {state}; exit $code"
        return f"{begin}set -a; {command}\ncode=$?\n{end}"

    def _wait_for(self, machine: Machine, step: Step, terminal: Terminal) -> None:
        def is_there() -> bool:
            shown = self._shown(machine, terminal.lines)
            assert terminal.process.poll() is None, f"it ended; {_difference(step, shown)}"
            return self._examples.matches(step.expected, shown, is_prefix=True)

        try:
            wait_until(is_there, f"line {step.line}: {step.command}")
        except AssertionError as error:
            raise AssertionError(_difference(step, self._shown(machine, terminal.lines))) from error

    @staticmethod
    def _shown(machine: Machine, lines: list[str]) -> list[str]:
        return [line.replace(str(machine.home), "~") for line in lines]

    def close(self) -> list[str]:
        """Sends ctrl-c to every server, newest first. Reports those that did not exit cleanly."""
        ended: list[tuple[Step, Screen]] = [
            (step, terminal.interrupt()) for step, terminal in reversed(self._servers)
        ]
        return [f"line {step.line}: {screen.code}\n{screen.text}" for step, screen in ended if screen.code]


def _difference(step: Step, shown: list[str]) -> str:
    expected, appeared = "\n".join(step.expected), "\n".join(shown)
    return f"line {step.line}: {step.command}\n--- the page\n{expected}\n--- the terminal\n{appeared}\n---"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_transcript(document: Path, lan: Lan) -> None:
    page = Page(lan)
    try:
        for step in parse(document.read_text(encoding="utf-8")):
            if isinstance(step, Given):
                page.give(step)
            elif isinstance(step, Hub):
                page.serve(step)
            else:
                page.run(step)
    finally:
        faults = page.close()
    assert not faults


def test_the_readme_loads_a_model_in_eight_commands() -> None:
    steps = parse((REPOSITORY / "README.md").read_text(encoding="utf-8"))
    typed = [step for step in steps if isinstance(step, Step) and not step.is_hidden]
    assert len(typed) <= 8
    assert typed[-1].command.startswith("hf download")
    assert typed[-1].machine != typed[0].machine


def test_matching() -> None:
    matches = Examples().matches
    assert matches(["a [..] c", "...", "z"], ["a b c", "1", "2", "z"])
    assert matches(["...", "z"], ["z"])
    assert matches(["a"], ["a", "b"], is_prefix=True)
    assert not matches(["a"], ["a", "b"])
    assert not matches(["a", "b"], ["a"])
    assert not matches(["a.c"], ["abc"])


def test_examples_stand_for_what_appeared() -> None:
    examples = Examples()
    ann, bob, seen = (f"did:key:z{letter * 47}" for letter in "abc")
    assert examples.matches([f"key {ann}"], [f"key {seen}"])
    assert examples.fill_in(f"pull --key {ann} --key {bob}") == f"pull --key {seen} --key {bob}"
    assert not examples.matches([f"key {ann}"], [f"key {bob}"])
    assert not examples.matches([f"key {bob}"], [f"key {seen}"])
