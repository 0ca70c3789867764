"""`mango://` through stock git, with a real Ethereum node (anvil) and a real IPFS node (kubo)."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from machines import Lan, Machine, commands_path
from pages import type_page
from processes import Done, wait_until
from real.internet import start_socks
from real.isolated import inside, isolated, new_user, request, rpc, wait_for_port
from real.parts import ANVIL, KUBO, need

from megalfs.errors import TemporaryError
from megalfs.forge.mango.core import rlp
from megalfs.forge.mango.core.ethereum import AbiValue, decode_string, encode_call
from megalfs.forge.mango.ethereum_rpc import EthereumNode

__all__ = ["isolated", "new_user"]

SETTINGS = {"ethereum": "http://server:8545", "ipfs": "http://server:5001"}
IPFS_DOWN = "MEGALFS_IPFS=http://server:5009"
OFFLINE = {
    "Addresses": {"API": "/ip4/0.0.0.0/tcp/5001", "Swarm": []},
    "AutoConf": {"Enabled": False},
    "Bootstrap": [],
    "DNS": {"Resolvers": {}},
    "Ipns": {"DelegatedPublishers": []},
    "Routing": {"Type": "none", "DelegatedRouters": []},
}
PUSH = "push((string,string,string)[],string,uint256)"


@dataclass
class Servers:
    """A plain client of both servers."""

    machine: Machine

    def eth(self, method: str, *params: object) -> Any:
        return rpc(self.machine, 8545, method, *params)

    def fund(self, user: Machine) -> str:
        address = user.ok("megalfs mango address").out.strip()
        self.eth("anvil_setBalance", address, hex(10**18))
        return address

    def call(self, url: str, signature: str, *values: AbiValue, sender: str = "") -> bytes:
        call = {"to": url[8:], "data": "0x" + encode_call(signature, *values).hex()}
        return bytes.fromhex(self.eth("eth_call", call | ({"from": sender} if sender else {}), "latest")[2:])

    def count(self, url: str, what: str) -> int:
        return int.from_bytes(self.call(url, f"{what}Count()"))

    def write(self, url: str, signature: str, *values: AbiValue) -> None:
        owner, data = self.call(url, "owner()")[12:].hex(), encode_call(signature, *values).hex()
        name = self.eth("eth_sendTransaction", {"from": f"0x{owner}", "to": url[8:], "data": f"0x{data}"})
        wait_until(lambda: self.eth("eth_getTransactionReceipt", name), "it is mined")

    def ipfs(self, command: str) -> bytes:
        return request(self.machine, 5001, f"POST /api/v0/{command}").body

    def add(self, content: bytes) -> str:
        body = b'--edge\r\nContent-Disposition: form-data; name="file"\r\n\r\n%s\r\n--edge--\r\n' % content
        headers = {"Content-Type": "multipart/form-data; boundary=edge"}
        return str(request(self.machine, 5001, "POST /api/v0/add?pin=false", body, headers).json()["Hash"])

    def snapshot(self, url: str, index: int) -> Any:
        return rlp.decode(
            self.ipfs(f"cat?arg={decode_string(self.call(url, 'getSnapshot(uint256)', index))}")
        )

    def add_snapshot(self, url: str, value: rlp.Encodable) -> None:
        self.write(url, "addSnapshot(string)", self.add(rlp.encode(value)))

    @contextmanager
    def not_mining(self) -> Iterator[None]:
        self.eth("evm_setAutomine", False)
        try:
            yield
        finally:
            self.eth("evm_mine")
            self.eth("evm_setAutomine", True)

    def race(self, *pushes: tuple[Machine, str]) -> list[Done]:
        """Every push has sent its transaction before the first is mined."""
        running = []
        with self.not_mining():
            for user, line in pushes:
                running.append(user.start(line))
                wait_until(lambda: int(self.eth("txpool_status")["pending"], 16) == len(running), line)
        return [each.wait() for each in running]


@pytest.fixture(scope="module")
def servers(isolated: Lan) -> Servers:
    server, anvil, ipfs = isolated["server"], need(ANVIL) / "anvil", need(KUBO) / "ipfs"
    server.environ["IPFS_TELEMETRY"] = "off"
    server.start(f"{anvil} --host 0.0.0.0 --silent --auto-impersonate --order fifo")
    server.ok(f"{ipfs} init --profile test")
    config = server.home / ".ipfs" / "config"
    config.write_text(json.dumps(json.loads(config.read_text()) | OFFLINE))
    server.start(f"{ipfs} daemon --offline", until="Daemon is ready")
    wait_for_port(server, 8545)
    return Servers(server)


@pytest.fixture
def ann(new_user: Callable[..., Machine]) -> Machine:
    return new_user("ann", **SETTINGS)


@pytest.fixture
def bob(new_user: Callable[..., Machine]) -> Machine:
    return new_user("bob", **SETTINGS)


@pytest.fixture
def url(servers: Servers, ann: Machine) -> str:
    """An empty contract, which is the origin of Ann's repository `w`."""
    servers.fund(ann)
    made = ann.ok("megalfs mango new").out.strip()
    ann.ok(f"git init -q w && git -C w remote add origin {made}")
    commit(ann, "first")
    return made


