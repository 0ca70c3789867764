"""A machine keeps its subscriptions: it follows names, switches whole versions, and drops old ones."""

import hashlib
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
from kept_models import HOLDER, READER, configure, leads_to, publish, versions, write_model
from machines import CONFIGURATION, Lan, lan
from processes import REPOSITORY, Done, Megalfs, ask, wait_until

from megalfs.cli import keep
from megalfs.cli.main import main

__all__ = ["lan"]


# Subscribes, and disconnects before the node can look up the connection's owner.
HANGS_UP = """
import socket
body = b"{\\"names\\":[\\"m\\"],\\"who\\":\\"\\",\\"until\\":null,\\"dir\\":\\"\\",\\"again\\":true}"
head = b"POST /v1/local/keep HTTP/1.1\\r\\nHost: localhost\\r\\nContent-Length: %d\\r\\n\\r\\n" % len(body)
for _ in range(50):
    with socket.create_connection(("127.0.0.1", 7427)) as connection:
        connection.sendall(head + body)
"""


def test_a_machine_keeps_what_fits(new_node: Callable[[str], Megalfs]) -> None:
    """One publisher, one machine: newer versions come, a quota holds, and only subscriptions count."""
    store, gpu = new_node("store"), new_node("gpu")
    for version, name in enumerate("ab"):
        write_model(store.directory / name, version)
        store.ok("publish", name, "--name", name, "--reader", "all")
    peer = store.serve("node", "start", "--addr", "127.0.0.1:0").address
    models = gpu.directory / "models"
    gpu.environ |= {
        "MEGALFS_PEERS": peer,
        "MEGALFS_KEEP_DIR": str(models),
        "MEGALFS_KEEP_QUOTA": "6MB",
        "MEGALFS_KEEP_HOOK": "exit 3",
        "MEGALFS_TRUSTED_KEYS": store.ok("auth", "show").out.split()[0],
    }
    node = gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    assert gpu.ok("keep", "a").out.split() == [str(models / "a")]
    wait_until(lambda: "keep_hook for a: exit 3" in node.err, "a hook that fails without output is logged")
    full = gpu.run("keep", "b")
    assert full.code == 6
    assert "no space: 2.0 MB needed" in full.err, "the shared file is stored once"
    assert "missing" not in gpu.ok("ls").out
    assert ask(node.address, "/readyz?name=b").status == 503
    assert gpu.run("keep", "c").code == 3
    mine = models / "notes.txt"
    mine.write_text("the user's own")
    gpu.ok("drop", "a")
    wait_until((models / "b").exists, "there is room for b")
    assert not (models / "a").is_symlink()
    assert mine.read_text() == "the user's own"
    assert ask(node.address, "/readyz?name=b").body.startswith(b"newest 20")
    assert {kept["name"] for kept in gpu.ok("keep", "--json").records} == {"b"}, (
        "an unknown name leaves no subscription"
    )


