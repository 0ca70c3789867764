"""Bytes that differ from a manifest count against a source that never offered it only once the manifest is proven."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from adversaries import MIB, Stage, forge_id, manifest_of, model_bytes, oid_of, plain_origin
from nodes import running

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.blob.placing import Placement
from megalfs.engine.pull.core import plan
from megalfs.engine.pull.request import Located, PullRequest
from megalfs.engine.swarm.core.effects import PeerId
from megalfs.engine.swarm.driver import SwarmDriver
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

CONTENT = model_bytes(MIB)


@pytest.fixture
def true(tmp_path: Path) -> Manifest:
    (tmp_path / "model").write_bytes(CONTENT)
    return manifest_of(tmp_path / "model")


async def pulled(directory: Path, sources: Sources, *known: Manifest) -> Tally:
    """Pulls the model on a node whose settings name these sources."""
    async with running(directory / "leecher", peers=sources.peers, origins=sources.origins) as leecher:
        target, located = directory / "got", Located(manifests=known)
        request = PullRequest(
            oid=oid_of(CONTENT),
            target=target,
            name="got",
            wait_peers_s=0,
            wait_lost_s=0,
            sources=sources,
            located=located,
        )
        pull = Pull(leecher, request)
        assert (await pull.run()).read_bytes() == CONTENT
        return pull.tally()


def starve_all(monkeypatch: pytest.MonkeyPatch, *, fullest: Manifest) -> None:
    """Puts a pull into the state in which no swarm has the missing pieces."""
    monkeypatch.setattr(plan, "next_step", lambda view: plan.Wait() if view.is_asking else plan.StreamBlob())
    monkeypatch.setattr(Placement, "fullest", lambda _: fullest)


def test_a_peer_is_not_blamed_for_a_forged_manifest(
    tmp_path: Path, true: Manifest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    starve_all(monkeypatch, fullest=forge_id(true, CONTENT).manifest)
    with closing(Stage(tmp_path)) as stage:
        peer = HostPort.parse(stage.node("seeder").seed(tmp_path / "model").address)
        assert asyncio.run(pulled(tmp_path, Sources(peers=(peer,)))).rejected == {}
    assert not [each for each in caplog.records if each.levelname == "WARNING" and "match" in each.message]


def test_an_origin_in_the_swarm_is_not_blamed_for_a_forged_manifest(tmp_path: Path, true: Manifest) -> None:
    with plain_origin({"/model": CONTENT}) as origin:
        sources = Sources(origins=(origin.url("/model"),))
        assert asyncio.run(pulled(tmp_path, sources, forge_id(true, CONTENT).manifest)).rejected == {}


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.message for each in caplog.records if each.levelname == "WARNING"]


def test_a_forged_manifest_causes_no_warning_or_count_for_an_origin(
    tmp_path: Path, true: Manifest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The node's counter reads the totals while the swarm runs, so it could not take a count back."""
    counts, corrupt = [], SwarmDriver._corrupt

    def counted(driver: SwarmDriver, peer: PeerId, pieces: list[int]) -> None:
        corrupt(driver, peer, pieces)
        counts.append(sum(driver.totals.rejected.values()))

    monkeypatch.setattr(SwarmDriver, "_corrupt", counted)
    with plain_origin({"/model": CONTENT}) as origin:
        url = origin.url("/model")
        asyncio.run(pulled(tmp_path, Sources(origins=(url,)), forge_id(true, CONTENT).manifest))
    assert set(counts) == {0}
    assert not [each for each in warnings_of(caplog) if url in each]


def test_an_origin_in_the_swarm_is_named_once_the_manifest_is_proven(
    tmp_path: Path, true: Manifest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The good origin joins only after the bad one has sent its pieces."""
    add, corrupt, late = SwarmDriver.add_origin, SwarmDriver._corrupt, []

    def add_bad(driver: SwarmDriver, url: str, **more: Any) -> None:
        add(driver, url, **more)
        late.append(lambda: add(driver, url.replace("/bad", "/good"), **more))

    def add_good(driver: SwarmDriver, peer: PeerId, pieces: list[int]) -> None:
        corrupt(driver, peer, pieces)
        if late:
            late.pop()()

    monkeypatch.setattr(SwarmDriver, "add_origin", add_bad)
    monkeypatch.setattr(SwarmDriver, "_corrupt", add_good)
    with plain_origin({"/bad": CONTENT[::-1], "/good": CONTENT}) as origin:
        url = origin.url("/bad")
        assert set(asyncio.run(pulled(tmp_path, Sources(origins=(url,)), true)).rejected) == {url}
    assert [each for each in warnings_of(caplog) if f"{url} sent wrong bytes" in each]


def test_a_source_is_blamed_once_the_manifest_is_proven(
    tmp_path: Path, true: Manifest, monkeypatch: pytest.MonkeyPatch
) -> None:
    starve_all(monkeypatch, fullest=true)
    with plain_origin({"/bad": CONTENT[::-1], "/good": CONTENT}) as origin:
        sources = Sources(origins=(origin.url("/bad"), origin.url("/good")))
        assert asyncio.run(pulled(tmp_path, sources, true)).rejected == {origin.url("/bad"): 1}
