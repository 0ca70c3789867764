"""Models that were in the Hub's cache before megalfs: which peers get them, and who owns the files."""

import asyncio
import dataclasses
import json
import os
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hub_nodes import fill_cache, fill_directory, get, has, hub_node, oid_of, state_of
from msgspec.structs import replace
from nodes import AT_ONCE, until, url
from processes import ask
from stand_in_hub import OWNER, READER, StandInHub

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.net.retries import NONE
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.node import PeerNode
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.writing.gc import collect
from megalfs.errors import NotFoundError
from megalfs.hub import others
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.cache.found import FoundModels, cached_id
from megalfs.hub.cache.search import Places, models_in
from megalfs.hub.client import Hub
from megalfs.hub.core.values import MASK, CachedCommit, HfFile, HfRepo, best_of
from megalfs.hub.others import HUB_FILES
from megalfs.hub.proxy import clients, gateway
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess
from megalfs.syntax.hostport import HostPort

WEIGHTS = Random(5).randbytes(700_000)
FILES = {"config.json": b"{}", "model.safetensors": WEIGHTS}
INFO = "/api/models/acme/minilm/revision/main"


@pytest.fixture
def upstream(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", AT_ONCE)
    with StandInHub().running() as hub:
        yield hub


@pytest.fixture
def secret(tmp_path: Path) -> str:
    """The path of a cluster secret."""
    (tmp_path / "secret").write_text(os.urandom(32).hex() + "\n")
    (tmp_path / "secret").chmod(0o600)
    return str(tmp_path / "secret")


Scene = Callable[[PeerNode, PeerNode, PeerNode], Coroutine[Any, Any, None]]


def play(tmp_path: Path, upstream: str, secret: str, scene: Scene) -> None:
    """Runs a scene with a node that has a cache, a member of its cluster, and a stranger."""

    async def run() -> None:
        async with (
            hub_node(tmp_path, upstream, cluster_secret=secret) as node,
            hub_node(tmp_path / "ours", cluster_secret=secret) as ours,
            hub_node(tmp_path / "stranger") as stranger,
        ):
            while not node.announcer.found:  # noqa: ASYNC110 - the first scan
                await asyncio.sleep(0.01)
            await scene(node, ours, stranger)

    asyncio.run(run())


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_public_model_is_served_to_strangers_once_its_user_loads_it(
    tmp_path: Path, upstream: StandInHub, secret: str, *, is_shared: bool
) -> None:
    repository = upstream.add("acme/minilm", FILES)
    fill_cache(tmp_path / "hub", "acme/minilm", repository, is_shared=is_shared)
    before = state_of(tmp_path / "hub")

    async def scene(node: PeerNode, ours: PeerNode, stranger: PeerNode) -> None:
        oid = oid_of(WEIGHTS)
        assert not node.may_read(None, oid)  # so no foreign tracker is told
        assert not await has(stranger, node, WEIGHTS)
        assert await has(ours, node, WEIGHTS)
        assert not await has(stranger, node, WEIGHTS)
        assert not node.may_read(None, oid)
        assert (await get(node, INFO)).status == 200  # the only request of a client that has it
        while not node.may_read(None, oid):  # noqa: ASYNC110 - the Hub is asked meanwhile
            await asyncio.sleep(0.01)
        assert await has(stranger, node, WEIGHTS)
        assert upstream.bytes_sent == 0
        assert collect(node.store).freed_bytes == 0

    play(tmp_path, upstream.url, secret, scene)
    assert state_of(tmp_path / "hub") == before


@pytest.mark.parametrize("why", ["gated", "private", "another", "away"])
def test_a_model_not_confirmed_as_public_stays_in_the_cluster(
    tmp_path: Path, upstream: StandInHub, secret: str, why: str
) -> None:
    """In the case `another`, a public model has the same name but other files."""
    repository = upstream.add("acme/minilm", FILES, is_gated=why == "gated", is_private=why == "private")
    fill_cache(tmp_path / "hub", "acme/minilm", repository)
    if why == "another":
        upstream.add("acme/minilm", {"model.safetensors": WEIGHTS[1:]})
    upstream.is_down = why == "away"

    async def scene(node: PeerNode, ours: PeerNode, stranger: PeerNode) -> None:
        for token in ("", READER, OWNER):
            await get(node, INFO, token=token)
            await get(node, "/acme/minilm/resolve/main/config.json", token=token)
        await asyncio.sleep(0.3)
        assert not node.may_read(None, oid_of(WEIGHTS))
        assert not await has(stranger, node, WEIGHTS)
        assert await has(ours, node, WEIGHTS)
        assert not await has(stranger, node, WEIGHTS)

    play(tmp_path, upstream.url, secret, scene)


def test_a_second_model_supplies_a_file_that_the_first_has_lost(
    tmp_path: Path, upstream: StandInHub, secret: str
) -> None:
    for name in ("acme/minilm", "acme/fork"):
        fill_cache(tmp_path / "hub", name, upstream.add(name, FILES))

    async def scene(node: PeerNode, ours: PeerNode, _: PeerNode) -> None:
        node.look_after_files()
        assert await has(ours, node, WEIGHTS)
        (place,) = node.store.index.places(oid_of(WEIGHTS))
        place.path.unlink()
        assert "being hashed" in str(node.absence("blob", oid_of(WEIGHTS)))
        assert await has(ours, node, WEIGHTS)

    play(tmp_path, upstream.url, secret, scene)


def test_a_public_model_is_public_although_a_neighbour_only_found_it(
    tmp_path: Path, upstream: StandInHub, secret: str
) -> None:
    """The neighbour sends its own list of readers with the file."""
    repository = upstream.add("acme/minilm", FILES)
    fill_cache(tmp_path / "hub", "acme/minilm", repository)
    upstream.refuses, upstream.refusal, upstream.refuses_below = 10**6, 503, "/cdn/"

    async def scene(ann: PeerNode, ours: PeerNode, stranger: PeerNode) -> None:
        assert await has(ours, ann, WEIGHTS)
        peers, home = (HostPort("127.0.0.1", ann.port),), tmp_path / "bob"
        async with hub_node(home, upstream.url, cluster_secret=secret, peers=peers) as bob:
            await run_pull(
                ["hf://acme/minilm"],
                PullOptions(
                    schemes=[HfScheme(HfAccess.of({"HF_HOME": str(home)}, upstream.url, proxies={}))]
                ),
                store=bob.store,
                settings=replace(bob.settings, listen=HostPort("127.0.0.1", 0)),
                cwd=home,
                on_progress=lambda _: None,
                stop=asyncio.Event(),
            )
            assert await has(stranger, bob, WEIGHTS)
            assert not await has(stranger, ann, WEIGHTS)

    play(tmp_path, upstream.url, secret, scene)


def test_another_user_of_the_machine_gets_it_without_a_second_download(
    tmp_path: Path, upstream: StandInHub, secret: str
) -> None:
    """A damaged file is downloaded from the Hub instead."""
    fill_cache(tmp_path / "hub", "acme/minilm", upstream.add("acme/minilm", FILES))
    wrong = upstream.add("acme/wrong", {"w.bin": WEIGHTS[::-1]})
    snapshot = fill_cache(tmp_path / "hub", "acme/wrong", wrong)
    (snapshot / "w.bin").write_bytes(WEIGHTS)

    async def scene(node: PeerNode, _ours: PeerNode, _stranger: PeerNode) -> None:
        found = await get(node, "/acme/minilm/resolve/main/model.safetensors")
        assert found.body == WEIGHTS
        assert upstream.bytes_sent == 0
        found = await get(node, "/acme/wrong/resolve/main/w.bin")
        assert found.body == WEIGHTS[::-1]

    play(tmp_path, upstream.url, secret, scene)


@pytest.mark.parametrize("place", ["hub", "srv/hub"])
@pytest.mark.parametrize("has_links", [True, False])
def test_a_model_downloaded_while_the_node_runs_is_found(
    tmp_path: Path, upstream: StandInHub, place: str, *, has_links: bool
) -> None:
    async def run() -> None:
        async with hub_node(tmp_path, upstream.url, hub_caches=(str(tmp_path / "srv"),)) as node:
            repository = upstream.add("gpt2", FILES)
            await get(node, "/gpt2/resolve/main/model.safetensors", method="HEAD")
            snapshot = fill_cache(tmp_path / place, "gpt2", repository)
            for path, content in FILES.items():
                if not has_links:
                    (snapshot / path).resolve().replace(snapshot / path)
                assert (await get(node, f"/gpt2/resolve/main/{path}")).body == content
            assert node.may_read(None, oid_of(WEIGHTS))

    asyncio.run(run())
    assert upstream.bytes_sent == 0


def test_models_are_listed_by_name(tmp_path: Path) -> None:
    hub = StandInHub()
    for name in ("gpt2", "datasets/squad", "kernels/acme/rot"):
        fill_cache(tmp_path / "hub", name, hub.add(name, FILES))
    notes = tmp_path / "llama/.cache/huggingface/download"
    notes.mkdir(parents=True)
    (notes / "w.bin.metadata").write_text(f"{'0' * 40}\r\n{oid_of(WEIGHTS)}\r\n1.0\r\n")
    (tmp_path / "llama/w.bin").write_bytes(WEIGHTS)
    assert {model.name for model in models_in(Places([tmp_path]))} == {
        "hf://gpt2",
        "hf://datasets/squad",
        "hf://kernels/acme/rot",
        "llama",
    }


def test_a_local_dir_below_its_owners_name_is_used(tmp_path: Path, upstream: StandInHub) -> None:
    fill_directory(tmp_path / "srv/acme/minilm", upstream.add("acme/minilm", FILES))

    async def run() -> None:
        async with hub_node(tmp_path, upstream.url, hub_caches=(str(tmp_path / "srv"),)) as node:
            assert (await get(node, "/acme/minilm/resolve/main/model.safetensors")).body == WEIGHTS

    asyncio.run(run())
    assert upstream.bytes_sent == 0
    assert (tmp_path / "hub/models--acme--minilm/snapshots").is_dir(), "hf cache ls requires it"


def test_local_dirs_are_found_four_levels_down(tmp_path: Path) -> None:
    repository, place = StandInHub().add("acme/minilm", FILES), tmp_path / "srv"
    found = ["top", "top/vae", "acme/minilm", "other/minilm", "a/b/c/d"]
    for name in [*found, "e/f/g/h/i", ".Trash/minilm", "acme/.old", "../disk/minilm"]:
        fill_directory(place / name, repository)
    (place / "linked").symlink_to(tmp_path / "disk")
    (place / "acme/loop").symlink_to(place)
    assert sorted(model.name for model in models_in(Places([place]))) == sorted([*found, "linked/minilm"])


def test_the_search_for_local_dirs_is_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("megalfs.hub.cache.search.DIRECTORY_ENTRIES_MAX", 5)
    monkeypatch.setattr("megalfs.hub.cache.search.SEARCH_ENTRIES_MAX", 30)
    repository = StandInHub().add("acme/minilm", FILES)
    for name in ("images/minilm", "org/minilm", "zoo"):
        fill_directory(tmp_path / name, repository)
    for number in range(40):
        (tmp_path / f"images/{number}.png").touch()
    assert {model.name for model in models_in(Places([tmp_path]))} == {"org/minilm", "zoo"}
    assert not caplog.records
    for number in range(30):
        (tmp_path / f"empty-{number}").mkdir()
    for _ in range(2):
        assert {model.name for model in models_in(Places([tmp_path]))} == {"zoo"}
    (warning,) = caplog.messages
    assert str(tmp_path) in warning


def test_a_node_removes_the_links_of_a_killed_one(tmp_path: Path, upstream: StandInHub, secret: str) -> None:
    snapshot = fill_cache(tmp_path / "hub", "acme/minilm", upstream.add("acme/minilm", FILES))
    before, blob = state_of(tmp_path / "hub"), (snapshot / "model.safetensors").resolve()
    os.link(blob, blob.with_name(f".{blob.name}.megalfs"))
    play(tmp_path, upstream.url, secret, lambda *_: asyncio.sleep(0))
    assert state_of(tmp_path / "hub") == before


@pytest.mark.parametrize("case", ["member", "stranger", "another user", "gated"])
def test_a_cache_in_the_cluster_stands_in_for_the_hub(
    tmp_path: Path, upstream: StandInHub, secret: str, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    """The neighbour has had the model all along, and has never loaded it through its node."""
    files = FILES | {"tokenizer.json": WEIGHTS[::-1]}
    fill_cache(tmp_path / "hub", "acme/minilm", upstream.add("acme/minilm", files, is_gated=case == "gated"))
    if case == "another user":
        monkeypatch.setattr(gateway, "may_steer", lambda _: False)
        monkeypatch.setattr(clients, "may_steer", lambda _: False)

    async def scene(ann: PeerNode, _ours: PeerNode, stranger: PeerNode) -> None:
        if case == "gated":
            await get(ann, "/acme/minilm/resolve/main/config.json", token=READER)
        upstream.is_down = True
        peers, own = (HostPort("127.0.0.1", ann.port),), None if case == "stranger" else secret
        async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=own, peers=peers) as bob:
            replies = {path: await get(bob, f"/acme/minilm/resolve/main/{path}") for path in files}
            if case != "member":
                assert {reply.status for reply in replies.values()} == {523}
                assert (b"cluster_secret" in replies["config.json"].body) == (case == "stranger")
                return
            assert {path: reply.body for path, reply in replies.items()} == files
            assert not await has(stranger, bob, WEIGHTS)
            missing = await get(bob, "/acme/minilm/resolve/main/vocab.txt")
            assert (missing.status, "x-repo-commit" in missing.headers) == (404, False)

    play(tmp_path, upstream.url, secret, scene)


@pytest.mark.parametrize(
    ("case", "status"), [("owner", 200), ("group", 429), ("no list", 429), ("gated", 429), ("private", 401)]
)
def test_a_cache_in_the_cluster_is_used_during_a_rate_limit(
    tmp_path: Path, upstream: StandInHub, secret: str, monkeypatch: pytest.MonkeyPatch, case: str, status: int
) -> None:
    """For the private model only the API is limited, so the Hub still refuses the files."""
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    repo = HfRepo.parse("acme/minilm")
    repository = upstream.add(repo.name, FILES, is_gated=case == "gated", is_private=case == "private")
    fill_cache(tmp_path / "hub", repo.name, repository)
    if case != "no list":
        listed = Hub(upstream.url, OWNER).files(repo, repository.commit)
        HfCache(tmp_path / "hub").set_files(repo, repository.commit, listed)
    if case == "group":
        monkeypatch.setattr(clients, "uid_of", lambda _: os.getuid() + 1)

    async def scene(ann: PeerNode, _ours: PeerNode, stranger: PeerNode) -> None:
        if case == "gated":
            await get(ann, "/acme/minilm/resolve/main/config.json", token=READER)
        upstream.refuses, upstream.refuses_below = 10**6, "/api/" if case == "private" else "/"
        peers = (HostPort("127.0.0.1", ann.port),)
        async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=secret, peers=peers) as bob:
            for path, content in FILES.items():
                reply = await get(bob, f"/acme/minilm/resolve/main/{path}")
                assert (reply.status, reply.body == content) == (status, status == 200)
            assert not await has(stranger, bob, WEIGHTS)

    play(tmp_path, upstream.url, secret, scene)