def commit(user: Machine, name: str, directory: str = "w") -> str:
    return user.ok(
        f"cd {directory}; echo $PWD {name} >{name}; git add {name}; git commit -qm {name}; git rev-parse @"
    ).out


def refused(user: Machine, line: str) -> str:
    done = user.run(line)
    assert done.code, done.err
    assert "Traceback" not in done.err
    return done.err


def cloned(user: Machine, url: str) -> str:
    """The refs of a new clone that passes fsck."""
    return user.ok(
        f"cd $(mktemp -dp .) && git clone -q --bare '{url}' . && git fsck >&2 && git show-ref --head"
    ).out


def refs(user: Machine, directory: str = "w") -> str:
    return user.ok(f"git -C {directory} show-ref --head --heads --tags").out


def test_the_page(isolated: Lan, servers: Servers, new_user: Callable[..., Machine]) -> None:
    ann, _ = new_user("ann"), new_user("bob")
    type_page(
        isolated, "docs/git/mango.md", lambda step: step.command.startswith("URL=") and servers.fund(ann)
    )


def test_push_clone_fetch_and_delete(
    servers: Servers, ann: Machine, bob: Machine, url: str, git_bin: Path
) -> None:
    ann.environ["PATH"] = bob.environ["PATH"] = f"{git_bin}:{commands_path()}"
    ann.ok(f"cd w; git switch -qc töpic; git update-index --add --cacheinfo 160000,{'1' * 40},module")
    ann.ok(
        "cd w; head -c 600000 /dev/urandom >large; git add large; git commit -qm module; git switch -q main"
    )
    ann.ok("cd w; git merge -q --no-ff -m merge töpic; git tag -am one v1")
    said = ann.ok("git -C w push origin töpic main v1").err
    assert re.search(r"snapshot 0 is public: 60\d{4} bytes to ipfs, \d{6} gas", said)
    assert len(servers.eth("eth_getBlockByNumber", "latest", True)["transactions"][0]["input"]) < 4000
    assert len(servers.snapshot(url, 0)[2]) == 1
    first = refs(ann)
    bob.ok(f"git clone {url} w")
    assert not (bob.home / ".megalfs").exists()
    head = commit(ann, "second")
    said = ann.ok("cd w; git tag -am two v2; git branch -D töpic; git push origin main v2 :töpic").err
    assert re.search(r"snapshot 1 is public: \d{3,4} bytes", said)
    assert (servers.count(url, "snapshot"), servers.count(url, "ref")) == (2, 4)
    assert bob.ok("cd w; git pull -q --prune; git rev-parse v2^{}").out == head
    assert refs(bob) == refs(ann)
    assert "töpic" not in bob.ok("git -C w branch -r").out
    assert cloned(bob, f"{url}?snapshot=0") == first


def test_only_writers_push(servers: Servers, ann: Machine, bob: Machine, url: str) -> None:
    assert "empty repository" in bob.ok(f"git clone {url} w").err
    commit(bob, "bobs")
    address, pins = servers.fund(bob), set(json.loads(servers.ipfs("pin/ls")).get("Keys", ()))
    assert f"{address} is not a writer" in refused(bob, "git -C w push origin main")
    assert set(json.loads(servers.ipfs("pin/ls")).get("Keys", ())) == pins
    writes = [
        (PUSH, [], "b", 0),
        ("setRef(string,string)", "a", "b"),
        ("deleteRef(string)", "a"),
        ("addSnapshot(string)", "b"),
    ]
    for call in writes:
        with pytest.raises(RuntimeError, match="not a writer"):
            servers.call(url, *call, sender=address)
    assert "not the owner" in refused(bob, f"megalfs mango grant {url} {address}")
    ann.ok(f"megalfs mango grant {url} {address}")
    bob.ok("git -C w push origin main")
    for reason, change, count in (("stale", "refs/heads/main", 1), ("moved", "refs/heads/new", 0)):
        with pytest.raises(RuntimeError, match=reason):
            servers.call(url, PUSH, [(change, "", "1" * 40)], "b", count, sender=address)
    ann.ok(f"megalfs mango revoke {url} {address}")
    assert "not a writer" in refused(bob, "git -C w push origin :main")


