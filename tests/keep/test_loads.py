"""A program that loads from a kept path gets one version, and nothing else delays a switch."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from processes import ask, free_port, wait_until

from megalfs import follow
from megalfs.config import Settings
from megalfs.keep.loads import Loads

SHARDS = [f"model-0000{each}-of-00003.safetensors" for each in (1, 2, 3)]
WAITS = "the path has waited"
# Opens a file for each line of its input, says which version that has, and closes it unless the line ends with +.
PROGRAM = """
import os, sys
if sys.argv[1:]:
    os.chdir(sys.argv[1]), os.setuid(65534)
held = []
for line in sys.stdin:
    held.append(open(line.strip("+\\n"), "rb"))
    print(held[-1].read(8).decode(), flush=True)
    line.endswith("+\\n") or held.pop().close()
"""


class Program:
    def __init__(self, *argv):
        command = [sys.executable, "-IS", "-c", PROGRAM, *argv]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def open(self, path, *, holds=False):
        print(f"{path}{'+' * holds}", file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())

    def close(self):
        self.process.communicate()


class Machine:
    """Publishes the name `m`, and keeps it."""

    def __init__(self, megalfs):
        self.megalfs, self.listen = megalfs, f"127.0.0.1:{free_port()}"
        self.link = megalfs.directory / "models/m"
        megalfs.environ |= {"MEGALFS_KEEP": "m", "MEGALFS_KEEP_DIR": str(self.link.parent)}
        del megalfs.environ["MEGALFS_KEEP_LOAD_WAIT"]

    def start(self, **settings):
        self.megalfs.environ |= {f"MEGALFS_{key.upper()}": value for key, value in settings.items()}
        self.node = self.megalfs.serve("node", "start", listen=self.listen)

    def publish(self, number):
        (top := self.megalfs.directory / f"v{number}").mkdir()
        for name in (*SHARDS, "config.json"):
            (top / name).write_bytes(b"%8d" % number + Random(name).randbytes(100_000))
        return self.megalfs.ok("publish", top, "--name", "m", "--reader", "all", "--json").records[0]["oid"][
            :12
        ]

    def keep(self, *argv):
        return Path(self.megalfs.ok("keep", "m", "--wait", "8", *argv).out.strip())

    def wait_for_load(self):
        wait_until(lambda: WAITS in self.megalfs.ok("keep").out, "the switch waits")


@pytest.fixture
def machine(megalfs):
    made = Machine(megalfs)
    made.publish(1)
    return made


@pytest.fixture
def program():
    with closing(Program()) as made:
        yield made


@pytest.mark.parametrize("case", ["closes its shards", "another user", "beside a job", "a restart"])
def test_a_switch_waits_for_a_load(machine, case):
    if (is_other := case == "another user") and os.geteuid():
        pytest.skip("needs root")
    machine.start()
    path = machine.keep()
    if case == "beside a job":
        machine.keep("--as", "job")
    with closing(Program(*[str(path.parent)] * is_other)) as program:
        path = Path("m") if is_other else path
        assert program.open(path / SHARDS[0], holds=case == "a restart") == 1
        if case == "a restart":
            machine.node.kill()
            machine.publish(2)
            machine.start()
        else:
            machine.publish(2)
        machine.wait_for_load()
        wait_until(lambda: WAITS in machine.megalfs.run("fleet").out, "the fleet says why")
        assert "has opened 1 of its 3 weight files" in machine.megalfs.ok("fleet").out
        assert machine.megalfs.run("fleet", "--wait", "0.1").code == 9
        assert [program.open(path / name) for name in SHARDS[1:]] == [1, 1]
    assert (machine.keep("--now") / SHARDS[0]).read_bytes().startswith(b"%8d" % 2)


def test_a_restart_counts_as_an_open(machine, program):
    machine.start()
    program.open(machine.keep() / SHARDS[0])
    machine.node.kill()
    machine.publish(2)
    machine.start()
    wait_until(lambda: "before the node's start" in machine.megalfs.ok("keep").out, "the switch waits")
    assert program.open(machine.link / SHARDS[1]) == 1


def test_the_path_moves_when_its_version_has_rested(machine, program):
    machine.start(keep_load_wait="1s")
    program.open(machine.keep() / SHARDS[0], holds=True)
    machine.publish(2)
    assert program.open(machine.keep() / SHARDS[1]) == 2


def test_hooks_and_the_node_itself_delay_no_switch(machine, program):
    """Each of them would count for longer than `keep` waits here."""
    machine.start(keep_hook=f"head -c1 $MEGALFS_PATH/{SHARDS[0]} && echo >> {machine.link}.log")
    machine.keep()
    wait_until(Path(f"{machine.link}.log").exists, "the hook has read a shard")
    machine.publish(2)
    machine.keep()
    wait_until(lambda: not json.loads(machine.megalfs.ok("keep", "--json").out)["hook"], "the hook has ended")
    oid = machine.megalfs.ok("info", machine.megalfs.directory / "v2" / SHARDS[1], "--json").records[0]["oid"]
    machine.megalfs.ok("unpublish", machine.megalfs.directory / "v2")
    assert ask(machine.node.address, f"/v1/file/{oid}").status == 200
    machine.publish(3)
    assert program.open(machine.keep() / SHARDS[0]) == 3


def test_only_weights_that_are_really_open_count_as_open(tmp_path, program):
    """Two descriptors of one open give one event when they are closed, so the count of opens stays too high."""
    for name in SHARDS:
        (tmp_path / name).write_text("1")
    with closing(Loads(Settings, lambda: 0.0)) as loads:
        with (tmp_path / SHARDS[0]).open() as file, os.fdopen(os.dup(file.fileno())):
            asyncio.run(loads.watch([str(tmp_path)]))
        for name in SHARDS:
            program.open(tmp_path / name)
        wait_until(
            lambda: loads.wait(str(tmp_path)).why == "has just read it", "all are closed", timeout_s=10
        )
        program.open(tmp_path / SHARDS[1], holds=True)
        assert loads.wait(str(tmp_path)).why == "has its weights open"


def test_a_load_through_the_path_counts_while_a_hook_runs(machine, program):
    machine.start(keep_hook=f"echo >> {machine.link}.log; exec sleep 600")
    path = machine.keep()
    wait_until(Path(f"{machine.link}.log").exists, "the hook runs")
    program.open(path / "config.json")
    machine.publish(2)
    machine.wait_for_load()


def test_follow_does_not_wait_for_the_link(machine, program):
    machine.start()
    program.open(machine.keep() / SHARDS[0])
    with closing(follow("m", root=machine.megalfs.root, wait=8)) as versions:
        first = next(versions)
        assert (machine.publish(2), machine.link.resolve()) == (next(versions).name, first)


def test_no_reader_has_two_versions_in_a_seeded_walk(machine, new_node):
    """A machine keeps a name, and another pulls it into a directory, while both are killed now and then."""
    random, bob, stop, loads = Random(100), new_node("bob"), threading.Event(), []
    machine.start(keep_load_wait="1s")
    path, pull = machine.keep(), ("pull", "m", "--peer", machine.listen, "--no-discover")
    turn = threading.Lock()  # a node that is down cannot see a load begin, or go on

    def load(pauses):
        """Has one shard open at a time, as transformers has, and may be killed halfway."""
        with closing(Program()) as program:
            versions = set()
            for name in ["config.json", *SHARDS][: pauses.choice([2, 3, 4, 4])]:
                stop.wait(pauses.uniform(0, 0.3))
                versions.add(program.open(path / name))
            program.process.kill()
        loads.append(versions)

    def read(pauses):
        """Starts loads that may overlap, and then lets the version rest."""
        while not stop.wait(pauses.uniform(1.1, 2.5)):
            with turn, ThreadPoolExecutor() as pool:
                list(pool.map(load, [Random(pauses.random()) for _ in range(pauses.choice([1, 2, 3]))]))

    reader = threading.Thread(target=read, args=(Random(0),))
    reader.start()
    try:
        for number in range(2, 9):
            machine.publish(number)
            running = bob.start(*pull)
            stop.wait(random.uniform(0, 0.4))
            running.kill()
            if random.random() < 0.3:
                with turn:
                    machine.node.kill()
                    machine.start()
            bob.run("ls")
            pulled = {each.read_bytes()[:8] for each in bob.directory.glob("m/[!.]*")}
            assert len(pulled) <= 1
            if random.random() < 0.6:
                bob.ok(*pull)
            count = len(loads)
            wait_until(lambda count=count: len(loads) > count, "another load")
    finally:
        stop.set()
        reader.join()
    assert [each for each in loads if len(each) > 1] == []
    assert len(set().union(*loads)) > 2, "the name has switched between loads"
    assert (machine.keep() / SHARDS[0]).read_bytes().startswith(b"%8d" % 8)


def test_a_version_of_many_files_is_watched(tmp_path):
    for number in range(5000):
        (tmp_path / f"{number}.txt").touch()
    (tmp_path / "w.bin").touch()

    async def run():
        now = [0.0]
        with closing(Loads(Settings, lambda: now[0])) as loads:
            await loads.watch([str(tmp_path)])
            now[0] = 1e6
            assert loads.wait(str(tmp_path)) is None
            (tmp_path / "7.txt").read_bytes()
            assert loads.wait(str(tmp_path)) is not None

    asyncio.run(run())