def test_a_node_killed_at_any_moment_resumes(new_node: Callable[[str], Megalfs]) -> None:
    """The node dies during a fetch, a switch or a removal. After a restart it finishes by itself."""
    store, gpu = new_node("store"), new_node("gpu")
    model, size = store.directory / "m", 60_000_000
    (model / "small").mkdir(parents=True)
    for number in range(500):
        (model / "small" / f"{number}").write_text(f"{number}")
    (model / "weights.bin").write_bytes(Random(1).randbytes(size))
    first = store.ok("publish", "m", "--name", "m", "--reader", "all", "--json").records[0]["oid"]
    source = store.serve("node", "start", "--addr", "127.0.0.1:0")
    gpu.environ |= {
        "MEGALFS_PEERS": source.address, "MEGALFS_KEEP": "m", "MEGALFS_KEEP_GRACE": "0s", "MEGALFS_LIMIT_DOWN": "20M",
        "MEGALFS_TRUSTED_KEYS": store.ok("auth", "show").out.split()[0],
        "MEGALFS_KEEP_HOOK": "echo $MEGALFS_PATH$OPENBLAS_NUM_THREADS >> hooked; "
        "[ $(wc -l < hooked) != 1 ] || kill -9 $PPID",
    }  # fmt: skip

    def sent() -> int:
        lines = ask(source.address, "/metrics").body.decode().splitlines()
        return sum(int(line.split()[-1]) for line in lines if line.startswith("megalfs_sent_bytes_total"))

    node = gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    wait_until(lambda: sent() > 0.5 * size, "half of the model has arrived")
    node.kill()
    # The node may die before `serve` would see it ready.
    node = gpu.start("node", "start", "--addr", "127.0.0.1:0", "--listen", "127.0.0.1:0")
    assert node.wait().code == -signal.SIGKILL, "the hook of the first switch killed it"
    node = gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    kept = gpu.root / "models" / "m"
    hooked = gpu.directory / "hooked"
    wait_until(lambda: len(hooked.read_text().splitlines()) == 2, "the interrupted hook has run again")
    assert {Path(line).name for line in hooked.read_text().splitlines()} == {str(first)[:12]}
    assert (kept / "weights.bin").read_bytes() == (model / "weights.bin").read_bytes()
    assert sent() < size + (16 << 20), "received bytes were not fetched again"

    versions = gpu.root / "models" / ".versions" / "m"
    old = versions / str(first)[:12]
    (model / "weights.bin").write_bytes(b"another one")
    shutil.rmtree(model / "small")
    store.ok("publish", "m", "--name", "m", "--reader", "all")
    wait_until(lambda: not (old / "small" / "499").exists(), "the old version is being removed")
    node.kill()
    gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    wait_until(lambda: len(list(versions.iterdir())) == 1, "all of it is gone")
    assert (kept / "weights.bin").read_bytes() == b"another one"


def test_old_and_untrusted_records_change_nothing(new_node: Callable[[str], Megalfs]) -> None:
    """A peer sends an older record, and a stranger has the same name. Each causes one warning."""
    store, stranger, gpu = new_node("store"), new_node("stranger"), new_node("gpu")
    (store.directory / "m").write_text("first")
    store.ok("publish", "m", "--name", "m", "--reader", "all")
    old = new_node("old")
    shutil.copytree(store.root, old.root)
    (store.directory / "m").write_text("second")
    store.ok("publish", "m", "--name", "m", "--reader", "all")
    (stranger.directory / "m").write_text("strange")
    stranger.ok("publish", "m", "--name", "m", "--reader", "all")
    peers = [each.serve("node", "start", "--addr", "127.0.0.1:0").address for each in (store, old, stranger)]
    gpu.environ |= {
        "MEGALFS_PEERS": " ".join(peers), "MEGALFS_KEEP": "m",
        "MEGALFS_TRUSTED_KEYS": store.ok("auth", "show").out.split()[0],
    }  # fmt: skip
    node = gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    said = ["an older 'm'", "which is not trusted here"]
    wait_until(lambda: all(each in node.err for each in said), "both warnings are logged")
    for _ in range(3):
        assert Path(gpu.ok("keep", "m").out.strip()).read_text() == "second"
    assert [node.err.count(each) for each in said] == [1, 1]


