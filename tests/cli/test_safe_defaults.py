"""What stays at home, and what is said, without any option."""

import asyncio
import shutil
import subprocess
import threading
from contextlib import aclosing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from processes import ask

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.pointer import Pointer
from megalfs.engine.net import reach
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.publish.scan import scan
from megalfs.engine.pull.patterns import Filter
from megalfs.engine.store.blob_access import exactly
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.forges import Forges, of_forge
from megalfs.syntax.patterns import fits_any

KEY = "-----BEGIN " + "OPENSSH PRIVATE KEY-----\nmade up\n"


def fill(top, files):
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
    return top


def test_a_name_is_told_only_to_its_readers(new_node):
    ann, bob = new_node("ann"), new_node("bob")
    fill(ann.directory, {"a": "a", "b": "b", "c": "c"})
    address, key = ann.serve("node", "start").address, bob.ok("auth", "init", "-q").out.split()[0]
    closed = ann.ok("publish", "a", "--name", "a")
    assert ("pull a by its name: --reader KEY" in closed.err, "megalfs pull a " in closed.err) == (
        True,
        False,
    )
    ann.ok("publish", "b", "--name", "b", "--reader", key)
    ann.ok("publish", "c", "--name", "c", "--reader", "all")
    assert [len(ask(address, f"/v1/names?name={each}").json()) for each in "abc"] == [0, 0, 1]
    assert [bob.run("pull", each, "--peer", address).code for each in "abc"] == [3, 0, 0]
    bob.ok("pull", closed.out.strip())
    fill(ann.directory, {"twin": "c"})
    assert "pull twin by its name: --reader KEY" in ann.ok("publish", "twin", "--name", "twin").err
    assert [len(ask(address, f"/v1/names?name={each}").json()) for each in ("c", "twin")] == [1, 0]


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_what_only_seed_offered_is_closed_when_it_ends(megalfs, end):
    fill(megalfs.directory, {"d/seeded": "1", "d/before": "2", "d/meanwhile": "3"})
    oids = [megalfs.ok("publish", "d/before", "--json").records[0]["oid"]]
    seeder = megalfs.seed("d")
    oids += [megalfs.ok("publish", "d/meanwhile", "--json").records[0]["oid"], seeder.records[0]["oid"]]
    oids.append(megalfs.ok("info", "d/seeded", "--json").records[0]["oid"])
    getattr(seeder, end)()
    address = megalfs.serve("node", "start").address
    assert [ask(address, f"/v1/file/{each}").status for each in oids] == [200, 200, 404, 404]
    megalfs.ok("publish", "d")
    assert [ask(address, f"/v1/file/{each}").status for each in oids] == [200] * 4


def test_logins_are_left_out_unless_a_pattern_takes_them(tmp_path):
    logins = dict.fromkeys(
        [".env", "a/.env.local", ".aws/credentials", ".cache/huggingface/token", "id_rsa"], "x"
    )
    logins |= {
        **dict.fromkeys([".env~", ".netrc.bak", "wandb.env", ".hf_token", "client_secret_1.json"], "x"),
        **dict.fromkeys(["tls/server.key", "deploy_key", "id_ed25519_work"], KEY),
        ".ssh/deploy": KEY,
        "sa.json": f'{{"private_key": "{KEY}"}}'.ljust(2300),
    }
    others = {
        ".env.example": "x",
        "example.env": "x",
        "id_rsa.pub": "x",
        "ca.pem": "a certificate",
        "notes.txt": KEY,
        "token": "x",
    }
    top = fill(tmp_path / "d", logins | others)
    (top / "link").symlink_to(top / ".env")
    assert scan(top).left_out.keys() == {*logins, "link"}
    assert ".aws/credentials" in {each.name for each in scan(top, ["!.aws/credentials"]).files}


def test_an_empty_directory_is_named(tmp_path):
    (fill(tmp_path, {"a/w": "w"}) / "a" / "1").mkdir()
    assert "empty directories are left out: a/1/" in scan(tmp_path).warnings()[0]


def test_a_moved_directory_keeps_its_exclusions(megalfs):
    old = fill(megalfs.directory / "old", {"w": "w", "rows.csv": "private"})
    megalfs.ok("publish", old, "--exclude", "*.csv")
    new = fill(shutil.copytree(old, megalfs.directory / "runs" / "new"), {"more.csv": "private"})
    shutil.rmtree(old)
    for path in (new.parent, new):
        assert megalfs.ok("publish", path, "--json").records[0]["files"] == 1
    assert (
        megalfs.ok("publish", fill(megalfs.directory / "other", {"rows.csv": "open"}), "--json").records[0][
            "files"
        ]
        == 1
    )


@pytest.mark.parametrize("pattern", ["lr=1,bs=8/", r"lr=1\,bs=8/", "x,lr=1[,]bs=8/"])
def test_a_pattern_names_a_path_with_a_comma(pattern):
    paths = ["lr=1,bs=8/m.bin", "lr=2,bs=8/m.bin"]
    wanted = Filter.of([pattern], [])
    assert (
        list(map(wanted.is_wanted, paths)) == [fits_any(each, [pattern]) for each in paths] == [True, False]
    )
    assert set(wanted.unmatched(paths)) <= {"x"}


def test_a_pull_reads_from_a_remote_that_is_a_directory(megalfs):
    oid = "ca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb"  # of "a"
    remote, clone = megalfs.directory / "shared.git", megalfs.directory / "clone"
    for words in (("init", "--bare", remote), ("clone", remote, clone)):
        subprocess.run(["git", *words], check=True, capture_output=True, env=megalfs.environ)
    fill(remote, {f"lfs/objects/ca/97/{oid}": "a"})
    (clone / "m.bin").write_bytes(Pointer(Oid.parse(oid), 1).encode())
    megalfs.ok("pull", ".", cwd=clone)
    assert (clone / "m.bin").read_text() == "a"


def test_two_nodes_do_not_share_a_keep_dir(new_node, tmp_path):
    ann, bob = new_node("ann"), new_node("bob")
    for each in (ann, bob):
        each.environ["MEGALFS_KEEP_DIR"] = str(tmp_path / "models")
    first = ann.serve("node", "start")
    assert "another node keeps models" in bob.run("node", "start", "--listen", "127.0.0.1:0").err
    first.stop()
    bob.serve("node", "start")


def test_a_node_closes_the_files_of_a_forge_that_has_turned_private(tmp_path):
    class Refusing(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_error(401)

    async def check(store):
        async with aclosing(Forges(store, LfsClient(None))) as forges:
            await forges.close_private()

    with (
        HTTPServer(("127.0.0.1", 0), Refusing) as server,
        Store(Root.open(tmp_path / "root", create=True)) as store,
    ):
        url = f"http://127.0.0.1:{server.server_port}/a.git/info/lfs"
        reach.name([url])
        oid = publish_bytes(store, b"weights", why=exactly(of_forge([url]))).oid
        store.access.rules.set_forge(url, is_open=True)
        assert store.access.is_public(oid)
        threading.Thread(target=server.handle_request, daemon=True).start()
        asyncio.run(check(store))
        assert not store.access.is_public(oid)
