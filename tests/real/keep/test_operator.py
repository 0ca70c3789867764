"""A cluster that one runs from one place: real nodes on a LAN, and an operator's laptop without a node."""

import sys
from random import Random

from certificates import write_certificate
from machines import lan
from processes import wait_until

__all__ = ["lan"]
WEB = """
import ssl
from aiohttp import web
(tls := ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)).load_cert_chain("cert.pem", "key.pem")
(app := web.Application()).router.add_static("/", ".")
web.run_app(app, port=8000, ssl_context=tls)
"""


def web_server(lan, content, *clients):
    """Returns the path and the address of one file."""
    (web := lan["web"]).home.joinpath("w").write_bytes(content)
    certificate, _ = write_certificate(web.home, "web")
    web.start(f"{sys.executable} -u -c '{WEB}'", until="Running")
    for name in clients:
        lan.make(name, environ={"SSL_CERT_FILE": str(certificate)})
    return web.home / "w", "https://web:8000/w"


class Site:
    """`head` has started the cluster. `laptop` is an operator. The other machines are plain members."""

    def __init__(self, lan, *workers):
        self.lan, self.nodes = lan, {}
        self.head, self.laptop = lan["head"], lan["laptop"]
        self.ticket = self.head.ok("megalfs cluster init").out
        self.start("head")
        self.join("laptop", self.head.ok("megalfs cluster init --operator").out)
        for name in workers:
            self.join(name)
            self.start(name)

    def join(self, name, ticket=""):
        done = self.lan[name].run("megalfs cluster join -", stdin=(ticket or self.ticket).encode())
        assert done.code == 0, done.err
        return done

    def start(self, name):
        self.nodes[name] = self.lan[name].start("megalfs node start", until="serving")

    def publish(self, machine, text, words="--name llama"):
        (directory := self.lan[machine].home / text).mkdir(exist_ok=True)
        (directory / "w").write_text(text)
        return self.lan[machine].run(f"megalfs publish {text} {words}")

    def kept(self, machine, name="llama"):
        path = self.lan[machine].home / ".megalfs/models" / name / "w"
        return path.read_text() if path.exists() else None

    def until(self, wanted, *machines):
        wait_until(lambda: all(self.kept(each) == wanted for each in machines), f"{machines} have {wanted}")

    def versions(self, machine="laptop"):
        return self.lan[machine].ok("megalfs versions llama --json").records

    def key(self, machine):
        return self.lan[machine].ok("megalfs auth show -q").out.strip()

    def settle(self):
        """Returns once the tracker knows that a name does not exist."""
        assert self.laptop.run("megalfs pull nosuch").code == 3


def test_an_operator_runs_the_cluster_from_a_laptop(lan):
    site = Site(lan, "store", "gpu1", "gpu2")
    laptop = site.laptop
    wait_until(lambda: laptop.run("megalfs fleet").out.count("keeps nothing") == 4, "idle members are listed")
    assert site.publish("store", "one", "--name llama -m 'the first'").code == 0
    ordered = laptop.ok("megalfs keep llama --on 'gpu*' --wait 1m")
    assert "2 machines now: gpu1, gpu2" in ordered.err
    assert "2 of 2 machines have everything" in ordered.out
    assert (site.kept("gpu1"), site.kept("store")) == ("one", None)
    assert "came from: outside 0 B, neighbours" in ordered.out

    laptop.ok("megalfs keep llama@canary --on gpu2")
    site.publish("store", "two", "--name llama@canary")
    site.until("two", "gpu2")
    assert site.kept("gpu1") == "one"
    laptop.ok("megalfs rollout llama@canary -m 'it works'")
    site.until("two", "gpu1")
    second, first = site.versions()
    assert (first["by"], first["message"], first["machines"]) == (
        "root@store",
        "the first",
        ["gpu1", "gpu2", "store"],
    )
    assert (second["by"], second["message"], second["is_newest"]) == ("root@laptop", "it works", True)

    laptop.ok(f"megalfs publish --name llama --version {first['oid'][:12]}")
    listed = laptop.ok("megalfs fleet --wait 1m llama").out
    assert site.kept("gpu1") == site.kept("gpu2") == "one"
    assert f"gpu1  llama {first['oid'][:12]}" in listed
    assert site.publish("store", "three").code == 0, "the owner goes on"
    site.until("three", "gpu1", "gpu2")

    rows = {each["name"] or each["path"]: each for each in laptop.ok("megalfs ls --cluster --json").records}
    assert [rows["llama"][each] for each in ("publisher", "size", "copies")] == ["store", 5, 3]
    assert rows[str(lan["store"].home / "two")]["publisher"] == "store"
    assert "llama@canary" not in rows
    for target, wanted in (("llama/w", "three"), ("two/w", "two")):
        laptop.ok(f"megalfs pull {target} -o {wanted}")
        assert (laptop.home / wanted).read_text() == wanted
    assert "has no file" in laptop.run("megalfs pull llama/nosuch").err

    old = lan["gpu1"].home / ".megalfs/models/.versions/llama"
    said = lan["gpu1"].ok("megalfs gc").err
    assert "megalfs gc --replaced frees it" in said
    assert "an operator's order keeps it" in said
    with (old / first["oid"][:12] / "w").open():
        laptop.ok("megalfs gc --on gpu1")
        wait_until(lambda: len(list(old.iterdir())) == 2, "the version that nothing holds is gone")
        assert "a program has it open" in lan["gpu1"].ok("megalfs gc").err
    wait_until(lambda: len(list(old.iterdir())) == 1, "the other one is gone too")

    lan["gpu1"].ok("megalfs keep llama")
    site.nodes["gpu2"].stop()
    laptop.ok("megalfs drop llama --on '*'")
    site.start("gpu2")
    site.until(None, "gpu2")
    assert site.kept("gpu1") == "three", "its own subscription stays"
    laptop.ok("megalfs unpublish llama")
    assert "withdrawn" in lan["store"].run("megalfs pull llama -o again").err


