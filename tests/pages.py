"""Types the ```console blocks of a page, and compares what appears with what the page shows.

    ann$ megalfs pull minilm          a command on the machine `ann`, on a terminal
    ~/model.safetensors               all its output; `recorded.py` says what may differ

With `RECORD=1`, output that differs is written into the page. So write only the commands, record, and read the diff.

Each page has a LAN of its own, and each machine an address, a host name and a home, default settings and default ports:
the page shows what a reader sees. `~` is the home. A command must exit with 0 unless it looks at `$?`.
A command whose output has `ctrl-c stops` keeps running in its own terminal until the page ends.
One that only looks, such as `megalfs fleet`, is repeated until it shows the page's output, since news takes time.

Comments, which readers do not see, set up what the page assumes:

    <!-- file: ann/model.bin 3000000 bytes -->
    <!-- file: ann/train.py bob/train.py -->             these files hold the next block of the page
    <!-- hub: org/model for ann bob -->                  a Hub with this model, and its clients on these machines
    <!-- ann$ git config --global user.name Ann -->
    <!-- ann dies -->
"""

import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from hf_clients import hf_client
from machines import RUN_S_MAX, Lan, Machine, Screen, Terminal, commands_path
from processes import REPOSITORY, wait_until
from recorded import Examples, without_meters

PROMPT = re.compile(r"(?:<!-- )?(?P<machine>[a-z][a-z0-9]*)\$ (?P<command>.*?)(?: -->)?")
FILE = re.compile(r"<!-- file: (?P<path>\S+) (?P<size>\d+) bytes -->")
PROGRAM = re.compile(r"<!-- file: (?P<paths>.+) -->")
HUB = re.compile(r"<!-- hub: (?P<model>\S+) for (?P<machines>.+) -->")
DEATH = re.compile(r"<!-- (?P<machine>\w+) dies -->")
LOOKS = re.compile(r"megalfs (?:fleet|versions|ls|cluster status|repo list)\b|curl |tail ")
STOPPED_BY_CTRL_C = "ctrl-c stops"
COLUMNS = 400  # a page does not wrap its lines
# A recording takes what a server has printed so long after its `ctrl-c stops`, and what a look shows after so long.
SETTLED_S, LOOK_S = 2.0, 10.0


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
    """A file that is there before the next command. Its path begins with the machine."""

    path: str
    content: bytes


@dataclass
class Hub:
    """A stand-in for the Hugging Face Hub, and the machines whose programs ask it."""

    model: str
    machines: list[str]


@dataclass
class Death:
    """A machine loses its power."""

    machine: str


def parse(text: str) -> Iterator[Step | Given | Hub | Death]:
    """What happens on a page, in order."""
    lines = text.splitlines()
    step: Step | None = None
    is_block = False
    for number, line in enumerate(lines, start=1):
        if found := FILE.fullmatch(line):
            yield Given(found["path"], made_up_file(found["path"], int(found["size"])))
        elif found := PROGRAM.fullmatch(line):
            block = lines[number + 1 : lines.index("```", number + 1)]
            yield from (Given(path, "\n".join([*block, ""]).encode()) for path in found["paths"].split())
        elif found := HUB.fullmatch(line):
            yield Hub(found["model"], found["machines"].split())
        elif found := DEATH.fullmatch(line):
            yield Death(found["machine"])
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


def made_up_file(path: str, size: int) -> bytes:
    """Bytes that are the same in every run: a safetensors file when its name says so."""
    header = b""
    if path.endswith(".safetensors"):
        fields = {"weight": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}}
        text = json.dumps(fields).encode()
        header = len(text).to_bytes(8, "little") + text
    return header + Random(path).randbytes(size)


def type_page(lan: Lan, name: str | Path, before: Callable[[Step], object] = lambda _: None) -> None:
    """Types a page, whose name is relative to the repository. `before` gets each command first."""
    path = REPOSITORY / name
    text = path.read_text(encoding="utf-8")
    assert "```console" in text
    page = _Page(lan, is_recording=os.environ.get("RECORD") == "1")
    try:
        for event in parse(text):
            match event:
                case Given():
                    page.give(event)
                case Hub():
                    page.serve(event)
                case Death():
                    page.cut_power(event)
                case Step():
                    before(event)
                    page.run(event)
    finally:
        if page.recorded:
            path.write_text(rewritten(text, page.recorded), encoding="utf-8")
        faults = page.close()
    assert not faults


def rewritten(text: str, recorded: list[tuple[Step, list[str]]]) -> str:
    """The page with new output below these commands."""
    lines = text.splitlines()
    for step, output in reversed(recorded):
        lines[step.line : step.line + len(step.expected)] = output
    return "\n".join([*lines, ""])


