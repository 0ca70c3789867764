"""Commits become versions. The requests follow `_commit_api.py` of huggingface_hub; tests/real has the clients."""

import asyncio
import base64
import hashlib
import json
from random import Random

import pytest
from private_hub import TOKEN, private_hub
from processes import ask

from megalfs.hub.private.cards import card_facts
from megalfs.hub.private.sessions import IDLE_S, UploadSessions

A, B = "w-00001-of-00002.bin", "w-00002-of-00002.bin"


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with private_hub(tmp_path_factory.mktemp("private")) as made:
        yield made


def commit(hub, name, files, *more, query="", branch="main", parent=None, **headers):
    lines = [("header", {"summary": "tuned", "parentCommit": parent}), *more]
    lines += [
        ("file", {"path": path, "content": base64.b64encode(each).decode()}) for path, each in files.items()
    ]
    body = "\n".join(json.dumps({"key": key, "value": value}) for key, value in lines).encode()
    return hub.post(f"/api/models/{name}/commit/{branch}{query}", body, **headers)


def files_of(hub, name, at=None):
    reply = ask(at := at or hub.at_ann, f"/api/models/{name}")
    assert reply.status == 200 or b"has no model" in reply.body, reply
    listed = json.loads(reply.body).get("siblings", [])
    return {path: ask(at, f"/{name}/resolve/main/{path}").body for path in (x["rfilename"] for x in listed)}


def test_a_commit_changes_only_the_files_that_it_names(hub):
    hub.publish("acme/m", {"a": b"1", "b": b"2", "c/d": b"3", "e": b"4"})
    gone = ("deletedFile", {"path": "b"}), ("deletedFolder", {"path": "c/"})
    assert commit(hub, "acme/m", {"a": b"5", "f/g": b"5"}, *gone).status == 200
    assert commit(hub, "acme/m", {"h": b""}).status == 200
    assert files_of(hub, "acme/m") == {"a": b"5", "e": b"4", "f/g": b"5", "h": b""}
    assert ask(hub.at_bob, "/acme/m/resolve/main/e").body == b"4"


def test_unchanged_files_outlast_the_versions_that_brought_them(hub):
    weights = Random(1).randbytes(1 << 20)
    first = hub.publish("acme/source", {"weights.dat": weights})
    hub.bob.ok("publish", f"acme/source@{first}", "--name", "acme/k")
    for number in range(5):  # Bob first fetches the weights
        reply = commit(hub, "acme/k", {"step": b"%d" % number}, at=hub.at_bob)
        assert reply.status == 200, reply
    hub.ann.ok("unpublish", f"out-{len(hub.count)}")
    hub.bob.ok("gc")
    assert files_of(hub, "acme/k", hub.at_bob) == {"weights.dat": weights, "step": b"4"}


def test_a_released_upload_no_longer_waits(hub):
    assert hub.post("/api/repos/create", {"name": "released", "organization": "acme"}).status == 200
    assert json.loads(ask(hub.at_ann, "/api/models/acme/released/commits/main").body) == []
    assert json.loads(ask(hub.at_ann, "/api/models/acme/released/refs").body)["branches"] == []
    assert "x-hf-warning" in commit(hub, "acme/released", {A: b"a"}).headers
    hub.ann.ok("publish", "acme/released@waiting", "--name", "acme/released")
    assert "unfinished upload" not in hub.ann.ok("versions", "acme/released").err
    assert ask(hub.at_ann, f"/acme/released/resolve/refs%2Fheads%2Fmain/{A}").body == b"a"


def test_an_incomplete_model_and_a_half_rewritten_series_wait(hub):
    def waits(files):
        reply = commit(hub, "acme/s", files)
        assert reply.status == 200, reply
        is_shown = "unfinished upload" in hub.ann.run("versions", "acme/s").err
        assert is_shown == ("x-hf-warning" in reply.headers)
        return is_shown

    assert (waits({A: b"a1"}), files_of(hub, "acme/s")) == (True, {})
    assert not waits({B: b"b1"})
    assert (waits({A: b"a2"}), files_of(hub, "acme/s")) == (True, {A: b"a1", B: b"b1"})
    assert (waits({B: b"b1"}), files_of(hub, "acme/s")) == (False, {A: b"a2", B: b"b1"})
    assert [each["name"] for each in hub.json("/api/models/acme/s/refs")["branches"]] == ["main"]


