"""A published directory of a reserved owner is a model of the Hub. `private_hub` checks that nothing goes upstream."""

import socket
from random import Random

import pytest
from private_hub import TOKEN, private_hub
from processes import ask, free_port, wait_until

from megalfs.engine.protocol.ticket import ClusterTicket
from megalfs.hub.core.owners import is_reserved_folder, names_reserved

WEIGHTS = Random(1).randbytes(3 << 20)
FILES = {"config.json": b"{}", "weights.dat": WEIGHTS, "deep/er/a.txt": b"a", "empty": b""}
PROXIED = {"X-Forwarded-For": "10.0.0.9"}  # such a client is no local user


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with private_hub(tmp_path_factory.mktemp("private")) as made:
        made.first = made.publish("acme/m", FILES, "--label", "v1")
        made.newest = made.publish("acme/m", FILES | {"config.json": b"[]"})
        made.canary = made.publish("acme/m@canary", FILES | {"config.json": b"[1]"})
        yield made


@pytest.mark.parametrize(
    ("path", "query", "is_reserved"),
    [
        ("/ACME/m/resolve/main/x", [], True),
        ("/api/datasets/acme/m", [], True),
        ("/api/resolve-cache/models/acme/m/0/x", [], True),
        ("/v2/acme/m/manifests/latest", [], True),
        ("/api/models", ["base_model:acme/m"], True),
        ("/api/models/acme-2/m", [], False),
        ("/other/acme/resolve/main/acme", [], False),
    ],
)
def test_a_request_is_about_a_reserved_owner(path, query, is_reserved):
    assert names_reserved(["Acme"], path, query) == is_reserved


def test_a_folder_is_of_a_reserved_owner():
    assert [is_reserved_folder(["acme"], f"models--{each}") for each in ("Acme--m", "m--acme")] == [
        True,
        False,
    ]


def test_each_kind_of_revision_names_its_version(hub):
    wanted = {"main": b"[]", "v1": b"{}", "canary": b"[1]", hub.first: b"{}", hub.canary: b"[1]"}
    for revision in reversed(wanted):
        assert ask(hub.at_bob, f"/acme/m/resolve/{revision}/config.json").body == wanted[revision]
    assert hub.json("/api/models/ACME/m")["sha"] == hub.newest
    refs = hub.json("/api/models/acme/m/refs")
    commits = [{each["name"]: each["targetCommit"] for each in refs[kind]} for kind in ("branches", "tags")]
    assert commits == [{"main": hub.newest, "canary": hub.canary}, {"v1": hub.first}]
    assert "acme/m" in [each["id"] for each in hub.json("/api/models?author=acme")]


def test_files_are_listed_and_sent(hub):
    def paths(rest):
        return {each["path"] for each in hub.json(f"/api/models/acme/m/tree/main{rest}")}

    assert paths("") == {"config.json", "weights.dat", "deep", "empty"}
    assert paths("/deep?recursive=True") == {"deep/er", "deep/er/a.txt"}
    assert ask(hub.at_bob, "/acme/m/resolve/v1/weights.dat", {"Range": "bytes=5-9"}).body == WEIGHTS[5:10]
    for path, content in FILES.items():
        assert ask(hub.at_bob, f"/acme/m/resolve/v1/{path}").body == content


def test_what_is_absent_gets_the_code_of_the_hub(hub):
    for path, code in {
        "/api/models/acme/none": "RepoNotFound",
        "/api/datasets/acme/m": None,
        "/api/models/acme/m/revision/none": "RevisionNotFound",
        f"/api/models/acme/m/revision/{'0' * 40}": "RevisionNotFound",
        "/acme/m/resolve/main/none": "EntryNotFound",
        "/api/models/acme/m/tree/main/none": "EntryNotFound",
    }.items():
        reply = ask(hub.at_ann, path)
        assert (reply.status, reply.headers.get("x-error-code")) == (404 if code else 501, code), path
    assert hub.post("/api/validate-yaml", {"content": "secret"}).status == 200


def test_what_is_not_offered_gets_a_hint_that_fits(hub):
    for path, hint in {
        "/api/datasets/acme/m": "only models",
        "/api/models/acme/m/discussions": "upload to a branch",
        "/api/organizations/acme/members": "no accounts",
        "/api/repos/delete": "megalfs unpublish",
    }.items():
        reply = ask(hub.at_ann, path)
        assert (reply.status, hint in reply.headers["x-error-message"]) == (501, True), path


def test_main_is_the_name_itself_in_commands(hub):
    first = hub.publish("acme/plain@main", {"a": b"1"})
    hub.ann.ok("label", "acme/plain@main", "v1")
    second = hub.publish("acme/plain", {"a": b"2"})
    listed = hub.bob.ok("versions", "acme/plain@main", "--json").records
    assert [each["oid"][:40] for each in listed] == [second, first]
    hub.bob.ok("pull", "acme/plain@main", "-o", "plain")
    assert (hub.bob.directory / "plain" / "a").read_bytes() == b"2"
    assert hub.bob.ok("run", "acme/plain@main", "--", "cat", "{}/a").out == "2"
    assert hub.ann.run("label", "acme/plain", "main").code == 2


def test_a_member_is_told_what_fits_a_cluster(hub):
    missed = hub.bob.run("pull", "acme/absent").err
    assert ("ls --cluster" in missed, "--reader" in missed, "hf://" in missed) == (True, False, False)
    hub.publish("acme/hers", {"a": b"1"})
    assert f" on {socket.gethostname()}," in hub.bob.run("label", "acme/hers", "v1").err


