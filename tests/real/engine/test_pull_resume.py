"""Verified bytes are not fetched again: after kill -9, in two pulls at once, from an older version."""

import asyncio
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import pytest
from adversaries import (
    MIB,
    Stage,
    error_of,
    flip,
    litter,
    make_model,
    manifest_of,
    plain_origin,
    pull,
    pulled,
)
from processes import Megalfs, Running, free_port, wait_until
from proxy import proxy
from warm import PATIENT

from megalfs.config import load
from megalfs.engine.api import run_pull
from megalfs.engine.disk.partial_state import read_state
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.pull.core import plan
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import PullSummary
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

SEED = 20_261_121


@dataclass(frozen=True)
class Scene:
    """A model on a fast seeder and on a rate-limited seeder."""

    stage: Stage
    model: Path
    content: bytes
    oid: str
    quick: tuple[str, str]
    slow: tuple[str, str]


def serve_scene(directory: Path, size: int, limit: str) -> Iterator[Scene]:
    """Starts both seeders, and ends every process of the scene afterwards."""
    stage = Stage(directory)
    model = make_model(directory, size=size)
    quick = stage.node("quick").seed(model)
    slow = stage.node("slow").serve("seed", model, "--limit-up", limit)
    oid = str(quick.records[0]["oid"])
    peers = [("--peer", each.address) for each in (quick, slow)]
    yield Scene(stage, model, model.read_bytes(), oid, peers[0], peers[1])
    stage.close()


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    """The model is large enough that the bytes in transit at a kill are a small share of it."""
    yield from serve_scene(tmp_path_factory.mktemp("resume"), 24 * MIB, "8M")


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    """A smaller model serves the tests that do not count the bytes lost in a kill."""
    yield from serve_scene(tmp_path_factory.mktemp("small"), 6 * MIB, "2M")


def start(node: Megalfs, *argv: object) -> Running:
    """A pull that will be interrupted."""
    return node.start("pull", *argv, "-o", "got.bin", "--no-discover", "--json")


def verified(pulling: Running) -> int:
    """The verified bytes in the last complete progress object."""
    return max((int(str(r.get("bytes_verified", 0))) for r in pulling.records), default=0)


