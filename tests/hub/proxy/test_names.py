"""A machine keeps a model of the Hub: its newest commit, whole, where programs find it by one path."""

import asyncio
import shutil
import subprocess
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest
from hub_nodes import fill_cache, hub_node, oid_of, state_of
from processes import Megalfs, wait_until
from stand_in_hub import READER, StandInHub, example

from megalfs.hub.core.branch_loads import TOGETHER_S, Asking, Load
from megalfs.hub.pull.target import HfAccess
from megalfs.keep.core.keep import Version
from megalfs.keep.keeper import Keeper


def test_a_model_of_the_hub_is_kept(tmp_path: Path) -> None:
    files = {**example(), "pytorch_model.bin": b"the same once more"}
    models, machine = tmp_path / "models", Megalfs(tmp_path / "ann")
    with StandInHub().running() as hub:
        hub.add("acme/minilm", files)
        hub.add("acme/gated", {"config.json": b"secret"}, is_gated=True)
        settings = {
            "HUB_UPSTREAM": hub.url,
            "KEEP_DIR": models,
            "KEEP": "hf://acme/minilm",
            "KEEP_GRACE": "0s",
        }
        machine.environ |= {f"MEGALFS_{name}": str(value) for name, value in settings.items()}
        machine.environ["HF_TOKEN"] = READER
        try:
            node = machine.serve("node", "start", "--addr", "127.0.0.1:0")
            place = models / "hf/acme/minilm"
            assert machine.ok("keep", "hf://acme/minilm", "hf://acme/gated").out.split() == [
                str(place),
                str(models / "hf/acme/gated"),
            ]
            assert {path.name: path.read_bytes() for path in place.glob("[!.]*")} == example()
            assert machine.run("keep", "hf://acme/nothing").code != 0
            (part,) = machine.ok("keep", "hf://acme/minilm/*.json").out.splitlines()
            assert {path.name for path in Path(part).iterdir()} == {"config.json"}
            oid = hub.repositories["models/acme/gated"].files["config.json"].oid
            stranger = Megalfs(tmp_path / "bob")
            assert stranger.run("pull", oid, "--peer", node.address, "--wait-peers", "1").code == 3
            first, sent = place.resolve(), hub.bytes_sent
            node.stop()
            hub.add("acme/minilm", {**files, "config.json": b'{"new": 1}'})
            machine.serve("node", "start", "--addr", "127.0.0.1:0")
            wait_until(
                lambda: (place / "config.json").read_bytes() == b'{"new": 1}', "the newest commit is here"
            )
            assert place.resolve() != first
            assert hub.bytes_sent - sent < 1000, "the weights are the same"
        finally:
            machine.close()


def test_keep_leaves_out_only_copies_of_a_models_weights(megalfs: Megalfs) -> None:
    files = {name: name.encode() for name in ("model.safetensors", "pytorch_model.bin", "mm_projector.bin")}
    with StandInHub().running() as hub:
        hub.add("acme/mixed", files)
        hub.add("datasets/acme/mixed", files)
        megalfs.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
        node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
        done = megalfs.ok("keep", "hf://acme/mixed", "hf://acme/mixed/*", "hf://datasets/acme/mixed")
        model, whole, data = ({each.name for each in Path(line).iterdir()} for line in done.out.splitlines())
        assert model == {"model.safetensors", "mm_projector.bin"}
        assert whole == data == files.keys()
        assert "'pytorch_model.bin'" in node.stop().err


def test_a_job_gets_its_older_commit_from_the_hub_after_a_restart(tmp_path: Path) -> None:
    files = {"config.json": b"1", "model.safetensors": b"old weights"}
    with StandInHub().running() as hub, closing(Megalfs(tmp_path / "ann")) as machine:
        older = hub.add("acme/minilm", files)
        machine.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
        node = machine.serve("node", "start", "--addr", "127.0.0.1:0")
        place = Path(machine.ok("keep", "hf://acme/minilm", "--as", "job").out.strip())
        node.stop()
        place.chmod(0o755)
        (place / "model.safetensors").unlink()
        hub.add("acme/minilm", {"config.json": b"2", "model.safetensors": b"new weights"}).parent = older
        machine.serve("node", "start", "--addr", "127.0.0.1:0")
        wait_until(lambda: _content(place / "model.safetensors") == b"old weights", "the job has its weights")


