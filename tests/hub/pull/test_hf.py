"""`megalfs pull hf://...`: files of a model from a Hub and from neighbours, where clients of the Hub look for them."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from adversaries import MIB, model_bytes
from hub_nodes import fill_cache, hub_node, oid_of, state_of
from processes import Megalfs
from stand_in_hub import READER, StandInHub

from megalfs.config import Settings
from megalfs.engine.api import run_pull
from megalfs.engine.net.retries import NONE
from megalfs.engine.publish.ingest import publish
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import PullSummary
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import (
    MegalfsError,
    OriginRefusedError,
    PartialError,
    PolicyError,
    TemporaryError,
    UsageError,
)
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.core.values import HfRepo
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import HfAccess, HfTarget

WEIGHTS = model_bytes(6 * MIB)
FILES = {
    "config.json": b"{}",
    "model.safetensors": WEIGHTS,
    "onnx/model.bin": b"small, and large to the Hub",
    "onnx/notes.txt": b"",
}


@pytest.fixture
def hub() -> Iterator[StandInHub]:
    with StandInHub().running() as stand_in:
        stand_in.add("acme/minilm", FILES)
        stand_in.add("acme/gated", {"model.safetensors": WEIGHTS}, is_gated=True)
        stand_in.add("acme/open", {"other.safetensors": WEIGHTS})
        yield stand_in


@pytest.fixture
def machine(tmp_path: Path, hub: StandInHub) -> Iterator[Megalfs]:
    made = machine_of(tmp_path / "ann", hub)
    yield made
    made.close()


def machine_of(directory: Path, hub: StandInHub, **environ: str) -> Megalfs:
    """A machine whose user has the stand-in as the Hub."""
    return Megalfs(directory, environ={"HF_ENDPOINT": hub.url, "HF_HOME": str(directory / "hf"), **environ})


def folder(machine: Megalfs, name: str) -> Path:
    return machine.directory / "hf" / "hub" / f"models--acme--{name}"


def test_a_model_is_pulled_into_the_hub_cache(machine: Megalfs, hub: StandInHub) -> None:
    done = machine.ok("pull", "hf://acme/minilm", "--no-discover")
    commit = hub.repositories["models/acme/minilm"].commit
    cache = folder(machine, "minilm")
    snapshot = cache / "snapshots" / commit
    assert sorted(done.out.splitlines()) == sorted(str(snapshot / path) for path in FILES)
    assert {path: (snapshot / path).read_bytes() for path in FILES} == FILES
    assert (cache / "refs/main").read_text() == commit
    blobs = {file.etag for file in hub.repositories["models/acme/minilm"].files.values()}
    assert {path.name for path in (cache / "blobs").iterdir()} == blobs
    assert not any((snapshot / path).readlink().is_absolute() for path in FILES)
    sent = hub.bytes_sent
    assert sent == sum(map(len, FILES.values()))
    machine.ok("pull", "hf://acme/minilm", "--no-discover")
    assert hub.bytes_sent == sent


def test_the_hub_counts_as_one_source(machine: Megalfs, hub: StandInHub) -> None:
    hub.add("acme/shards", {f"{number}.safetensors": WEIGHTS + bytes([number]) for number in range(3)})
    assert ": 1 source, 100% origin" in machine.ok("pull", "hf://acme/shards", "--no-discover").err


@pytest.mark.parametrize(("pattern", "has_list"), [("config.json", False), ("config.*", True)])
def test_a_single_file_stores_no_list(machine: Megalfs, pattern: str, *, has_list: bool) -> None:
    """As for the Hub's clients. With a list, their offline `snapshot_download` requires all files."""
    machine.ok("pull", f"hf://acme/minilm/{pattern}")
    assert (folder(machine, "minilm") / "trees").exists() == has_list