@pytest.mark.parametrize("knower", [0, 1])
def test_one_neighbour_that_knows_a_model_as_gated_is_enough(
    tmp_path: Path, upstream: StandInHub, secret: str, knower: int
) -> None:
    """Both neighbours have the complete list. Either may answer first."""
    repo, repository = HfRepo.parse("acme/minilm"), upstream.add("acme/minilm", FILES, is_gated=True)
    listed = Hub(upstream.url, READER).files(repo, repository.commit)
    for home in (tmp_path, tmp_path / "cia"):
        fill_cache(home / "hub", repo.name, repository)
        HfCache(home / "hub").set_files(repo, repository.commit, listed)

    async def run() -> None:
        async with (
            hub_node(tmp_path, upstream.url, cluster_secret=secret) as ann,
            hub_node(tmp_path / "cia", upstream.url, cluster_secret=secret) as cia,
        ):
            await get((ann, cia)[knower], "/acme/minilm/resolve/main/config.json", token=READER)
            upstream.is_down = True
            peers = tuple(HostPort("127.0.0.1", each.port) for each in (ann, cia))
            async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=secret, peers=peers) as bob:
                assert (await get(bob, INFO)).status == 523

    asyncio.run(run())


@pytest.mark.parametrize("is_loaded", [False, True])
def test_refs_and_paths_are_known_while_the_hub_is_away(
    tmp_path: Path, upstream: StandInHub, secret: str, is_loaded: bool
) -> None:
    """llama.cpp asks for the refs, and `HfFileSystem` for single paths. No client has asked the Hub for either."""
    repository = upstream.add("acme/minilm", {"q4/model.gguf": WEIGHTS})
    fill_cache(tmp_path / "hub", "acme/minilm", repository)

    async def scene(ann: PeerNode, _ours: PeerNode, _stranger: PeerNode) -> None:
        if is_loaded:
            await get(ann, "/acme/minilm/resolve/main/q4/model.gguf")
        upstream.is_down = True
        peers = (HostPort("127.0.0.1", ann.port),)
        async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=secret, peers=peers) as bob:
            refs = json.loads((await get(bob, "/api/models/acme/minilm/refs")).body)
            assert [(each["name"], each["targetCommit"]) for each in refs["branches"]] == [
                ("main", repository.commit)
            ]
            assert (await get(bob, "/api/models/acme/other/refs")).status == 523
            path, form = "/api/models/acme/minilm/paths-info/main", b"paths=q4%2Fmodel.gguf&paths=q4&paths=no"
            reply = await asyncio.to_thread(ask, f"127.0.0.1:{bob.port}", path, method="POST", body=form)
            entries = [(each["type"], each["size"]) for each in json.loads(reply.body)]
            assert entries == [("file", len(WEIGHTS)), ("directory", 0)]

    play(tmp_path, upstream.url, secret, scene)