def test_a_withdrawn_upload_is_not_continued(hub):
    assert [commit(hub, "acme/w", each).status for each in ({A: b"a1", B: b"b1"}, {A: b"bad"})] == [200, 200]
    hub.ann.ok("unpublish", "--name", "acme/w@waiting")
    assert commit(hub, "acme/w", {B: b"b2"}).status == 200
    assert files_of(hub, "acme/w") == {A: b"a1", B: b"b1"}
    assert commit(hub, "acme/w", {A: b"a2"}).status == 200
    assert files_of(hub, "acme/w") == {A: b"a2", B: b"b2"}


def test_a_waiting_upload_is_not_dropped_when_its_name_moves(hub):
    assert commit(hub, "acme/d", {A: b"a1"}).status == 200
    hub.publish("acme/d", {"card": b"1"})
    assert "since its unfinished upload" in commit(hub, "acme/d", {B: b"b1"}).headers["x-error-message"]
    assert commit(hub, "acme/d", {A: b"a1", B: b"b1"}).status == 200
    assert files_of(hub, "acme/d") == {"card": b"1", A: b"a1", B: b"b1"}


def test_a_pin_of_a_bare_name_stores_its_version(hub):
    hub.publish("acme/bare", {"card": b"bare"})
    assert hub.ann.ok("pin", "acme/bare", "--json").records[0]["copies"] == 2


def test_a_refused_upload_changes_nothing(hub):
    name, oid = "acme/r", hashlib.sha256(b"right").hexdigest()
    assert commit(hub, name, {"a": b"1"}).status == 200
    batch = hub.post(f"/{name}.git/info/lfs/objects/batch", {"objects": [{"oid": oid, "size": 5}]})
    url = json.loads(batch.body)["objects"][0]["actions"]["upload"]["href"]
    assert ask(hub.at_ann, url.partition(hub.at_ann)[2], method="PUT", body=b"wrong").status == 200
    large, token = ("lfsFile", {"path": "w", "oid": oid, "size": 5}), {"Authorization": f"Bearer {TOKEN}"}
    for cause, reply in [
        ("does not have the SHA-256", commit(hub, name, {}, large)),
        ("was not uploaded", commit(hub, name, {}, large)),
        ("is refused", commit(hub, name, {"../x": b""})),
        ("is refused", commit(hub, name, {"a/b": b""})),
        ("no pull requests", commit(hub, name, {"b": b""}, query="?create_pr=1")),
        ("only programs", commit(hub, name, {"b": b""}, **token, Via="a proxy")),
        ("only programs", commit(hub, name, {"b": b""}, Origin=f"http://{hub.at_ann}")),
        ("would ignore", hub.post("/api/repos/create", {"organization": "acme", "name": "r"}, at=hub.at_bob)),
        (
            "only models named acme/NAME",
            hub.post("/api/repos/create", {"organization": "other", "name": "r"}),
        ),
    ]:
        assert cause in reply.headers["x-error-message"]
    assert files_of(hub, name) == {"a": b"1"}
    assert not list(hub.ann.directory.rglob("w"))


def commit_id(hub, name, files, **options):
    reply = commit(hub, name, files, **options)
    assert reply.status == 200, reply
    return json.loads(reply.body)["commitOid"]


def test_commits_stay_on_both_machines_and_share_their_files_until_they_are_pruned(hub):
    name, weights = "acme/p", Random(5).randbytes(2 << 20)
    first = commit_id(hub, name, {"w.dat": weights, "card": b"0"})
    later = [commit_id(hub, name, {"card": b"%d" % number}) for number in range(1, 5)]
    assert commit_id(hub, name, {"w.dat": weights}) == later[-1]
    for machine in (hub.ann, hub.bob):
        files = [each for each in machine.root.rglob("w.dat") if each.read_bytes() == weights]
        assert (len(files), len({each.stat().st_ino for each in files})) == (5, 1)
    assert hub.post(f"/api/models/{name}/tag/{first}", {"tag": "v1"}).status == 200
    assert "may not prune" in hub.bob.run("prune", name, "--keep", "1").err
    *removed, total = hub.ann.ok("prune", name, "--keep", "2", "--json").records
    assert [each["oid"][:40] for each in removed] == [later[1], later[0]]
    assert 0 < sum(total["freed"].values()) < 2000
    shown = hub.bob.ok("versions", name, "--json").records
    assert [(each["removed"], each["copies"], each["labels"]) for each in shown] == [
        *[(False, 2, [])] * 2,
        *[(True, None, [])] * 2,
        (False, 2, ["v1"]),
    ]
    assert [each["id"] for each in hub.json(f"/api/models/{name}/commits/main")] == [
        later[3],
        later[2],
        first,
    ]
    assert ask(hub.at_bob, f"/{name}/resolve/{first}/card").body == b"0"
    assert ask(hub.at_bob, f"/{name}/resolve/{later[0]}/card").headers["x-error-code"] == "RevisionNotFound"


