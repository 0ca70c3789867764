"""Marks the snapshots that a node is sending, so that `publish --live` leaves them. Closes the removed ones."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.store.snapshots import live_directory, mark_sent

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.formats.ids import ManifestId
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.swarms import Swarms

LOOK_S = 0.5


async def watch_snapshots(store: Store, swarms: Swarms, now: Callable[[], float]) -> None:
    """Runs until it is cancelled."""
    live = await asyncio.to_thread(live_directory, store.root)
    below = f"{live}/"  # `is_relative_to` would take 2 ms for 64 swarms
    sent: dict[ManifestId, int] = {}
    while True:
        await asyncio.sleep(LOOK_S)
        before, sent, sending = sent, {}, list[Path]()
        for driver in swarms.drivers():
            manifest = driver.manifest
            if (source := swarms.source(manifest.id)) is None or not str(source.path).startswith(below):
                continue
            sent[manifest.id] = driver.totals.bytes_sent
            is_uploading = any(peer.uploading for peer in driver.swarm.peers(now()))
            if is_uploading or sent[manifest.id] != before.get(manifest.id):
                sending.append(source.path)
            else:
                driver.bases.let_go_deleted(live)
                swarms.close_lost(manifest.oid)  # a deleted file keeps its space while it is open
        for file in sending:
            await asyncio.to_thread(mark_sent, live, file)