def test_races_lose_nothing(servers: Servers, ann: Machine, bob: Machine, url: str) -> None:
    ann.ok(f"git -C w push -u origin main && megalfs mango grant {url} {servers.fund(bob)}")
    bob.ok(f"git clone {url} w")
    commit(ann, "anns")
    commit(bob, "bobs")
    won, lost = servers.race((ann, "git -C w push"), (bob, "git -C w push"))
    assert (won.code, lost.code) == (0, 1)
    assert "(fetch first)" in lost.err
    assert "(fetch first)" in refused(bob, "git -C w push")
    bob.ok("git -C w pull --no-rebase --no-edit")
    commit(ann, "side")
    both = servers.race((ann, "git -C w push origin main:side"), (bob, "git -C w push"))
    assert [done.code for done in both] == [0, 0]
    bob.ok(f"git clone {url} c && cd c && git fsck && cat anns bobs && git show origin/side:side")
    assert cloned(bob, f"{url}?snapshot=3") == cloned(bob, url)


def test_push_options_and_limits(servers: Servers, ann: Machine, url: str) -> None:
    ann.ok("cd w; git push -u origin main; git push origin main:refs/heads/ü; git commit -q --amend -m other")
    assert "non-fast-forward" in refused(ann, "git -C w push")
    ann.ok("cd w; git push --dry-run --force && for n in $(seq 33); do git tag t$n; done")
    said = refused(ann, f"git -C w push --atomic origin t1 main:main/x main:refs/notes/x main:{'x' * 190}")
    assert "conflicts with 'refs/heads/main'" in said
    assert said.count("up to 200 bytes") == 2
    assert "33 refs; the limit is 32" in refused(ann, "git -C w push --tags")
    said = refused(ann, "MEGALFS_ETHEREUM_FEE_MAX=0.000001 git -C w push --force")
    assert re.search(r"fee is up to 0\.\d+ ETH, and the limit is 0\.000001 ETH", said)
    assert servers.count(url, "snapshot") == 2
    ann.ok("git -C w push --force-with-lease origin main main:ü")
    ann.ok("git -C w push origin :ü")
    assert (servers.count(url, "snapshot"), servers.count(url, "ref")) == (4, 2)
    release = ann.ok("megalfs mango new").out.strip()
    ann.ok(
        f"cd w; git remote add release {release}; MEGALFS_ETHEREUM_FEE_MAX=0.1 git push release main:stable t{{1..31}}"
    )
    assert len(ann.ok(f"git ls-remote {release}").out.splitlines()) == 33
    assert cloned(ann, url).split()[1::2] == ["HEAD", "refs/heads/main"]
    assert "the contract has 4" in refused(ann, f"git ls-remote {url}?snapshot=4")
    assert "no mango contract" in refused(ann, f"git ls-remote mango://0x{'1' * 40}")


def test_a_push_that_would_break_clones_or_leak_is_refused(servers: Servers, ann: Machine, url: str) -> None:
    commit(ann, "second")
    assert "shallow" in refused(ann, f"git clone --depth 1 file://$PWD/w s && git -C s push {url} main")
    tree = "$(printf '100644 blob %s\\t.git\\n' $(git rev-parse @:first) | git mktree)"
    assert "hasDotgit" in refused(
        ann, f"cd w; git push origin $(git commit-tree -m bad {tree}):refs/heads/bad"
    )
    ann.ok(
        "megalfs repo add w --reader did:key:z6MkhaXgBZDvotDkL5257faiztiGiC2QtKLGpbnnEGta2doK; git clone w c"
    )
    for directory in "wc":
        assert "this repository is private" in refused(ann, f"git -C {directory} push {url} main")
    assert servers.count(url, "snapshot") == 0
    ann.ok("cd w; megalfs repo add --reader all && git push origin main")


