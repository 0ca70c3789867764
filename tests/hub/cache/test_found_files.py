"""Files that the Hub's clients wrote stay as they are, and stay private until the Hub says otherwise."""

import asyncio
import hashlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hub_nodes import fill_cache, fill_directory, get, hub_node, oid_of, state_of
from stand_in_hub import OWNER, READER, StandInHub

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.retries import NONE
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import PullSummary
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.path_marks import is_found
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.announcer import Announcer
from megalfs.engine.writing.removing import remove
from megalfs.errors import NotAuthorisedError, NotFoundError, PartialError, PolicyError, TemporaryError
from megalfs.hub import others
from megalfs.hub.cache import found as hub_found
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.cache.found import take_up_found
from megalfs.hub.cache.owner import HUB_CLIENTS
from megalfs.hub.cache.search import Places, models_in
from megalfs.hub.others import HUB_FILES
from megalfs.hub.proxy.kept_copy import KeptCopy
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess
from megalfs.syntax.hostport import HostPort

WEIGHTS, CONFIG = Random(7).randbytes(100_000), b'{"layers": 4}'
FILES = {"config.json": CONFIG, "model.safetensors": WEIGHTS}
FILE = "/acme/minilm/resolve/main/"


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    with StandInHub().running() as stand_in:
        yield stand_in


@pytest.fixture
def snapshot(tmp_path: Path, hub: StandInHub) -> Path:
    """A public model in the user's cache."""
    return fill_cache(tmp_path / "hub", "acme/minilm", hub.add("acme/minilm", FILES))


def pull(
    home: Path,
    hub: StandInHub,
    target: str = "hf://acme/minilm",
    *,
    is_upstream: bool = True,
    is_offline: bool = False,
    **options: Any,
) -> PullSummary:
    """Runs a pull in this process, with the root and the cache of `hub_node`."""
    environ = {"HF_HOME": str(home), "HF_ENDPOINT": hub.url, "HF_HUB_OFFLINE": str(int(is_offline))}

    async def work(store: Store) -> PullSummary:
        return await run_pull(
            [target],
            PullOptions(schemes=[HfScheme(HfAccess.of(environ, None, proxies={}))], **options),
            store=store,
            settings=Settings(discover=False, hub_upstream=hub.url if is_upstream else None),
            cwd=home,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )

    with Store(Root.open(home / "root", create=True)) as store:
        return asyncio.run(work(store))


def is_public(home: Path, content: bytes) -> bool:
    async def run() -> bool:
        async with hub_node(home) as node:
            assert node.found is not None
            await asyncio.to_thread(node.found.scan)
            return node.may_read(None, oid_of(content))

    return asyncio.run(run())


@pytest.mark.parametrize("name", FILES)
def test_a_node_leaves_an_edited_file_and_sends_the_hubs(
    tmp_path: Path, hub: StandInHub, snapshot: Path, name: str
) -> None:
    (snapshot / name).write_bytes(FILES[name][::-1])
    before = state_of(tmp_path / "hub")

    async def run() -> None:
        async with hub_node(tmp_path, hub.url) as node:
            assert (await get(node, FILE + name)).body == FILES[name]

    asyncio.run(run())
    assert state_of(tmp_path / "hub") == before


