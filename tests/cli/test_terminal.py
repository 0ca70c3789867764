"""What people see: each command on a terminal, with default settings, beside the same command in a script."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from machines import Lan, Machine, Screen, lan
from processes import wait_until
from warm import PATIENT

__all__ = ["lan"]

# This program is `megalfs` with a slow disk. Each block that it hashes waits until the progress bar was drawn again.
SLOW = """
import threading
from megalfs.cli.main import entry
from megalfs.cli.progress import HashProgress
from megalfs.cli.ui import Ui

drawn, add, show_below = threading.Event(), HashProgress.add, Ui.show_below

def add_slowly(self, count):
    add(self, count)
    if count:
        drawn.clear()
        assert drawn.wait(60), "no progress"

def show_and_tell(self, text):
    show_below(self, text)
    drawn.set()

HashProgress.add, Ui.show_below = add_slowly, show_and_tell
entry()
"""


def give(machine: Machine, name: str, size: int, *, beginning: bytes | None = None) -> Path:
    """A file that begins with random bytes; the rest is a hole."""
    path = machine.home / name
    path.parent.mkdir(exist_ok=True)
    with path.open("wb") as file:
        file.write(os.urandom(1000) if beginning is None else beginning)
        file.truncate(size)
    return path


def assert_whole(screen: Screen, lines: list[str], *, columns: int) -> None:
    """Each line starts in the first column and has no other output in it."""
    shown = iter(screen.lines)
    for line in lines:
        rows = [line[at : at + columns] for at in range(0, len(line), columns)]
        assert any(row == rows[0] for row in shown), f"{line}\n--- is torn on\n{screen.text}"
        assert [next(shown) for _ in rows[1:]] == rows[1:], screen.text


def sizes() -> Iterator[tuple[int, int]]:
    """Columns and rows of real terminals, and those that some consoles report."""
    yield from ((80, 24), (200, 0), (0, 0))


def test_result_lines_are_whole_on_a_terminal(lan: Lan) -> None:
    ann = lan["ann"]
    paths = [give(ann, name, 2_000_000) for name in ("one.bin", "two.bin", "weights/shard.bin")]
    (ann.home / "slow.py").write_text(SLOW)
    names = "one.bin two.bin weights"
    links = [f"megalfs pull {link}" for link in ann.ok(f"megalfs publish {names}").out.splitlines()]
    for columns, rows in sizes():
        for path in paths:
            os.utime(path)  # it is hashed again
        screen = ann.tty(f"python slow.py publish {names}", columns=columns, rows=rows)
        assert b"%|" in screen.raw, "no progress"
        assert_whole(screen, links, columns=columns or 80)
    checked = ann.ok("megalfs verify").out.splitlines()
    assert len(checked) == 4
    assert_whole(ann.tty("python slow.py verify"), checked, columns=80)


def test_a_pull_shows_the_sources_that_it_asks(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    model = give(ann, "model.bin", 6_000_000, beginning=os.urandom(6_000_000))
    seeding = ann.start("megalfs seed model.bin", until="megalfs pull")
    link = seeding.out.splitlines()[0]

    def look(flags: str, source: str) -> Screen:
        """Interrupts a pull of an unknown file when it shows this source."""
        pull = bob.terminal(f"megalfs pull {'a' * 64} --wait-peers 1m {flags}", rows=0)
        wait_until(lambda: pull.process.poll() is not None or f" at {source}" in "".join(pull.lines), source)
        return pull.interrupt()

    screen = look("--peer bob", "bob:7427")
    assert re.search(rb"looking( for a+)? at bob:7427", screen.raw)  # no node listens there
    assert b"0%" not in screen.raw
    screen = look("", "the LAN")
    assert re.search(rb"looking( for a+)? at the LAN", screen.raw)  # no node there has it
    screen = bob.tty(f"megalfs pull '{link}' --limit-down 3M", columns=120)
    assert b"/5.7 MiB " in screen.raw
    assert_whole(screen, [str(bob.home / "model.bin")], columns=120)
    assert (bob.home / "model.bin").read_bytes() == model.read_bytes()


def command_in(text: str) -> str:
    """The command that the output suggests for the other machine."""
    return text[text.rindex("megalfs pull ") :].splitlines()[0]


def test_commands_printed_by_publish_and_seed_work_when_pasted(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    odd = "it's ~my~ (1) &model?.bin"
    for name in ("model.bin", odd, "weights/shard.bin"):
        give(ann, name, 200_000)
    shown = ann.tty("megalfs publish model.bin", columns=200).text
    assert command_in(shown) == shown.splitlines()[-1]
    assert "megalfs node start" in shown  # no node serves it yet
    named = ann.ok("megalfs publish weights --name 'our weights'")
    serving = ann.start("megalfs node start", until="serving")
    bob.ok(command_in(shown))
    bob.ok(command_in(named.err))
    assert f"serving on {ann.address}:7427" in serving.err
    assert "node start" not in ann.ok("megalfs publish model.bin").err
    serving.stop()

    seeding = ann.start(f'megalfs seed "{odd}"', until="megalfs pull")
    assert seeding.err.splitlines()[-1].endswith(command_in(seeding.err))
    bob.ok(command_in(seeding.err))
    link = named.out.strip()
    bob.ok(f"megalfs pull {link} -o again")  # as `megalfs pull $(...)` does
    mailed = f"<{link[:50]}\n  {link[50:90]}\u200b{link[90:]}>"  # as a mail program wraps it
    bob.ok(f"megalfs pull '{mailed}' -o mailed && diff -r again mailed")
    for name in ("model.bin", odd, "weights/shard.bin"):
        here = bob.home / name.replace("weights/", "our weights/")
        assert here.read_bytes() == (ann.home / name).read_bytes()
    seeding.stop()

    elsewhere = ann.start(
        "megalfs seed model.bin --advertise ann:7500 --listen 0.0.0.0:7500", until="megalfs pull"
    )
    assert "peer=ann:7500" in command_in(elsewhere.err)
    bob.ok(command_in(elsewhere.err))


def test_a_second_server_on_one_machine(lan: Lan) -> None:
    """The same user's node serves the seeded file. Another user's node takes another port, and reports it."""
    ann, bob = lan["ann"], lan["bob"]
    ann.start("megalfs node start", until="serving")
    model = give(ann, "model.bin", 500_000)
    seeded = ann.ok("megalfs seed model.bin")
    assert "runs here already" in seeded.err
    bob.ok(command_in(seeded.err))
    assert (bob.home / "model.bin").read_bytes() == model.read_bytes()
    assert "megalfs node stop" in (again := ann.run("megalfs node start")).err
    assert again.code == 8

    short = ann.ok("megalfs ls").out.split()[0]
    bob.ok(f"rm model.bin; megalfs rm model.bin; megalfs pull {short} --peer ann")  # as ann's screen shows it
    assert (bob.home / "model.bin").read_bytes() == model.read_bytes()

    theirs = give(ann, "theirs.bin", 500_000)
    other = ann.start("megalfs --root other seed theirs.bin", until="megalfs pull")
    assert f"on {ann.address}:7428" in other.err
    assert "add :7428" in other.err
    bob.ok(command_in(other.err))
    assert (bob.home / "theirs.bin").read_bytes() == theirs.read_bytes()
    tracker = ann.run("megalfs --root third tracker")
    assert (tracker.code, "--listen" in tracker.err) == (
        8,
        True,
    )  # peers expect a tracker at its configured port


def test_a_server_reports_each_transfer_and_its_receiver(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    model = give(ann, "model.bin", 5_000_000, beginning=os.urandom(5_000_000))
    seeding = ann.terminal("megalfs seed model.bin", columns=400)
    wait_until(lambda: any("megalfs pull" in line for line in seeding.lines), "it serves")
    pulled = bob.ok(command_in("\n".join(seeding.lines)))
    told = f"sent 4.8 of 4.8 MiB of model.bin to {bob.address}"
    wait_until(lambda: any(told in line for line in seeding.lines), "the transfer is reported")
    assert "sent" not in pulled.err
    seeding.interrupt()

    logged = ann.start("megalfs seed model.bin", until="megalfs pull")
    bob.ok(f"rm model.bin; {command_in(logged.err)}")
    line = rf"\n20[-0-9]+T[:0-9]+[-+]\d{{4}} info sent file=model.bin oid=\S+ to={bob.address}:\d+ key=did:\S+ bytes="
    wait_until(
        lambda: re.search(line, logged.err) is not None,
        "without a terminal, the log has the transfer's fields",
    )
    model.write_bytes(b"another file")
    wait_until(lambda: f" warning {model} " in logged.err, "the change is reported")


def test_a_key_that_is_not_listed(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    give(ann, "model.bin", 500_000)
    listed = ann.ok("megalfs auth init").out.strip()
    ann.start(f"env MEGALFS_ALLOW_KEYS={listed} megalfs seed model.bin", until="megalfs pull")
    link = ann.ok("megalfs publish model.bin --name minilm -q").out.strip()
    own = bob.ok("megalfs auth init").out.strip()
    bob.environ |= PATIENT
    for target in (link, "minilm"):
        refused = bob.run(f"megalfs pull {target} --peer ann --no-discover --wait-peers 4")
        assert refused.code == 7, refused.err
        assert f"allow_keys --add {own}" in refused.err


def test_non_ascii_names_in_any_locale_and_closed_streams(lan: Lan) -> None:
    ann = lan["ann"]
    give(ann, "größe.bin", 1000)
    ann.ok("megalfs publish größe.bin")
    assert r"gr\xf6" in ann.ok("PYTHONUTF8=0 PYTHONIOENCODING=ascii:strict megalfs ls").out
    said = ann.ok("LC_ALL=C PYTHONUTF8=0 PYTHONCOERCECLOCALE=0 megalfs publish größe.bin").out
    assert said == ann.ok("megalfs publish größe.bin").out  # a file has one name, whatever the locale is
    ann.ok("megalfs publish größe.bin --reader $(megalfs auth show -q)")
    ann.ok(r"printf x > $'latin\351'; megalfs publish latin*")  # a name that is not UTF-8
    refused = ann.run(r"git init -q $'caf\351'; megalfs repo add caf*")
    assert refused.code == 2, refused.err
    assert "is not UTF-8" in refused.err
    ann.ok("megalfs ls 2>&- <&-")
    ann.ok("megalfs publish größe.bin >&- 2>&-")