@pytest.mark.parametrize(
    ("names", "status"),
    [
        ("a-00000-of-00002.bin a-00001-of-00002-5f3e.bin b-00001-of-00001.bin", 200),
        ("a-00000-of-00002.bin b-00001-of-00002.bin", 523),
        ("a-00000-of-00002.bin a-00000-of-00002.json", 523),
        ("a-00000-of-00001.bin 000_00000.bin", 523),
    ],
)
def test_a_part_of_a_data_set_does_not_pass_for_all_of_it(tmp_path, upstream, secret, names, status):
    """`load_dataset` lists folders, and `hf download` the whole repository."""
    files = {"README.md": b"card"} | {f"data/{name}": name.encode() for name in names.split()}
    fill_cache(tmp_path / "hub", "datasets/acme/data", upstream.add("datasets/acme/data", files))
    upstream.is_down, tree = True, "/api/datasets/acme/data/tree/main"

    async def scene(ann: PeerNode, _ours: PeerNode, _stranger: PeerNode) -> None:
        peers, home = (HostPort("127.0.0.1", ann.port),), tmp_path / "bob"
        async with hub_node(home, upstream.url, cluster_secret=secret, peers=peers) as bob:
            for folder in ("?recursive=false", "/data?recursive=true"):
                reply = await get(bob, tree + folder)
                assert (reply.status, b"may lack files" in reply.body) == (status, status != 200)
            assert len((await get(bob, f"{tree}?recursive=true")).json()) == len(files)

    play(tmp_path, upstream.url, secret, scene)