class _Page:
    """The machines of one page, and what runs on them."""

    def __init__(self, lan: Lan, *, is_recording: bool) -> None:
        self._lan = lan
        self._is_recording = is_recording
        self._examples = Examples()
        self._servers: list[tuple[Step, Terminal]] = []
        self.recorded: list[tuple[Step, list[str]]] = []

    def give(self, given: Given) -> None:
        name, _, path = given.path.partition("/")
        target = self._lan[name].home / path
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(given.content)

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

    def cut_power(self, death: Death) -> None:
        """Takes the machine off the network, so that it says no goodbye, and kills its processes."""
        machine = self._lan[death.machine]
        machine.ok("ip address flush scope global")
        machine.close()

    def run(self, step: Step) -> None:
        """Types one command and compares."""
        machine = self._lan[step.machine]
        if LOOKS.match(step.command):
            self._look(machine, step)
            return
        terminal = machine.terminal(self._script(machine, step), columns=COLUMNS)
        if step.goes_on:
            self._servers.append((step, terminal))
            self._wait_for(machine, step, terminal)
            return
        self._judge(machine, step, terminal.wait())

    def _look(self, machine: Machine, step: Step) -> None:
        deadline = time.monotonic() + (LOOK_S if self._is_recording else RUN_S_MAX)
        while True:
            screen = machine.tty(self._script(machine, step), columns=COLUMNS)
            is_right = step.is_hidden or self._examples.matches(step.expected, _shown(machine, screen.lines))
            if (is_right and (screen.code == 0 or "$?" in step.command)) or time.monotonic() > deadline:
                break
        self._judge(machine, step, screen)

    def _judge(self, machine: Machine, step: Step, screen: Screen) -> None:
        if not step.is_hidden:
            self._compare(step, _shown(machine, screen.lines))
        assert screen.code == 0 or "$?" in step.command, (
            f"line {step.line}: exit {screen.code}\n{screen.text}"
        )

    def _compare(self, step: Step, shown: list[str]) -> None:
        if not self._examples.matches(step.expected, shown):
            assert self._is_recording, _difference(step, shown)
            self.recorded.append((step, self._examples.record(step.expected, shown)))

    def _script(self, machine: Machine, step: Step) -> str:
        """Wraps the command to run with the directory and variables of this machine's previous shell."""
        state = machine.home.parent / f"{machine.name}.state"
        begin = f"[ -e {state} ] && . {state}; "
        command = self._examples.fill_in(step.command)
        if step.goes_on:
            return f"{begin}exec {command}"
        if command.endswith("&"):
            begin += "trap '' HUP; "  # a reader's terminal stays open
        end = f"{{ export -p; echo cd \"'$PWD'\"; }} > {state}; exit $code"
        return f"{begin}set -a; {command}\ncode=$?\n{end}"

    def _wait_for(self, machine: Machine, step: Step, terminal: Terminal) -> None:
        """Waits until a server has printed the page's lines. It may print more."""
        silent_at = time.monotonic()

        def is_there() -> bool:
            nonlocal silent_at
            shown = _shown(machine, terminal.lines)
            assert terminal.process.poll() is None, "it ended"
            if not self._is_recording:
                return self._examples.matches(step.expected, shown, is_prefix=True)
            if STOPPED_BY_CTRL_C not in "".join(shown):
                silent_at = time.monotonic()
            return time.monotonic() - silent_at > SETTLED_S

        try:
            wait_until(is_there, f"line {step.line}: {step.command}")
        except AssertionError as error:
            raise AssertionError(_difference(step, _shown(machine, terminal.lines))) from error
        if self._is_recording:
            self._compare(step, _shown(machine, terminal.lines))

    def close(self) -> list[str]:
        """Sends ctrl-c to every server, newest first. Reports those that did not exit cleanly."""
        ended = [(step, terminal.interrupt()) for step, terminal in reversed(self._servers)]
        return [f"line {step.line}: {screen.code}\n{screen.text}" for step, screen in ended if screen.code]


def _shown(machine: Machine, lines: list[str]) -> list[str]:
    """The lines with `~` for this machine's home, and `~ann` for another one's."""
    homes = f"{machine.home.parent}/"
    return without_meters([line.replace(str(machine.home), "~").replace(homes, "~") for line in lines])


def _difference(step: Step, shown: list[str]) -> str:
    expected, appeared = "\n".join(step.expected), "\n".join(shown)
    return f"line {step.line}: {step.command}\n--- the page\n{expected}\n--- the terminal\n{appeared}\n---"
