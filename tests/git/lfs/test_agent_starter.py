"""The agents of one git-lfs run share one start of Python, and work without it."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from processes import wait_until

from megalfs.git.lfs.setup import starter_path, stub_path

INIT = {"event": "init", "operation": "download", "remote": "origin"}
NOBODY = 65534


class Run:
    """Starts agents in place of git-lfs. Their node seems to run, but does not answer."""

    def __init__(self, directory, *argv):
        self.directory, self.agents = directory, []
        stat = Path("/proc/self/stat").read_text()
        owner = {"pid": os.getpid(), "started": int(stat.rpartition(")")[2].split()[19])}
        self.closed_port = socket.socket()
        self.closed_port.bind(("127.0.0.1", 0))
        port = self.closed_port.getsockname()[1]
        node = {"owner": owner, "listen": f"127.0.0.1:{port}", "http_port": port}
        (directory / "node.json").write_text(json.dumps(node))
        (directory / argv[1]).write_text("echo; read _")  # sh shows `argv` as its command line
        self.git_lfs = subprocess.Popen(
            argv, executable="sh", stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=directory
        )
        self.git_lfs.stdout.readline()

    @property
    def address(self):
        started = Path(f"/proc/{self.git_lfs.pid}/stat").read_text().rpartition(")")[2].split()[19]
        return f"\0megalfs-agents {Path('/proc/self/ns/pid').readlink()} {self.git_lfs.pid} {started}"

    def start(self, *program):
        """Starts a starter and sends `init`. The file `starts` gets a line for each start of the program."""
        program = program or (sys.executable, "-I", "-S", stub_path())
        agent = subprocess.Popen(
            [
                starter_path(),
                str(self.git_lfs.pid),
                "/bin/sh",
                "-c",
                'echo >>starts; exec "$@"',
                "sh",
                *program,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "MEGALFS_ROOT": str(self.directory)},
            cwd=self.directory,
        )
        self.agents.append(agent)
        send(agent, INIT)
        return agent

    def start_all(self, count):
        for _ in range(count):
            assert self.start().stdout.readline() == b"{}\n"
        return self.agents[-count:]

    @property
    def starts(self):
        return len((self.directory / "starts").read_text())

    def close(self):
        self.closed_port.close()
        for process in (*self.agents, self.git_lfs):
            with process:
                process.kill()


@pytest.fixture
def new_run(tmp_path):
    runs = []

    def make(*argv):
        directory = tmp_path / str(len(runs))
        directory.mkdir()
        runs.append(Run(directory, *(argv or ("/usr/bin/git-lfs", "filter-process"))))
        return runs[-1]

    yield make
    for run in runs:
        run.close()


def send(agent, message):
    agent.stdin.write(json.dumps(message, separators=(",", ":")).encode() + b"\n")
    agent.stdin.flush()


def download(agent, number, **more):
    """Returns the error of a download, which names the agent's root."""
    oid = f"{number:064x}"
    send(agent, {"event": "download", "oid": oid, "size": 1000, **more})
    progress, complete = (json.loads(agent.stdout.readline()) for _ in range(2))
    assert (progress["oid"], complete["oid"], complete["event"]) == (oid, oid, "complete")
    return complete["error"]["message"]


def children(process):
    pid = getattr(process, "pid", process)
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))


def end(agents):
    """Ends agents as git-lfs does. It waits for their exit, and for EOF on their pipes."""
    for agent in agents:
        send(agent, {"event": "terminate"})
    for agent in agents:
        assert (*agent.communicate(timeout=60), agent.returncode) == (b"", b"", 0)


def test_python_starts_once_and_leaves_no_process(new_run):
    run = new_run()
    agents = run.start_all(8)
    for number, agent in enumerate(2 * agents[:5]):
        assert "does not answer" in download(agent, number)
    (forker,) = children(agents[0])
    forks = children(forker)
    assert (run.starts, len(forks)) == (1, 4)
    end(agents[5:])
    assert children(forker) == forks  # an agent without work needs no fork
    end(agents[4::-1])
    assert not any(Path(f"/proc/{pid}").exists() for pid in (forker, *forks))