def test_a_ref_is_writable_for_a_group_that_shares_the_cache(tmp_path: Path) -> None:
    umask = os.umask(0o002)
    try:
        HfCache(tmp_path).set_ref(HfRepo.parse("acme/minilm"), "main", "a" * 40)
    finally:
        os.umask(umask)
    assert (tmp_path / "models--acme--minilm/refs/main").stat().st_mode & 0o777 == 0o664


def test_an_intact_cached_file_is_not_downloaded_again(tmp_path: Path, hub: StandInHub) -> None:
    home, weights = tmp_path / "cia", hub.repositories["models/acme/minilm"].files["model.safetensors"]
    blobs = home / ".cache/huggingface/hub/models--acme--minilm/blobs"
    machine = Megalfs(home, environ={"HF_ENDPOINT": hub.url})
    blobs.mkdir(parents=True)
    (blobs / weights.etag).write_bytes(WEIGHTS)
    machine.ok("pull", "hf://acme/minilm", "--no-discover")
    assert hub.bytes_sent < 1000
    (blobs / weights.etag).unlink()
    (blobs / weights.etag).write_bytes(bytes(len(WEIGHTS)))
    refused = machine.run("pull", "hf://acme/minilm/model.safetensors", "--no-discover")
    assert (refused.code, "--force" in refused.err) == (10, True), refused.err
    machine.ok("pull", "hf://acme/minilm", "--no-discover", "--force")
    assert (blobs / weights.etag).read_bytes() == WEIGHTS


def test_part_of_a_model_is_pulled_into_a_directory(machine: Megalfs, hub: StandInHub) -> None:
    machine.ok("pull", "hf://acme/minilm@refs/pr/1/onnx", "-o", "here/model", "--no-discover")
    found = {
        str(path.relative_to(machine.directory / "here/model"))
        for path in (machine.directory / "here/model").rglob("*")
        if path.is_file()
    }
    assert found == {"onnx/model.bin", "onnx/notes.txt"}
    (machine.directory / "here/model/config.json").write_text("mine")
    refused = machine.run("pull", "hf://acme/minilm/*.json", "-o", "here/model", "--no-discover")
    assert (refused.code, "--force" in refused.err) == (10, True)
    machine.ok("pull", "hf://acme/minilm", "--exclude", "*.safetensors", "-o", "here/model", "--force")
    assert (machine.directory / "here/model/config.json").read_bytes() == b"{}"
    assert not (machine.directory / "here/model/model.safetensors").exists()


def test_gated_files_are_not_served_to_strangers(tmp_path: Path, machine: Megalfs, hub: StandInHub) -> None:
    refused = machine.run("pull", "hf://acme/gated", "--no-discover")
    assert (refused.code, "HF_TOKEN" in refused.err) == (7, True), refused.err
    reader = machine_of(tmp_path / "bob", hub, HF_TOKEN=READER)
    try:
        reader.ok("pull", "hf://acme/gated", "--no-discover")
        node = reader.serve("node", "start")
        oid = hub.repositories["models/acme/gated"].files["model.safetensors"].oid
        assert machine.run("pull", oid, "--peer", node.address).code == 3
        reader.ok("pull", "hf://acme/open", "--no-discover")  # the same file is public there
        machine.ok("pull", oid, "--peer", node.address)
    finally:
        reader.close()
    assert READER not in "".join(
        path.read_text(errors="replace") for path in tmp_path.rglob("*.*") if path.is_file()
    )


def test_weights_are_fetched_from_a_peer_that_has_them(
    tmp_path: Path, machine: Megalfs, hub: StandInHub
) -> None:
    machine.ok("pull", "hf://acme/minilm", "--no-discover")
    node, sent = machine.serve("node", "start"), hub.bytes_sent
    other = machine_of(tmp_path / "bob", hub)
    try:
        done = other.ok("pull", "hf://acme/minilm", "--peer", node.address, "--json")
        assert (folder(other, "minilm") / "refs/main").exists()
    finally:
        other.close()
    small = sum(len(content) for content in FILES.values() if content != WEIGHTS)
    assert hub.bytes_sent - sent <= small, done.out