@pytest.mark.parametrize("restarts", [True, False])
def test_the_tree_of_an_older_commit_is_stored_once_there_is_room(tmp_path: Path, *, restarts: bool) -> None:
    """A job stays on its version, even if that was refused at first."""
    name = "hf/acme/minilm"

    async def run(hub: StandInHub) -> None:
        async with hub_node(tmp_path, hub.url) as node:
            access = HfAccess.of({"HF_HOME": str(tmp_path)}, hub.url, proxies={})
            make = partial(Keeper, node, access)
            older, names = hub.add("acme/minilm", {"config.json": b"1"}), make()._following.of(name)
            tree = (await names.newest(name, asks_buckets=False)).record.oid
            version = Version(name=name, directory=str(tmp_path), oid=str(tree), kind="tree", key="", seq=1)
            hub.add("acme/minilm", {"config.json": b"2"}).parent = older
            names = make()._following.of(name) if restarts else names
            newest = await names.newest(name, asks_buckets=False)
            await names.prepare(version, lambda _: asyncio.sleep(0))
            assert node.store.holds(tree)
            assert node.store.holds(oid_of(b"1"))
            assert await names.newest(name, asks_buckets=False) == newest
            assert newest.record.oid != tree

    with StandInHub().running() as hub, pytest.MonkeyPatch.context() as patch:
        patch.setattr("megalfs.hub.answers.FRESH_S", -1.0)
        asyncio.run(run(hub))


def test_keep_exits_with_the_code_of_the_hubs_refusal(tmp_path: Path) -> None:
    with StandInHub().running() as hub, closing(Megalfs(tmp_path / "ann")) as machine:
        hub.add("acme/gated", {"config.json": b"secret"}, is_gated=True)
        machine.environ |= {"MEGALFS_HUB_UPSTREAM": hub.url, "HF_TOKEN": ""}
        machine.serve("node", "start", "--addr", "127.0.0.1:0")
        assert machine.run("keep", "hf://acme/gated").code == 7
        hub.refuses, hub.limit_headers = 10**6, {"Retry-After": "600"}
        assert machine.run("keep", "hf://acme/limited").code == 11


def test_an_edit_of_a_cached_configuration_does_not_reach_the_kept_model(tmp_path: Path) -> None:
    files = {"config.json": b"{}", "model.safetensors": b"weights"}
    with StandInHub().running() as hub, closing(Megalfs(tmp_path / "ann")) as machine:
        snapshot = fill_cache(tmp_path / "hub", "acme/minilm", hub.add("acme/minilm", files))
        machine.environ |= {"MEGALFS_HUB_UPSTREAM": hub.url, "HF_HUB_CACHE": str(tmp_path / "hub")}
        machine.ok("pull", "hf://acme/minilm")  # the index now lists the small file too
        machine.serve("node", "start", "--addr", "127.0.0.1:0")
        place = Path(machine.ok("keep", "hf://acme/minilm").out.strip())
        (snapshot / "config.json").write_bytes(b"edited")
        assert {path.name: path.read_bytes() for path in place.glob("[!.]*")} == files


def test_a_kept_file_is_restored_after_an_edit_of_its_hard_link(tmp_path: Path) -> None:
    with StandInHub().running() as hub, closing(Megalfs(tmp_path / "ann")) as machine:
        hub.add("acme/minilm", {"model.safetensors": b"weights"})
        machine.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
        node = machine.serve("node", "start", "--addr", "127.0.0.1:0")
        kept = Path(machine.ok("keep", "hf://acme/minilm").out.strip()) / "model.safetensors"
        node.stop()
        (cached := tmp_path / "cached").hardlink_to(kept)
        cached.chmod(0o644)
        cached.write_bytes(b"edited")
        machine.serve("node", "start", "--addr", "127.0.0.1:0")  # it checks the kept files at once
        wait_until(lambda: _content(kept) == b"weights", "the kept file is restored")
        assert cached.read_bytes() == b"edited"


def _content(path: Path) -> bytes | None:
    with suppress(FileNotFoundError):
        return path.read_bytes()
    return None