def test_a_pull_says_that_a_cache_may_lack_files(megalfs, upstream):
    megalfs.environ |= {"MEGALFS_HUB_UPSTREAM": upstream.url, "HF_HUB_CACHE": str(megalfs.directory / "hub")}
    fill_cache(megalfs.directory / "hub", "acme/minilm", upstream.add("acme/minilm", FILES))
    for name, lack in ("config.json", "weights"), ("model.safetensors", "config.json"):
        fill_cache(
            megalfs.directory / "hub", f"part/{name}", upstream.add(f"part/{name}", {name: FILES[name]})
        )
        upstream.is_down = True
        done = megalfs.run("pull", f"hf://part/{name}")
        assert (done.code, f"the caches have no {lack}" in done.err) == (10, True), done.err
        megalfs.ok("pull", f"hf://part/{name}", "--include", name)
    assert "acme/minilm may have more files" in megalfs.ok("pull", "hf://acme/minilm").err


def test_a_personal_model_is_shared_only_once_it_is_pulled(tmp_path, upstream, secret):
    repo = HfRepo.parse("ann/own")
    fill_cache(tmp_path / "ann/hub", repo.name, upstream.add(repo.name, FILES, is_private=True))

    async def run():
        async with hub_node(tmp_path / "ann", cluster_secret=secret, is_personal=True) as ann:
            peers = (HostPort("127.0.0.1", ann.port),)
            async with hub_node(tmp_path / "bob", cluster_secret=secret, peers=peers) as bob:

                async def got():
                    listed = await in_daemon_thread(others.Others(bob, bob.found).cached, repo, "main")
                    return listed is not None, await has(bob, ann, WEIGHTS)

                await until(lambda: ann.announcer.found)
                assert await got() == (False, False)
                access = HfAccess.of(
                    {"HF_HOME": str(tmp_path / "ann"), "HF_HUB_OFFLINE": "1"}, "", proxies={}
                )
                await run_pull(
                    [f"hf://{repo.name}"],
                    PullOptions(schemes=[HfScheme(access)]),
                    store=ann.store,
                    settings=replace(ann.settings, listen=HostPort("127.0.0.1", 0)),
                    cwd=tmp_path,
                    on_progress=lambda _: None,
                    stop=asyncio.Event(),
                )
                assert await got() == (True, True)

    asyncio.run(run())


