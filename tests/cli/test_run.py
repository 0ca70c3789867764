"""`megalfs run` gives a program one version."""

import os
import signal
from pathlib import Path

import pytest
import warm
from processes import ask, free_port, wait_until

from megalfs.cli.program import with_path
from megalfs.engine.store.root import Root
from megalfs.keep.versions import KeepRecords

SERVER = 'cat {}/w; echo " $$ $MEGALFS_MODEL"; trap "exit 5" USR1; while :; do sleep 0.1; done'


def publish(megalfs, text, name="m"):
    (top := megalfs.directory / text).mkdir()
    (top / "w").write_text(text)
    megalfs.ok("publish", top, "--name", name)


def started(running, count=1):
    """The content, the pid and the path of the program's last start."""
    wait_until(lambda: running.out.count("\n") == count, "the program has started")
    text, pid, path = running.out.splitlines()[-1].split()
    return text, int(pid), Path(path)


def test_without_a_node_it_runs_and_then_needs_no_source(megalfs, new_node):
    publish(ann := new_node("ann"), "one")
    node = ann.serve("node", "start")
    key = (
        ann.ok("publish", ann.directory / "one", "--name", "m", "--reader", "all", "--json")
        .records[0]["link"]
        .split("key=")[1]
    )
    megalfs.environ |= {"MEGALFS_PEERS": node.address, "MEGALFS_TRUSTED_KEYS": key.split(",")[0]}
    done = megalfs.run("run", "m", "--", "sh", "-c", 'cat {}/w; echo "$@"; exit 3', "sh", "--json", "", "--")
    assert (done.code, done.out) == (3, "one--json  --\n")
    assert "other machines of the job" in megalfs.ok("run", "m", "--job", "1", "--", "true").err
    assert megalfs.run("run", "typo", "--", "true").code == 3
    assert "cannot start 'no-such'" in megalfs.run("run", "m", "--", "no-such").err
    node.stop()
    done = megalfs.ok("run", "m", "--", "cat", "{}/w")
    assert done.out == "one"
    assert "which is here" in done.err


def test_it_restarts_for_a_new_version_and_passes_signals_on(megalfs):
    publish(megalfs, "one")
    megalfs.serve("node", "start")
    running = megalfs.start("run", "m", "--restart", "--", "sh", "-c", SERVER)
    text, pid, _ = started(running)
    publish(megalfs, "two")
    assert (text, started(running, 2)[0], Path(f"/proc/{pid}").exists()) == ("one", "two", False)
    assert running.stop(signal.SIGUSR1).code == 5


@pytest.mark.parametrize(
    "before", ["", 'for fd in {3..99}; do eval "exec $fd<&-"; done; '], ids=["locks", "closed locks"]
)
def test_it_becomes_its_program_which_keeps_the_lease(megalfs, before):
    publish(megalfs, "one")
    megalfs.environ["MEGALFS_KEEP_GRACE"] = "0s"
    megalfs.serve("node", "start")
    running = megalfs.start("run", "m", "--", "bash", "-c", before + SERVER)
    _, pid, path = started(running)
    assert pid == warm.pid_of(running.process)
    publish(megalfs, "two")
    assert megalfs.ok("run", "m", "--", "cat", "{}/w").out == "two"

    def runs():
        subscriptions = KeepRecords.read(Root.open(megalfs.root, create=False)).subscriptions
        return [each.who.split("-")[1] for each in subscriptions if each.who != "run"]

    wait_until(lambda: runs() == [str(pid)], "only the program that runs has a lease")
    assert f"run-{pid}-" in megalfs.ok("gc").err
    assert (path / "w").exists()
    assert running.stop().code == -signal.SIGTERM
    wait_until(lambda: not path.exists(), "the version is removed")


def test_a_server_falls_back_and_its_node_remembers_that(megalfs):
    publish(megalfs, "one")
    megalfs.environ["MEGALFS_KEEP_GRACE"] = "0s"
    node = megalfs.serve("node", "start")
    program = f"grep -q bad {{}}/w && exit 7; {SERVER}"
    running = megalfs.start("run", "m", "--restart", "--", "sh", "-c", program)
    started(running)
    publish(megalfs, "bad")
    assert started(running, 2)[0] == "one"
    wait_until(lambda: "it exited with 7" in megalfs.run("fleet").out, "the fleet shows the failure")
    assert megalfs.run("fleet").code == 9
    assert b'state="failed"' in ask(node.address, "/metrics").body
    running.stop()
    running = megalfs.start("run", "m", "--restart", "--", "sh", "-c", SERVER)
    assert started(running)[0] == "one"
    publish(megalfs, "three")
    text, pid, _ = started(running, 2)
    assert text == "three"
    wait_until(lambda: megalfs.run("fleet").code == 0, "the name has moved")
    os.kill(pid, signal.SIGTERM)
    assert (running.wait().code, running.out.count("\n")) == (-signal.SIGTERM, 2), "a stop is no failure"


def test_a_version_whose_program_cannot_start_has_failed(megalfs):
    (top := megalfs.directory / "one").mkdir()
    (top / "w").write_text("one")
    (top / "serve").write_text(f"#!/bin/sh\n{SERVER.replace('{}', '$MEGALFS_MODEL')}\n")
    (top / "serve").chmod(0o755)
    megalfs.ok("publish", top, "--name", "m")
    megalfs.serve("node", "start")
    running = megalfs.start("run", "m", "--restart", "--", "{}/serve")
    started(running)
    publish(megalfs, "two")
    assert started(running, 2)[0] == "one"
    wait_until(lambda: "it could not be started" in megalfs.run("fleet").out, "the fleet shows the failure")
    running.stop()  # a kill would leave the server behind


def test_a_canary_that_ends_without_a_failure_is_not_released(megalfs):
    publish(megalfs, "one", "m@canary")
    megalfs.environ["MEGALFS_KEEP"] = "m@canary"
    megalfs.serve("node", "start")
    megalfs.ok("run", "m", "--restart", "--", "true")
    wait_until(lambda: " stopped]" in megalfs.ok("fleet").out, "the fleet shows the stop")
    assert "ended before the version counted" in megalfs.run("rollout", "m@canary", "--wait", "1s").err
    megalfs.ok("drop", "--as", "run", "m@canary")
    wait_until(lambda: " stopped]" not in megalfs.ok("fleet").out, "the stop is forgotten")


def test_a_server_that_is_never_ready_ends_with_all_its_descendants(megalfs):
    publish(megalfs, "one")
    program = "(setsid sleep 600 & echo $!); exec sleep 600"
    flags = "--restart", "--ready", f"127.0.0.1:{free_port()}/health?full=1", "--ready-within", "1s"
    done = megalfs.run("run", "m", *flags, "--", "sh", "-c", program)
    assert (done.code, "not ready within 1 s" in done.err) == (5, True)
    assert not Path("/proc", done.out.strip()).exists()


@pytest.mark.parametrize(
    ("given", "got"),
    [
        ("{}", "/m"),
        ("--model={}/w,{}", "--model=/m/w,/m"),
        ("[ -d {} ] && echo ${X} {{}}", "[ -d /m ] && echo ${X} {}"),
        ("serve {} --set '{\"a\": {}}' {}", "serve /m --set '{\"a\": {}}' /m"),
        ('{"a": {"b": {}}, "c": "{}"}', None),
        ("--tools=[{}]", None),
        ("[" * 300, None),
    ],
)
def test_the_path_replaces_braces_outside_json(given, got):
    assert with_path(given, Path("/m")) == (got or given)