def test_a_node_does_not_restore_a_damaged_file_over_its_repair(
    tmp_path: Path, hub: StandInHub, snapshot: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The right bytes come from a second cache, as for `hf download --force-download`."""
    fill_cache(tmp_path / "srv", "acme/minilm", hub.repositories["models/acme/minilm"])
    (snapshot / "model.safetensors").write_bytes(WEIGHTS[::-1])
    kept, keep = [], KeptCopy.hold
    monkeypatch.setattr(KeptCopy, "hold", lambda *args: kept.append(keep(*args)))

    async def run() -> None:
        async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "srv"),)) as node:
            assert (await get(node, FILE + "model.safetensors")).body == WEIGHTS

    asyncio.run(run())
    assert (kept, hub.bytes_sent) == ([False], 0)


def test_a_pull_replaces_an_edited_small_file_only_by_force(
    tmp_path: Path, hub: StandInHub, snapshot: Path
) -> None:
    (snapshot / "config.json").write_bytes(b"edited")
    with pytest.raises(PolicyError, match=r"config\.json"):
        pull(tmp_path, hub)
    assert (snapshot / "config.json").read_bytes() == b"edited"
    pull(tmp_path, hub, force=True)
    assert (snapshot / "config.json").read_bytes() == CONFIG


def test_an_edited_cached_file_is_refused_before_the_weights_are_fetched(
    tmp_path: Path, hub: StandInHub, snapshot: Path
) -> None:
    (snapshot / "model.safetensors").resolve().unlink()
    (snapshot / "model.safetensors").unlink()
    (snapshot / "config.json").write_bytes(b"edited")
    before = state_of(snapshot.parents[1])
    with pytest.raises(PolicyError):
        pull(tmp_path, hub)
    assert (state_of(snapshot.parents[1]), hub.bytes_sent) == (before, 0)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("edited", [WEIGHTS[::-1], b"shorter"], ids=["same size", "shorter"])
def test_a_pull_replaces_an_edited_large_file_only_by_force(
    tmp_path: Path, hub: StandInHub, edited: bytes, *, is_shared: bool
) -> None:
    repository = hub.add("acme/minilm", FILES)
    weights = (
        fill_cache(tmp_path / "hub", "acme/minilm", repository, is_shared=is_shared) / "model.safetensors"
    )
    weights.chmod(0o644)
    weights.write_bytes(edited)
    refusal = PartialError if len(edited) == len(WEIGHTS) else PolicyError  # only its hash shows the edit
    with pytest.raises(refusal, match=r"model\.safetensors.*did not write it"):
        pull(tmp_path, hub)
    assert (weights.read_bytes(), hub.bytes_sent) == (edited, 0)
    pull(tmp_path, hub, force=True)
    assert weights.read_bytes() == WEIGHTS
    weights.chmod(0o644)
    weights.write_bytes(edited)  # megalfs wrote this one, so a pull repairs it
    pull(tmp_path, hub)
    assert weights.read_bytes() == WEIGHTS


def test_a_pull_replaces_an_empty_large_file(tmp_path: Path, hub: StandInHub, snapshot: Path) -> None:
    (snapshot / "model.safetensors").write_bytes(b"")
    pull(tmp_path, hub)
    assert (snapshot / "model.safetensors").read_bytes() == WEIGHTS


@pytest.mark.usefixtures("snapshot")
def test_a_file_that_is_replaced_while_it_is_hashed_is_hashed_again(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replaced_meanwhile(_store: Store, path: Path, *_: object, **__: object) -> bool:
        monkeypatch.setattr(hub_found, "take_up_found", take_up_found)
        (tmp_path / "new").write_bytes(WEIGHTS)
        (tmp_path / "new").replace(path)
        return False

    monkeypatch.setattr(hub_found, "take_up_found", replaced_meanwhile)
    assert pull(tmp_path, hub).tally.bytes_fetched == 0


@pytest.mark.parametrize("how", ["downloaded again", "moved and linked back"])
def test_a_found_file_stays_the_users_with_another_inode_or_place(
    tmp_path: Path, hub: StandInHub, snapshot: Path, how: str
) -> None:
    pull(tmp_path, hub)
    blob = (snapshot / "model.safetensors").resolve()
    if how == "downloaded again":
        (tmp_path / "new").write_bytes(WEIGHTS)
        (tmp_path / "new").replace(blob)
    else:
        (tmp_path / "hub").rename(tmp_path / "disk")
        (tmp_path / "hub").symlink_to(tmp_path / "disk")
    with Store(Root.open(tmp_path / "root", create=False)) as store:
        assert store.checks.recheck(oid_of(WEIGHTS))
        with pytest.raises(PolicyError, match="before megalfs"):
            remove(store, oid_of(WEIGHTS), HUB_CLIENTS, is_forced=True)
    assert blob.read_bytes() == WEIGHTS


@pytest.mark.parametrize("name", FILES)
def test_a_pulled_file_is_not_taken_for_a_deleted_one_with_its_inode(
    tmp_path: Path, hub: StandInHub, snapshot: Path, name: str
) -> None:
    pull(tmp_path, hub)
    blob = (snapshot / name).resolve()
    blob.rename(tmp_path / "deleted")
    pull(tmp_path, hub)
    (tmp_path / "deleted").replace(blob)  # as if the file system had reused the inode
    assert not is_found(Root.open(tmp_path / "root", create=False), blob)


def move_and_link(path: Path, goal: Path) -> Path:
    """Moves a blob as to another disk, where it gets a new inode, and links it back."""
    blob = path.resolve()
    goal.write_bytes(blob.read_bytes())
    blob.unlink()
    blob.symlink_to(goal)
    return goal


def test_force_replaces_an_edited_small_file_that_was_moved(
    tmp_path: Path, hub: StandInHub, snapshot: Path
) -> None:
    moved = move_and_link(snapshot / "config.json", tmp_path / "moved")
    moved.write_bytes(b"edited")
    with pytest.raises(PolicyError, match="did not write it"):
        pull(tmp_path, hub)
    hub.refuses, hub.refusal, hub.refuses_below = 1, 403, "/acme/"
    with pytest.raises(NotAuthorisedError):
        pull(tmp_path, hub, force=True)
    assert (snapshot / "config.json").read_bytes() == b"edited"
    pull(tmp_path, hub, force=True)
    assert ((snapshot / "config.json").read_bytes(), moved.read_bytes()) == (CONFIG, b"edited")


@pytest.mark.parametrize("name", FILES)
def test_a_pull_replaces_an_empty_file_that_was_moved(
    tmp_path: Path, hub: StandInHub, snapshot: Path, name: str
) -> None:
    moved = move_and_link(snapshot / name, tmp_path / "moved")
    moved.write_bytes(b"")
    pull(tmp_path, hub)
    assert ((snapshot / name).read_bytes(), moved.read_bytes()) == (FILES[name], b"")


@pytest.mark.parametrize("name", FILES)
def test_a_found_file_stays_the_users_when_its_record_follows_a_symlink(
    tmp_path: Path, hub: StandInHub, snapshot: Path, name: str
) -> None:
    pull(tmp_path, hub)
    moved, oid = move_and_link(snapshot / name, tmp_path / "moved"), oid_of(FILES[name])
    with Store(Root.open(tmp_path / "root", create=False)) as store:
        assert store.checks.recheck(oid)
        with pytest.raises(PolicyError, match="before megalfs"):
            remove(store, oid, HUB_CLIENTS)
    moved.write_bytes(b"edited")
    with pytest.raises(PolicyError, match="did not write it"):
        pull(tmp_path, hub)
    assert (snapshot / name).read_bytes() == b"edited"


def test_rm_refuses_a_small_found_file(tmp_path: Path, hub: StandInHub, snapshot: Path) -> None:
    pull(tmp_path, hub)
    with Store(Root.open(tmp_path / "root", create=False)) as store:
        for what in (oid_of(CONFIG), snapshot / "config.json"):
            with pytest.raises(PolicyError, match="before megalfs"):
                remove(store, what, HUB_CLIENTS, is_forced=True)


def test_rm_names_the_command_for_a_file_that_was_never_hashed(tmp_path: Path, snapshot: Path) -> None:
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        for what in (snapshot, snapshot / "model.safetensors"):
            with pytest.raises(PolicyError) as caught:
                remove(store, what, HUB_CLIENTS, is_forced=True)
            assert caught.value.hint == "hf cache rm model/acme/minilm removes it"


def test_a_local_dir_survives_rm_and_a_new_version(tmp_path: Path, hub: StandInHub) -> None:
    repository, place = hub.add("acme/minilm", FILES), tmp_path / "minilm"
    notes = place / ".cache/huggingface/download"
    notes.mkdir(parents=True)
    for name, file in repository.files.items():
        (place / name).write_bytes(file.content)
        (notes / f"{name}.metadata").write_text(f"{repository.commit}\n{file.etag}\n1.0\n")
    before = state_of(place)
    pull(tmp_path, hub, dest=place)
    with Store(Root.open(tmp_path / "root", create=False)) as store, pytest.raises(PolicyError):
        remove(store, place / "model.safetensors", HUB_CLIENTS)
    hub.add("acme/minilm", {name: content[::-1] for name, content in FILES.items()})
    with pytest.raises(PolicyError):
        pull(tmp_path, hub, dest=place)
    assert state_of(place) == before


@pytest.mark.parametrize("was_pulled", [False, True])
def test_a_directory_without_a_clients_notes_stays_the_users(
    tmp_path: Path, hub: StandInHub, *, was_pulled: bool
) -> None:
    """huggingface_hub before 0.23, git and wget write no notes."""
    hub.add("acme/minilm", FILES)
    place = tmp_path / "minilm"
    place.mkdir()
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        if was_pulled:
            pull(tmp_path, hub, dest=place)
        for name, content in FILES.items():
            if was_pulled:
                remove(store, place / name, HUB_CLIENTS)
            (place / name).write_bytes(content)
        before = state_of(place)
        pull(tmp_path, hub, dest=place)
        for name in FILES:
            with pytest.raises(PolicyError, match="before megalfs"):
                remove(store, place / name, HUB_CLIENTS)
    assert state_of(place) == before


@pytest.mark.parametrize(
    "variable", ["SENTENCE_TRANSFORMERS_HOME", "KERNELS_CACHE", "FASTEMBED_CACHE_PATH", "LLAMA_CACHE"]
)
def test_only_repositories_are_sought_in_the_cache_of_a_library(
    tmp_path: Path, hub: StandInHub, variable: str
) -> None:
    fill_cache(tmp_path / "scratch", "acme/minilm", repository := hub.add("acme/minilm", FILES))
    fill_directory(tmp_path / "scratch/unrelated", repository)
    cache = HfCache.of({"HOME": str(tmp_path), variable: "~/scratch"})
    assert [model.name for model in models_in(Places.of(cache, ()))] == ["hf://acme/minilm"]


def test_a_second_machine_updates_a_shared_directory_but_not_an_edit(tmp_path: Path, hub: StandInHub) -> None:
    hub.add("acme/minilm", FILES)
    place = tmp_path / "shared"
    for machine in ("first", "second"):
        (tmp_path / machine).mkdir()
        pull(tmp_path / machine, hub, dest=place)
    newer = {name: content[::-1] for name, content in FILES.items()}
    hub.add("acme/minilm", newer)
    (place / "config.json").write_text("mine")
    with pytest.raises(PolicyError, match="megalfs did not write it"):
        pull(tmp_path / "second", hub, dest=place)
    assert {name: (place / name).read_bytes() for name in FILES} == FILES | {"config.json": b"mine"}
    (place / "config.json").unlink()
    pull(tmp_path / "second", hub, dest=place)
    assert {name: (place / name).read_bytes() for name in FILES} == newer


@pytest.mark.parametrize("in_place", [True, False])
def test_a_file_that_another_pull_has_not_recorded_yet_is_not_found(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, *, in_place: bool
) -> None:
    def stop(*_: object, **__: object) -> None:
        raise PolicyError("stopped")

    hub.add("acme/minilm", FILES)
    place = tmp_path / "minilm"
    with monkeypatch.context() as patch:
        patch.setattr("megalfs.hub.pull.reasons.publish_many", stop)
        with pytest.raises(PolicyError, match="stopped"):
            pull(tmp_path, hub, dest=place, in_place=in_place)
    assert len(list(place.glob("config.json" if in_place else ".config.json.*.megalfs-next"))) == 1
    pull(tmp_path, hub, dest=place)
    with Store(Root.open(tmp_path / "root", create=False)) as store:
        assert all(remove(store, place / name, HUB_CLIENTS).places for name in FILES)


@pytest.mark.usefixtures("snapshot")
@pytest.mark.parametrize("is_upstream", [True, False])
def test_only_the_upstream_hub_makes_a_small_found_file_public(
    tmp_path: Path, hub: StandInHub, *, is_upstream: bool
) -> None:
    pull(tmp_path, hub, is_upstream=is_upstream)
    assert is_public(tmp_path, CONFIG) == is_upstream


@pytest.mark.usefixtures("snapshot")
def test_a_loaded_model_stays_public_after_an_offline_pull(tmp_path: Path, hub: StandInHub) -> None:
    async def load() -> None:
        async with hub_node(tmp_path, hub.url) as node:
            await get(node, FILE + "model.safetensors", method="HEAD")

    asyncio.run(load())
    pull(tmp_path, hub, is_offline=True)
    assert is_public(tmp_path, WEIGHTS)


@pytest.mark.usefixtures("snapshot")
def test_strangers_get_only_small_files_of_a_public_list(tmp_path: Path, hub: StandInHub) -> None:
    """A model of the same name came from another endpoint into the same cache."""
    inner = StandInHub().add("acme/minilm", {"config.json": b"secret"})
    fill_cache(tmp_path / "hub", "acme/minilm", inner)

    async def run() -> None:
        async with hub_node(tmp_path, hub.url) as node, hub_node(tmp_path / "stranger") as stranger:

            async def read(content: bytes) -> bytes:
                git_id = hashlib.sha1(b"blob %d\0" % len(content) + content).hexdigest()
                query = others._HubQuery("models--acme--minilm", git_id, 0)
                return (await stranger.calls.ask(HostPort("127.0.0.1", node.port), HUB_FILES, query)).octets

            await get(node, FILE + "config.json")
            assert await read(CONFIG) == CONFIG
            with pytest.raises(NotFoundError):
                await read(b"secret")

    asyncio.run(run())


@pytest.mark.parametrize(
    ("was", "change", "path", "token"),
    [
        ("found", "is_private", "/api/models/acme/minilm", ""),
        ("downloaded", "is_private", FILE + "config.json", OWNER),
        ("pulled to a directory", "is_gated", "/api/models/acme/minilm/revision/main", READER),
        ("found", "is_gated", "/api/models/acme/minilm/tree/main", ""),
    ],
)
def test_shared_files_follow_a_model_that_turns_private_and_public_again(
    tmp_path: Path, hub: StandInHub, was: str, change: str, path: str, token: str
) -> None:
    """The files of older commits turn private too. An old answer does not undo that."""
    first, newer = hub.add("acme/minilm", FILES), FILES | {"model.safetensors": WEIGHTS[::-1]}
    old_file = f"/acme/minilm/resolve/{first.commit}/model.safetensors"

    async def public_after(*paths: str, token: str = "") -> list[bool]:
        async with hub_node(tmp_path, hub.url) as node:
            for each in paths:
                await get(node, each, token=token)
            return [node.may_read(None, oid_of(each["model.safetensors"])) for each in (FILES, newer)]

    if was == "pulled to a directory":
        pull(tmp_path, hub, dest=tmp_path / "here")
    else:
        if was == "found":
            fill_cache(tmp_path / "hub", "acme/minilm", first)
        asyncio.run(public_after(FILE + "model.safetensors"))
    repository = hub.add("acme/minilm", newer)
    assert asyncio.run(public_after(FILE + "model.safetensors")) == [True, True]
    setattr(repository, change, True)
    assert asyncio.run(public_after(path, token=token)) == [False, False]
    hub.is_down = True
    with suppress(PartialError, TemporaryError):
        pull(tmp_path, hub, f"hf://acme/minilm@{first.commit}/model.safetensors")
    assert asyncio.run(public_after(old_file)) == [False, False]
    hub.is_down = False
    setattr(repository, change, False)
    assert asyncio.run(public_after(FILE + "config.json")) == [False, True]


def test_an_old_answer_does_not_make_a_gated_model_public_again(tmp_path: Path, hub: StandInHub) -> None:
    """The list of a gated model is public, so anyone knows the git ids of its small files."""
    old = f"/acme/minilm/resolve/{hub.add('acme/minilm', FILES).commit}/config.json"

    async def shares(path: str, token: str = "") -> bool:
        """Whether a stranger gets the newest configuration after a client's request."""
        git_id = hub.repositories["models/acme/minilm"].files["config.json"].git_id
        query = others._HubQuery("models--acme--minilm", git_id, 0)
        async with hub_node(tmp_path, hub.url) as node, hub_node(tmp_path / "stranger") as stranger:
            assert (await get(node, path, token=token)).status == 200
            with suppress(NotFoundError):
                await stranger.calls.ask(HostPort("127.0.0.1", node.port), HUB_FILES, query)
                return True
            return False

    assert asyncio.run(shares(old))
    gated = hub.add("acme/minilm", FILES | {"config.json": b"secret"}, is_gated=True)
    assert not asyncio.run(shares(FILE + "config.json", READER))
    hub.is_down = True
    assert not asyncio.run(shares(old))
    hub.is_down = gated.is_gated = False
    assert asyncio.run(shares(FILE + "config.json"))


def test_a_model_that_became_private_is_not_public_while_the_hub_is_away(
    tmp_path: Path, hub: StandInHub
) -> None:
    repository = hub.add("acme/minilm", FILES)

    async def status() -> int:
        async with hub_node(tmp_path, hub.url) as node:
            return (await get(node, FILE + "config.json")).status

    assert asyncio.run(status()) == 200
    repository.is_private = True
    assert asyncio.run(status()) == 401
    hub.is_down = True
    assert asyncio.run(status()) == 523


@pytest.mark.usefixtures("snapshot")
@pytest.mark.parametrize("is_ours", [True, False])
def test_only_the_clusters_tracker_is_asked_about_a_found_model(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, *, is_ours: bool
) -> None:
    (secret := tmp_path / "secret").write_text("ab" * 32)
    secret.chmod(0o600)
    asked: list[Oid] = []

    async def ask(_self: Announcer, _tracker: str, oid: Oid) -> list[HostPort]:
        asked.append(oid)
        return []

    monkeypatch.setattr(Announcer, "ask", ask)
    hub.is_down = True

    async def run() -> None:
        async with hub_node(tmp_path / "head", cluster_secret=str(secret) if is_ours else None) as head:
            trackers = (f"http://127.0.0.1:{head.port}",)
            async with hub_node(tmp_path, hub.url, cluster_secret=str(secret), trackers=trackers) as node:
                await get(node, FILE + "config.json")

    asyncio.run(run())
    assert bool(asked) == is_ours


@pytest.mark.parametrize("why", ["offline", "away", "limited"])
def test_a_cached_file_is_pulled_without_an_answer_of_the_hub(
    tmp_path: Path, hub: StandInHub, why: str
) -> None:
    """The oldest models have no owner, so the target looks like `org/name`."""
    shown = fill_cache(tmp_path / "hub", "gpt2", hub.add("gpt2", FILES)) / "config.json"
    hub.is_down, hub.refuses = why == "away", 1000 if why == "limited" else 0
    done = pull(tmp_path, hub, "hf://gpt2/config.json", is_offline=why == "offline")
    assert [file.path for file in done.files] == [shown]