def interrupted(scene: Scene, node: Megalfs, *, at: int, held: int = 0) -> int:
    """Pulls from the slow seeder, kills the pull at this many verified bytes, and returns its last count.

    The path stalls a sixth of the file later, so a late kill still finds the pull running.

    Args:
        held: the bytes that an earlier pull left.
    """
    with proxy(scene.slow[1], stall_after=at - held + len(scene.content) // 6) as path:
        pulling = start(node, scene.oid, "--peer", path.address)
        wait_until(lambda: verified(pulling) >= at, f"{at} bytes verified")
        pulling.kill()
    assert not (node.directory / "got.bin").exists()
    return verified(pulling)


def is_right(scene: Scene, node: Megalfs) -> bool:
    """Whether the file is there, right, and nothing lies beside it."""
    return (node.directory / "got.bin").read_bytes() == scene.content and litter(node.directory) == []


def check_resume(scene: Scene, name: str, kill: Callable[[Megalfs], int], *argv: object) -> None:
    """Checks that a pull with `argv` fetches at most 5 % of the bytes again that `kill` has counted.

    A busy machine can delay the last save before a kill. So the share gets three tries, but each file must be right.
    """
    shares = []
    for number in range(3):
        node = scene.stage.node(f"{name} {number}")
        before = kill(node)
        again = pulled(node, *argv)["bytes_fetched"] - (len(scene.content) - before)
        assert is_right(scene, node)
        shares.append(again / before)
        if shares[-1] <= 0.05:
            return
    pytest.fail(f"these shares came again: {shares}")


@pytest.mark.parametrize("seed", range(3))
def test_kill_at_a_random_moment(scene: Scene, seed: int) -> None:
    at = Random(SEED + seed).randrange(6 * MIB, 18 * MIB)
    check_resume(scene, f"killed {seed}", partial(interrupted, scene, at=at), scene.oid, *scene.quick)


def test_a_kill_with_a_part_of_most_chunks(scene: Scene) -> None:
    """A seeder with several leechers scatters parts among them. Parts of incomplete chunks are kept too."""
    seeder = scene.stage.node("of three").serve("seed", scene.model, "--limit-up", "6M")
    nodes = [scene.stage.node(f"leecher {number}") for number in range(3)]
    pulls = [start(node, scene.oid, "--peer", seeder.address) for node in nodes]
    wait_until(lambda: verified(pulls[0]) >= 5 * MIB, "some bytes are verified")
    for pulling in pulls:
        pulling.kill()
    node, before = nodes[0], verified(pulls[0])
    state = read_state(partial_of(node)[1])
    assert state is not None
    manifest = manifest_of(scene.model)
    whole = sum(manifest.run_extent(*run)[1] for run in state.bits().runs())
    assert whole < 0.9 * before, "this is about chunks that are not whole"
    summary = pulled(node, scene.oid, *scene.quick)
    again = summary["bytes_fetched"] - (len(scene.content) - before)
    assert again <= 0.1 * before, f"{again} of {before} bytes came again"
    assert summary["bytes_reused"] >= 0.9 * before
    assert summary["bytes_reused"] + summary["bytes_fetched"] <= 1.01 * len(scene.content)
    assert is_right(scene, node)


def test_kill_again_and_again(scene: Scene) -> None:
    def kill(node: Megalfs) -> int:
        rng, at = Random(SEED), 0
        for _ in range(3):
            at = interrupted(scene, node, at=at + rng.randrange(2 * MIB, 5 * MIB), held=at)
        return at

    check_resume(scene, "killed often", kill, scene.oid, *scene.quick)


def partial_of(node: Megalfs) -> tuple[Path, Path]:
    """The one partial and its sidecar."""
    (part,) = node.directory.glob(".got.bin.*.megalfs-part")
    (state,) = node.directory.glob(".got.bin.*.megalfs-state")
    return part, state


@pytest.mark.parametrize(("loss", "code"), [("killed", 5), ("removed", 3)])
def test_the_last_source_is_lost(scene: Scene, loss: str, code: int) -> None:
    """No source is left. The received bytes stay, the error says so, and the same command resumes."""
    node, seeder = scene.stage.node("left alone", **PATIENT), scene.stage.node("mortal")
    model = seeder.directory / "model.safetensors"
    model.write_bytes(scene.content)
    running = seeder.serve("seed", model, "--limit-up", "8M")
    with proxy(running.address, stall_after=14 * MIB) as path:  # the pull cannot end before the loss
        pulling = start(node, scene.oid, "--peer", path.address, "--wait-peers", "1")
        wait_until(lambda: verified(pulling) >= 8 * MIB, "some bytes")
        if loss == "killed":
            running.kill()
            path.close()
        else:
            model.unlink()
            path.stall_after = None
        error = error_of(pulling.wait(), code)
    assert error["bytes_kept"] >= 0.9 * verified(pulling)
    assert "are kept, the same command resumes" in pulling.err
    summary = pulled(node, scene.oid, *scene.quick)
    assert summary["bytes_fetched"] <= len(scene.content) - 0.9 * error["bytes_kept"]
    assert is_right(scene, node)


def test_a_lost_source_is_waited_for_longer_than_a_first_one(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The only seeder restarts. That takes longer than a pull waits for a peer that it has never reached."""
    step = plan.next_step  # the first answer may take longer than `wait_peers_s` on a busy machine
    monkeypatch.setattr(plan, "next_step", lambda view: plan.Wait() if view.is_asking else step(view))
    seeder = scene.stage.node("restarts")
    address = f"127.0.0.1:{free_port()}"
    first = seeder.serve("seed", scene.model, "--limit-up", "8M", listen=address)
    node = scene.stage.node("patient")
    request = PullOptions(
        dest=node.directory / "got.bin",
        sources=Sources(peers=(HostPort.parse(first.address),)),
        wait_peers_s=0.5,
        wait_lost_s=60,
    )
    seen: list[Snapshot] = []

    async def pull() -> PullSummary:
        with Store(Root.open(node.root, create=True)) as store:
            work = run_pull(
                [scene.oid],
                request,
                store=store,
                settings=load(flags={"share": False}, environ={}, files=[]),
                cwd=node.directory,
                on_progress=seen.append,
                stop=asyncio.Event(),
            )
            pulling = asyncio.create_task(work)
            await asyncio.to_thread(
                wait_until, lambda: bool(seen) and seen[-1].bytes_verified > 8 * MIB, "some bytes"
            )
            await asyncio.to_thread(first.kill)
            before = time.monotonic()
            await asyncio.to_thread(wait_until, lambda: time.monotonic() - before > 3, "it is missed")
            seeder.serve("seed", scene.model, listen=first.address)
            return await pulling

    summary = asyncio.run(pull())
    assert summary.tally.bytes_fetched == len(scene.content)
    assert is_right(scene, node)


def test_git_ignores_partials(scene: Scene) -> None:
    node = scene.stage.node("work tree")
    for command in (["init", "-q", "."], ["worktree", "add", "-q", "--orphan", "-b", "two", "linked"]):
        if subprocess.run(["git", *command], cwd=node.directory, check=False, capture_output=True).returncode:
            continue  # this git has no --orphan
        tree = node.directory / "linked" if command[0] == "worktree" else node.directory
        with proxy(scene.slow[1], stall_after=8 * MIB) as path:  # the pull cannot end before the kill
            argv = [scene.oid, "--peer", path.address, "-o", tree / "got.bin", "--no-discover", "--json"]
            pulling = node.start("pull", *argv)
            wait_until(lambda pulling=pulling: verified(pulling) >= MIB, "some bytes")
            pulling.kill()
        assert litter(tree)
        listed = subprocess.run(
            ["git", "status", "--porcelain", "-uall"], cwd=tree, check=True, capture_output=True, text=True
        )
        assert "megalfs-" not in listed.stdout


def test_a_garbage_sidecar_does_not_damage_the_file(small: Scene) -> None:
    """The partial may be left to `gc` instead of resumed, since its owner is unknown for 30 s."""
    node = small.stage.node("garbage")
    interrupted(small, node, at=2 * MIB)
    _, state = partial_of(node)
    state.write_bytes(Random(SEED).randbytes(state.stat().st_size))
    pulled(node, small.oid, *small.quick)
    assert (node.directory / "got.bin").read_bytes() == small.content


def test_bytes_of_the_partial_that_changed(scene: Scene) -> None:
    node = scene.stage.node("flipped")
    before = interrupted(scene, node, at=8 * MIB)
    part, _ = partial_of(node)
    content = part.read_bytes()
    flip(part, *(offset for offset in range(0, len(content), MIB) if content[offset]))
    summary = pulled(node, scene.oid, *scene.quick)
    assert is_right(scene, node)
    assert summary["bytes_fetched"] > len(scene.content) - before


def test_two_pulls_of_one_target_from_one_root(small: Scene) -> None:
    node = small.stage.node("twice")
    pulls = [start(node, small.oid, *small.slow) for _ in range(2)]
    done = [pulling.wait() for pulling in pulls]
    assert [each.code for each in done] == [0, 0], [each.err for each in done]
    assert is_right(small, node)


def test_two_pulls_of_one_target_from_two_roots(small: Scene) -> None:
    one, two = small.stage.node("one"), small.stage.node("two")
    target = one.directory / "got.bin"
    argv = [small.oid, *small.slow, "--no-discover", "--json", "-o", target]
    pulls = [node.start("pull", *argv) for node in (one, two)]
    done = [pulling.wait() for pulling in pulls]
    assert [each.code for each in done] == [0, 0], [each.err for each in done]
    assert is_right(small, one)


def test_a_kill_under_a_manifest_and_only_an_origin_left(scene: Scene) -> None:
    """The manifest was stored, so the origin is asked only for the missing chunks."""
    node = scene.stage.node("origin left")
    before = interrupted(scene, node, at=8 * MIB)
    with plain_origin({"/model": scene.content}) as origin:
        summary = pulled(node, scene.oid, "--origin", origin.url("/model"))
    assert summary["rejected"] == {}
    assert summary["bytes_origin"] <= len(scene.content) - 0.9 * before
    assert is_right(scene, node)


@pytest.mark.parametrize("oddity", ["no range", "wrong range"])
def test_only_a_server_without_ranges_is_left(scene: Scene, oddity: str) -> None:
    """The server sends the whole file again. Verified bytes are neither rewritten nor lost."""
    node = scene.stage.node("whole only")
    interrupted(scene, node, at=8 * MIB)
    with plain_origin({"/model": scene.content}) as origin:
        origin.oddity = oddity
        summary = pulled(node, scene.oid, "--origin", origin.url("/model"))
    assert summary["bytes_fetched"] <= len(scene.content) - 7 * MIB
    assert is_right(scene, node)


def test_a_kill_of_a_plain_stream(scene: Scene) -> None:
    def kill(node: Megalfs) -> int:
        with proxy(origin.address, stall_after=16 * MIB) as path:
            pulling = start(node, scene.oid, "--origin", f"http://{path.address}/model", "--limit-down", "8M")
            wait_until(lambda: verified(pulling) > 6 * MIB, "some bytes")
            pulling.kill()
        return verified(pulling)

    with plain_origin({"/model": scene.content}) as origin:
        check_resume(scene, "stream", kill, scene.oid, "--origin", origin.url("/model"))


# Older versions.


@pytest.fixture(scope="module")
def newer(small: Scene) -> tuple[bytes, str, tuple[str, str]]:
    """The model with one tensor changed, on a seeder of its own."""
    content = bytearray(small.content)
    start, size = 9 * MIB // 4, MIB // 4
    content[start : start + size] = Random(SEED).randbytes(size)
    node = small.stage.node("newer")
    path = node.directory / "model.safetensors"
    path.write_bytes(content)
    running = node.seed(path)
    return bytes(content), str(running.records[0]["oid"]), ("--peer", running.address)


def test_an_older_version_that_was_published(small: Scene, newer: tuple[bytes, str, tuple[str, str]]) -> None:
    content, oid, peer = newer
    node = small.stage.node("older published")
    target = node.directory / "got.bin"
    target.write_bytes(small.content)
    node.ok("publish", target)
    summary = pulled(node, oid, *peer)
    assert target.read_bytes() == content
    assert summary["bytes_fetched"] < MIB
    assert summary["bytes_reused"] == len(content) - summary["bytes_fetched"]
    assert litter(node.directory) == []


def test_an_unindexed_older_version_is_reused_with_force(
    small: Scene, newer: tuple[bytes, str, tuple[str, str]]
) -> None:
    content, oid, peer = newer
    node = small.stage.node("older unknown")
    target = node.directory / "got.bin"
    target.write_bytes(small.content)
    error_of(pull(node, oid, *peer), 10)
    assert target.read_bytes() == small.content
    summary = pulled(node, oid, *peer, "--force")
    assert target.read_bytes() == content
    assert summary["bytes_fetched"] < MIB


def test_chunks_of_another_file_are_reused(small: Scene, newer: tuple[bytes, str, tuple[str, str]]) -> None:
    content, oid, peer = newer
    node = small.stage.node("other file")
    other = node.directory / "other.bin"
    other.write_bytes(small.content)
    node.ok("publish", other)
    summary = pulled(node, oid, *peer)
    assert (node.directory / "got.bin").read_bytes() == content
    assert summary["bytes_fetched"] < MIB


def test_a_reused_file_that_changed_since(small: Scene, newer: tuple[bytes, str, tuple[str, str]]) -> None:
    """Reused chunks are hashed while they are copied: a flipped byte costs a chunk, not the pull."""
    content, oid, peer = newer
    node = small.stage.node("changed file")
    other = node.directory / "other.bin"
    other.write_bytes(small.content)
    node.ok("publish", other)
    flip(other, 3 * MIB // 4, 5 * MIB)
    pulled(node, oid, *peer)
    assert (node.directory / "got.bin").read_bytes() == content
