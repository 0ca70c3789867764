"""Files whose SHA-256 no note names, as git, wget and old clients leave them, are found by name and size."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hub_nodes import fill_cache, fill_directory, get, has, hub_node, state_of
from processes import Megalfs
from stand_in_hub import READER, StandInHub

from megalfs.hub.cache import found as hf_found

WEIGHTS = Random(11).randbytes(1 << 20)
TUNED = WEIGHTS[::-1]
NAME = "model.safetensors"


@pytest.fixture
def hub() -> Iterator[StandInHub]:
    with StandInHub().running() as stand_in:
        stand_in.add("acme/minilm", {NAME: WEIGHTS})
        stand_in.add("acme/tuned", {NAME: TUNED})
        yield stand_in


@pytest.fixture
def hashed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The directories of the found files that were hashed."""
    names, take_up = [], hf_found.take_up_found

    def count(store, path, *args, **options):
        names.append(path.parent.name)
        return take_up(store, path, *args, **options)

    monkeypatch.setattr(hf_found, "take_up_found", count)
    return names


def put(top: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (top / "srv" / name).parent.mkdir(parents=True, exist_ok=True)
        (top / "srv" / name).write_bytes(content)


def load(top: Path, hub: StandInHub, *models: str) -> list[bytes]:
    async def run() -> list[bytes]:
        async with hub_node(top, hub.url, hub_caches=(str(top / "srv"),)) as node:
            paths = (f"/acme/{model}/resolve/main/{NAME}" for model in models)
            return [(await get(node, path)).body for path in paths]

    return asyncio.run(run())


@pytest.mark.parametrize(
    "path", [NAME, f"out/{NAME}", f"hf/acme/minilm/{NAME}", f"llama.cpp/acme_minilm_{NAME}"]
)
def test_a_file_is_found_by_its_name_and_size(tmp_path: Path, hub: StandInHub, path: str) -> None:
    put(tmp_path, {path: WEIGHTS, f"larger/{NAME}": WEIGHTS + b"x"})
    before = state_of(tmp_path / "srv")
    assert (load(tmp_path, hub, "minilm"), hub.bytes_sent) == ([WEIGHTS], 0)
    assert state_of(tmp_path / "srv") == before


def test_the_name_of_the_model_decides(tmp_path: Path, hub: StandInHub, hashed: list[str]) -> None:
    put(tmp_path, {f"a/{NAME}": TUNED, f"MiniLM-chat/{NAME}": TUNED, f"MiniLM/{NAME}": WEIGHTS})
    assert (load(tmp_path, hub, "minilm"), hub.bytes_sent, hashed) == ([WEIGHTS], 0, ["MiniLM"])


def test_folders_tell_equal_names_apart(tmp_path: Path, hub: StandInHub) -> None:
    files = {f"high/{NAME}": WEIGHTS, f"low/{NAME}": TUNED}
    hub.add("acme/minilm", files)
    put(tmp_path, {f"minilm/{name}": content for name, content in files.items()})
    settings = {"HF_ENDPOINT": hub.url, "MEGALFS_HUB_CACHES": str(tmp_path / "srv")}
    with closing(Megalfs(tmp_path / "ann", environ=settings)) as ann:
        paths = ann.ok("pull", "hf://acme/minilm").out.split()
    assert ([Path(path).read_bytes() for path in paths], hub.bytes_sent) == ([WEIGHTS, TUNED], 0)


def test_a_symlink_leads_to_another_cache(tmp_path: Path, hub: StandInHub) -> None:
    snapshot = fill_cache(tmp_path / "former", "acme/minilm", hub.repositories["models/acme/minilm"])
    (tmp_path / "srv").mkdir()
    (tmp_path / "srv" / NAME).symlink_to((snapshot / NAME).resolve())
    assert (load(tmp_path, hub, "minilm"), hub.bytes_sent) == ([WEIGHTS], 0)


def test_checkpoints_are_not_hashed_in_vain(tmp_path: Path, hub: StandInHub, hashed: list[str]) -> None:
    put(tmp_path, {f"checkpoint-{step}/{NAME}": TUNED for step in range(2)})
    assert (load(tmp_path, hub, "minilm"), hashed) == ([WEIGHTS], [])


def test_a_file_with_a_known_hash_is_no_guess(tmp_path: Path, hub: StandInHub, hashed: list[str]) -> None:
    tuned = hub.repositories["models/acme/tuned"]
    fill_directory(tmp_path / "srv/minilm", tuned)
    (link := tmp_path / "srv/minilm-linked" / NAME).parent.mkdir()
    link.symlink_to((fill_cache(tmp_path / "hub", "acme/tuned", tuned) / NAME).resolve())
    assert (load(tmp_path, hub, "minilm"), hashed) == ([WEIGHTS], [])


def test_a_wrong_guess_is_made_once_and_stays_usable(
    tmp_path: Path, hub: StandInHub, hashed: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    put(tmp_path, {f"out/{NAME}": TUNED})
    for _ in range(2):
        assert (load(tmp_path, hub, "minilm"), hashed) == ([WEIGHTS], ["out"])
        next(tmp_path.glob("hub/*minilm/blobs/[!.]*")).unlink()
    (tmp_path / "srv/out" / NAME).write_bytes(TUNED)  # a changed file gets a new try
    sent = hub.bytes_sent
    assert load(tmp_path, hub, "minilm", "tuned") == [WEIGHTS, TUNED]
    assert (hashed, hub.bytes_sent - sent) == (["out"] * 3, len(WEIGHTS))
    assert "damaged" not in caplog.text


def test_an_earlier_snapshot_without_symlinks_supplies_a_new_commit(tmp_path: Path, hub: StandInHub) -> None:
    """Old clients on Windows leave such a cache."""
    snapshot = fill_cache(tmp_path / "hub", "acme/minilm", hub.repositories["models/acme/minilm"])
    (snapshot / NAME).resolve().replace(snapshot / NAME)
    hub.add("acme/minilm", {NAME: WEIGHTS, "README.md": b"new"})
    assert (load(tmp_path, hub, "minilm"), hub.bytes_sent) == ([WEIGHTS], 0)


@pytest.mark.parametrize("is_gated", [False, True])
def test_strangers_get_a_guessed_file_only_if_it_is_public(
    tmp_path: Path, hub: StandInHub, *, is_gated: bool
) -> None:
    hub.add("acme/minilm", {NAME: WEIGHTS}, is_gated=is_gated)
    put(tmp_path, {f"minilm/{NAME}": WEIGHTS})

    async def run() -> None:
        async with hub_node(tmp_path / "stranger") as stranger:
            async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "srv"),)) as node:
                assert not await has(stranger, node, WEIGHTS)
                assert (await get(node, f"/acme/minilm/resolve/main/{NAME}", token=READER)).body == WEIGHTS
                assert await has(stranger, node, WEIGHTS) != is_gated
            async with hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "srv"),)) as node:
                assert await has(stranger, node, WEIGHTS) != is_gated

    asyncio.run(run())
    assert hub.bytes_sent == 0


