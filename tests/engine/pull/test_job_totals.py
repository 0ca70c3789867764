"""The progress of a pull costs nothing for files that wait or have ended."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock, patch

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.tally import Snapshot, Tally
from megalfs.engine.pull.job import Job, Jobs
from megalfs.engine.pull.targets import Wanted
from megalfs.errors import NotFoundError


def test_a_snapshot_visits_only_running_jobs() -> None:
    each = [
        Job(Wanted(oid=Oid(bytes(32)), name=f"{n}", size=10), Path(), is_pointer=False) for n in range(1000)
    ]
    jobs = Jobs()
    each[0].done(10, Tally(bytes_reused=10))
    jobs.extend(each)
    for job in each[1:500]:
        job.done(10, Tally(by_peer={"peer": 10}))
    each[700].pull = Mock(snapshot=lambda: Snapshot(phase="fetching", bytes_total=10, bytes_verified=3))
    jobs.watch(each[700])
    now = jobs.snapshot()
    assert (now.name, now.phase, now.bytes_total, now.bytes_verified) == ("700", "fetching", 10_000, 5003)
    assert (now.bytes_fetched, now.bytes_reused) == (4990, 10)
    with patch.object(Job, "snapshot", autospec=True, side_effect=Job.snapshot) as visits:
        assert jobs.snapshot() == now
    assert visits.call_count == 1

    each[500].error = NotFoundError("gone")
    for job in each[501:]:
        job.done(10, Tally())
    now = jobs.snapshot()
    assert (now.phase, now.bytes_total, now.bytes_verified) == ("done", 10_000, 9990)