@pytest.mark.parametrize("place", ["hub_caches", "neighbours"])
def test_a_part_of_a_model_does_not_hide_the_rest(
    tmp_path: Path, upstream: StandInHub, secret: str, place: str
) -> None:
    """Caches without a stored list have different files of one commit, and the Hub is away."""
    files = FILES | {"tokenizer.json": b"[]"}
    repository = upstream.add("acme/minilm", files)
    for home, kept in zip(("bob", ".", "ours"), files, strict=True):
        snapshot = fill_cache(tmp_path / home / "hub", "acme/minilm", repository)
        for path in files.keys() - {kept}:
            (snapshot / path).resolve().unlink()
            (snapshot / path).unlink()
    upstream.is_down = True

    async def scene(ann: PeerNode, ours: PeerNode, _stranger: PeerNode) -> None:
        more: dict[str, Any] = {"hub_caches": (str(tmp_path / "hub"), str(tmp_path / "ours"))}
        if place == "neighbours":
            peers = tuple(HostPort("127.0.0.1", each.port) for each in (ann, ours))
            more = {"peers": peers, "cluster_secret": secret}
        async with hub_node(tmp_path / "bob", upstream.url, **more) as bob:
            listed = json.loads((await get(bob, INFO)).body)["siblings"]
            assert {each["rfilename"] for each in listed} == files.keys()
        with Store(Root.open(tmp_path / "bob/root", create=True)) as store:
            done = await run_pull(
                ["hf://acme/minilm"],
                PullOptions(
                    schemes=[
                        HfScheme(HfAccess.of({"HF_HOME": str(tmp_path / "bob")}, upstream.url, proxies={}))
                    ]
                ),
                store=store,
                settings=Settings(discover=False, hub_upstream=upstream.url, **more),
                cwd=tmp_path,
                on_progress=lambda _: None,
                stop=asyncio.Event(),
            )
        assert {file.path.name: file.path.read_bytes() for file in done.files} == files

    play(tmp_path, upstream.url, secret, scene)