def test_sha256(ann: Machine, url: str) -> None:
    ann.ok("git init -q --object-format=sha256 s")
    commit(ann, "first", "s")
    other = ann.ok("megalfs mango new").out.strip()
    ann.ok(f"git -C s push {other} main && git -C w push origin main")
    assert cloned(ann, other) == refs(ann, "s")
    for command in ("push", "fetch"):
        assert "uses SHA-1 and the contract uses SHA-256" in refused(
            ann, f"git -C w {command} {other} main:x"
        )
        assert "uses SHA-256 and the contract uses SHA-1" in refused(ann, f"git -C s {command} {url} main:x")


def test_version_1(servers: Servers, ann: Machine, bob: Machine, url: str) -> None:
    """The first snapshot is written as the Mango specification says, without the helper."""
    pairs = []
    for line in ann.ok("git -C w cat-file --batch-all-objects --batch-check").out.splitlines():
        name, kind, size = line.split()
        ann.ok(f"git -C w cat-file {kind} {name} >object")
        pairs.append([name, servers.add(rlp.encode([kind, size, (ann.home / "object").read_bytes()]))])
    first = refs(ann)
    servers.add_snapshot(url, [1, *pairs[:2]])
    servers.add_snapshot(url, [1, *pairs[2:]])
    servers.write(url, "setRef(string,string)", "refs/heads/main", first[:40])
    servers.write(url, "setRef(string,string)", "refs/heads/old", first[:40])
    servers.write(url, "deleteRef(string)", "refs/heads/old")
    assert pairs[0][1].encode() not in servers.ipfs("pin/ls")
    assert cloned(bob, url) == first
    assert pairs[0][1].encode() in servers.ipfs("pin/ls")
    commit(ann, "second")
    ann.ok("cd w; git tag -am one v1; git -c mango.snapshot=1 push origin main v1")
    version, *listed = servers.snapshot(url, 2)
    assert (version, len(listed)) == (b"\1", 7)
    second = refs(ann)
    commit(ann, "third")
    ann.ok("git -C w push origin main")
    assert cloned(bob, url) == refs(ann)
    assert cloned(bob, f"{url}?snapshot=2") == second.replace("main", f"tip-{second[:7]}")
    servers.add_snapshot(url, [1, [pairs[0][0], pairs[1][1]]])
    assert f"it is not the object {pairs[0][0]}" in refused(bob, f"git clone {url} c")


def test_wrong_packs_are_refused(servers: Servers, ann: Machine, url: str) -> None:
    ann.ok("git -C w push origin main")
    _, named, [(network, checksum, cid, size)] = servers.snapshot(url, 0)
    changed = bytearray(servers.ipfs(f"cat?arg={cid.decode()}"))
    changed[40] ^= 1
    for message, entries in {
        "does not match its checksum": [(network, checksum, servers.add(bytes(changed)), size)],
        "it is not the pack 1111": [(network, "1" * 40, cid, size)],
        "more than 50 bytes": [(network, checksum, cid, 50)],
        "does not support the network 'swarm'": [("swarm", checksum, cid, size)],
        "lack objects": [],
    }.items():
        servers.add_snapshot(url, [2, named, entries])
        assert message in refused(ann, f"git clone {url} c")


def test_two_networks(ann: Machine, bob: Machine, url: str, new_user: Callable[..., Machine]) -> None:
    assert "bytes to megalfs" in ann.ok("MEGALFS_IPFS= git -C w push origin main").err
    node = ann.start("megalfs node start", until="ctrl-c")
    head = commit(ann, "second")
    ann.ok("cd w; git -c mango.storage=megalfs push origin main; git switch -qc topic")
    commit(ann, "topic")
    ann.ok("cd w; git push origin topic; git switch -q main")
    bob.environ["MEGALFS_PEERS"] = "ann"
    assert "warning: cannot use snapshot 2" in bob.ok(f"{IPFS_DOWN} git clone --single-branch {url} w").err
    ann.ok("cd w; git tag v1; git -c mango.storage=megalfs push origin v1")
    assert bob.ok(f"{IPFS_DOWN} git clone --single-branch {url} m && git -C m rev-parse v1").out == head
    said = refused(bob, f"{IPFS_DOWN} git clone {url} c")
    assert re.search(r"cannot use the pack baf\w+ on ipfs: server:5009 did not answer", said)
    node.stop()
    bob.start("megalfs node start", until="ctrl-c")
    assert cloned(new_user("eve", **SETTINGS), url) == refs(ann)  # finds Bob on the LAN


