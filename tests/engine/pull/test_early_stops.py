"""A stop also works if it comes before there is a connection to cut."""

import asyncio
from contextlib import closing

import pytest
from adversaries import oid_of
from nodes import publish, running, url

from megalfs.engine.net import reach
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.pull.blob.ranges import Ranges
from megalfs.errors import TemporaryError


@pytest.mark.parametrize("is_cut", [False, True])
def test_ranges_that_were_cut_send_no_request(tmp_path, is_cut):
    async def run():
        async with running(tmp_path / "root") as node:
            publish(node, tmp_path / "model", b"weights")
            reach.name([origin := f"{url(node)}/v1/file/{oid_of(b'weights')}"])
            with closing(Ranges(node, oid_of(b"weights"), 7, {origin: {}})) as ranges:
                if not is_cut:
                    assert await in_daemon_thread(ranges.read, 1, 5) == b"eight"
                    return
                ranges.cut()
                with pytest.raises(TemporaryError, match="the pull has ended"):
                    await in_daemon_thread(ranges.read, 1, 5)

    asyncio.run(run())
