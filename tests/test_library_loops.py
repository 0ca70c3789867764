"""The Python API does not depend on its program's event loop, its forks, or a DNS server that it can do without."""

import asyncio
import fcntl
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path
from random import Random

import pytest
from processes import environment

import megalfs
from megalfs.engine.node import control
from megalfs.engine.store import processes as records
from megalfs.engine.store.root import Root
from megalfs.git.gitcmd import only_writer

CONTENT = Random(1).randbytes(3_000_000)
PROGRAM = """
import asyncio, threading, uvloop, megalfs

threads = set()
options = {{"root": "ann", "on_progress": lambda _: threads.add(threading.current_thread())}}
{before}
with megalfs.Node("model.bin", listen="127.0.0.1:0", root="seeder") as node:
    {pull}
assert threads == {{threading.main_thread()}}
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name, value in environment(tmp_path, {"MEGALFS_DISCOVER": "no"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "model.bin").write_bytes(CONTENT)
    return tmp_path


@pytest.mark.parametrize(
    ("before", "pull"),
    [
        ("uvloop.install()", "megalfs.pull(node.links[0], 'got', **options)"),
        ("", "uvloop.run(megalfs.pull_async(node.links[0], 'got', **options))"),
    ],
    ids=["installed", "running"],
)
def test_a_program_with_uvloop_serves_and_pulls(home, before, pull):
    pytest.importorskip("uvloop")
    program = PROGRAM.format(before=before, pull=pull)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert (home / "got").read_bytes() == CONTENT


def test_a_pull_ends_while_the_names_of_other_peers_are_unresolved(home, monkeypatch):
    resolve, may_answer, answered = socket.getaddrinfo, threading.Event(), []

    def silent(host, *args, **kwargs):
        if "example" not in str(host):
            return resolve(host, *args, **kwargs)
        may_answer.wait(60)
        may_answer.set()
        answered.append(host)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    with megalfs.Node("model.bin", listen="127.0.0.1:0", root="seeder") as node:
        peers = [node.address, *(f"gpu{number}.example:7427" for number in range(40))]
        try:
            asyncio.run(megalfs.pull_async(node.links[0], "got", peer=peers, root="ann"))
            assert not answered
        finally:
            may_answer.set()
    assert (home / "got").read_bytes() == CONTENT


FORKING = """
import os, signal, megalfs

def serve_and_pull(name):
    with megalfs.Node("model.bin", listen="127.0.0.1:0", root=f"{name}-seeder") as node:
        megalfs.pull(node.links[0], name, root=f"{name}-root")

serve_and_pull("parent")
if not os.fork():
    signal.alarm(60)
    serve_and_pull("child")
    os._exit(0)
assert os.wait()[1] == 0
"""


def test_a_forked_worker_serves_and_pulls_after_its_parent(home):
    done = subprocess.run([sys.executable, "-c", FORKING], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert (home / "child").read_bytes() == CONTENT


IDLE_WORKER = """
import http.client, os, socket, megalfs

node = megalfs.Node("model.bin", listen="127.0.0.1:0").start()
client = http.client.HTTPConnection(node.address, timeout=20)
client.request("GET", "/healthz")
client.getresponse().read()
ours, theirs = socket.socketpair()
if not os.fork():
    ours.close()
    theirs.send(b"!")
    theirs.recv(1)  # until the parent ends
    os._exit(0)
ours.recv(1)
megalfs.pull(node.links[0], "got", root="ann")
node.close()
megalfs.Node(listen=node.address).start().close()
assert client.sock.recv(1) == b""
"""


def test_an_idle_worker_keeps_no_port_or_connection_of_a_closed_node(home):
    done = subprocess.run([sys.executable, "-c", IDLE_WORKER], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert (home / "got").read_bytes() == CONTENT


def test_a_fork_at_any_moment_keeps_no_lock(home, monkeypatch):
    """A duplicate shares the locks of its descriptor, as the copy in a forked process does."""
    inherited = []

    def duplicating(call):
        def after_fork(fd, *args):
            inherited.append(os.dup(fd if isinstance(fd, int) else fd.fileno()))
            return call(fd, *args)

        return after_fork

    (home / "set").mkdir()
    for number in range(3):
        (home / "set" / str(number)).write_text(str(number))
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "flock", duplicating(fcntl.flock))
        patch.setattr(fcntl, "fcntl", duplicating(fcntl.fcntl))
        with megalfs.Node("model.bin", "set", listen="127.0.0.1:0", root="seeder") as node, only_writer(home):
            megalfs.pull(node.links, "got/", root="ann")
    files = {fd: Path(f"/proc/self/fd/{fd}").readlink() for fd in inherited}
    locked = {files[fd] for fd in files if "lock:" in Path(f"/proc/self/fdinfo/{fd}").read_text()}
    for fd in inherited:
        os.close(fd)
    assert {"index.lock", "megalfs-writer"} <= {path.name for path in files.values()}
    assert not {path for path in locked if not path.name.endswith(" (deleted)")}


# One process runs several nodes on one root, as when a notebook's cell is run again.


@pytest.mark.parametrize("closed", [0, 1])
def test_a_root_names_a_running_node_until_the_last_one_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closed: int
) -> None:
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    root = Root.open(tmp_path / "root", create=True)
    with megalfs.Node(root=root.path) as first, megalfs.Node(root=root.path) as second:
        nodes = [first, second]
        assert first.address != second.address
        told: list[str] = []
        monkeypatch.setattr(control, "post_node", lambda _root, running, _path: told.append(running.listen))
        control.close_unpublished(root)
        assert told == [first.address, second.address]
        nodes.pop(closed).close()
        running = root.processes.read_node()
        assert running is not None
        assert running.listen == nodes[0].address
        assert root.host in records._held, "other containers stay locked out"
    assert not list(root.host.glob("node*.json"))
    assert root.host not in records._held
