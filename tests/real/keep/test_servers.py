"""`megalfs run` with a real llama-server, on a terminal, and as process 1."""

import json
import os
import pty
import signal
import subprocess
import sys

from machines import lan
from processes import wait_until
from real import parts
from real.hub.test_other_clients import model
from real.keep.test_operator import Site

__all__ = ["lan", "model"]


def test_a_broken_gguf_stops_at_the_canary(lan, model):
    server = parts.need(parts.LLAMA_CPP["9222"]) / "llama-server"
    site = Site(lan, "store", "gpu1", "gpu2")
    laptop, store = site.laptop, lan["store"]
    # The broken file is whole, but llama.cpp finds one tensor missing.
    contents = {"good": model, "broken": model.replace(b"ffn_down", b"ffn_dawn"), "next": model + bytes(32)}
    digits = {}

    def publish(text, name):
        (store.home / text).mkdir()
        (store.home / text / "tiny.gguf").write_bytes(contents[text])
        digits[text] = store.ok(f"megalfs publish {text} --name {name} --json").records[0]["oid"][:12]

    def serves(machine, text):
        return f"/{digits[text]}/" in lan[machine].run("curl -sf localhost:8000/props").out

    publish("good", "llama")
    laptop.ok("megalfs keep llama@canary --on gpu2")
    program = f"{server} -m {{}}/tiny.gguf --port 8000 --threads 1 --no-warmup"
    line = f"megalfs run --restart --ready localhost:8000/health llama -- {program}"
    runs = {name: lan[name].start(line) for name in ("gpu1", "gpu2")}
    try:
        wait_until(lambda: laptop.run("megalfs fleet").out.count(" ready]") == 2, "both servers are ready")
        publish("broken", "llama@canary")
        stopped = laptop.run("megalfs rollout llama@canary --wait 1m")
        assert (stopped.code, "gpu2: its server has failed" in stopped.err) == (9, True), stopped.err
        wait_until(lambda: serves("gpu2", "good"), "the canary serves the old version again")
        assert laptop.run("megalfs fleet").code == 9
        assert serves("gpu1", "good")
        assert "restarting" not in runs["gpu1"].err

        publish("next", "llama@canary")
        laptop.ok("megalfs rollout llama@canary --wait 1m")
        assert serves("gpu2", "next")
        wait_until(lambda: serves("gpu1", "next"), "the release reaches the other server")
        laptop.ok("megalfs fleet --wait 1m")
    finally:
        for each in runs.values():
            each.stop()


def test_a_member_tells_a_jobs_version_while_the_tracker_is_away(lan):
    site = Site(lan, "store", "gpu1", "gpu2")
    site.publish("store", "one")
    line = "megalfs run --job 7 llama -- cat {}/w"
    assert lan["gpu1"].ok(line).out == "one"
    site.publish("store", "two")
    lan["gpu2"].ok("megalfs keep llama --wait 1m")
    site.nodes["head"].stop()
    assert lan["gpu2"].ok(line).out == "one"


def test_an_order_moves_a_path_that_is_being_read(lan):
    lan.make("gpu1", environ={"MEGALFS_KEEP_LOAD_WAIT": "1h"})
    site = Site(lan, "gpu1")
    for text in ("one", "two", "three"):
        (site.head.home / text).mkdir()
        (site.head.home / text / "model.bin").write_text(text)
    site.publish("head", "one")
    site.laptop.ok("megalfs keep llama --on gpu1 --wait 1m")
    for text, before in (("two", "one"), ("three", "two")):
        assert site.kept("gpu1") == before
        site.publish("head", text)
        wait_until(lambda: "the path has waited" in lan["gpu1"].ok("megalfs keep").out, "the switch waits")
        assert site.kept("gpu1") == before, "an earlier order does not count for this version"
        site.laptop.ok("megalfs keep llama --now --on 'gpu*'")
        site.until(text, "gpu1")


def publish_here(megalfs):
    (megalfs.directory / "w").write_text("one")
    megalfs.ok("publish", "w", "--name", "m")
    return [sys.executable, "-m", "megalfs", "--root", str(megalfs.root), "run"]


def test_a_supervised_program_reads_its_terminal_and_gets_ctrl_c(megalfs):
    run = publish_here(megalfs)
    ours, theirs = pty.openpty()
    argv = [
        "setsid",
        "--ctty",
        *run,
        "--restart",
        "m",
        "--",
        "sh",
        "-c",
        'read x; echo "got $x"; exec sleep 600',
    ]
    with subprocess.Popen(argv, env=megalfs.environ, stdin=theirs, stdout=subprocess.PIPE) as process:
        try:
            os.write(ours, b"a line\n")
            assert process.stdout.readline() == b"got a line\n"
            os.write(ours, b"\x03")
            assert process.wait(60) == -signal.SIGINT
        finally:
            process.kill()
            os.close(ours), os.close(theirs)


def test_as_process_1_it_collects_orphans_and_spares_its_earlier_children(lan):
    gpu = lan["gpu"]
    gpu.ok("echo one > w; megalfs publish w --name m")
    (gpu.home / "program").write_text(
        "pid=$(true & echo $!)\nwhile test -e /proc/$pid; do sleep 0.1; done\necho $PPID; exit 3\n"
    )
    done = gpu.run(f"unshare -pf --mount-proc {sys.executable} -m megalfs run m -- sh program")
    assert (done.code, done.out) == (3, "1\n")
    run = f"{sys.executable} -m megalfs run --restart m -- true"
    pid = gpu.ok(f"sh -c 'sleep 600 >/dev/null 2>&1 & echo $!; exec {run}'").out
    os.kill(int(pid), signal.SIGKILL)  # it raises if run has ended that process


def test_ranks_without_a_node_start_at_the_same_time(megalfs):
    """Each stops its own node before it becomes its program, while the others may be using that node."""
    publish_here(megalfs)
    ranks = [megalfs.start("run", "m", "--job", "1", "--", "cat", "{}") for _ in range(4)]
    done = [each.wait() for each in ranks]
    assert [each.out for each in done] == ["one"] * 4, json.dumps([each.err for each in done])


def test_it_leaves_the_root_to_a_node_that_its_script_starts(lan):
    gpu = lan["gpu"]
    gpu.ok("echo one > w; megalfs publish w --name m")
    node = 'sh -c "sleep 3; exec \\$0 \\$*" megalfs node start'  # slower than a node of `run` would be
    (gpu.home / "script").write_text(
        f"{node} >log 2>&1 &\nexec {sys.executable} -m megalfs run m -- cat {{}}\n"
    )
    try:
        assert gpu.ok("sh script").out == "one\n"
    finally:
        assert gpu.run("megalfs node stop").code == 0
    assert "serving on" in (gpu.home / "log").read_text()


def test_a_job_fails_with_a_tracker_outside_its_cluster(lan):
    head, gpu = lan["head"], lan["gpu"]
    tracker = head.start("megalfs tracker --listen 0.0.0.0:7427")
    try:
        wait_until(lambda: head.run("curl -sf localhost:7427/readyz").code == 0, "the tracker runs")
        gpu.ok("echo one > w; megalfs publish w --name m")
        done = gpu.run(f"MEGALFS_TRACKERS={head.address}:7427 megalfs run --job 1 m -- cat {{}}")
        assert (done.out, "none records the job 1" in done.err) == ("", True), done.err
    finally:
        tracker.stop()
