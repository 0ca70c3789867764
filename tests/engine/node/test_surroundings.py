"""Machines with a limited network: no interface at all, or no IPv4."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from processes import Megalfs

from megalfs.engine.protocol.link import Link

CONTENT = bytes(range(256)) * 1000


@pytest.fixture
def alone(new_node: Callable[[str], Megalfs]) -> Megalfs:
    """A machine with default settings and no interface that is up."""
    if subprocess.run(["unshare", "-n", "true"], capture_output=True, check=False).returncode:
        pytest.skip("no network namespace (needs root and unshare)")
    node = new_node("alone")
    del node.environ["MEGALFS_DISCOVER"], node.environ["MEGALFS_LISTEN"]
    node.prefix = ["unshare", "-n"]
    (node.directory / "a.bin").write_bytes(CONTENT)
    return node


def test_a_local_blob_is_pulled_without_a_network(alone: Megalfs) -> None:
    published = alone.ok("publish", "a.bin", "--json").records[0]
    alone.ok("pull", published["oid"], "-o", "again.bin")
    assert (alone.directory / "again.bin").read_bytes() == CONTENT


def test_with_ipv6_only_seeders_are_reached(alone: Megalfs, tmp_path: Path) -> None:
    oid = alone.ok("publish", "a.bin", "--json").records[0]["oid"]
    script = (
        "ip link set lo up && ip address del 127.0.0.1/8 dev lo || exit 1\n"
        f'mkfifo said; "$@" --root "{alone.root}" seed a.bin >said & seeder=$!\n'
        "exec 3<said; read -r link <&3\n"
        f'"$@" --root "{tmp_path}/root" pull {oid} -o got.bin --peer "[::1]:7427"; code=$?\n'
        "kill $seeder; wait $seeder; exit $code"
    )
    command = ["unshare", "-n", "bash", "-c", script, "bash", *alone._argv([])[2:5]]
    done = subprocess.run(
        command,
        cwd=alone.directory,
        env=alone.environ,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert (alone.directory / "got.bin").read_bytes() == CONTENT


def test_an_ipv6_network_without_a_router_is_named_in_the_link(alone: Megalfs) -> None:
    script = 'ip link set lo up && ip address add fd00::7/64 dev lo && exec "$@"'
    alone.prefix = ["unshare", "-n", "sh", "-c", script, "sh"]
    link = Link.parse(alone.ok("publish", "a.bin").out.strip())
    assert [peer.host for peer in link.peers] == ["fd00::7"]
