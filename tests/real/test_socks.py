"""The setting `socks` and personas, with microsocks and Tor. Every packet that leaves the user's machine is counted."""

import hashlib
import re
import socket
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from gateways import capture
from machines import CONFIGURATION, Lan, Machine, lan
from processes import REPOSITORY, Done, wait_until
from real.internet import FORGE, GitServer, key_of, repository, run_on, start_node, start_socks, user
from real.parts import TORSOCKS, need
from real.tor_network import SOCKS, start_tor

from megalfs.engine.net.peer.certificates import ALPN, ALPN_HTTP
from megalfs.engine.protocol.relaying import server_name
from megalfs.syntax.node_key import NodeKey

__all__ = ["lan"]

SO_RCVBUFFORCE = 33
NOSTR = """
import asyncio, nostr_sdk
async def main():
    relay = nostr_sdk.LocalRelayBuilder().addr("0.0.0.0").port(7777).build()
    await relay.run()
    print("ready", flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


class Sniffer:
    """Counts the IP packets that leave a machine. Its default route and name server lead to a sink."""

    def __init__(self, machine: Machine, sink: Machine) -> None:
        async def open_socket() -> socket.socket:
            sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
            sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 256 << 20)
            sock.bind(("eth0", 3))
            sock.setblocking(False)
            return sock

        machine.ok(f"ip route replace default via {sink.address}")
        (CONFIGURATION / machine.host.name / "resolv.conf").write_text(f"nameserver {sink.address}\n")
        self._socket = run_on(machine, open_socket())
        self.close = self._socket.close

    def take(self) -> Counter[str]:
        """The packets since the last call, by destination. The kernel's ARP and ICMPv6 do not count."""
        counts = Counter[str]()
        with suppress(BlockingIOError):
            while True:
                packet, (_, kind, direction, *_) = self._socket.recvfrom(64)
                if direction == socket.PACKET_OUTGOING and kind == 0x0800:
                    # "Port unreachable" answers a late datagram. It counts for the source port that it quotes.
                    at = 48 if packet[9] == socket.IPPROTO_ICMP and packet[20:22] == b"\3\3" else 22
                    port = int.from_bytes(packet[at : at + 2], "big")
                    counts[f"{socket.inet_ntoa(packet[16:20])}:{port}"] += 1
                elif direction == socket.PACKET_OUTGOING and kind == 0x86DD and packet[6] not in {0, 58}:
                    counts["IPv6"] += 1
        return counts


def forget_names(machine: Machine) -> None:
    """From now on each name that the machine resolves is a packet to the name server."""
    (CONFIGURATION / machine.host.name / "hosts").write_text("127.0.0.1 localhost\n")


def share_with_lfs(ann: Machine) -> str:
    """Starts a relaying node that shares `tiny`, with a large file. Returns the URL after `p2p://`."""
    start_node(user(ann, MEGALFS_RELAY="true"))
    repository(ann)
    ann.ok(
        "cd tiny && git lfs install && git lfs track '*.bin' && head -c 3000000 /dev/urandom > large.bin"
        " && git add . && git commit -qm large && megalfs repo add"
    )
    return f"{key_of(ann).peer_id}/tiny.git?addr=ann:9000"


