"""Only the user can point megalfs at local services or at cloud metadata addresses."""

import socket
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from adversaries import plain_origin
from processes import Megalfs, ask, free_port, wait_until
from strangers import call
from warm import PATIENT

from megalfs.engine.net import reach
from megalfs.engine.protocol.endpoints import endpoint_fault, is_loopback
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.tracker import TrackerAnnouncement
from megalfs.engine.swarm.announcer import ANNOUNCE
from megalfs.errors import PolicyError
from megalfs.syntax.hostport import HostPort

OID = "d" * 64


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1", "127.8.8.8", "::1", "0.0.0.0", "::", "0.1.2.3", "169.254.169.254", "fe80::1%eth0", "224.0.0.251",
        "ff02::fb", "255.255.255.255", "::ffff:127.0.0.1", "::ffff:169.254.169.254", "2002:7f00:1::1", "::127.0.0.1",
        "64:ff9b::7f00:1", "64:ff9b::a9fe:a9fe", "100.100.100.200", "fd00:ec2::254", "localhost", "",
    ],
)  # fmt: skip
def test_local_and_metadata_addresses_from_peers_are_rejected(address: str) -> None:
    assert endpoint_fault(address, 7427) is not None


@pytest.mark.parametrize(
    "address", ["10.0.0.1", "192.168.1.9", "172.16.0.1", "100.64.0.1", "8.8.8.8", "fd12::1"]
)
def test_private_and_public_addresses_are_allowed_but_not_port_22(address: str) -> None:
    assert endpoint_fault(address, 7427) is endpoint_fault(address, 443) is None
    assert endpoint_fault(address, 22) is not None


def test_only_loopback_source_addresses_count_as_local() -> None:
    """An address that leads here when dialled is remote as a source address: the caller's network may route it."""
    assert all(map(is_loopback, ["127.0.0.1", "127.8.8.8", "::1", "::ffff:127.0.0.1"]))
    others = [
        "2002:7f00:1::1",
        "64:ff9b::7f00:1",
        "::127.0.0.1",
        "::ffff:10.0.0.1",
        "10.0.0.1",
        "localhost",
        "",
    ]
    assert not any(map(is_loopback, others))


def test_a_port_stays_marked_when_a_node_starts_while_another_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    place = HostPort("127.0.0.1", free_port())
    end_first = reach.listening(place.port)
    monkeypatch.setattr(reach, "time", SimpleNamespace(sleep=lambda _: end_first()))  # while the second waits
    stop = reach.listening(place.port)
    reach.check_endpoint(place, place.host)
    stop()
    with pytest.raises(PolicyError):
        reach.check_endpoint(place, place.host)


def test_a_port_stays_marked_when_an_older_node_ends_much_later(monkeypatch: pytest.MonkeyPatch) -> None:
    place = HostPort("127.0.0.1", free_port())
    monkeypatch.setattr(reach, "MARK_PAUSE_S", 0)
    end_first, stop = reach.listening(place.port), reach.listening(place.port)
    end_first()
    reach.check_endpoint(place, place.host)
    stop()
    with pytest.raises(PolicyError):
        reach.check_endpoint(place, place.host)


def test_links_and_trackers_cannot_make_us_dial_local_services(new_node: Callable[[str], Megalfs]) -> None:
    puller, wait = new_node("puller"), ("--no-discover", "--no-share", "--wait-peers", "1")
    puller.environ |= PATIENT
    tracker = new_node("tracker").serve("tracker")
    with plain_origin({}) as inner:
        host, _, port = inner.address.partition(":")
        told = TrackerAnnouncement(host=host, port=int(port), labels=Labels(), whole=bytes.fromhex(OID))
        call(tracker.address, ANNOUNCE, told)
        for query in (
            f"peer={inner.address}",
            f"peer=localhost:{port}",
            f"peer=[::ffff:127.0.0.1]:{port}",
            f"tracker=http://{inner.address}/t",
            f"origin=http://{inner.address}/x",
        ):
            done = puller.run("pull", f"megalfs:{OID}?size=5&{query}", *wait)
            assert done.code != 0
        assert (
            f"--peer {inner.address}" in puller.run("pull", f"megalfs:{OID}?peer={inner.address}", *wait).err
        )
        assert puller.run("pull", OID, "--tracker", f"http://{tracker.address}", *wait).code != 0
        assert ask(tracker.address, f"/v1/peers/{OID}").json()["peers"]
        assert not inner.called
        pulling = puller.start("pull", OID, "--peer", inner.address, "--no-discover", "--no-share")
        wait_until(lambda: inner.called > 0, "the user's peer is dialled")
        pulling.kill()


def test_a_name_that_resolves_to_loopback_is_rejected_at_dial_time(monkeypatch: pytest.MonkeyPatch) -> None:
    for table in ("_named", "_led"):  # an earlier test may have named the port that the kernel assigns now
        monkeypatch.setattr(reach, table, set())
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(0)
        with pytest.raises(PolicyError, match="this machine"):
            reach.open_socket("localhost", server.getsockname()[1], 5.0)
        with pytest.raises(BlockingIOError):
            server.accept()


def test_the_addresses_of_a_host_share_the_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Hub has several addresses, and a firewall drops the packets to all of them."""
    timeouts = []

    def connect(sock: socket.socket, _: object) -> None:
        timeouts.append(sock.gettimeout())
        if len(timeouts) < 4:
            raise TimeoutError

    monkeypatch.setattr(reach, "_named", {("localhost", 9)})
    address = socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 9)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [address] * 4)
    monkeypatch.setattr(socket.socket, "connect", connect)
    monkeypatch.setattr(reach, "time", SimpleNamespace(monotonic=lambda: sum(timeouts)))
    with reach.open_socket("localhost", 9, 10.0) as sock:
        assert (timeouts, sock.gettimeout()) == ([2.5] * 4, 10.0)


def test_only_an_internal_hub_may_redirect_to_internal_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is resolved or dialled."""
    hosts = {"hub": "3.0.0.1", "cdn": "3.0.0.2", "mirror": "10.0.0.1", "storage": "10.0.0.2"}
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, port, **_: [(0, 0, 0, "", (hosts[host], port))])
    for table in ("_named", "_guides", "_led"):
        monkeypatch.setattr(reach, table, set())
    reach.guide("http://hub")
    reach.guide("http://mirror")
    reach.lead("http://mirror/x", "http://storage/x")
    reach.lead("http://hub/x", "http://cdn/x")
    for source in ("http://hub/x", "http://cdn/x"):
        with pytest.raises(PolicyError, match="internal address storage"):
            reach.lead(source, "http://storage/x")
    monkeypatch.setattr(reach, "_redirect_networks", [])
    reach.allow_redirects(["10.0.0.2"])
    reach.lead("http://hub/x", "http://storage/x")
    hosts["other"] = "10.0.0.3"
    with pytest.raises(PolicyError) as raised:
        reach.lead("http://hub/x", "http://other/x")
    assert "10.0.0.3 or its network to the setting redirect_networks" in raised.value.hint