def test_an_order_deletes_the_last_copy_of_a_version_only_by_force(lan):
    site = Site(lan, "store", "gpu1", "gpu2")
    laptop = site.laptop
    site.publish("store", "one", "--name llama")
    laptop.ok("megalfs keep llama --on 'gpu*' --wait 1m")
    lan["store"].ok("rm -r one")
    for command in ("rm", "drop", "unpublish -n"):
        assert "megalfs drop llama --on MACHINE" in lan["gpu1"].run(f"megalfs {command} llama").err
    assert "only gpu1, gpu2 have the version" in laptop.run("megalfs drop llama --on '*'").err
    laptop.ok("megalfs drop llama --on gpu1")
    for pattern in ("gpu2", "'*'"):
        assert " the version " in laptop.run(f"megalfs drop llama --on {pattern}").err
    assert site.kept("gpu2") == "one"
    laptop.ok("megalfs drop llama --on gpu2 --force")
    site.until(None, "gpu2")


def test_the_cluster_goes_on_after_its_head_is_lost(lan):
    site = Site(lan, "gpu1")
    laptop = site.laptop
    site.publish("head", "one", "--name llama -m 'by the head'")
    laptop.ok("megalfs keep llama --on 'gpu*' --wait 1m")
    site.publish("head", "two")
    site.until("two", "gpu1")
    history = lan["gpu1"].home / ".megalfs/name-history"
    wait_until(
        lambda: [each.read_text().count("\n") for each in history.glob("*.remarks")] == [2], "it has both"
    )
    site.nodes["head"].kill()

    assert laptop.run("megalfs pull nosuch --wait-peers 1").code == 5, "it may exist"
    first = site.versions()[-1]
    assert (first["by"], first["message"]) == ("root@head", "by the head")
    laptop.ok(f"megalfs publish --name llama --version {first['oid'][:12]}")
    site.until("one", "gpu1")
    assert "does not answer" in site.join("gpu2").err
    site.start("gpu2")
    site.until("one", "gpu2")

    ticket = laptop.ok("megalfs cluster init --address gpu1:7427").out
    for name in ("gpu1", "gpu2"):
        site.join(name, ticket)
        assert (
            'trackers = ["http://gpu1:7427"]' in (lan[name].home / ".config/megalfs/config.toml").read_text()
        )
        lan[name].ok("megalfs node reload")
    (laptop.home / "w").mkdir()
    (laptop.home / "w" / "w").write_text("three")
    laptop.start("megalfs seed w --name llama", until="megalfs pull")
    wait_until(lambda: "\ngpu2 " in laptop.run("megalfs fleet").out, "gpu2 has reported to the new tracker")
    assert "2 of 2 machines have everything" in laptop.ok("megalfs fleet --wait 1m llama").out
    site.until("three", "gpu1", "gpu2")


FORGE = """
import os, sys, time
from functools import partial
from megalfs.config import load, root_path
from megalfs.engine.cluster.errands import run_errand
from megalfs.engine.names.histories import WantedHistory
from megalfs.engine.protocol.orders import ORDERS, Order, OrderBook, Swap
from megalfs.syntax.sources import endpoint_of
from megalfs.engine.names.members import Members
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root

async def forge(node):
    own, operator = node.key.public, node.settings.operator_key
    orders = [Order("owner", "llama", owner=str(own)), Order("drop", "llama", "*"), Order("keep", "evil", "*")]
    lines = OrderBook(own).with_new(node.key, orders, now=time.time() + 1000).lines
    lines += [line.replace(str(own).encode(), str(operator).encode(), 1) for line in lines]
    head = endpoint_of(node.settings.trackers[0])
    answer = await node.calls.ask(head, ORDERS, Swap(operator.raw, b"", b"", lines))
    record = node.store.names.get(own, "llama").encode()
    print(len(answer.orders), len(await Members.of(node.naming).histories(WantedHistory("llama", record=record))))

with Store(Root.open(root_path(os.environ), create=False)) as store:
    run_errand(store, load(flags={}, environ=os.environ), forge)
"""


