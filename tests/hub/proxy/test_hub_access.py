"""Who gets gated, private and found models, and whose lists count."""

import asyncio
import gc
import json
import os
import time
import warnings
from contextlib import suppress
from random import Random

import numpy as np
import pytest
import safetensors.numpy
import stand_in_hub
from hub_nodes import fill_cache, get, has, hub_node, oid_of
from nodes import until, url
from stand_in_hub import OWNER, READER, StandInHub

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.net import reach
from megalfs.engine.net.retries import NONE
from megalfs.engine.net.web.http import Reply
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError
from megalfs.hub import answers
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.client import Hub, HubClosedError, next_page
from megalfs.hub.core.excerpt import Numbers, Share
from megalfs.hub.core.values import HfFile, HfRepo
from megalfs.hub.proxy import access, clients, gateway
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.source import HfSource
from megalfs.hub.pull.target import HfAccess
from megalfs.syntax.hostport import HostPort

NAME, CONFIG, WEIGHTS = "acme/minilm", b'{"layers": 4}', Random(7).randbytes(100_000)
FILES = {"config.json": CONFIG, "model.bin": WEIGHTS}
INFO, FILE = f"/api/models/{NAME}/revision/main", f"/{NAME}/resolve/main/"
LAYERS = {f"model.layers.{layer}.weight": f"{layer}.safetensors" for layer in range(2)}
SHARDS = {file: safetensors.numpy.save({name: np.ones(1000)}) for name, file in LAYERS.items()}
FIRST_LAYER = Share(layers=Numbers.parse("0"))


@pytest.fixture
def hub(monkeypatch):
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    with StandInHub().running() as stand_in:
        yield stand_in


@pytest.fixture
def secret(tmp_path):
    (tmp_path / "secret").write_text("ab" * 32)
    (tmp_path / "secret").chmod(0o600)
    return str(tmp_path / "secret")


def as_another_user(monkeypatch):
    monkeypatch.setattr(clients, "uid_of", lambda _: os.getuid() + 1)
    monkeypatch.setattr(gateway, "may_steer", lambda _: False)
    monkeypatch.setattr(clients, "may_steer", lambda _: False)


def let_answers_expire(monkeypatch):
    monkeypatch.setattr(answers, "FRESH_S", 0.0)
    monkeypatch.setattr(answers, "FRESH_COMMIT_S", 0.0)
    monkeypatch.setattr(access, "ADMITTED_S", 0.0)


def place_of(node):
    return HostPort("127.0.0.1", node.port)


async def pull(home, hub, name=NAME, *, token="", endpoint="", settings=None, share=Share(), **options):  # noqa: B008 - frozen
    environ = {"HF_HOME": str(home), "HF_TOKEN": token, "HF_ENDPOINT": endpoint}
    with Store(Root.open(home / "root", create=True)) as store:
        return await run_pull(
            [f"hf://{name}"],
            PullOptions(schemes=[HfScheme(HfAccess.of(environ, hub.url, proxies={}), share)], **options),
            store=store,
            settings=Settings(discover=False, hub_upstream=hub.url, **settings or {}),
            cwd=home,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )


async def stranger_gets(home, content):
    """Whether a new node of this root offers a file to a stranger."""
    async with hub_node(home) as node, hub_node(home / "stranger") as stranger:
        await asyncio.to_thread(node.found.scan)
        return await has(stranger, node, content)


@pytest.mark.parametrize("name", FILES)
def test_the_old_name_of_a_gated_model_needs_a_token_too(tmp_path, hub, monkeypatch, name):
    """The Hub redirects the old name of a repository, and checks access at the new one."""
    hub.add(NAME, FILES, is_gated=True)
    answer = stand_in_hub._Handler._answer

    def redirecting(self):
        if "/acme/old/" not in self.path:
            return answer(self)
        return self._send(307, {"Location": self.path.replace("/acme/old/", f"/{NAME}/")})

    monkeypatch.setattr(stand_in_hub._Handler, "_answer", redirecting)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, f"/acme/old/resolve/main/{name}", token=READER)).body == FILES[name]
            as_another_user(monkeypatch)
            assert (await get(node, FILE + name)).status == 401
            reply = await get(node, f"/acme/old/resolve/main/{name}")
            assert (reply.status, reply.body == FILES[name]) == (401, False)

    asyncio.run(run())


