"""`seed` beside a running node, pipes, and the messages that guide a new user."""

import asyncio
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

from nodes import place, running
from processes import REPOSITORY, Megalfs, ask, free_port, wait_until

from megalfs import Node
from megalfs.config import Settings, load
from megalfs.engine.node.control import SeedOptions, hand_over
from megalfs.engine.node.local_node import own_addresses
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.processes import RunningNode
from megalfs.engine.store.root import Root

New = Callable[[str], Megalfs]


def test_a_running_node_takes_the_options_or_refuses(new_node: New) -> None:
    ann, hub = map(new_node, ("ann", "hub"))
    for name in (".env", "model", "more"):
        (ann.directory / name).write_text(name)
    node, tracker = ann.seed(".env"), hub.serve("tracker")

    missing = ann.run("seed", "nosuch")
    assert (missing.code, "from now on" in missing.err) == (3, False)
    refused = ann.run("seed", "model", "--advertise", "127.0.0.1:9")
    assert (refused.code, "restart for --advertise" in refused.err) == (8, True)
    done = ann.ok("seed", "model", "--tracker", tracker.address, "--limit-up", "1M", "--json")
    route, port = f"/v1/peers/{done.records[0]['oid']}", str(node.ready["port"]).encode()
    wait_until(lambda: port in ask(tracker.address, route).body, "the tracker lists the node")

    with Node(ann.directory / "more", root=ann.root) as library:
        assert library.address == node.address
        assert ask(node.address, f"/v1/file/{library.links[0][8:72]}").body == b"more"
    assert "a tracker runs here" in hub.ok("status").out
    assert "stopped the tracker" in hub.ok("node", "stop").err
    assert tracker.wait().code == 0


def test_a_running_node_applies_a_limit(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(tmp_path, limit_down=7000) as node:
            root = node.store.root
            record = RunningNode(root.owner(), node.port, 0, str(place(node)))
            await asyncio.to_thread(hand_over, root, record, SeedOptions(limit_up=5000))
            assert (node.limits.all_up.rate, node.limits.all_down.rate) == (5000, 7000)

    asyncio.run(main())


def test_stdin_and_stdout(new_node: New) -> None:
    ann, bob = map(new_node, ("ann", "bob"))
    (ann.directory / "-").write_text("a file")
    node = ann.seed("./-")
    link = ann.run("publish", "-", stdin=b"a pipe").out
    assert bob.run("pull", "-", "-o", "-", stdin=link.encode()).out == "a pipe"
    assert bob.ok("pull", node.link, "-o", "-").out == "a file"
    assert not (bob.directory / "-").exists()
    assert not bob.ok("ls").out


def test_a_silent_tracker_is_named(megalfs: Megalfs) -> None:
    tracker = f"http://127.0.0.1:{free_port()}"
    done = megalfs.run("pull", "0" * 64, "--tracker", tracker, "--wait-peers", "3s")
    assert (done.code, f"{tracker} does not answer" in done.err) == (5, True)


def test_hints_for_a_destination_and_for_too_few_digits(megalfs: Megalfs) -> None:
    (megalfs.directory / "plan").write_text("plan")
    oid = str(megalfs.ok("publish", "plan", "--json").records[0]["oid"])
    assert "-o outdir" in megalfs.run("pull", oid, "outdir").err
    assert "at least 6 digits" in megalfs.run("info", oid[:3]).err


def test_a_private_repository_has_a_hint_for_making_it_public(megalfs: Megalfs) -> None:
    key, work = str(SigningKey(bytes(32)).public), megalfs.directory / "tiny"
    work.mkdir()
    for command in ("init -q", "-c user.name=A -c user.email=a@example.org commit -qm one --allow-empty"):
        subprocess.run(["git", *command.split()], cwd=work, check=True)
    megalfs.environ["MEGALFS_ALLOW_KEYS"] = key
    megalfs.ok("repo", "add", cwd=work)
    del megalfs.environ["MEGALFS_ALLOW_KEYS"]
    assert "repo add . --reader all" in megalfs.ok("repo", "add", cwd=work).err
    node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    wait_until(lambda: "repo add . --reader all" in node.err, "the node logs the same hint")
    assert "tiny" in megalfs.ok("repo", "log", cwd=work).err
    assert megalfs.ok("repo", "forbid", "tiny", key).err == f"megalfs: {key} may no longer read tiny\n"


def test_a_name_stands_for_its_key(megalfs: Megalfs) -> None:
    key = str(SigningKey(bytes(32)).public)
    (megalfs.directory / "plan").write_text("plan")
    assert megalfs.run("publish", "plan", "--reader", "bob").code == 2
    megalfs.ok("name", "set", "bob", key)
    assert key in megalfs.ok("publish", "plan", "--reader", "bob", "--json").records[0]["readers"]


def test_settings_from_windows(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    path.write_bytes('rack = "r12"\r\n'.encode("utf-8-sig"))
    assert load(flags={}, environ={}, files=[path]).rack == "r12"


def test_no_text_installs_megalfs_by_name() -> None:
    """The name is not registered in any package index."""
    by_name = re.compile(r"""pipx? install (?:-\S+ )*['"]?megalfs(?!-|(?:\[[\w,]+\])? @)""")
    paths = [
        path for pattern in ("*.md", "docs/**/*.md", "megalfs/**/*.py") for path in REPOSITORY.glob(pattern)
    ]
    assert not [path.name for path in paths if by_name.search(path.read_text(encoding="utf-8"))]


def test_printed_commands_name_the_port_of_files(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "root", create=True)
    running = RunningNode(root.owner(), 7427, 9000, "10.0.0.1:7427", ("10.0.0.1:9000", "192.0.2.1:9000"))
    found = list(map(str, own_addresses(root, Settings(), running)))
    assert found == ["10.0.0.1:7427", "192.0.2.1:9000"], "the second address is reached at no other port"