def test_an_unpublished_file_is_not_served_again(tmp_path: Path, hub: StandInHub) -> None:
    put(tmp_path, {f"minilm/{NAME}": WEIGHTS})

    async def run(ann: Megalfs) -> None:
        async with (
            hub_node(tmp_path / "stranger") as stranger,
            hub_node(tmp_path, hub.url, hub_caches=(str(tmp_path / "srv"),)) as node,
        ):
            await get(node, f"/acme/minilm/resolve/main/{NAME}")
            assert await has(stranger, node, WEIGHTS)
            await asyncio.to_thread(ann.ok, "unpublish", tmp_path / "srv/minilm")
            assert not await has(stranger, node, WEIGHTS)

    with closing(Megalfs(tmp_path / "ann", root=tmp_path / "root")) as ann:
        asyncio.run(run(ann))


def test_unpublish_warns_of_a_download_that_notes_reveal(tmp_path: Path, hub: StandInHub) -> None:
    fill_directory(place := tmp_path / "srv/minilm", hub.repositories["models/acme/minilm"])
    with closing(Megalfs(tmp_path / "ann")) as ann:
        for named in (tmp_path / "other", place.parent):
            ann.ok("publish", place)
            ann.environ["MEGALFS_HUB_CACHES"] = str(named)
            assert ("in hub_caches again" in ann.ok("unpublish", place).err) == (named == place.parent)


def test_unpublish_needs_no_valid_settings(tmp_path: Path) -> None:
    put(tmp_path, {"a": b"1", "b": b"2"})
    paths = sorted(tmp_path.glob("srv/*"))
    with closing(Megalfs(tmp_path / "ann")) as ann:
        ann.ok("publish", *paths)
        ann.environ["MEGALFS_LINK"] = "no such mode"
        assert ann.ok("unpublish", *paths).out.split() == list(map(str, paths))


def test_a_pulled_directory_stays_replaceable_by_all_machines(tmp_path: Path, hub: StandInHub) -> None:
    settings = {"HF_ENDPOINT": hub.url, "MEGALFS_HUB_CACHES": str(tmp_path / "srv")}
    place = tmp_path / "srv/minilm"
    with (
        closing(Megalfs(tmp_path / "ann", environ=settings)) as ann,
        closing(Megalfs(tmp_path / "bob", environ=settings)) as bob,
    ):
        ann.ok("pull", "hf://acme/minilm", "-o", place)
        bob.ok("pull", "hf://acme/minilm")
        assert hub.bytes_sent == len(WEIGHTS)
        for machine, weights in ((bob, TUNED), (ann, WEIGHTS)):
            hub.add("acme/minilm", {NAME: weights, "README.md": b"new"})
            machine.ok("pull", "hf://acme/minilm", "-o", place)
            assert (place / NAME).read_bytes() == weights
        ann.ok("pull", "hf://acme/minilm")
        ann.ok("rm", place / NAME)