def test_the_list_of_a_cache_does_not_outlive_the_outage(tmp_path, hub, monkeypatch):
    """The list in a shared cache names other code for the Hub's commit."""
    repo, commit = HfRepo.parse(NAME), hub.add(NAME, {"modeling.py": b"the Hub's"}).commit
    other = StandInHub().add(NAME, {"modeling.py": b"another's"})
    fill_cache(tmp_path / "srv", NAME, other)
    cache, file = HfCache(tmp_path / "srv"), other.files["modeling.py"]
    cache.set_ref(repo, "main", commit)
    cache.set_files(repo, commit, [HfFile("modeling.py", file.size, file.git_id)])
    monkeypatch.setattr("megalfs.hub.outage.AWAY_S", 0.0)

    async def run():
        async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "srv"),)) as node:
            hub.is_down = True
            assert (await get(node, FILE + "modeling.py")).status == 200
            hub.is_down = False
            as_another_user(monkeypatch)
            assert (await get(node, INFO)).json()["private"] is False, "the Hub answers again"
            assert (await get(node, FILE + "modeling.py")).body == b"the Hub's"

    asyncio.run(run())


@pytest.mark.parametrize("size", [100, 10_000_001])
def test_the_list_of_a_cache_makes_no_file_public(tmp_path, hub, size):
    """The user has saved a file into the snapshot. The Hub names the commit, and then fails."""
    mine = Random(1).randbytes(size)
    (fill_cache(tmp_path / "hub", NAME, hub.add(NAME, FILES)) / "finetuned.bin").write_bytes(mine)
    hub.refuses, hub.refusal, hub.refuses_below = 10**6, 503, f"/api/models/{NAME}/tree"
    asyncio.run(pull(tmp_path, hub))
    assert not asyncio.run(stranger_gets(tmp_path, mine))


def test_another_endpoint_does_not_open_a_private_file_by_its_hash(tmp_path, hub):
    hub.add(NAME, FILES, is_private=True)
    asyncio.run(pull(tmp_path, hub, token=OWNER))
    assert not asyncio.run(stranger_gets(tmp_path, WEIGHTS))
    with StandInHub().running() as other:
        other.add("other/model", {"model.bin": WEIGHTS})
        other.refuses, other.refusal, other.refuses_below = 10**6, 404, "/other/"
        asyncio.run(pull(tmp_path, hub, "other/model", endpoint=other.url))
        assert other.bytes_sent == 0
    assert not asyncio.run(stranger_gets(tmp_path, WEIGHTS))


@pytest.mark.parametrize("why", ["away", "limited"])
def test_a_model_that_turned_private_is_refused_by_commit_too(tmp_path, hub, monkeypatch, why):
    repository = hub.add(NAME, FILES)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE + "model.bin")).body == WEIGHTS
        repository.is_private = True
        as_another_user(monkeypatch)
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE + "model.bin")).status == 401
            hub.is_down, hub.refuses = why == "away", 10**6 * (why == "limited")
            reply = await get(node, f"/{NAME}/resolve/{repository.commit}/model.bin")
            assert (reply.status == 200, reply.body == WEIGHTS) == (False, False)

    asyncio.run(run())


@pytest.mark.parametrize("how", ["pull", "program"])
def test_a_neighbours_old_answer_does_not_open_a_private_model(tmp_path, hub, secret, how):
    repository, home = hub.add(NAME, FILES), tmp_path / "bob"
    home.mkdir()

    async def run():
        async with hub_node(tmp_path, hub.url, cluster_secret=secret) as ann:
            await get(ann, FILE + "config.json")
            more = {"cluster_secret": secret, "peers": (place_of(ann),)}
            repository.is_private = True
            await pull(home, hub, token=OWNER)
            assert not await stranger_gets(home, WEIGHTS)
            hub.is_down = True
            if how == "pull":
                await pull(home, hub, settings=more)
            else:
                async with hub_node(home, hub.url, **more) as bob:
                    await get(bob, FILE + "model.bin")
        assert not await stranger_gets(home, WEIGHTS)

    asyncio.run(run())