@pytest.mark.parametrize("has_socks", [True, False], ids=["socks", "direct"])
def test_every_packet_goes_to_the_server(lan: Lan, git_lfs: Path, has_socks: bool) -> None:
    ann, bob, web, sink, forge = lan["ann"], lan["bob"], lan["web"], lan["sink"], GitServer(lan)
    server, url = start_socks(lan["proxy"]), f"p2p://{share_with_lfs(ann)}"
    (web.home / "file").write_bytes(content := b"origin" * 100_000)
    web.start(f"{sys.executable} {REPOSITORY / 'tests' / 'stand_in_hub.py'} org/model", until="ready")
    web.start(f"{sys.executable} -um http.server 8000", until="Serving")
    web.start(f"{sys.executable} -c '{NOSTR}'", until="ready")
    token = ann.ok("megalfs -q lfs token bob").out.strip()
    user(
        bob,
        MEGALFS_DISCOVER="true",
        MEGALFS_HUB_UPSTREAM="http://web",
        MEGALFS_DHT="sink:6881",
        **forge.environ,
    )
    if has_socks:
        bob.ok(f"""mkdir -p .config/megalfs && echo 'socks = "{server}"' > .config/megalfs/config.toml""")
        bob.environ |= {"no_proxy": FORGE, "http_proxy": "http://sink:3128"}
        forget_names(bob)
    bob.ok(
        "megalfs auth init && git lfs install --skip-repo && megalfs lfs install"
        " && git config --global credential.helper store"
    )
    (bob.home / ".git-credentials").write_text(f"http://bob:{token}@ann%3a7427\n")
    ann.ok(f"megalfs repo allow tiny {key_of(bob)}")

    @contextmanager
    def step(machine: Machine, port: int) -> Iterator[None]:
        yield
        packets = sniffer.take()
        assert set(packets) == {server} if has_socks else packets[f"{machine.address}:{port}"] > 0, packets

    with closing(Sniffer(bob, sink)) as sniffer:
        with step(ann, 9000):
            bob.ok(f"GIT_LFS_SKIP_SMUDGE=1 git clone '{url}' tiny")
        with step(ann, 9000):
            bob.ok("cd tiny && git commit -qm mine --allow-empty && git push --no-verify origin HEAD:topic")
        with step(web, 8000):
            bob.ok(
                f"megalfs pull {hashlib.sha256(content).hexdigest()} --origin http://web:8000/file -o file"
            )
        with step(web, 80):
            bob.ok("megalfs pull hf://org/model")
        with step(forge.machine, 443):
            bob.ok(f"git clone gittorrent://{FORGE}/cjb/recursers")
        node = start_node(bob)
        with step(ann, 9000):
            bob.ok("cd tiny && git lfs pull && cmp large.bin ../../ann/tiny/large.bin")
        for noun, verb in (("issue", "new"), ("patch", "open")):
            with step(ann, 9000):
                bob.ok(f"cd tiny && megalfs {noun} {verb} -m hello")
                wait_until(lambda noun=noun: "hello" in ann.ok(f"megalfs {noun} --repo tiny").out, noun)
        with step(web, 7777), capture(web):
            bob.ok("cd tiny && megalfs repo relay add ws://web:7777")
            wait_until(lambda: b'["OK",' in (web.home / "capture").read_bytes(), "the relay accepts a note")
        with step(ann, 7427):  # an LFS server
            bob.ok(
                "cd recursers && megalfs lfs init-repo --force --home http://ann:7427/team/model.git/info/lfs"
                " && git lfs track '*.bin' && cp ../file new.bin && git add . && git commit -qm new"
                " && git lfs push --all origin"
            )
        if has_socks:
            assert {line.split()[4].partition(":")[0] for line in bob.ok("ss -Hltun").out.splitlines()} == {
                "127.0.0.1"
            }
            refuses_the_rest(bob, url)
            node.stop()
            lan["proxy"].started[0].kill()
            for source in ("--peer ann:7427", "--origin http://web:8000/file"):
                done = pull_until_refused(bob, source)
                assert (done.code, server in done.err) == (5, True), done.err
            assert f"the SOCKS server {server} does not answer" in bob.run(f"git clone '{url}' again").err
            assert set(sniffer.take()) == {server}


def pull_until_refused(bob: Machine, source: str) -> Done:
    """A pull whose wait ends before its first dial does has no reason to report, so it is typed again."""
    line, runs = f"megalfs pull {'1' * 64} {source} --wait-peers 1s", list[Done]()

    def has_reason() -> bool:
        runs.append(bob.run(line))
        return runs[-1].err.strip() != f"megalfs: no peer for {'1' * 64}"

    wait_until(has_reason, line)
    return runs[-1]


def refuses_the_rest(bob: Machine, url: str) -> None:
    for line, text in {
        f"git ls-remote '{url}&via=quic'": "QUIC cannot go through",
        f"git ls-remote gittorrent://{'a' * 40}/tiny": "the DHT cannot go through",
        "git ls-remote gittorrent::ssh://web/tiny": "not allowed",
        "git ls-remote gittorrent::git://web/tiny": "not allowed",
        "megalfs repo relay add dht --repo tiny": "with the setting socks",
        "AWS_ENDPOINT_URL=http://web:8000 megalfs publish file --to s3://bucket/": "cannot go through",
        "MEGALFS_ROOT=other megalfs keep model": "would not use the SOCKS server",
        f"megalfs --root other node start --listen {bob.address}:7500": "loopback only",
        f"MEGALFS_SOCKS=127.0.0.1:9050 git ls-remote '{url}'": "the running node does not use",
    }.items():
        done = bob.run(line)
        assert (done.code != 0, text in done.err) == (True, True), f"{line}: {done.err}"
    bob.run("cd recursers && megalfs doctor")