def test_a_found_model_is_kept_again_after_a_drop(tmp_path: Path) -> None:
    """A removed version takes its tree and its small files with it. Another model may need the same small file."""
    models, cache = tmp_path / "models", tmp_path / "hub"
    with StandInHub().running() as hub, closing(Megalfs(tmp_path / "ann")) as machine:
        for name in ("a", "b"):
            files = {"config.json": b"{}", "model.safetensors": name.encode() * 600_000}
            fill_cache(cache, f"acme/{name}", hub.add(f"acme/{name}", files))
        found = state_of(cache)
        settings = {"HUB_UPSTREAM": hub.url, "KEEP_DIR": models, "KEEP_GRACE": "0s", "KEEP_QUOTA": "1MB"}
        machine.environ |= {f"MEGALFS_{name}": str(value) for name, value in settings.items()}
        machine.environ["HF_HUB_CACHE"] = str(cache)
        node = machine.serve("node", "start", "--addr", "127.0.0.1:0")
        place = Path(machine.ok("keep", "hf://acme/a").out.strip()).resolve()
        assert len(machine.ok("ls").out.splitlines()) == 3, (
            "two found models, one kept, and none of their files"
        )
        assert "keep_quota" in machine.run("keep", "hf://acme/b").err
        assert "missing" not in machine.ok("ls").out
        node.stop()
        machine.serve("node", "start", "--addr", "127.0.0.1:0")
        assert "keep_quota" in machine.run("keep", "hf://acme/b").err
        for dropped, kept in ("ab", "ba"):
            machine.ok("drop", f"hf://acme/{dropped}")
            wait_until(lambda gone=place: not gone.exists(), "the version is removed")
            place = Path(machine.ok("keep", f"hf://acme/{kept}").out.strip()).resolve()
            assert (place / "config.json").read_bytes() == b"{}"
        assert state_of(cache) == found
        shutil.rmtree(cache / "models--acme--a")
        assert "models--acme--a" not in machine.ok("ls").out


def test_a_removed_tree_is_stored_again_for_the_next_keep(tmp_path: Path) -> None:
    """After a drop, the next `keep` may fetch the version that the node has resolved before."""
    name = "hf/acme/minilm"

    async def run(url: str) -> None:
        async with hub_node(tmp_path, url) as node:
            names = Keeper(node, HfAccess.of({"HF_HOME": str(tmp_path)}, url, proxies={}))._following.of(name)
            tree = (await names.newest(name, asks_buckets=False)).record.oid
            version = Version(name=name, directory=str(tmp_path), oid=str(tree), kind="tree", key="", seq=1)
            for _ in range(2):
                await names.prepare(version, lambda _: asyncio.sleep(0))
                assert node.store.holds(tree)
                node.store.records.forget(tree)

    with StandInHub().running() as hub:
        hub.add("acme/minilm", {"config.json": b"{}"})
        asyncio.run(run(hub.url))


def test_a_found_model_is_kept_without_room_for_a_copy(tmp_path: Path) -> None:
    """Links need no room. A copy of a model from another disk does."""
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", disk], capture_output=True
    ).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        with StandInHub().running() as hub, closing(Megalfs(tmp_path / "ann")) as machine:
            for name, cache in (("a", disk), ("b", disk), ("c", tmp_path)):
                files = {"README.md": name.encode(), "model.safetensors": name.encode() * 3_000_000}
                fill_cache(cache / "hub", f"acme/{name}", hub.add(f"acme/{name}", files))
            settings = {"HUB_UPSTREAM": hub.url, "KEEP_DIR": disk / "models", "HUB_CACHES": tmp_path / "hub"}
            machine.environ |= {f"MEGALFS_{name}": str(value) for name, value in settings.items()}
            machine.environ["HF_HUB_CACHE"] = str(disk / "hub")
            machine.serve("node", "start", "--addr", "127.0.0.1:0")
            machine.ok("keep", "hf://acme/a")
            (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - 300_000))  # 96 % is used
            machine.ok("keep", "hf://acme/b")
            assert "no space: 3.0 MB needed" in machine.run("keep", "hf://acme/c").err
            assert hub.bytes_sent == 0
    finally:
        subprocess.run(["umount", disk], check=True)


def test_a_load_gets_the_present_commit_of_a_branch(megalfs: Megalfs) -> None:
    with StandInHub().running() as hub:
        hub.add("acme/tuned", {"config.json": b"1"})
        megalfs.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
        node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
        url = f"http://{node.address}/acme/tuned/resolve/main/config.json"
        assert urlopen(url).read() == b"1"
        hub.add("acme/tuned", {"config.json": b"2"})
        wait_until(lambda: urlopen(url).read() == b"2", "the new commit", timeout_s=5 * TOGETHER_S)
        (kept,) = megalfs.ok("keep", "hf://acme/tuned").out.splitlines()
        hub.add("acme/tuned", {"config.json": b"3"})
        megalfs.ok("keep", "hf://acme/tuned")
        assert Path(kept, "config.json").read_bytes() == b"3"


def test_a_load_continues_while_its_requests_differ_and_follow_closely() -> None:
    load = Load()
    for number in range(10):
        asking = Asking(f"HEAD {number}", 0.5 * number)
        assert load.includes(asking, 0.0)
        load.add(asking)
    assert load.includes(Asking("HEAD 0", 0.9), 0.0)
    assert not load.includes(Asking("HEAD 0", 5.0), 0.0)
    assert not load.includes(Asking("HEAD 10", 6.0), 0.0)
