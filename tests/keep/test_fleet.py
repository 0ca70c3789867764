"""Machines tell a tracker what they keep; a page and a command show all of them."""

from __future__ import annotations

import base64
import os
import shutil
import signal
from collections.abc import Callable

from kept_models import configure, leads_to, publish, versions
from machines import Lan, lan
from processes import Megalfs, ask, free_port, wait_until
from warm import pid_of

from megalfs.version import __version__

__all__ = ["lan"]

HOSTILE = "<img/src=x/onerror=document.title=1>"


def test_a_tracker_shows_the_fleet(new_node: Callable[[str], Megalfs]) -> None:
    head, gpu = new_node("head"), new_node("gpu")
    (head.directory / "word").write_text("let-me-look\n")
    head.environ |= {"MEGALFS_READ_TOKEN": str(head.directory / "word")}
    tracker = head.serve("tracker")
    (gpu.directory / "model").write_bytes(b"m" * 1000)
    gpu.ok("publish", "model", "--name", "m")
    gpu.environ |= {"MEGALFS_TRACKERS": f"http://{tracker.address}", "MEGALFS_KEEP": "m"}
    gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    asked = ("fleet", "m", "--tracker", tracker.address)
    assert head.ok(*asked, "--wait", "60").out.startswith(
        "1 of 1 machines has everything.\nm  1 of 1  1.0 KiB"
    )
    assert head.run(*asked[:1], "other", *asked[2:]).code == 9, "no machine keeps that name"
    laptop = new_node("laptop")
    laptop.environ["MEGALFS_READ_TOKEN"] = "~/word"
    missing = laptop.run(*asked)
    assert (missing.code, "/laptop/word" in missing.err) == (3, True)
    shutil.copy(head.directory / "word", laptop.directory)
    assert f"\nmegalfs {__version__} on " in laptop.ok(*asked).out
    login = base64.b64encode(b"any:let-me-look").decode()
    assert ask(tracker.address, "/", {"Authorization": f"Basic {login}"}).status == 200


def test_fleet_does_not_report_success_too_early(lan: Lan) -> None:
    """It does not report success while a machine lacks the new version or is stopped, or the tracker is down."""
    head, store, gpu = lan["head"], lan["store"], lan["gpu"]
    settings = {"trackers": ["http://head:7427"], "keep_dir": str(gpu.home / "models")}
    tracker = head.start("megalfs tracker", until="ctrl-c stops")
    configure(store, trackers=settings["trackers"])
    publish(store, 1)
    store.start("megalfs node start", until="ctrl-c stops")
    configure(gpu, **settings, keep=["m"], trusted_keys=store.ok("megalfs auth show").out.split()[:1])
    node = gpu.start("megalfs node start", until="ctrl-c stops")
    assert "1 of 1 machine" in head.ok("megalfs fleet --wait 1m m").out

    os.kill(pid_of(node.process), signal.SIGSTOP)
    first, second = leads_to(gpu), publish(store, 2)
    wait_until(lambda: head.run("megalfs fleet m").code == 9, "the new version is lacking")
    os.kill(pid_of(node.process), signal.SIGCONT)
    head.ok("megalfs fleet --wait 1m m")
    assert leads_to(gpu) == second

    refused = gpu.run("megalfs fleet")
    assert (refused.code, "head:7427 shows the cluster only to itself" in refused.err) == (7, True)
    tracker.stop()
    silent = gpu.run("megalfs fleet")
    assert (silent.code, "head:7427 did not answer" in silent.err) == (5, True)
    waits = head.start("megalfs fleet --wait 1m m")
    tracker = head.start("megalfs tracker", until="ctrl-c stops")
    assert waits.wait().code == 0
    assert versions(gpu) == {first, second}, "the old version stays an hour for its readers"
    node.stop()
    assert "its node was stopped" in head.run("megalfs fleet m").out
    tracker.stop()
    head.start("megalfs tracker", until="ctrl-c stops")
    assert "its node was stopped" in head.run("megalfs fleet m").out, "also after the tracker restarts"


def test_an_unreachable_tracker_is_reported(megalfs: Megalfs) -> None:
    """A machine with a mistyped tracker keeps its files, but would never learn of a new version."""
    url = f"http://127.0.0.1:{free_port()}"
    megalfs.environ["MEGALFS_TRACKERS"] = url
    node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    wait_until(lambda: "tracker silent" in node.out + node.err, "the log says so")
    found = {str(each["id"]): each["level"] for each in megalfs.run("doctor", "--json").records}
    assert found["tracker"] == "bad"