def test_a_node_answers_while_the_hub_is_away(tmp_path: Path, machine: Megalfs, hub: StandInHub) -> None:
    machine.ok("pull", "hf://acme/minilm", "--no-discover")
    machine.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
    gateway = {"HF_ENDPOINT": f"http://{machine.serve('node', 'start').address}"}
    machine.environ |= gateway
    machine.ok("pull", "hf://acme/minilm", "--no-discover")  # the node caches the Hub's answers
    hub.is_down = True
    other = Megalfs(tmp_path / "bob", environ=gateway)
    try:
        other.ok("pull", "hf://acme/minilm", "-o", "here", "--no-discover")
    finally:
        other.close()
    assert {path: (other.directory / "here" / path).read_bytes() for path in FILES} == FILES


def test_missing_repositories_revisions_and_files_are_reported(machine: Megalfs) -> None:
    for target, code in (
        ("hf://acme/nothing", 7),
        ("hf://acme/minilm@v9", 3),
        ("hf://acme/minilm/nothing", 3),
        ("hf://acme", 7),
        ("hf://a/b@", 2),
    ):
        done = machine.run("pull", target, "--no-discover")
        assert (done.code, done.err.count("\n")) == (code, done.err.count("megalfs:")), done.err
    assert machine.run("pull", "-n", "hf://acme/minilm@v1/x").code == 3


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("hf://acme/minilm", ("models", "acme/minilm", "main", "")),
        ("hf://acme/minilm/a/b.json", ("models", "acme/minilm", "main", "a/b.json")),
        ("hf://acme/minilm@v1.0/*.json", ("models", "acme/minilm", "v1.0", "*.json")),
        ("hf://acme/minilm@refs/pr/3", ("models", "acme/minilm", "refs/pr/3", "")),
        ("hf://acme/minilm@refs%2Fpr%2F3/x", ("models", "acme/minilm", "refs/pr/3", "x")),
        ("hf://datasets/acme/rows/a@b.txt", ("datasets", "acme/rows", "main", "a@b.txt")),
        ("hf://gpt2", ("models", "gpt2", "main", "")),
        ("hf://gpt2@main/config.json", ("models", "gpt2", "main", "config.json")),
    ],
)
def test_targets_are_parsed(text: str, expected: tuple[str, str, str, str]) -> None:
    kind, name, revision, pattern = expected
    assert HfTarget.parse(text) == HfTarget(HfRepo(kind, name), revision, pattern)  # type: ignore[arg-type]


def test_malformed_targets_are_rejected() -> None:
    for text in ("hf://", "hf://a/../b", "hf://a/b@"):
        with pytest.raises(UsageError):
            HfTarget.parse(text)


