"""The Python API does not depend on its program's event loop, its forks, or a DNS server that it can do without."""

import asyncio
import socket
import subprocess
import sys
import threading
from random import Random

import pytest
from processes import environment

import megalfs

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
            asyncio.run(megalfs.pull_async(node.links[0], "got", peers=peers, root="ann"))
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
