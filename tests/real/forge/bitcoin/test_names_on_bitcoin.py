"""Names on a real regtest chain (bcoin). A second Bitcoin node mines the blocks of reorganisations."""

import base64
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from machines import Lan, Machine
from pages import Step, type_page
from processes import REPOSITORY, Reply, wait_until
from real.internet import RealDht, published
from real.isolated import isolated, new_user, request, rpc
from real.parts import BCOIN, need

from megalfs.forge.bitcoin.core import NameRequest
from megalfs.syntax.node_key import NodeKey

__all__ = ["isolated", "new_user"]

COOKIE = "__cookie__:password"
SALT, THIEF = "s" * 11, "66" * 20


@dataclass
class Bitcoin:
    """A plain client of one node."""

    machine: Machine
    port: int

    def __call__(self, method: str, *params: object) -> Any:
        login = f"Basic {base64.b64encode(COOKIE.encode()).decode()}"
        return rpc(self.machine, self.port, method, *params, Authorization=login)

    def mine(self, count: int) -> None:
        self("generatetoaddress", count, self("getnewaddress", "default"))

    def write(self, text: str) -> None:
        funded = self("fundrawtransaction", self("createrawtransaction", [], {"data": text.encode().hex()}))
        self("sendrawtransaction", self("signrawtransactionwithwallet", funded["hex"])["hex"])

    def register(self, *requests: NameRequest) -> None:
        for step in ("reservation", "reveal"):
            for each in requests:
                self.write(getattr(each, step))
            self.mine(6)

    def give(self, other: Bitcoin, *, after: int | None = None) -> int:
        """Submits blocks to the other node, as a peer would. Returns the height."""
        height = int(self("getblockcount"))
        for each in range(other("getblockcount") if after is None else after, height):
            other("submitblock", self("getblock", self("getblockhash", each + 1), 0))
        assert other("getbestblockhash") == self("getbestblockhash")
        return height

    def wait_for_transaction(self) -> None:
        wait_until(lambda: self("getrawmempool"), "a transaction is sent")


@pytest.fixture(scope="module")
def nodes(isolated: Lan) -> tuple[Bitcoin, Bitcoin]:
    """Both wallets have coins that can be spent."""
    server = isolated["server"]
    server.environ |= {"NODE_BACKEND": "js", "NODE_PATH": str(need(BCOIN).parent)}
    first, second = Bitcoin(server, 8332), Bitcoin(server, 8334)
    for each in (first, second):
        server.start(f"node {REPOSITORY}/tests/real/bitcoin_node.js {each.port} password", until="ready")
    second.mine(5)
    second.give(first)
    first.mine(120)
    return first, second


@pytest.fixture
def bitcoin(nodes: tuple[Bitcoin, Bitcoin]) -> Bitcoin:
    nodes[0].mine(1)  # empties the mempool
    return nodes[0]


@pytest.fixture
def watcher(new_user: Callable[..., Machine]) -> Callable[[str], Machine]:
    """Makes a user of the first Bitcoin node."""

    def make(name: str) -> Machine:
        user = new_user(name, bitcoin="http://server:8332", bitcoin_cookie="~/cookie", sync_interval_s="0.3")
        (user.home / "cookie").write_text(f"{COOKIE}\r\n", encoding="utf-8-sig")
        return user

    return make


def share(user: Machine) -> NodeKey:
    user.ok(
        f"git init -q foo && cd foo && touch {user.name} && git add . && git commit -m first && megalfs repo add"
    )
    return NodeKey.parse(str(user.ok("megalfs repo list --json").records[0]["creator"]))


def table(user: Machine, path: str) -> Reply:
    return request(user, 7427, f"GET /v1/registry/{path}")


def test_the_commands_of_the_docs_page_work(
    isolated: Lan, bitcoin: Bitcoin, watcher: Callable[[str], Machine]
) -> None:
    share(ann := watcher("ann"))
    ann.start("megalfs node start", until="ctrl-c")
    watcher("bob")

    def mine(step: Step) -> None:
        for _ in range(2 if "lookup" in step.command else 0):
            bitcoin.wait_for_transaction()
            bitcoin.mine(6)

    type_page(isolated, "docs/git/names.md", mine)


def test_a_front_runner_loses(bitcoin: Bitcoin, watcher: Callable[[str], Machine]) -> None:
    ann, eve, name = watcher("ann"), watcher("eve"), "eighteen-letters-x"
    key, stolen = share(ann), NameRequest("megalfs", name, THIEF, SALT)
    assert ann.run(f"megalfs name register {name}x").code == 2
    ann.ok(f"megalfs name register {name} && megalfs name register {name}")
    (sent,) = bitcoin("getrawmempool")
    assert name.encode().hex() not in bitcoin("getrawtransaction", sent)
    assert "one reservation an hour" in ann.run("megalfs name register other").err
    bitcoin.mine(5)
    assert "revealed in 1 block" in ann.ok(f"megalfs name register {name}").out
    bitcoin.write(stolen.reservation)  # both get into a block before Ann's reveal
    bitcoin.write(stolen.reveal)
    bitcoin.mine(1)
    node = ann.start("megalfs node start", until="ctrl-c")
    bitcoin.wait_for_transaction()
    node.kill()
    assert "is revealed" in ann.ok(f"megalfs name register {name}").out
    assert len(bitcoin("getrawmempool")) == 1
    bitcoin.mine(5)
    assert "only 5 of 6 confirmations" in eve.run(f"git clone p2p://{name}/foo").err
    bitcoin.write(stolen.reveal)  # valid by now, but second
    bitcoin.mine(6)
    for user in (ann, eve):
        assert user.ok(f"megalfs name lookup {name} --json").records[0]["key_hash"] == key.sha1.hex()
    assert "is registered" in ann.ok(f"megalfs name register {name}").out
    assert "is taken" in eve.run(f"megalfs name register {name}").err
    assert not bitcoin("getrawmempool")
    assert "bitcoin_cookie" in eve.run(f"MEGALFS_BITCOIN_COOKIE= megalfs name lookup {name}").err