@pytest.mark.parametrize("layout", ["no symlinks", "no symlinks, no list", "small files only"])
def test_every_cached_repository_is_found_through_a_tracker(
    tmp_path: Path, upstream: StandInHub, secret: str, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    for module in ("cache", "search"):
        monkeypatch.setattr(f"megalfs.hub.cache.{module}.SMALL_BYTES_MAX", 1000)
    files = {"modeling.py": b"pass"} if layout == "small files only" else FILES
    repository = upstream.add("acme/minilm", files)
    snapshot = fill_cache(tmp_path / "hub", "acme/minilm", repository)
    if layout != "small files only":
        for path in files:
            (snapshot / path).resolve().replace(snapshot / path)
        if layout == "no symlinks":
            repo = HfRepo.parse("acme/minilm")
            listed = Hub(upstream.url).files(repo, repository.commit)
            HfCache(tmp_path / "hub").set_files(repo, repository.commit, listed)
        (model,) = models_in(Places([tmp_path]))
        assert (model.name, model.size) == ("hf://acme/minilm", len(WEIGHTS))
        assert (oid_of(WEIGHTS) in model.files) == (layout == "no symlinks")
    upstream.is_down = True

    async def run() -> None:
        async with hub_node(tmp_path / "head", cluster_secret=secret) as head:
            more = {"cluster_secret": secret, "trackers": (url(head),)}
            async with (
                hub_node(tmp_path, upstream.url, **more),
                hub_node(tmp_path / "bob", upstream.url, **more) as bob,
            ):
                await until(
                    lambda: bool(head.announcer.peers_of(cached_id("models--acme--minilm"), bob.key.public))
                )
                assert {
                    path: (await get(bob, f"/acme/minilm/resolve/main/{path}")).body for path in files
                } == files

    asyncio.run(run())


def test_a_small_file_that_no_node_has_is_not_promised(
    tmp_path: Path, upstream: StandInHub, secret: str
) -> None:
    """The neighbour has the whole list, but only some files. transformers loads without an optional file."""
    repository, repo = (
        upstream.add("acme/minilm", FILES | {"vocab.txt": b"a", "empty.txt": b""}),
        HfRepo.parse("acme/minilm"),
    )
    snapshot = fill_cache(tmp_path / "hub", "acme/minilm", repository)
    for path in ("vocab.txt", "empty.txt"):
        (snapshot / path).resolve().unlink()
    HfCache(tmp_path / "hub").set_files(
        repo, repository.commit, Hub(upstream.url).files(repo, repository.commit)
    )
    upstream.is_down = True

    async def scene(ann: PeerNode, _ours: PeerNode, _stranger: PeerNode) -> None:
        peers = (HostPort("127.0.0.1", ann.port),)
        async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=secret, peers=peers) as bob:
            for path, status in (("config.json", 200), ("vocab.txt", 523), ("empty.txt", 200)):
                assert (await get(bob, f"/acme/minilm/resolve/main/{path}", method="HEAD")).status == status

    play(tmp_path, upstream.url, secret, scene)


def test_a_repository_may_be_named_like_a_route(tmp_path: Path, upstream: StandInHub, secret: str) -> None:
    """The Hub is away, so the node derives each answer from the neighbour's cache."""
    names = ["acme/resolve", "datasets/resolve/resolve", "acme/tree", "acme/revision", "acme/refs", "gpt2"]
    for name in names:
        fill_cache(tmp_path / "hub", name, upstream.add(name, {"resolve/a/b": name.encode()}))
    upstream.is_down = True

    async def scene(ann: PeerNode, _ours: PeerNode, _stranger: PeerNode) -> None:
        peers = (HostPort("127.0.0.1", ann.port),)
        async with hub_node(tmp_path / "bob", upstream.url, peers=peers, cluster_secret=secret) as bob:
            for name in names:
                assert (await get(bob, f"/{name}/resolve/main/resolve/a/b")).body == name.encode()

    play(tmp_path, upstream.url, secret, scene)


def test_a_cache_without_symlinks_is_not_read_again_for_each_request(
    tmp_path: Path, upstream: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    repo, opened, open_path = HfRepo.parse("acme/minilm"), [], Path.open
    repository = upstream.add("acme/minilm", {f"part/{each}.txt": b"%d" % each for each in range(20)})
    snapshot = fill_cache(tmp_path / "hub", "acme/minilm", repository)
    for path in repository.files:
        (snapshot / path).resolve().replace(snapshot / path)

    def counted(path: Path, *args: Any, **options: Any) -> Any:
        opened.append(path.suffix)
        return open_path(path, *args, **options)

    with Store(Root.open(tmp_path / "root", create=True)) as store:
        found = FoundModels(store, Places([tmp_path / "hub"]))
        monkeypatch.setattr(Path, "open", counted)
        for file in repository.files.values():
            assert found.listing(repo, "main") is not None
            assert found.read_blob(repo, file.git_id, bytes_max=100) == file.content
        assert opened.count(".txt") == 2 * len(repository.files), "once for its id, and once to send it"
        (snapshot / path).write_bytes(b"edited")
        assert found.read_blob(repo, file.git_id, bytes_max=100) is None


@pytest.mark.parametrize("commit", ["a" * 40, "b" * 40])
def test_a_merged_list_is_closed_if_one_neighbour_says_so(commit: str) -> None:
    whole = CachedCommit("a" * 40, [HfFile("config.json", 2, "1" * 40), HfFile("vocab.txt", 9, "2" * 40)])
    part = CachedCommit(commit, [HfFile("config.json", 2, "1" * 40, xet_hash=MASK)], is_closed=True)
    assert best_of([part, whole]) == CachedCommit(whole.id, whole.files, is_closed=True)


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("case", ["list", "no list", "both cut"])
def test_a_file_is_not_cut_to_the_size_of_an_edited_copy(
    tmp_path: Path, upstream: StandInHub, secret: str, name: str, case: str
) -> None:
    """A cache without a list knows only the sizes on its disk. A second cache has the whole file."""
    repo, repository = HfRepo.parse("acme/minilm"), upstream.add("acme/minilm", FILES)
    for home in (tmp_path, tmp_path / "bob"):
        snapshot = fill_cache(home / "hub", repo.name, repository)
        if home != tmp_path or case == "both cut":
            os.truncate(snapshot / name, 1)
    fill_cache(tmp_path / "srv", repo.name, repository)
    if case == "list":
        listed = Hub(upstream.url).files(repo, repository.commit)
        HfCache(tmp_path / "hub").set_files(repo, repository.commit, listed)
    upstream.is_down = True

    async def scene(ann: PeerNode, _ours: PeerNode, _stranger: PeerNode) -> None:
        more = {"peers": (HostPort("127.0.0.1", ann.port),), "hub_caches": (str(tmp_path / "srv"),)}
        async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=secret, **more) as bob:
            reply = await get(bob, f"/acme/minilm/resolve/main/{name}")
            assert (reply.status, reply.body == FILES[name]) == (
                (523, False) if case == "both cut" else (200, True)
            )

    play(tmp_path, upstream.url, secret, scene)