def test_two_personas_share_nothing_at_one_relay(lan: Lan, git_lfs: Path) -> None:
    ann, bob, sink = lan["ann"], user(lan["bob-laptop"]), lan["sink"]
    proxies = {"ghost": lan["proxy1"], "shade": lan["proxy2"]}
    servers, url = {name: start_socks(proxy) for name, proxy in proxies.items()}, share_with_lfs(ann)
    forget_names(bob)
    bob.ok("git lfs install --skip-repo && megalfs lfs install && megalfs auth init")
    bob.environ["TZ"] = "UTC"
    keys, words = {}, []
    with closing(Sniffer(bob, sink)) as sniffer:
        for name, proxy in proxies.items():
            keys[name] = bob.ok(f"megalfs persona new {name} --socks {servers[name]}").out.strip()
            with capture(proxy) as packets:
                node = start_node(bob, f"--persona {name} --bootstrap-node {key_of(ann)}@ann:9000")
                bob.ok(
                    f"git clone 'p2p://{keys[name]}@{url}' {name} && cmp {name}/large.bin ../ann/tiny/large.bin"
                )
                bob.ok(
                    f"cd {name} && git commit -qm {name} --allow-empty && megalfs patch open && megalfs repo fork"
                )
                wait_until(lambda node=node: "waits for calls" in node.err, "it waits at the relay")
                sink.ok(f"GIT_LFS_SKIP_SMUDGE=1 git clone 'p2p://{keys[name]}/{name}?addr=ann:9000' {name}")
            words.append(set(re.findall(rb"[A-Za-z0-9._/-]{8,}", packets[0])))
            assert (
                sink.ok(f"git -C {name} log -1 --format='%an %ce'").out == f"{name} {name}@persona.invalid\n"
            )
        assert set(sniffer.take()) == set(servers.values())

    # The personas call each other at the relay, as any two contributors do: that shows their public keys and proxies.
    public = [ALPN, ALPN_HTTP, *(server_name(NodeKey.parse(key)) for key in keys.values())]
    public += [each.address for each in (ann, sink, *proxies.values())]
    assert not [word for word in words[0] & words[1] if not any(each.encode() in word for each in public)]
    assert not [
        word for word in words[0] | words[1] if bob.name.encode() in word or word == bob.address.encode()
    ]
    assert ALPN.encode() in b" ".join(words[0])
    wait_until(lambda: len(ann.ok("megalfs patch --repo tiny --json").records) == 2, "both patches")
    one, two = (each["author"] for each in ann.ok("megalfs patch --repo tiny --json").records)
    assert {one["name"], two["name"]} == set(proxies)
    assert len({one["key"], two["key"], str(key_of(bob)), one["nostr"], two["nostr"]}) == 5
    assert len({path.read_bytes() for path in bob.home.glob(".megalfs/**/node-certificate.pem")}) == 2
    seen = ann.ok("ss -Htn state established 'sport = 9000'; megalfs node list --json").out
    assert all(f"{proxy.address}:" in seen for proxy in proxies.values())
    assert not any(text in seen for text in (bob.address, bob.name, "127.0.0.1"))


@pytest.mark.parametrize("lan", [1], indirect=True)
def test_an_onion_service(lan: Lan) -> None:
    """Both ends see a connection from loopback, and neither may trust it."""
    ann = user(lan["ann"])
    torsocks, onion = need(TORSOCKS) / "torsocks", f"{start_tor(ann)}:9000"
    ann.environ["MEGALFS_SOCKS"] = SOCKS
    start_node(ann, f"--advertise {onion}")
    repository(ann)
    url = ann.ok("megalfs repo add tiny --json").records[0]["url"]
    assert str(url).endswith(f"?addr={onion}")
    (ann.home / "file").write_bytes(b"in the clear " * 50_000)
    oid = ann.ok("megalfs publish file --json").records[0]["oid"]

    ann.environ["MEGALFS_ROOT"] = str(ann.home / "guest")

    def through_tor(line: str) -> None:
        """The circuits of a new Tor network sometimes fail."""
        wait_until(lambda: not ann.run(f"timeout 20 {line}").code, line, timeout_s=240)

    through_tor(f"git clone '{url}' one")
    with capture(ann) as packets:
        through_tor(f"megalfs pull {oid} --peer {onion} -o pulled && cmp file pulled")
    assert b"in the clear" not in packets[0]
    through_tor(f"env MEGALFS_SOCKS= {torsocks} git clone '{url}' two && cmp one/README two/README")
    ann.ok("git ls-remote http://127.0.0.1:7427/tiny.git")
    assert ann.run("git ls-remote http://127.0.0.1:9000/tiny.git").code, (
        "the onion service's port speaks HTTP"
    )