def test_a_single_file_is_refused_and_no_other_owner_comes_from_the_cluster(hub):
    (hub.ann.directory / "one").write_bytes(b"1")
    hub.ann.ok("publish", "one", "--name", "acme/file")
    assert "put it into a directory" in ask(hub.at_ann, "/api/models/acme/file").headers["x-error-message"]
    hub.publish("other/model", {"config.json": b"ours"})
    assert (
        ask(hub.at_ann, "/other/model/resolve/main/config.json", {"Authorization": f"Bearer {TOKEN}"}).body
        == b"{}"
    )
    assert ask(hub.at_bob, "/other/model/resolve/main/config.json").status == 404


def test_other_clients_need_the_token(hub):
    def status(path, token):
        return ask(hub.at_ann, path, PROXIED | {"Authorization": f"Bearer {token}"}).status

    assert [status("/acme/m/resolve/main/config.json", each) for each in (TOKEN, "wrong", "")] == [
        200,
        403,
        403,
    ]
    assert status("/other/model/resolve/main/config.json", TOKEN) == 403


def test_a_token_has_a_prefix_that_never_goes_upstream(hub, new_node):
    unknown = {"Authorization": "Bearer hf_megalfs0unknown"}
    assert ask(hub.at_ann, "/other/model/resolve/main/config.json", unknown).status == 200
    assert "0unknown" not in repr(hub.upstream.requests)
    fay = new_node("fay")
    (token := fay.directory / "token").write_text("plain")
    fay.environ |= {"MEGALFS_HUB_TOKEN": str(token)}
    assert "must begin with hf_megalfs" in fay.run("node", "start").err


def test_megalfs_itself_takes_the_id(hub):
    hub.bob.ok("pull", "hf://acme/m@v1", "-o", "got")
    assert {path: (hub.bob.directory / "got" / path).read_bytes() for path in FILES} == FILES
    assert "has no model" in hub.ann.run("pull", "hf://acme/none/x").err
    [kept] = hub.bob.ok("keep", "hf://acme/m", "--json").records
    assert (hub.bob.directory / kept["path"] / "config.json").read_bytes() == b"[]"


def test_a_kept_version_is_linked_and_a_copy_keeps_its_readers(hub, new_node):
    commit = hub.publish("acme/kept", {"weights.dat": (weights := Random(2).randbytes(1 << 20))})
    [kept] = hub.bob.ok("keep", "acme/kept", "--json").records
    oid = ask(hub.at_bob, "/acme/kept/resolve/main/weights.dat", method="HEAD").headers["etag"].strip('"')
    [cached] = hub.bob.directory.parent.glob(f"bob/**/models--acme--kept/snapshots/{commit}/weights.dat")
    assert cached.read_bytes() == weights
    assert not cached.parents[2].stat().st_mode & 0o007
    assert cached.samefile(f"{kept['path']}/weights.dat") or cached.stat().st_nlink == 1  # a reflink
    assert new_node("eve").run("pull", oid, "--peer", hub.at_bob, "--wait-peers", "0").code


def test_a_new_version_travels_as_a_difference(hub):
    def fetched():
        return hub.bob.ok("status", "--json").records[0]["bytes_in"]

    weights = Random(3).randbytes(8 << 20)
    hub.publish("acme/tuned", {"weights.dat": weights}, "--label", "a")
    hub.publish("acme/tuned", {"weights.dat": weights + b"more"}, "--label", "b")
    assert ask(hub.at_bob, "/acme/tuned/resolve/a/weights.dat").body == weights
    [folder] = hub.bob.directory.parent.glob("bob/**/hub/models--acme--tuned")
    assert not folder.stat().st_mode & 0o007
    wait_until(lambda: fetched() >= len(weights), "the bytes are counted")
    before = fetched()
    assert ask(hub.at_bob, "/acme/tuned/resolve/b/weights.dat").body == weights + b"more"
    assert fetched() - before < len(weights) / 2


def test_the_ticket_carries_the_owners_and_status_names_who_lacks_one(hub, new_node):
    cy, dan = new_node("cy"), new_node("dan")
    done = cy.ok("cluster", "init", "--hub-owner", "Acme", "--address", "127.0.0.1:9")
    assert ClusterTicket.parse(done.out).hub_owners == ("Acme",)
    assert ("hides" in done.err, "any member may claim" in done.err) == (True, True)
    (dan.directory / "ticket").write_text(done.out)
    dan.ok("cluster", "join", "ticket")
    assert "Acme" in dan.ok("config", "show").out
    hub.bob.environ["MEGALFS_HUB_OWNERS"] = "acme,beta"
    [status] = hub.bob.ok("cluster", "status", "--json").records
    assert list(status["members_without_hub_owner"]) == ["beta"]


def test_an_owner_that_the_operator_reserves_counts_on_a_running_member(new_node):
    ann, bob = new_node("ann"), new_node("bob")
    for each in (ann, bob):
        each.environ["MEGALFS_HUB_UPSTREAM"] = ""
    init = "cluster", "init", "--address", (address := f"127.0.0.1:{free_port()}")
    (bob.directory / "ticket").write_text(ann.ok(*init).out)
    ann.serve("node", "start", listen=address)
    bob.ok("cluster", "join", "ticket")
    at_bob = bob.serve("node", "start").address

    def is_reserved():
        batch = ask(at_bob, "/late/m.git/info/lfs/objects/batch", method="POST", body=b'{"objects": []}')
        return batch.status == 200 and b"has no model" in ask(at_bob, "/api/models/late/m").body

    assert not is_reserved()
    assert "operator's key" in bob.run(*init, "--hub-owner", "late").err
    ann.ok(*init, "--hub-owner", "Late")
    wait_until(is_reserved, "the order has arrived")
    ann.ok(*init, "--no-hub-owner", "late")
    wait_until(lambda: not is_reserved(), "the owner is released")