def test_a_full_disk_keeps_the_current_version(new_node: Callable[[str], Megalfs], tmp_path: Path) -> None:
    """A version that does not fit fails before its first byte, and the old one stays. A larger disk is noticed."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", disk]
    if subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        store, gpu = new_node("store"), new_node("gpu")
        (store.directory / "m").write_bytes(Random(1).randbytes(2_500_000))
        store.ok("publish", "m", "--name", "m", "--reader", "all")
        gpu.environ |= {
            "MEGALFS_PEERS": store.serve("node", "start", "--addr", "127.0.0.1:0").address,
            "MEGALFS_KEEP": "m", "MEGALFS_KEEP_DIR": str(disk),
            "MEGALFS_TRUSTED_KEYS": store.ok("auth", "show").out.split()[0],
        }  # fmt: skip
        node = gpu.serve("node", "start", "--addr", "127.0.0.1:0")
        gpu.ok("keep", "m")
        (store.directory / "m").write_bytes(Random(2).randbytes(15_000_000))
        store.ok("publish", "m", "--name", "m", "--reader", "all")
        wait_until(lambda: "no space" in node.err, "the new version fails for lack of space")
        assert gpu.run("keep", "m").code == 6
        assert "no space: 15 MB needed" in gpu.run("keep", "m").err
        assert (disk / "m").stat().st_size == 2_500_000
        assert len(list((disk / ".versions" / "m").iterdir())) == 1, "the new version was not started"
        assert ask(node.address, "/readyz?name=m").body.startswith(b"older 20")
        assert gpu.run("fleet").code == 9
        line = f"{socket.gethostname()}  m: no space"
        wait_until(lambda: line in gpu.run("fleet").out, "the fleet says why")
        subprocess.run(["mount", "-o", "remount,size=200m", disk], check=True)
        wait_until(lambda: (disk / "m").stat().st_size == 15_000_000, "there is room now")
    finally:
        for each in (store, gpu):
            each.close()
        subprocess.run(["umount", disk], check=True)


def test_all_users_of_a_machine_have_one_node(lan: Lan) -> None:
    """The service keeps models for all users. Only root and the group `megalfs` choose them."""
    gpu = lan.make("gpu", user=4001)
    # The environment's Python may lie in root's home.
    libraries = Path(pytest.__file__).parents[1]
    pythons = (f"/usr/bin/python3.{sys.version_info.minor}", sys.executable)
    python = next((each for each in pythons if not gpu.run(f"{each} -c pass").code), None)
    if python is None:
        pytest.skip("other users cannot run this Python")
    megalfs = f"env HOME=/nowhere PYTHONPATH={REPOSITORY}:{libraries} {python} -m megalfs"
    service = f"env MEGALFS_KEEP_DIR={gpu.home}/models {megalfs} --root {gpu.home}/root"
    users = {"root": 0, "megalfs": 4001, "bob": 4002, "eve": 4003}
    etc = CONFIGURATION / gpu.host.name
    (etc / "passwd").write_text("".join(f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in users.items()))
    (etc / "group").write_text("".join(f"{name}:x:{uid}:bob\n" for name, uid in users.items()))
    (gpu.home / "m").write_text("the model")
    gpu.ok(f"{service} publish m --name m")
    gpu.start(f"{service} node start", until="ctrl-c stops")

    def types(name: str, line: str) -> Done:
        gpu.user = users[name]
        return gpu.run(line.replace("megalfs ", f"{megalfs} "))

    refused = types("eve", "megalfs keep m")
    assert refused.code == 7
    assert "group megalfs" in refused.err
    path = types("bob", "megalfs keep m").out.strip()
    assert types("eve", f"cat {path}").out == "the model"
    assert path in types("eve", "megalfs keep").out
    pinned = types("root", "megalfs keep m --as job").out
    assert types("eve", "megalfs keep --as job --wait 1m").out == pinned != ""
    assert types("root", "megalfs drop --as job").code == 0
    assert types("eve", "megalfs status").out.startswith("ready on ")
    assert types("eve", "megalfs drop m").code == 7
    assert types("root", "megalfs drop m").code == 0
    # A client that hangs up at once is not taken for root, though the kernel lists closed sockets as root's.
    types("eve", f"/usr/bin/python3 -c '{HANGS_UP}'")
    assert types("eve", "megalfs keep").out == ""


@pytest.mark.long
def test_a_cluster_follows_a_name(lan: Lan) -> None:
    head, store = lan["head"], lan["store"]
    machines = gpu1, gpu2 = lan["gpu1"], lan["gpu2"]
    head.start("megalfs tracker", until="ctrl-c stops")
    configure(store, trackers=["http://head:7427"])
    first = publish(store, 1)
    store.start("megalfs node start", until="ctrl-c stops")
    key = store.ok("megalfs auth show").out.split()[0]
    for machine in machines:
        configure(
            machine,
            trackers=["http://head:7427"], trusted_keys=[key], keep=["m"], keep_dir=str(machine.home / "models"),
            keep_grace="0s", keep_hook=f"echo $MEGALFS_NAME $(basename $MEGALFS_PATH) >> {machine.home}/hook",
        )  # fmt: skip
        machine.start("megalfs node start", until="ctrl-c stops")
    job = gpu1.ok("megalfs keep m --as job-1 --wait 60").out.strip()
    assert job == str(gpu1.home / "models" / ".versions" / "m" / first)
    assert gpu2.ok("megalfs keep m").out.strip() == str(gpu2.home / "models" / "m")
    reader = gpu1.start(f"{sys.executable} -c '{READER}'")
    holder = gpu2.start(f"{sys.executable} -c '{HOLDER}'", until="held")
    shared = hashlib.sha256((store.home / "m" / "same.bin").read_bytes()).hexdigest()
    fetch = f"curl -sf http://localhost:7427/v1/file/{shared} -o /dev/null"
    asks = gpu2.start(f"bash -c 'until [ -e all-gone ]; do {fetch} || exit 1; done'")

    second = publish(store, 2)
    wait_until(lambda: {leads_to(each) for each in machines} == {second}, "both lead to the second version")
    assert not (gpu1.home / "models" / "m" / "same.bin").stat().st_mode & 0o222
    assert versions(gpu2) == {first, second}, "the first one is mapped by a program"
    (gpu2.home / "end").touch()
    assert holder.wait().code == 0
    wait_until(lambda: versions(gpu2) == {second}, "the unmapped version is removed")
    gpu2.ok(f"{fetch} && touch all-gone")
    assert asks.wait().code == 0, "a file of both versions is served throughout"
    assert gpu2.ok("curl -sf http://localhost:7427/readyz?name=m").out.startswith("newest 20")
    assert (gpu2.home / "hook").read_text() == f"m {first}\nm {second}\n"
    assert versions(gpu1) == {first, second}, "the job stays pinned to its version"
    assert gpu1.ok("megalfs keep m --as job-1").out.strip() == job
    gpu1.ok("megalfs drop --as job-1")
    wait_until(lambda: versions(gpu1) == {second}, "the dropped job's version is removed")
    (gpu1.home / "stop").touch()
    assert reader.wait().code == 0, reader.err


def test_keep_gives_a_hint_that_works_and_logs_its_progress(
    new_node: Callable[[str], Megalfs], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    store, gpu = new_node("store"), new_node("gpu")
    write_model(store.directory / "m", 0)
    store.ok("publish", "m", "--name", "m", "--reader", "all")
    peer = store.serve("node", "start", "--addr", "127.0.0.1:0").address
    gpu.environ |= {"MEGALFS_PEERS": peer, "MEGALFS_LIMIT_DOWN": "10K"}
    gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    refused = gpu.run("keep", "m")
    assert refused.code == 10
    assert "megalfs node reload" in refused.err
    for command in re.findall(r"if you trust that key: ([^;\n]+)", refused.err)[0].split(" && "):
        gpu.ok(*command.removeprefix("megalfs ").split())
    monkeypatch.setattr(keep, "LINE_INTERVAL_S", 0.0)

    def logs_progress() -> bool:
        assert main(["--root", str(gpu.root), "keep", "m", "--wait", "6"], gpu.environ) == 5
        return re.search(r"^megalfs: m +\d+% of", capsys.readouterr().err, re.MULTILINE) is not None

    wait_until(logs_progress, "a line of progress")