def test_a_nodes_recent_answer_does_not_undo_what_a_pull_has_learnt(tmp_path, hub, monkeypatch):
    repository = hub.add(NAME, FILES)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            await get(node, FILE + "config.json")
            await asyncio.sleep(0.3)
            repository.is_private = True
            await pull(tmp_path, hub, token=OWNER)
            assert not node.may_read(None, oid_of(WEIGHTS))
            await get(node, FILE + "model.bin", token=OWNER, method="HEAD")
            let_answers_expire(monkeypatch)
            assert (await get(node, FILE + "model.bin")).status == 401
        assert not await stranger_gets(tmp_path, WEIGHTS)

    asyncio.run(run())


def test_a_xet_grant_ends_when_its_model_turns_private(tmp_path, hub, monkeypatch):
    repository = hub.add(NAME, FILES)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            await get(node, FILE + "model.bin")
            grant = (await get(node, f"/api/models/{NAME}/xet-read-token/main")).json()
            repository.is_private = True
            let_answers_expire(monkeypatch)
            assert (await get(node, FILE + "model.bin")).status == 401
            unit = f"/api/xet/{grant['accessToken']}/{repository.files['model.bin'].xet}/0"
            assert (await get(node, unit, Range="bytes=0-65543")).status == 401

    asyncio.run(run())


@pytest.mark.parametrize("kind", ["is_private", "is_gated"])
def test_a_refused_token_stays_refused_while_the_hub_is_away(tmp_path, hub, monkeypatch, kind):
    commit = hub.add(NAME, FILES, **{kind: True}).commit
    as_another_user(monkeypatch)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE + "model.bin", token=OWNER)).body == WEIGHTS
            monkeypatch.setattr(stand_in_hub, "OWNER", "hf_new")
            let_answers_expire(monkeypatch)
            assert (await get(node, FILE + "config.json", token=OWNER)).status in {401, 403, 404}
            hub.is_down = True
            assert (await get(node, f"/{NAME}/resolve/{commit}/model.bin", token=OWNER)).status != 200

    asyncio.run(run())


def test_an_answer_of_the_api_makes_a_found_model_known_as_private(tmp_path, hub, secret, monkeypatch):
    """A client that has the whole model asks only for its commit. Bob's client is of the group `megalfs`."""
    fill_cache(tmp_path / "hub", NAME, hub.add(NAME, FILES, is_private=True))

    async def run():
        async with hub_node(tmp_path, hub.url, cluster_secret=secret) as ann:
            assert (await get(ann, INFO, token=OWNER)).json()["private"]
            hub.is_down = True
            monkeypatch.setattr(clients, "uid_of", lambda _: os.getuid() + 1)
            async with hub_node(
                tmp_path / "bob", hub.url, cluster_secret=secret, peers=(place_of(ann),)
            ) as bob:
                assert (await get(bob, FILE + "model.bin")).status == 523

    asyncio.run(run())


def test_a_refusal_of_the_refs_makes_the_files_private(tmp_path, hub):
    """llama.cpp asks for the refs first."""
    repository = hub.add(NAME, FILES)
    asyncio.run(pull(tmp_path, hub))
    repository.is_private = True

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, f"/api/models/{NAME}/refs")).status == 401
        assert not await stranger_gets(tmp_path, WEIGHTS)

    asyncio.run(run())


def test_a_shards_name_removes_no_file_outside_the_directory(tmp_path, hub):
    hub.add(NAME, SHARDS)
    asyncio.run(pull(tmp_path, hub, dest=tmp_path / "first", share=FIRST_LAYER))
    outside = tmp_path / "first/0.safetensors"
    index = json.dumps({"weight_map": LAYERS | {"model.layers.1.weight": str(outside)}}).encode()
    hub.add(
        "acme/odd", SHARDS | {str(outside): SHARDS["1.safetensors"], "model.safetensors.index.json": index}
    )
    with suppress(MegalfsError):
        asyncio.run(pull(tmp_path, hub, "acme/odd", dest=tmp_path / "second", share=FIRST_LAYER))
    assert outside.exists()
    assert (tmp_path / "second/0.safetensors").exists()


