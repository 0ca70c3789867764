"""Reports of lanes to the loop: complete, in the order of each lane, and many in one call."""

import asyncio
import os
import socket
import threading
from types import SimpleNamespace
from typing import cast
from unittest.mock import MagicMock, Mock

from adversaries import manifest_of
from msgspec import Struct

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.net.peer.lanes import Lane
from megalfs.engine.net.peer.session import Session
from megalfs.engine.protocol.codec import encode
from megalfs.engine.protocol.messages import Data
from megalfs.engine.swarm.lanes import Lanes
from megalfs.engine.swarm.reports import Part, Reports

MANIFESTS = [ManifestId(bytes([number]) * 32) for number in range(2)]
LANES = 8
RUNS = 300


def session(number: int) -> Session:
    """A placeholder that is never read here. Its number identifies the reporting lane."""
    return cast(Session, number)


class Heard(Struct):
    """The reports that the loop received: (manifest, parts) of each call, and after how many parts each lane ended."""

    calls: list[tuple[ManifestId, list[Part]]]
    ended: dict[int, int]

    def parts(self) -> list[Part]:
        """All of them, in the order of the calls."""
        return [part for _, parts in self.calls for part in parts]


async def report_from_threads() -> Heard:
    heard = Heard([], {})
    reports = Reports(lambda manifest_id, parts: heard.calls.append((manifest_id, parts)))
    all_ended = asyncio.Event()

    def ended(number: int) -> None:
        heard.ended[number] = sum(1 for sender, _, _ in heard.parts() if sender == session(number))
        if len(heard.ended) == LANES:
            all_ended.set()

    def lane(number: int) -> None:
        for first in range(RUNS):
            reports.verified(MANIFESTS[number % 2], session(number), first, 1)
        reports.put(lambda: ended(number))

    lanes = [threading.Thread(target=lane, args=(number,)) for number in range(LANES)]
    for each in lanes:
        each.start()
    await asyncio.wait_for(all_ended.wait(), 60)
    for each in lanes:
        each.join()
    return heard


def test_each_report_is_delivered_once_in_the_order_of_its_lane() -> None:
    heard = asyncio.run(report_from_threads())
    for number in range(LANES):
        told = [first for sender, first, _ in heard.parts() if sender == session(number)]
        assert told == list(range(RUNS))
    for manifest_id, parts in heard.calls:
        assert {MANIFESTS[cast(int, sender) % 2] for sender, _, _ in parts} == {manifest_id}


def test_the_end_of_a_lane_is_reported_after_its_pieces() -> None:
    assert asyncio.run(report_from_threads()).ended == dict.fromkeys(range(LANES), RUNS)


def test_reports_between_two_turns_of_the_loop_are_batched() -> None:
    async def main() -> list[tuple[ManifestId, list[Part]]]:
        calls: list[tuple[ManifestId, list[Part]]] = []
        told = asyncio.Event()

        def tell(manifest_id: ManifestId, parts: list[Part]) -> None:
            calls.append((manifest_id, parts))
            told.set()

        reports = Reports(tell)
        for first in range(100):
            reports.verified(MANIFESTS[0], session(first % 5), first, 1)
        await asyncio.wait_for(told.wait(), 60)
        return calls

    [(manifest_id, parts)] = asyncio.run(main())
    assert manifest_id == MANIFESTS[0]
    assert [first for _, first, _ in parts] == list(range(100))


def test_the_waiting_reports_of_one_run_are_merged() -> None:
    async def main() -> list[Part]:
        heard = []
        reports = Reports(lambda _, parts: heard.extend(parts))
        for sender, first in [(0, 0), (0, 20), (1, 2), (0, 2), (0, 22)]:
            reports.verified("swarm", session(sender), first, 2, may_wait=True)
        reports.catch_up()
        reports.verified("swarm", session(0), 4, 2, may_wait=True)
        reports.verified("swarm", session(0), 6, 2)
        reports.verified("swarm", session(0), 8, 2)  # the next run
        told = asyncio.Event()
        reports.put(told.set)
        await asyncio.wait_for(told.wait(), 60)
        return heard

    assert asyncio.run(main()) == [(0, 0, 4), (0, 20, 4), (1, 2, 2), (0, 4, 4), (0, 8, 2)]


def test_a_run_is_not_reported_to_a_later_pull_of_its_blob(tmp_path) -> None:
    """The stopped pull's sink drops the bytes, so the later pull must not count them."""
    content = os.urandom(1000)
    (tmp_path / "blob").write_bytes(content)
    manifest, stopped, later = manifest_of(tmp_path / "blob"), Mock(), Mock()
    hub = Mock(_start=lambda _, lane: lane.run())
    hub._find_swarm.return_value = stopped

    def restart(*_: object) -> None:
        hub._find_swarm.return_value = later

    stopped.sink.return_value = SimpleNamespace(manifest=manifest, is_closed=lambda: False, write=restart)

    async def main() -> None:
        hub._reports = Reports(lambda swarm, parts: Lanes._verified(hub, swarm, parts))
        ours, theirs = socket.socketpair()
        with theirs:
            theirs.sendall(encode(Data(manifest.id, 0, 1, len(content))) + content)
        Lanes._start_receiving(hub, MagicMock(), Mock(wire=Lane(ours)))
        await asyncio.sleep(0)

    asyncio.run(main())
    assert [call[0] for call in stopped.method_calls][-2:] == ["arriving", "verified_many"]
    assert later.method_calls == []


def test_a_report_that_fails_does_not_drop_the_others() -> None:
    async def main() -> list[object]:
        heard: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, it: heard.append(type(it["exception"])))
        reports = Reports(lambda *_: None)
        reports.put(heard.pop, may_wait=True)
        reports.put(lambda: heard.append("next"), may_wait=True)
        reports.catch_up()
        return heard

    assert asyncio.run(main()) == [IndexError, "next"]


def test_a_deferred_report_does_not_wake_the_loop_and_stays_in_order() -> None:
    async def main() -> list[str]:
        heard: list[str] = []
        reports = Reports(lambda _, parts: heard.append(f"pieces {[first for _, first, _ in parts]}"))
        reports.put(lambda: heard.append("early"), may_wait=True)
        await asyncio.sleep(0.05)
        assert heard == []
        reports.verified(MANIFESTS[0], session(0), 1, 1)
        reports.put(lambda: heard.append("with it"), may_wait=True)
        await asyncio.sleep(0.05)
        reports.put(lambda: heard.append("late"), may_wait=True)
        reports.catch_up()
        return heard

    assert asyncio.run(main()) == ["early", "pieces [1]", "with it", "late"]