def test_a_neighbours_edit_does_not_replace_the_complete_list() -> None:
    whole = CachedCommit("a" * 40, [HfFile("config.json", 2, "1" * 40)])
    edited = CachedCommit(whole.id, [HfFile("config.json", 30, "2" * 40, xet_hash=MASK)])
    assert best_of([edited, whole]) == whole
    assert best_of([]) is None


def test_a_neighbour_is_not_asked_for_the_list_again_with_each_file(
    tmp_path: Path, upstream: StandInHub, secret: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {f"{each}.txt": b"%d" % each for each in range(5)}
    fill_cache(tmp_path / "hub", "acme/minilm", upstream.add("acme/minilm", files))
    upstream.is_down = True

    async def scene(ann: PeerNode, _ours: PeerNode, _stranger: PeerNode) -> None:
        assert ann.found is not None
        asked, listing = [], ann.found.best_listing
        monkeypatch.setattr(ann.found, "best_listing", lambda *args: asked.append(args) or listing(*args))
        peers = (HostPort("127.0.0.1", ann.port),)
        async with hub_node(tmp_path / "bob", upstream.url, peers=peers, cluster_secret=secret) as bob:
            for path, content in files.items():
                assert (await get(bob, f"/acme/minilm/resolve/main/{path}")).body == content
        assert 0 < len(asked) < len(files)

    play(tmp_path, upstream.url, secret, scene)


def test_a_neighbour_that_hangs_holds_up_no_other(
    tmp_path: Path, upstream: StandInHub, secret: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first neighbour that is asked never answers. The other answers only after that."""
    upstream.add("acme/minilm", FILES)
    tell, hanging = others.Others._tell, []
    monkeypatch.setattr("megalfs.engine.swarm.calls.ANSWER_S_MAX", 600.0)
    monkeypatch.setattr(others, "ANSWER_S", 600.0)

    async def hang_or_tell(self: others.Others, *args: Any) -> object:
        hanging[:] = hanging or [self]
        return await (asyncio.Future() if self in hanging else tell(self, *args))

    monkeypatch.setattr(others.Others, "_tell", hang_or_tell)

    async def run() -> None:
        async with (
            hub_node(tmp_path / "ann", upstream.url, cluster_secret=secret) as ann,
            hub_node(tmp_path / "cia", upstream.url, cluster_secret=secret) as cia,
        ):
            for each in (ann, cia):
                await get(each, "/acme/minilm/resolve/main/config.json")
            upstream.is_down = True
            peers = tuple(HostPort("127.0.0.1", each.port) for each in (ann, cia))
            async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=secret, peers=peers) as bob:
                assert (await get(bob, "/acme/minilm/resolve/main/config.json")).body == b"{}"

    asyncio.run(run())


@pytest.mark.parametrize("cached", ["newer", "older", "both"])
def test_an_old_answer_gives_way_to_the_newer_commit_of_a_neighbour(
    tmp_path, upstream, secret, cached, monkeypatch
):
    monkeypatch.setattr("megalfs.hub.answers.NEWER_S", 60.0)
    first = upstream.add("acme/minilm", FILES)
    second = upstream.add("acme/minilm", {"weights.bin": WEIGHTS[1:], "config.json": b"{ }"})
    second.parent = first
    ours, theirs = (second, first) if cached == "older" else (first, second)
    for each in [ours, theirs] if cached == "both" else [theirs]:
        fill_cache(tmp_path / "ann/hub", "acme/minilm", each)

    async def run():
        async with hub_node(tmp_path / "ann", upstream.url, cluster_secret=secret) as ann:
            settings = {"cluster_secret": secret, "peers": (HostPort("127.0.0.1", ann.port),)}
            upstream.repositories["models/acme/minilm"] = theirs
            await get(ann, "/acme/minilm/resolve/main/config.json")
            upstream.repositories["models/acme/minilm"] = ours
            async with hub_node(tmp_path / "bob", upstream.url, **settings) as bob:
                await get(bob, INFO)
            upstream.is_down = True
            async with hub_node(tmp_path / "bob", upstream.url, **settings) as bob:
                assert (await get(bob, INFO)).json()["sha"] == (theirs if cached == "newer" else ours).commit
                if cached == "newer":
                    assert (await get(bob, "/acme/minilm/resolve/main/weights.bin")).body == WEIGHTS[1:]

    asyncio.run(run())


@pytest.mark.parametrize(
    "caches", [("ann/hub", "bob/hub"), ("ann/hub", "ann/more"), ("eve/more", "eve/last")]
)
def test_a_whole_commit_is_preferred_to_an_interrupted_download(tmp_path, upstream, secret, caches):
    old = upstream.add("acme/minilm", FILES)
    new = upstream.add("acme/minilm", FILES | {"model.safetensors": WEIGHTS * 2})
    interrupted, repo = HfCache(tmp_path / caches[0]), HfRepo.parse("acme/minilm")
    weights = fill_cache(interrupted.directory, "acme/minilm", new) / "model.safetensors"
    weights.resolve().unlink()
    weights.unlink()
    interrupted.set_files(repo, new.commit, Hub(upstream.url).files(repo, new.commit))
    fill_cache(tmp_path / caches[1], "acme/minilm", old)
    upstream.is_down = True

    def node(name, *peers):
        return hub_node(
            tmp_path / name,
            upstream.url,
            cluster_secret=secret,
            hub_caches=(f"{tmp_path}/{name}/more", f"{tmp_path}/{name}/last"),
            peers=tuple(HostPort("127.0.0.1", each.port) for each in peers),
        )

    async def run():
        async with node("ann") as ann, node("bob") as bob, node("eve", ann, bob) as eve:
            assert (await get(eve, INFO)).json()["sha"] == old.commit
            assert (await get(eve, "/acme/minilm/resolve/main/model.safetensors")).body == WEIGHTS

    asyncio.run(run())


def test_a_neighbours_sha256_repository_loads_in_an_outage(
    tmp_path: Path, upstream: StandInHub, secret: str
) -> None:
    repository, upstream.is_down = upstream.add("acme/minilm", FILES), True
    for path, file in repository.files.items():
        repository.files[path] = dataclasses.replace(file, git_hash="sha256")
    fill_cache(tmp_path / "hub", "acme/minilm", repository)

    async def scene(ann: PeerNode, _ours: PeerNode, stranger: PeerNode) -> None:
        place = HostPort("127.0.0.1", ann.port)
        async with hub_node(tmp_path / "bob", upstream.url, cluster_secret=secret, peers=(place,)) as bob:
            for path, content in FILES.items():
                assert (await get(bob, f"/acme/minilm/resolve/main/{path}")).body == content
        query = {"folder": "models--acme--minilm", "name": repository.files["config.json"].etag, "offset": 0}
        for is_git_id in (False, True):
            with pytest.raises(NotFoundError):
                await stranger.calls.ask(place, HUB_FILES, query | {"is_git_id": is_git_id})

    play(tmp_path, upstream.url, secret, scene)


def test_a_ping_or_a_missing_answer_reads_no_files(tmp_path, upstream, secret, monkeypatch):
    """That takes seconds for a data set, and a node that is slow to answer a ping counts as silent."""
    fill_cache(tmp_path / "hub", "acme/minilm", upstream.add("acme/minilm", FILES))
    searched = []
    for name in ("hub.cache.found.small_unlinked_in", "hub.others._listed_ids"):
        monkeypatch.setattr(f"megalfs.{name}", lambda folder, *_: searched.append(folder) or {})

    async def scene(ann: PeerNode, ours: PeerNode, stranger: PeerNode) -> None:
        await get(ann, "/acme/minilm/resolve/main/config.json")
        for asker in (ours, stranger):
            for digit in "0a":
                query = {"folder": "models--acme--minilm", "name": digit * 64, "offset": 0}
                with pytest.raises(NotFoundError):
                    await asker.calls.ask(HostPort("127.0.0.1", ann.port), HUB_FILES, query)
        assert not searched

    play(tmp_path, upstream.url, secret, scene)


def test_an_unlisted_file_does_not_pass_for_a_public_answer(tmp_path, upstream, secret):
    """Its git id has 64 digits, as the name of an answer does."""
    fill_cache(tmp_path / "hub", "acme/minilm", upstream.add("acme/minilm", FILES))

    async def scene(ann, ours, stranger):
        await get(ann, "/acme/minilm/resolve/main/config.json")
        publish_bytes(ann.store, b"inner")
        others.Others(ann, ann.found).note_small(HfRepo.parse("acme/minilm"), "a" * 64, oid_of(b"inner"))
        place, query = (
            HostPort("127.0.0.1", ann.port),
            {"folder": "models--acme--minilm", "name": "a" * 64, "offset": 0},
        )
        assert (await ours.calls.ask(place, HUB_FILES, query | {"is_git_id": True})).octets == b"inner"
        for is_git_id in (False, True):
            with pytest.raises(NotFoundError):
                await stranger.calls.ask(place, HUB_FILES, query | {"is_git_id": is_git_id})

    play(tmp_path, upstream.url, secret, scene)