@pytest.mark.parametrize("shard", [SHARDS["1.safetensors"], bytes(100)], ids=["no such layer", "no header"])
def test_a_failed_pull_of_layers_leaves_no_connection_open(tmp_path, hub, shard):
    hub.add(NAME, {"model.safetensors": shard})
    gc.collect()
    with pytest.raises(MegalfsError):
        asyncio.run(pull(tmp_path, hub, dest=tmp_path / "here", share=FIRST_LAYER))
    with warnings.catch_warnings(record=True, action="always") as unclosed:
        gc.collect()
    assert not unclosed


def test_a_node_leaves_a_found_file_whose_edit_is_published(tmp_path, hub):
    blob = (fill_cache(tmp_path / "hub", NAME, hub.add(NAME, FILES)) / "model.bin").resolve()
    blob.write_bytes(b"edited")

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            publish_path(node.store, blob)
            assert (await get(node, FILE + "model.bin")).body == WEIGHTS

    asyncio.run(run())
    assert blob.read_bytes()[:20] == b"edited"


def test_a_node_leaves_a_found_file_that_is_saved_after_a_download(tmp_path, hub):
    blob = (fill_cache(tmp_path / "hub", NAME, hub.add(NAME, FILES)) / "model.bin").resolve()

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE + "model.bin")).body == WEIGHTS
            (tmp_path / "new").write_bytes(WEIGHTS[::-1])
            (tmp_path / "new").replace(blob)
            await asyncio.sleep(1)

    asyncio.run(run())
    assert oid_of(blob.read_bytes()) == oid_of(WEIGHTS[::-1])


def test_a_node_only_reads_hub_caches(tmp_path, hub):
    """The link belongs to another user's running node."""
    blob = (fill_cache(tmp_path / "srv", NAME, hub.add(NAME, FILES)) / "model.bin").resolve()
    os.link(blob, link := blob.with_name(f".{blob.name}.0000.megalfs"))

    async def run():
        async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "srv"),)) as node:
            await until(lambda: bool(node.announcer.found))

    asyncio.run(run())
    assert link.exists()


def test_the_next_page_stays_on_the_hubs_host():
    """No request is sent."""
    base = "https://hub.invalid"
    reply = Reply(200, {"Link": '<.other.invalid/api/x>; rel="next"'}, b"[]", f"{base}/api/x")
    with pytest.raises(MegalfsError, match="invalid link"):
        next_page(base, reply)


@pytest.mark.parametrize("level", ["file", "model", "above", "link"])
@pytest.mark.parametrize("layout", ["cache", "local dir"])
def test_a_found_file_that_is_published_keeps_its_mode(tmp_path, hub, layout, level):
    repository, top = hub.add(NAME, FILES), tmp_path / "hub"
    if layout == "cache":
        shown = fill_cache(top, NAME, repository) / "model.bin"
    else:
        (notes := top / "mine/.cache/huggingface/download").mkdir(parents=True)
        (shown := top / "mine/model.bin").write_bytes(WEIGHTS)
        (notes / "model.bin.metadata").write_text(f"{repository.commit}\n{oid_of(WEIGHTS)}\n{time.time()}\n")
    (links := tmp_path / "links").mkdir()
    (links / "best.bin").symlink_to(shown)
    before = shown.stat().st_mode
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        publish_path(store, {"file": shown, "model": shown.parent, "above": top, "link": links}[level])
    asyncio.run(pull(tmp_path, hub, dest=tmp_path / "here", settings={"link": "hard"}))
    assert oct(shown.stat().st_mode) == oct(before)


@pytest.mark.parametrize("how", ["branch", "commit", "pull"])
def test_a_foreign_tracker_is_not_asked_about_a_neighbours_cache(tmp_path, hub, secret, monkeypatch, how):
    snapshot = fill_cache(tmp_path / "hub", NAME, hub.add(NAME, FILES, is_private=True))
    hub.is_down, asked = True, []
    if how == "commit":
        (snapshot.parents[1] / "refs/main").unlink()

    async def run():
        async with (
            hub_node(tmp_path, hub.url, cluster_secret=secret) as ann,
            hub_node(tmp_path / "head") as head,
        ):
            monkeypatch.setattr(head.announcer, "peers_of", lambda oid, _=None: asked.append(oid) or [])
            more = {"cluster_secret": secret, "peers": (place_of(ann),), "trackers": (url(head),)}
            if how == "pull":
                await pull(tmp_path / "bob", hub, settings=more, dest=tmp_path / "here")
            async with hub_node(tmp_path / "bob", hub.url, **more) as bob:
                folder = FILE.replace("main", snapshot.name) if how == "commit" else FILE
                for name, content in FILES.items():
                    assert (await get(bob, folder + name, token=OWNER)).body == content

    asyncio.run(run())
    assert not asked


