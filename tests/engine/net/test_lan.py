"""Nodes of one LAN find each other; here the LAN is the loopback interface, which carries multicast too."""

import asyncio
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from processes import Megalfs
from zeroconf import DNSIncoming, DNSPointer

from megalfs.engine.net.lan import NEIGHBOURS_MAX, SERVICE, Lan, Neighbours
from megalfs.syntax.hostport import HostPort

CONTENT = bytes(range(256)) * 2000
GROUP = "224.0.0.251"


def carries_multicast() -> bool:
    """Whether a datagram to the mDNS group comes back on loopback."""
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
    ):
        listener.bind(("", 0))
        listener.settimeout(1.0)
        membership = socket.inet_aton(GROUP) + socket.inet_aton("127.0.0.1")
        try:
            listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
            sender.sendto(b"?", (GROUP, listener.getsockname()[1]))
            return listener.recv(1) == b"?"
        except OSError:
            return False


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[tuple[Megalfs, Megalfs, str]]:
    """A seeding node that announces itself, a root that knows no peers, and the seeded oid."""
    if not carries_multicast():
        pytest.skip("loopback carries no multicast here")
    seeder, puller = (
        Megalfs(tmp_path / name, environ={"MEGALFS_DISCOVER": "true"}) for name in ("seeder", "puller")
    )
    try:
        (tmp_path / "seeder" / "model.bin").write_bytes(CONTENT)
        yield seeder, puller, str(seeder.seed("model.bin").records[0]["oid"])
    finally:
        seeder.close()
        puller.close()


def test_a_pull_without_sources_discovers_the_node(lan: tuple[Megalfs, Megalfs, str]) -> None:
    _, puller, oid = lan
    done = puller.ok("pull", oid, "-o", "model.bin", "--listen", "127.0.0.1:0", "--json")
    assert (puller.directory / "model.bin").read_bytes() == CONTENT
    assert done.records[-1]["bytes_fetched"] == len(CONTENT)


def test_no_discover_does_not_query_the_lan(lan: tuple[Megalfs, Megalfs, str]) -> None:
    _, puller, oid = lan
    done = puller.run(
        "pull", oid, "-o", "model.bin", "--listen", "127.0.0.1:0", "--no-discover", "--wait-peers", "1"
    )
    assert done.code == 5
    assert not (puller.directory / "model.bin").exists()


def test_a_name_from_the_lan_needs_an_accepted_key(lan: tuple[Megalfs, Megalfs, str]) -> None:
    seeder, puller, _ = lan
    seeder.ok("publish", "model.bin", "--name", "weights", "--reader", "all")
    key = seeder.ok("auth", "show", "--json").records[0]["key"]
    argv = ["pull", "weights", "-o", "model.bin", "--listen", "127.0.0.1:0"]
    refused = puller.run(*argv)
    assert refused.code == 10
    assert f"--key {key}" in refused.err  # the flag that accepts this publisher
    puller.ok(*argv, "--key", key)
    assert (puller.directory / "model.bin").read_bytes() == CONTENT


def test_nodes_that_answer_late_are_asked_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.engine.net.lan.FIRST_ANSWER_S", 30.0)

    async def hear() -> None:
        neighbours = Neighbours("this node")
        neighbours._listening_since = time.monotonic()
        heard = neighbours.heard()
        for number in range(3):
            node = [HostPort(f"10.0.0.{number}", 7427)]
            asyncio.get_running_loop().call_later(0.1, neighbours._found, node, str(number))
            assert await anext(heard) == node

    asyncio.run(hear())


def test_a_second_query_asks_for_multicast_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """zeroconf's first query asks for unicast answers, and its second one comes a second later."""
    monkeypatch.setattr("zeroconf.asyncio.AsyncServiceBrowser", Mock(return_value=AsyncMock()))
    monkeypatch.setattr("zeroconf.Zeroconf.async_send", send := Mock())

    async def browse() -> None:
        neighbours = Neighbours("this node")
        await neighbours.browse("127.0.0.1")
        await neighbours.wait(is_optional=True)
        [packet] = send.call_args.args[0].packets()
        assert [(each.name, each.unicast) for each in DNSIncoming(packet).questions] == [(SERVICE, False)]
        await neighbours.close()

    asyncio.run(browse())


def test_departed_nodes_do_not_count_towards_the_limit() -> None:
    """Each restart is a new instance: the limit counts the present nodes, not all that were ever seen."""

    async def hear() -> list[str]:
        lan, heard = Lan("127.0.0.1"), list[str]()
        lan._resolve = lambda _zeroconf, name: _note(heard, name)  # type: ignore[method-assign]
        for number in range(3 * NEIGHBOURS_MAX):
            lan._changed(None, f"{number}.{SERVICE}", is_there=True)
            lan._changed(None, f"{number}.{SERVICE}", is_there=False)
        for number in range(2 * NEIGHBOURS_MAX):
            lan._changed(None, f"new{number}.{SERVICE}", is_there=True)
        await lan._tasks.join()
        return heard

    assert len(asyncio.run(hear())) == 4 * NEIGHBOURS_MAX


async def _note(heard: list[str], name: str) -> None:
    heard.append(name)


def test_unknown_and_unresolved_nodes_are_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that a query lists as known does not answer it."""
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr("asyncio.sleep", lambda seconds: (pauses.append(seconds), sleep(0))[1])
    monkeypatch.setattr("zeroconf.asyncio.AsyncServiceBrowser", Mock(return_value=AsyncMock()))
    names, zeroconf = [f"found.{SERVICE}", f"unresolved.{SERVICE}"], Mock()
    zeroconf.cache.get_all_by_details.return_value = [DNSPointer(SERVICE, 12, 1, 4500, n) for n in names]

    async def browse() -> None:
        lan = Lan("127.0.0.1")
        lan._zeroconf, lan._there = AsyncMock(zeroconf=zeroconf), {names[0]: Mock()}
        await lan._browse()
        for _ in range(20):
            await sleep(0)
        await lan._leave()
        await asyncio.wait_for(lan._tasks.join(), 30)

    asyncio.run(browse())
    assert zeroconf.async_send.call_count > 10
    assert pauses[-1] == 600
    [packet] = zeroconf.async_send.call_args.args[0].packets()
    assert [each.alias for each in DNSIncoming(packet).answers()] == names[:1]


def test_the_nodes_of_a_former_network_are_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    lan, lost = Lan("127.0.0.1"), list[str]()
    answers = [["stays"], ["stays", "leaves"]]

    async def answer() -> None:
        lan._there |= {f"{name}.{SERVICE}": Mock() for name in answers.pop()}

    async def move() -> None:
        await lan.browse(Mock(), lost.append)
        await lan._rejoin()
        await lan._tasks.join()

    monkeypatch.setattr("asyncio.sleep", AsyncMock())
    monkeypatch.setattr(lan, "_browse", answer)
    monkeypatch.setattr(lan, "_follow", Mock())
    asyncio.run(move())
    assert lost == ["leaves"]