def test_each_git_lfs_has_its_own_agents(new_run):
    runs = [new_run(), new_run("git-lfs", "fetch")]
    for run, agents in [(run, run.start_all(2)) for run in runs]:
        assert f"node of {run.directory} " in download(agents[1], 1)
        assert run.starts == 1


@pytest.mark.parametrize("victim", ["first agent", "its child"])
def test_an_agent_starts_python_itself_after_a_kill(new_run, victim):
    run = new_run()
    first, forked, late = run.start_all(3)
    download(first, 0)
    download(forked, 1)
    (forker,) = children(first)
    os.kill(first.pid if victim == "first agent" else forker, signal.SIGKILL)
    name = "@" + run.address[1:] + "\n"
    wait_until(
        lambda: name not in Path("/proc/net/unix").read_text().replace(name, "", 1), "the closed listener"
    )
    assert "does not answer" in download(late, 2)
    assert "does not answer" in download(forked, 3)
    assert run.starts == 2
    end([forked, late])


def test_an_agent_starts_python_itself_if_the_first_ends_without_accepting(new_run):
    run = new_run()
    first = run.start("sh", "-c", "read _")
    assert first.stdout.readline() == b"{}\n"
    (second,) = run.start_all(1)
    send(second, {"event": "download", "oid": "ab" * 32, "size": 1000})
    wait_until(lambda: Path("/proc/net/unix").read_text().count(run.address[1:] + "\n") == 2, "a connection")
    first.kill()
    assert json.loads(second.stdout.readline())["event"] == "progress"


def test_git_lfs_sees_the_death_of_a_fork(new_run):
    first, second = new_run().start_all(2)
    download(first, 0)
    download(second, 1)
    os.kill(children(children(first)[0])[0], signal.SIGKILL)
    second.wait(60)
    assert second.stdout.read() == b""
    assert "does not answer" in download(first, 2)


def test_the_first_agent_may_end_before_the_others(new_run):
    first, second = new_run().start_all(2)
    download(second, 1)
    send(first, {"event": "terminate"})
    assert "does not answer" in download(second, 2)
    end([second])
    assert first.wait(60) == 0


def test_a_message_that_is_too_long_for_the_socket_is_served(new_run):
    run = new_run()
    _, second = run.start_all(2)
    assert "does not answer" in download(second, 1, action={"href": "x" * 200_000})


@pytest.mark.parametrize(
    "argv",
    [
        ("git-lfs", "prune", "--verify-remote"),
        ("git-lfs", "fetch", "--prune"),
        ("git-lfs", "fetch", "origin", "-rp"),
        ("git-lfs", "fetch", "x" * 5000, "-p"),
        ("/opt/git-lfs/other", "fetch"),
    ],
)
def test_only_the_agent_answers_prune_and_unknown_programs(new_run, argv):
    agent = new_run(*argv).start("head", "-n", "1")
    assert json.loads(agent.stdout.readline()) == INIT


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
def test_another_user_gets_no_pipes(new_run):
    run = new_run()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(run.address)
        as_nobody(listener, "listen()")
        (agent,) = run.start_all(1)
        assert "does not answer" in download(agent, 1)
        with listener.accept()[0] as connection:
            assert socket.recv_fds(connection, 100, 3)[:2] == (b"", [])


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a second user")
def test_another_user_gets_no_agent(new_run):
    run = new_run()
    (first,) = run.start_all(1)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
        as_nobody(sock, f"connect({run.address!r})")
        sock.settimeout(60)
        assert sock.recv(1) == b""
    download(first, 0)
    assert children(children(first)[0]) == []


def as_nobody(sock, call):
    """Calls a method of the socket as another user, whom the socket's peer then sees."""
    code = f"import os, socket; os.setuid({NOBODY}); socket.socket(fileno={sock.fileno()}).{call}"
    subprocess.run([sys.executable, "-c", code], pass_fds=[sock.fileno()], check=True)


def test_the_agent_outlives_a_change_of_pythons_private_json_functions() -> None:
    program = """
import _json, json
_json.make_scanner = lambda options: options.a_new_option
from megalfs.git.agent.wire import dumps, loads
print(dumps(loads(b' {"a": [1, "\\\\u00e9"]}')).decode())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == '{"a": [1, "\\u00e9"]}\n'