def test_a_fetch_after_gc_and_from_a_linked_work_tree(ann: Machine, bob: Machine, url: str) -> None:
    ann.ok("git -C w worktree add ../topic")
    head = commit(ann, "topic", "topic")
    ann.ok("git -C topic push origin main HEAD")
    bob.ok(f"git clone --single-branch {url} w && cd w && git gc --prune=now && ! git cat-file -e {head}")
    assert bob.ok("cd w; git fetch origin topic && git rev-parse FETCH_HEAD").out == head


def test_through_a_socks_server(servers: Servers, ann: Machine, url: str) -> None:
    servers.machine.ok("ip addr add 10.99.0.1/32 dev lo")  # Ann has no route to it
    ann.environ |= {"MEGALFS_ETHEREUM": "http://10.99.0.1:8545", "MEGALFS_IPFS": "http://10.99.0.1:5001"}
    assert "did not answer" in refused(ann, f"git ls-remote {url}")
    ann.environ["MEGALFS_SOCKS"] = start_socks(servers.machine)
    ann.ok("git -C w push origin main")
    assert cloned(ann, url) == refs(ann)


def test_a_persona_uses_its_own_key_and_name(servers: Servers, ann: Machine, url: str) -> None:
    ann.ok("git -C w push origin main && megalfs persona new ghost")
    ann.ok(f"MEGALFS_ROOT=~/.megalfs/personas/ghost git clone {url} g")
    address = ann.ok("megalfs --persona ghost mango address").out.strip()
    ann.ok("TZ=UTC git -C g commit --allow-empty -m mine --author 'Ann <ann@example.org>'")
    assert f"{address} is not a writer" in refused(ann, "git -C g push")
    servers.eth("anvil_setBalance", address, hex(10**18))
    ann.ok(f"megalfs mango grant {url} {address}")
    assert "1 commit has a name other than ghost" in refused(ann, "git -C g push")
    ann.ok("cd g; TZ=UTC git commit --amend --allow-empty --no-edit --reset-author && git push")


def test_keys_and_a_chain_without_blocks(servers: Servers, new_user: Callable[..., Machine]) -> None:
    ann = new_user("ann")
    assert "MEGALFS_ETHEREUM" in refused(ann, "megalfs mango new")
    address, path = servers.fund(ann), ann.home / ".megalfs" / "ethereum.key"
    assert path.stat().st_mode & 0o777 == 0o600
    secret = path.read_text().strip()
    path.write_text(f"0x{secret}\r\n", encoding="utf-8-sig")
    assert ann.ok("megalfs mango address").out.strip() == address
    ann.ok("git ls-remote $(megalfs mango new --chain http://server:8545)")
    path.write_text("0" * 64)
    assert "not an Ethereum private key" in refused(ann, "megalfs mango address")
    node = EthereumNode(f"http://{servers.machine.address}:8545", {}, fee_wei_max=10**18, say=print)
    with (
        servers.not_mining(),
        pytest.raises(TemporaryError, match=r"transaction 0x\w{64} was not mined within"),
    ):
        inside(ann, lambda: node.transact(bytes.fromhex(secret), address, b"", wait_s=0))


def test_a_push_whose_base_leaves_the_chain(servers: Servers, ann: Machine, bob: Machine, url: str) -> None:
    ann.ok(f"megalfs mango grant {url} {servers.fund(bob)} && git -C w push origin main")
    bob.ok(f"git clone {url} w")
    head = commit(bob, "bobs").strip()
    with servers.not_mining():
        push = bob.start("git -C w push origin main:topic")
        wait_until(lambda: int(servers.eth("txpool_status")["pending"], 16), "the transaction is sent")
        servers.eth("anvil_rollback", 1)  # the block with Ann's push
    assert push.wait().code == 0
    assert cloned(ann, url).split() == [head, "HEAD", head, "refs/heads/topic"]


def test_a_repeated_push_pays_once(servers: Servers, ann: Machine, url: str) -> None:
    address = servers.fund(ann)

    def sent() -> int:
        return int(servers.eth("eth_getTransactionCount", address, "pending"), 16) - 1  # after `mango new`

    with servers.not_mining():
        first = ann.start("git -C w push origin main")
        wait_until(sent, "the transaction is sent")
        first.kill()
        second = ann.start("git -C w push origin main", until="waiting for")
    assert (second.wait().code, sent()) == (0, 1)
    assert cloned(ann, url) == refs(ann)
