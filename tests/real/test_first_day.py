"""A new user's first day in a cluster: each message leads to the next step."""

import os
import signal
from collections.abc import Callable
from pathlib import Path

from processes import Megalfs, free_port, wait_until


def test_the_first_day_in_a_cluster(new_node: Callable[[str], Megalfs]) -> None:
    ann, bob = new_node("ann"), new_node("bob")
    ann.environ |= {"MEGALFS_LISTEN": f"127.0.0.1:{free_port()}"}
    made = ann.ok("cluster", "init")
    assert made.err.endswith("megalfs node start --detach\n")
    (bob.directory / "ticket").write_text(made.out)
    started = ann.ok("node", "start", "--detach", "--addr", "127.0.0.1:0", "--json")
    pid = int(str(started.records[-1]["pid"]))
    try:
        assert os.getsid(pid) == pid
        os.kill(pid, signal.SIGHUP)  # it reads its settings again, and goes on
        again = ann.run("node", "start", "--detach")
        assert (again.code, "runs here already" in again.err) == (8, True)
        assert bob.ok("cluster", "join", "ticket").err.endswith("megalfs node start --detach\n")

        (ann.directory / "model.bin").write_bytes(b"weights")
        published = ann.ok("publish", "model.bin", "--name", "llama")
        assert published.out.startswith("megalfs:")
        assert published.err.count("megalfs pull") == 1
        assert published.err.endswith("type: megalfs pull llama\n")
        assert (
            ann.ok("publish", "model.bin", "--name", "open", "--reader", "all").err.count("megalfs pull") == 1
        )

        for machine, command in ((bob, "pull"), (ann, "fleet"), (ann, "keep")):
            assert "hint: did you mean llama?" in machine.run(command, "lama").err, command
        assert bob.ok("completion", "zsh", "--line=megalfs keep l").out == "names\nllama\n"

        assert "megalfs versions open says where" in bob.run("info", "open").err

        ann.ok("keep", "llama")
        bob.ok("pull", "llama", "-o", "pulled.bin")
        for machine, typed, other in (
            (ann, "rm llama", "megalfs drop llama"),
            (ann, "unpin llama", "megalfs drop llama"),
            (ann, "drop open", "megalfs unpublish open"),
            (ann, "drop model.bin", "megalfs unpublish model.bin"),
            (bob, "unpin pulled.bin", "megalfs rm pulled.bin"),
            (bob, "gc llama", "megalfs help removing"),
        ):
            assert other in machine.run(*typed.split()).err, typed
        assert "did you mean llama?" in ann.run("drop", "lama").err
        assert "did you mean" not in ann.run("drop", "opem").err, "that name is not kept"
        assert "the name llama stays" in bob.ok("unpublish", "llama", "--dry-run").err
        bob.ok("rm", "pulled.bin")
        assert "megalfs versions llama says where" in bob.run("info", "llama").err
    finally:
        stopped = ann.run("node", "stop")
    assert f"(pid {pid})" in stopped.err
    log = Path(started.err.rpartition("its log is ")[2].strip().split('"')[0])
    wait_until(lambda: "stopped" in log.read_text(), "the log has the node's last word")
    assert "git.sock" not in log.read_text()