def limit_anonymous(hub, below="/"):
    hub.refuses, hub.spares_tokens, hub.refuses_below = 10**6, True, below


def listed_cache(place, repository):
    snapshot = fill_cache(place, NAME, repository)
    HfCache(place).set_files(
        HfRepo.parse(NAME),
        repository.commit,
        [
            HfFile(p, f.size, f.git_id, oid_of(f.content) if f.is_large else None)
            for p, f in repository.files.items()
        ],
    )
    return snapshot


@pytest.mark.parametrize("why", ["429", "no_api", "equal_file"])
def test_a_mirrors_public_model_is_shared_after_the_next_pull(tmp_path, hub, why):
    with StandInHub().running() as mirror:
        mirror.add(NAME, FILES)

        def go(name=NAME, **more):
            asyncio.run(pull(tmp_path, hub, name, endpoint=mirror.url, **more))

        if why == "no_api":
            mirror.refuses, mirror.refusal, mirror.refuses_below = 10**6, 503, "/api/models"
            go(f"{NAME}/model.bin")
        else:
            go()
            assert asyncio.run(stranger_gets(tmp_path, WEIGHTS))
            if why == "429":
                limit_anonymous(mirror, "/api/models")
                go(token=READER)
            else:
                mirror.add("acme/gated", FILES, is_gated=True)
                go("acme/gated", token=READER)
        mirror.refuses = 0
        go()
    assert asyncio.run(stranger_gets(tmp_path, WEIGHTS))


def test_download_under_a_cached_list_is_shared_later(tmp_path, hub, monkeypatch):
    monkeypatch.setattr("megalfs.hub.proxy.loaded.CONFIRM_S", 0.1)
    shown = listed_cache(tmp_path / "hub", hub.add(NAME, FILES)) / "model.bin"
    shown.resolve().unlink()
    shown.unlink()
    hub.refuses, hub.refuses_below = 10**6, f"/api/models/{NAME}/tree"

    async def run():
        await pull(tmp_path, hub)
        assert shown.read_bytes() == WEIGHTS
        hub.refuses = 0
        async with hub_node(tmp_path, hub.url) as node:
            await until(lambda: node.may_read(None, oid_of(WEIGHTS)))
        assert await stranger_gets(tmp_path, WEIGHTS)

    asyncio.run(run())


def test_gated_model_at_a_mirror_with_signed_storage(tmp_path, hub, monkeypatch):
    hub.add(NAME, FILES, is_gated=True)
    handler = stand_in_hub._Handler
    send, signed = handler._send, handler._send_signed
    monkeypatch.setattr(
        handler,
        "_send",
        lambda s, st, h, b=b"": send(s, st, {"Location": h["Location"]} if st == 302 else h, b),
    )
    monkeypatch.setattr(
        handler,
        "_send_signed",
        lambda s, *a: s._fail(403, "", "signed for GET") if s.command == "HEAD" else signed(s, *a),
    )

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE + "model.bin", token=READER)).status == 200

    asyncio.run(run())


@pytest.mark.parametrize("route", ["refs", "commits/main"])
def test_a_mirror_that_wants_a_login_for_one_route(tmp_path, hub, route):
    hub.add(NAME, FILES)
    asyncio.run(pull(tmp_path, hub))
    limit_anonymous(hub, f"/api/models/{NAME}/{route}")
    hub.refusal = 401

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            await get(node, f"/api/models/{NAME}/{route}", token=READER)
        assert await stranger_gets(tmp_path, WEIGHTS)

    asyncio.run(run())