def test_other_nodes_and_programs_read_the_table(
    bitcoin: Bitcoin, watcher: Callable[[str], Machine], new_user: Callable[..., Machine]
) -> None:
    key = share(ann := watcher("ann"))
    bitcoin.register(
        NameRequest("chat", "ann", THIEF, SALT), NameRequest("megalfs", "ann", key.sha1.hex(), SALT)
    )
    ann.ok("megalfs name lookup ann")
    ann.start("megalfs node start", until="ctrl-c")
    found = {"service": "chat", "name": "ann", "key_hash": THIEF, "confirmations": 6}
    assert table(ann, "chat/ann").json() == found | {"height": bitcoin("getblockcount") - 5}
    assert table(ann, "megalfs/free").status == 404
    bob = new_user("bob", names_from=f"{key}@ann:9000", bootstrap_nodes=f"{key}@ann:9000")
    bob.start("megalfs node start", until="ctrl-c")
    wait_until(lambda: "foo" in bob.ok("megalfs repo list").out, "gossip")
    assert f"ann is {key}, by block" in bob.ok("git clone gittorrent://ann/foo one && cat one/ann").err
    assert "by block" not in bob.ok("git clone p2p://ann/foo two && cd two && megalfs issue list").err
    assert "not registered" in bob.run("git clone p2p://free/foo").err
    bob.ok("megalfs name remove ann && megalfs repo clone p2p://ann/foo three")
    (ann.home / "cookie").unlink()
    assert (table(ann, "chat/ann").status, table(ann, "megalfs/free").status) == (200, 503)


def test_a_name_and_the_dht_are_enough(
    isolated: Lan, bitcoin: Bitcoin, watcher: Callable[[str], Machine]
) -> None:
    ann, bob = watcher("ann"), watcher("bob")
    bitcoin.register(NameRequest("megalfs", "far", (key := share(ann)).sha1.hex(), SALT))
    assert "is not known here" in bob.run("git clone gittorrent://far/foo").err
    dht = RealDht(isolated)
    with dht.process:  # it ends with its input
        ann.environ["MEGALFS_DHT"] = bob.environ["MEGALFS_DHT"] = str(dht.start)
        ann.ok("megalfs repo relay add dht --repo foo")
        ann.start("megalfs node start", until="ctrl-c")
        published(ann)
        assert f"far is {key}, by block" in bob.ok("git clone gittorrent://far/foo && cat foo/ann").err
        dht.process.kill()


def test_two_replaced_blocks(
    bitcoin: Bitcoin, nodes: tuple[Bitcoin, Bitcoin], watcher: Callable[[str], Machine]
) -> None:
    rival, ann = nodes[1], watcher("ann")
    first, second = (NameRequest("megalfs", "raced", digit * 40, SALT) for digit in "12")
    bitcoin.write(first.reservation)
    bitcoin.write(second.reservation)
    bitcoin.mine(6)
    fork = bitcoin.give(rival)
    bitcoin.write(first.reveal)
    bitcoin.mine(2)
    assert "only 2 of 6" in ann.run("megalfs name lookup raced").err
    ann.start("megalfs node start", until="ctrl-c")
    rival.write(second.reveal)
    rival.mine(6)
    rival.give(bitcoin, after=fork)
    wait_until(lambda: table(ann, "megalfs/raced").status == 200, "the table follows")
    assert table(ann, "megalfs/raced").json()["key_hash"] == second.key_hash
    assert second.key_hash in watcher("bob").ok("megalfs name lookup raced").out


def test_a_name_that_changes_its_key_is_refused(
    bitcoin: Bitcoin, nodes: tuple[Bitcoin, Bitcoin], watcher: Callable[[str], Machine]
) -> None:
    rival, ann, bob = nodes[1], watcher("ann"), watcher("bob")
    key, fork = share(ann), bitcoin.give(rival)
    ann.start("megalfs node start", until="ctrl-c")
    bitcoin.register(NameRequest("megalfs", "moves", key.sha1.hex(), SALT))
    bob.ok("git clone 'p2p://moves/foo?addr=ann:9000' foo")
    assert "came from Bitcoin" in bob.run("megalfs publish cookie --reader moves").err
    bob.ok("MEGALFS_BITCOIN=http://server:8339 git -C foo fetch")
    rival.register(NameRequest("megalfs", "moves", THIEF, SALT))
    rival.mine(1)
    rival.give(bitcoin, after=fork)
    bob.ok("megalfs name lookup moves")
    done = bob.run("git -C foo fetch")
    assert done.code
    assert f"moves was {key}, but by block {fork + 7} it is the key with the SHA-1 {THIEF}" in done.err
    bob.ok(f"megalfs name set moves {key} --yes && git -C foo fetch")