def test_a_plain_member_changes_nothing(lan):
    site = Site(lan, "store", "gpu1", "thief")
    laptop, thief = site.laptop, lan["thief"]
    site.settle()
    site.publish("store", "one")
    laptop.ok("megalfs keep llama --on 'gpu*' --wait 1m")
    version = site.versions()[0]["oid"][:12]

    refused = site.publish("thief", "evil")
    assert (refused.code, site.key("store") in refused.err, "cluster owner llama" in refused.err) == (
        10,
        True,
        True,
    )
    assert thief.ok("megalfs ls").out == ""
    for line in (
        f"publish --name llama --version {version}",
        "unpublish llama",
        "drop llama --on '*'",
        "gc --on '*'",
        "cluster init --operator",
    ):
        assert thief.run(f"megalfs {line}").code == 10, line

    thief.ok(f"megalfs cluster owner llama {site.key('thief')}")
    assert site.publish("thief", "evil").code == 0
    (thief.home / "forge.py").write_text(FORGE)
    assert thief.ok(f"{sys.executable} forge.py").out.split() == ["2", "0"], "the owner and the keep"
    wait_until(lambda: laptop.run("megalfs fleet llama").code == 9, "fleet shows the ignored version")
    assert "thief  llama: its version" in laptop.run("megalfs fleet llama").out
    site.join("gpu2")
    site.start("gpu2")
    site.until("one", "gpu1", "gpu2")
    assert [each["oid"][:12] for each in site.versions()] == [version]

    laptop.ok(f"megalfs cluster owner llama {site.key('thief')}")
    site.until("evil", "gpu1", "gpu2")
    laptop.ok("megalfs fleet --wait 1m llama")
    assert site.publish("store", "two").code == 10


def test_a_new_owner_without_a_version_inherits_the_present_one(lan):
    site = Site(lan, "store", "gpu1")
    site.publish("store", "one")
    site.laptop.ok("megalfs keep llama --on gpu1 --wait 1m")
    site.nodes["store"].kill()
    site.join("spare")
    lan["spare"].ok("megalfs auth init")
    site.laptop.ok(f"megalfs cluster owner llama {site.key('spare')}")
    lan["spare"].ok("megalfs pull llama -o got")
    assert (lan["spare"].home / "got" / "w").read_text() == "one"
    site.start("spare")
    assert site.publish("spare", "two").code == 0
    site.until("two", "gpu1")


def test_an_order_lends_no_login_and_an_address_gets_a_name(lan):
    file, address = web_server(lan, b"one", "head", "gpu1")
    site = Site(lan, "gpu1")
    refused = site.laptop.run(f"megalfs keep {address} --on gpu1 --wait 3s")
    wait_until(lambda: "the setting catalogs" in site.laptop.run("megalfs fleet").out, "the node refuses")
    assert refused.code == 9
    site.laptop.ok(f"megalfs drop {address} --on gpu1")

    kept = lan["gpu1"].home / ".megalfs/models/llama"
    link = site.head.ok(f"megalfs publish {address} --name llama").out
    assert site.head.ok(f"megalfs publish {address} --name llama").out == link
    site.laptop.ok("megalfs keep llama --on gpu1 --wait 1m")
    file.write_text("another")
    site.head.ok(f"megalfs publish {address} --name llama")
    wait_until(lambda: kept.read_text() == "another", "the next version arrives")
    site.laptop.ok(f"megalfs publish --name llama --version {link[8:20]}")
    wait_until(lambda: kept.read_text() == "one", "the first version is back")
    assert len(list((site.head.home / ".megalfs/models/.published/llama").glob("*/*"))) == 2


def test_members_of_one_lan_share_a_copy_without_their_tracker(lan):
    ticket = lan["head"].ok("megalfs cluster init").out
    names, content = ("gpu1", "gpu2", "gpu3"), Random(0).randbytes(10_000_000)
    address, workers = web_server(lan, content, *names)[1], [lan[name] for name in names]
    for each in workers:
        assert each.run("megalfs cluster join -", stdin=ticket.encode()).code == 0
    pulls = [each.start(f"megalfs pull {address} --json") for each in workers]
    done = [each.wait().records[-1] for each in pulls]
    assert all((each.home / "w").read_bytes() == content for each in workers)
    assert sum(each["bytes_origin"] for each in done) < 1.2 * len(content)