@pytest.mark.parametrize("layout", ["shared", "moved", "read-only", "without links"])
def test_a_cached_model_is_reused_in_every_cache_layout(tmp_path: Path, hub: StandInHub, layout: str) -> None:
    repository = hub.repositories["models/acme/minilm"]
    cache = tmp_path / "hf" / "hub"
    snapshot = fill_cache(cache, "acme/minilm", repository, is_shared=layout == "shared")
    place = cache / "models--acme--minilm"
    if layout == "moved":
        place.rename(tmp_path / "disk")
        place.symlink_to(tmp_path / "disk")
    elif layout == "without links":
        for path in FILES:
            (snapshot / path).resolve().replace(snapshot / path)
    elif layout == "read-only":
        for directory in [place, *place.rglob("*/")]:
            directory.chmod(0o555)
    before = {path: stamp for path, stamp in state_of(cache).items() if "/trees/" not in path}
    access = HfAccess.of(
        {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf"), "HOME": str(tmp_path)}, None, proxies={}
    )
    found = pull(tmp_path / "root", "hf://acme/minilm", PullOptions(schemes=[HfScheme(access)]))
    assert {file.path: file.path.read_bytes() for file in found.files} == {
        snapshot / path: content for path, content in FILES.items()
    }
    assert found.tally.bytes_fetched == 0
    assert hub.bytes_sent == 0
    assert {path: stamp for path, stamp in state_of(cache).items() if "/trees/" not in path} == before


@pytest.mark.parametrize("layout", ["without links", "link replaced", "link redirected"])
@pytest.mark.parametrize("is_same_size", [True, False])
@pytest.mark.parametrize("name", ["config.json", "onnx/model.bin"])
def test_an_edited_file_in_a_snapshot_is_replaced_only_by_force(
    tmp_path: Path, hub: StandInHub, name: str, layout: str, *, is_same_size: bool
) -> None:
    files = {path: FILES[path] for path in ("config.json", "onnx/model.bin")}
    shown = fill_cache(tmp_path / "hf" / "hub", "acme/tiny", hub.add("acme/tiny", files)) / name
    edited, mine = files[name][::-1] if is_same_size else b"edited", tmp_path / "mine"
    mine.write_bytes(edited)
    if layout == "without links":
        shown.resolve().unlink()
    shown.unlink()
    if layout == "link redirected":
        shown.symlink_to(mine)
    else:
        shown.write_bytes(edited)
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf")}, None, proxies={})
    needs_hash = is_same_size and name != "config.json"
    with pytest.raises(
        PartialError if needs_hash else PolicyError, match=f"'{name}' of acme/tiny.*did not write it"
    ) as refused:
        pull(tmp_path / "root", "hf://acme/tiny", PullOptions(schemes=[HfScheme(access)]))
    assert "--force" in str(refused.value.hint)
    assert (shown.read_bytes(), hub.bytes_sent) == (edited, 0)
    for is_forced in (True, False):
        pull(tmp_path / "root", "hf://acme/tiny", PullOptions(schemes=[HfScheme(access)], force=is_forced))
        assert (shown.read_bytes(), mine.read_bytes()) == (files[name], edited)


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize("name", ["config.json", "onnx/model.bin"])
def test_a_published_edit_is_replaced_only_by_force(
    tmp_path: Path, hub: StandInHub, name: str, *, has_links: bool
) -> None:
    shown = fill_cache(tmp_path / "hf" / "hub", "acme/tiny", hub.add("acme/tiny", {name: FILES[name]})) / name
    if not has_links:
        shown.resolve().replace(shown)
    shown.write_bytes(b"edited")
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        publish(store, shown)
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf")}, None, proxies={})
    with pytest.raises(MegalfsError, match="did not write it"):
        pull(tmp_path / "root", "hf://acme/tiny", PullOptions(schemes=[HfScheme(access)]))
    assert shown.read_bytes() == b"edited"
    pull(tmp_path / "root", "hf://acme/tiny", PullOptions(schemes=[HfScheme(access)], force=True))
    assert shown.read_bytes() == FILES[name]


@pytest.mark.parametrize(
    ("name", "is_shared"), [("config.json", False), ("onnx/model.bin", False), ("onnx/model.bin", True)]
)
def test_a_forced_pull_that_fails_keeps_a_link(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, name: str, *, is_shared: bool
) -> None:
    repository = hub.add("acme/tiny", {name: FILES[name]})
    shown = fill_cache(tmp_path / "hf" / "hub", "acme/tiny", repository, is_shared=is_shared) / name
    if not is_shared:
        shown.resolve().replace(tmp_path / "mine")
        shown.unlink()
        shown.symlink_to(tmp_path / "mine")
    shown.chmod(0o644)
    shown.write_bytes(b"edited")

    def fail(*_: object) -> None:
        raise TemporaryError("the Hub is away")

    monkeypatch.setattr("megalfs.hub.others.Others.read_small", fail)
    monkeypatch.setattr("megalfs.engine.pull.blob.blob.Pull.run", fail)
    monkeypatch.setattr("megalfs.hub.outage.BRIEF_S", 0.0)
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf")}, None, proxies={})
    with pytest.raises(MegalfsError, match="the Hub is away"):
        pull(tmp_path / "root", "hf://acme/tiny", PullOptions(schemes=[HfScheme(access)], force=True))
    assert shown.read_bytes() == b"edited"


def test_an_empty_file_in_a_cache_without_links_is_repaired(tmp_path: Path, hub: StandInHub) -> None:
    snapshot = fill_cache(tmp_path / "hf" / "hub", "acme/minilm", hub.repositories["models/acme/minilm"])
    for path in FILES:
        (snapshot / path).resolve().replace(snapshot / path)
        (snapshot / path).write_bytes(b"")
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf")}, None, proxies={})
    pull(tmp_path / "root", "hf://acme/minilm", PullOptions(schemes=[HfScheme(access)]))
    assert {path: (snapshot / path).read_bytes() for path in FILES} == FILES


def test_a_damaged_file_that_models_share_is_not_written_to(tmp_path: Path, hub: StandInHub) -> None:
    cache = tmp_path / "hf" / "hub"
    snapshot = fill_cache(cache, "acme/minilm", hub.repositories["models/acme/minilm"], is_shared=True)
    payload = (snapshot / "model.safetensors").resolve()
    payload.chmod(0o644)
    payload.write_bytes(bytes(len(WEIGHTS)))
    access = HfAccess.of(
        {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf"), "HOME": str(tmp_path)}, None, proxies={}
    )
    pull(tmp_path / "root", "hf://acme/minilm", PullOptions(schemes=[HfScheme(access)], force=True))
    assert (snapshot / "model.safetensors").read_bytes() == WEIGHTS
    assert payload.read_bytes() == bytes(len(WEIGHTS))


@pytest.mark.parametrize("is_upstream", [True, False])
def test_only_the_upstream_hub_makes_a_found_model_public(
    tmp_path: Path, hub: StandInHub, *, is_upstream: bool
) -> None:
    """The model lies in a second cache, and is linked into the user's own."""
    found = fill_cache(tmp_path / "srv", "acme/minilm", hub.repositories["models/acme/minilm"])
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HOME": str(tmp_path)}, None, proxies={})
    before = state_of(tmp_path / "srv")
    pull(
        tmp_path / "root",
        "hf://acme/minilm",
        PullOptions(schemes=[HfScheme(access)]),
        hub_upstream=hub.url if is_upstream else None,
        hub_caches=(str(found.parents[2]),),
    )
    assert (hub.bytes_sent, state_of(tmp_path / "srv")) == (0, before)

    async def is_public() -> bool:
        async with hub_node(tmp_path) as node:
            return node.may_read(None, oid_of(WEIGHTS))

    assert asyncio.run(is_public()) == is_upstream


def test_another_pull_creates_the_targets_meanwhile(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ranks of one job pull to one place. The first one's files stay."""
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HOME": str(tmp_path)}, None, proxies={})
    pull(tmp_path / "root", "hf://acme/minilm", PullOptions(schemes=[HfScheme(access)]))
    place, inodes = tmp_path / "job", {}

    def check_too_early(target: Path) -> bool:
        if not (stands := target.exists()):
            target.write_bytes(FILES[str(target.relative_to(place))])
            inodes[target] = target.stat().st_ino
        return stands

    for module in ("from_disk", "job"):
        monkeypatch.setattr(f"megalfs.engine.pull.{module}.check_target", check_too_early)
    pull(
        tmp_path / "root",
        "hf://acme/minilm",
        PullOptions(schemes=[HfScheme(access)], dest=place, in_place=True),
    )
    assert inodes == {place / path: (place / path).stat().st_ino for path in FILES}


def pull(root: Path, target: str, options: PullOptions, **settings: Any) -> PullSummary:
    """Runs a pull in this process."""

    async def work(store: Store) -> PullSummary:
        return await run_pull(
            [target],
            options,
            store=store,
            settings=Settings(discover=False, **settings),
            cwd=root.parent,
            on_progress=lambda _: None,
            stop=asyncio.Event(),
        )

    with Store(Root.open(root, create=True)) as store:
        return asyncio.run(work(store))


def test_a_local_dir_with_links_to_the_cache_is_updated_by_force(machine: Megalfs, hub: StandInHub) -> None:
    """huggingface_hub before 0.23 wrote such directories."""
    snapshot = fill_cache(
        folder(machine, "minilm").parent, "acme/minilm", hub.repositories["models/acme/minilm"]
    )
    blob, link = (snapshot / "model.safetensors").resolve(), machine.directory / "old/model.safetensors"
    link.parent.mkdir(parents=True)
    link.symlink_to(blob)
    machine.ok("pull", "hf://acme/minilm", "-o", "old", "--force")
    assert link.is_symlink()
    hub.add("acme/minilm", {"model.safetensors": b"new"})
    assert machine.run("pull", "hf://acme/minilm", "-o", "old").code != 0
    machine.ok("pull", "hf://acme/minilm", "-o", "old", "--force")
    assert (link.read_bytes(), blob.read_bytes()) == (b"new", WEIGHTS)


def test_weights_that_are_cut_off_replace_no_version(machine: Megalfs, hub: StandInHub) -> None:
    machine.ok("pull", "hf://acme/minilm", "-o", "here")
    hub.add("acme/minilm", FILES | {"config.json": b"[]", "model.safetensors": WEIGHTS[:-1]})
    for directory in ("here", "new"):
        assert "is cut off" in machine.run("pull", "hf://acme/minilm", "-o", directory).err
    assert {name: (machine.directory / "here" / name).read_bytes() for name in FILES} == FILES
    assert not (machine.directory / "new" / "model.safetensors").exists()


@pytest.mark.parametrize(("place", "is_upstream"), [("/api/", True), ("/api/", False), ("/acme/", True)])
def test_a_pull_waits_for_a_hub_that_hangs(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, place: str, *, is_upstream: bool
) -> None:
    monkeypatch.setattr("megalfs.hub.client.TIMEOUT_S", 0.2)
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    monkeypatch.setattr("megalfs.hub.outage.PROBE_S", 0.01)
    hub.hangs, hub.refuses, hub.refuses_below = True, 1, place
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HOME": str(tmp_path)}, None, proxies={})
    options = PullOptions(schemes=[HfScheme(access)], dest=tmp_path / "here")
    pull(tmp_path / "root", "hf://acme/minilm/*.json", options, hub_upstream=hub.url if is_upstream else None)
    assert (tmp_path / "here" / "config.json").read_bytes() == b"{}"


@pytest.mark.parametrize("refusals", [1, 100])
def test_a_pull_sits_out_a_few_long_rate_limits_on_a_small_file(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch, refusals: int
) -> None:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    monkeypatch.setattr("megalfs.hub.outage.BRIEF_S", 0.0)
    monkeypatch.setattr("megalfs.hub.outage.PROBE_S", 0.0)
    hub.refuses, hub.refuses_below, hub.limit_headers = refusals, "/acme/", {"Retry-After": "0"}
    access = HfAccess.of({"HF_ENDPOINT": hub.url, "HOME": str(tmp_path)}, None, proxies={})
    with nullcontext() if refusals == 1 else pytest.raises(OriginRefusedError):
        pull(
            tmp_path / "root",
            "hf://acme/minilm/*.json",
            PullOptions(schemes=[HfScheme(access)], dest=tmp_path / "here"),
        )
    assert (tmp_path / "here" / "config.json").exists() == (refusals == 1)