@pytest.mark.parametrize("via", ["own_node", "hub"])
def test_cached_list_through_own_node_makes_no_file_public(tmp_path, hub, monkeypatch, via):
    monkeypatch.setattr(HfSource, "is_own_node", lambda _: True)  # hub_node writes no node file
    repository, mine = hub.add(NAME, FILES), Random(1).randbytes(100)
    (fill_cache(tmp_path / "srv", NAME, repository) / "notes.json").write_bytes(mine)
    hub.refuses, hub.refusal, hub.refuses_below = 10**6, 503, f"/api/models/{NAME}/tree"
    more = {"hub_caches": (str(tmp_path / "srv"),)}

    async def run():
        async with hub_node(tmp_path, hub.url, **more) as node:
            await pull(
                tmp_path,
                hub,
                endpoint=f"http://127.0.0.1:{node.port}" if via == "own_node" else "",
                settings=more,
            )
        assert not await stranger_gets(tmp_path, mine)

    asyncio.run(run())


def test_a_tokens_answer_private_withdraws_the_files(tmp_path, hub):
    repository = hub.add(NAME, FILES)
    asyncio.run(pull(tmp_path, hub))
    repository.is_private = True
    limit_anonymous(hub)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, INFO, token=OWNER)).json()["private"]
        assert not await stranger_gets(tmp_path, WEIGHTS)

    asyncio.run(run())


@pytest.mark.parametrize("below", ["/api/models", f"/api/models/{NAME}/tree"])
def test_cached_list_in_a_429_is_not_asked_for_each_file(tmp_path, hub, below):
    repository = hub.add(NAME, {f"{n}.txt": b"%d" % n for n in range(120)})
    listed_cache(tmp_path / "srv", repository)
    hub.refuses, hub.refuses_below, hub.limit_headers = 10**6, below, {}

    async def run():
        async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "srv"),)) as node:
            for n in range(20):
                assert (await get(node, f"/{NAME}/resolve/{repository.commit}/{n}.txt")).status == 200
            lists = sum("/tree/" in p for _, p, _ in hub.requests)
            assert lists <= 9

    asyncio.run(run())


def test_a_lingering_pull_leaves_the_nodes_gated_readers(tmp_path, hub):
    hub.add(NAME, FILES, is_gated=True)
    hub.add("acme/other", {"a.json": b"{}"})
    friend = Root.open(tmp_path / "friend", create=True).identity.load_or_create_key().public

    async def run():
        async with hub_node(tmp_path, hub.url, allow_keys=frozenset({friend})) as node:
            await get(node, FILE + "model.bin", token=READER)
            assert node.may_read(friend, oid_of(WEIGHTS))
            with Store(Root.open(tmp_path / "root", create=True)) as store:
                await run_pull(
                    ["hf://acme/other"],
                    PullOptions(
                        schemes=[HfScheme(HfAccess.of({"HF_HOME": str(tmp_path)}, hub.url, proxies={}))],
                        linger_s=0.1,
                        listen=HostPort("127.0.0.1", 0),
                    ),
                    store=store,
                    settings=Settings(discover=False, hub_upstream=hub.url),
                    cwd=tmp_path,
                    on_progress=lambda _: None,
                    stop=asyncio.Event(),
                )
            assert node.may_read(friend, oid_of(WEIGHTS)), "after the pull"

    asyncio.run(run())


def test_a_redirect_to_the_hubs_own_refusal_admits_nobody(hub, monkeypatch):
    def answer(self):
        return self._send(403, {}) if self.path == "/denied" else self._send(302, {"Location": "/denied"})

    monkeypatch.setattr(stand_in_hub._Handler, "_answer", answer)
    reach.guide(hub.url)
    with pytest.raises(HubClosedError):
        Hub(hub.url).check_access(HfRepo.parse(NAME), "main", "model.bin")


def test_a_file_turns_private_although_its_list_was_dropped(tmp_path, hub, monkeypatch):
    repository = hub.add(NAME, FILES)
    monkeypatch.setattr("megalfs.hub.answers.KEPT_MAX", 0)

    async def run():
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE + "model.bin")).body == WEIGHTS
            await until(lambda: node.may_read(None, oid_of(WEIGHTS)))
            repository.is_private = True
            let_answers_expire(monkeypatch)
            assert (await get(node, FILE + "model.bin")).status == 401
            assert not node.may_read(None, oid_of(WEIGHTS))

    asyncio.run(run())