def test_refusals_have_the_statuses_of_the_hub(hub):
    name = "acme/h"
    first, _ = (commit_id(hub, name, {"a": each}) for each in (b"1", b"2"))
    assert hub.post(f"/api/models/{name}/branch/dev", {"startingPoint": first}).status == 200
    replies = [
        commit(hub, name, {"a": b"3"}, parent=first),
        commit(hub, name, {"a": b"3"}, branch="typo"),
        commit(hub, name, {}, ("deletedFile", {"path": "none"})),
        hub.post(f"/api/models/{name}/branch/dev", {}),
        hub.post(f"/api/models/{name}/tag/main", {"tag": "dev"}),
        ask(hub.at_ann, f"/api/models/{name}/tag/dev", method="DELETE"),
        ask(
            hub.at_ann, f"/api/models/{name}/discussions"
        ),  # or transformers sends the id to a public service
    ]
    assert [each.status for each in replies] == [412, 404, 404, 409, 409, 404, 501]
    large = hub.post(f"/api/models/{name}/preupload/main", {"files": [{"path": "w", "size": 1 << 40}]})
    assert "megalfs prune acme/h" in large.headers["x-error-message"]


@pytest.mark.parametrize(
    ("card", "tags"),
    [
        (b"---\npipeline_tag: fill-mask\ntags: [a, 1]\nday: 2027-01-01\n---\ntext", ["fill-mask", "a"]),
        (b"---\na: &a [1]\nb: *a\n---\n", None),
        (b"---\n[\n---\n", None),
        (b"# no data", None),
    ],
)
def test_a_card_gives_its_data_or_nothing(card, tags):
    assert json.loads(json.dumps(card_facts(card))).get("tags") == tags


def test_an_idle_session_is_removed(tmp_path):
    async def blocks():
        yield b"bytes"

    async def counts():
        now = [0.0]
        sessions = UploadSessions(tmp_path, lambda: now[0])
        await sessions.begin("acme/m").receive("0" * 64, blocks(), 10)
        for now[0] in (IDLE_S - 1, IDLE_S + 1):
            await sessions.sweep()
            yield len(list(tmp_path.iterdir()))

    async def run():
        return [each async for each in counts()]

    assert asyncio.run(run()) == [1, 0]


def test_an_upload_obeys_its_own_gitignore_or_that_of_the_repository(hub):
    def ignored(**more):
        offers = [{"path": each, "size": 1} for each in ("keys.json", "rows/a/b", "rows.txt", "x/keys.json")]
        reply = hub.post("/api/models/acme/i/preupload/main", {"files": offers, **more})
        return {each["path"] for each in json.loads(reply.body)["files"] if each["shouldIgnore"]}

    assert ignored() == set()
    assert commit(hub, "acme/i", {".gitignore": b"keys.json\r\n!x/*\r\nrows/\r\n"}).status == 200
    assert ignored() == {"keys.json", "rows/a/b"}
    assert ignored(gitIgnore="*.txt") == {"rows.txt"}


def test_a_file_that_is_never_published_does_not_fail_its_commit(hub):
    reply = commit(hub, "acme/e", {"a": b"1", "b/.gitignore": b".key", "b/.key": b"made up"})
    assert "left out 1 file: b/.key" in reply.headers["x-hf-warning"]
    assert set(files_of(hub, "acme/e")) == {"a", "b/.gitignore"}


def test_the_layout_of_a_commit_replaces_the_other(hub):
    def sharded(*shards):
        index = json.dumps({"weight_map": dict(enumerate(shards))}).encode()
        return {"w.bin.index.json": index} | dict.fromkeys(shards, b"shard")

    single = {"w.bin": b"whole"}
    assert commit(hub, "acme/l", single | {"card": b""}).status == 200
    for files in (sharded(A, B), sharded("w-00001-of-00001.bin"), single):
        assert "the new weights replace w" in commit(hub, "acme/l", files).headers["x-hf-warning"]
        assert files_of(hub, "acme/l") == files | {"card": b""}
    assert "loaders disagree" in commit(hub, "acme/l", single | sharded(A, B)).headers["x-error-message"]
    assert "is empty" in commit(hub, "acme/l", {"m.gguf": b""}).headers["x-error-message"]
