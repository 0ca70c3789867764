"""`megalfs doctor --speed HOST`: measures a transfer from another member, and names what limits it."""

import asyncio
import os
import secrets
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.running import run_until_signal
from megalfs.cli.ui import count_text, size_text
from megalfs.engine.api import unless_stopped
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.net import reach
from megalfs.engine.net.limiter import TierLimits
from megalfs.engine.node.node import cluster_of, peers_options
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.width import LANES_MAX
from megalfs.engine.swarm import speed
from megalfs.engine.swarm.peers import Peers
from megalfs.errors import NotAuthorisedError
from megalfs.lfs.doctor import Finding
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.config import Settings

DISK_S, DISK_BYTES_MAX, DISK_BLOCK_BYTES = 2.0, 4 << 30, 64 << 20
NEAR_SHARE = 0.85  # of a limit, from which it counts as reached
LOCK_RATE = 3.5e9  # the interpreter's lock allows 3.7 to 6.3 GB/s, by its measured time for each GiB


def examine_speed(context: Context, host: HostPort, directory: Path) -> Iterator[Finding]:
    """Measures the network, then the disk of a directory."""
    settings = context.settings()
    reach.name([host])
    result = run_until_signal(context.ui, lambda stop: unless_stopped(stop, _measure(host, settings))).value
    yield Finding("speed", "ok", f"{_rate_text(result.rate)} from {host}")
    for address, count, is_encrypted in result.paths:
        kind = "encrypted" if is_encrypted else "unencrypted"
        yield Finding("path", "ok", f"{address}: {count_text(count, 'lane')}, {kind}")
    for name, end in ("this machine", result.here), (host.host, result.there):
        yield Finding(
            "processor", "ok", f"{name}: {end.busy_share:.0%} of {count_text(end.cores, 'core')} busy"
        )
    disk_rate = _disk_rate(directory)
    yield Finding("disk", "ok", f"{_rate_text(disk_rate)} written and synced in {directory}")
    yield Finding("limit", "note", *limit_of(result, disk_rate, there=host.host, is_durable=settings.durable))


async def _measure(host: HostPort, settings: Settings) -> speed.Result:
    """Uses a new key, since a node of this root would count as ours by its key alone."""
    key, receiver = SigningKey(secrets.token_bytes(32)), await asyncio.to_thread(speed.Receiver)
    if (cluster := cluster_of(key.public, settings)).is_alone:
        hint = (
            "run it on a member, as a user who may read cluster_secret; megalfs cluster init makes a cluster"
        )
        raise NotAuthorisedError("the speed is measured between two members of a cluster", hint=hint)
    peers = Peers(
        key,
        peers_options(settings, Labels(settings.host, settings.rack, settings.zone), is_tracker=False),
        limits=TierLimits(settings),
        find_swarm=lambda manifest_id: receiver if manifest_id == receiver.manifest.id else None,
        open_swarm=lambda *_: None,
        exchange=lambda *_: None,
        may_go_plain=lambda *_: True,
        cluster=cluster,
        is_allowed=lambda _: True,
    )
    peers.listen_at(settings.listen.host if settings.listen else "", 0)
    try:
        return await receiver.measure(
            peers, await peers.connect(host.host, host.port), settings, speed.SECONDS
        )
    finally:
        await peers.close()


def _disk_rate(directory: Path) -> float:
    """Writes a file without a name for two seconds, in at most a tenth of the free space."""
    block, size, free = os.urandom(DISK_BLOCK_BYTES), 0, os.statvfs(directory)
    size_max = min(DISK_BYTES_MAX, free.f_bavail * free.f_frsize // 10)
    with map_os_errors(f"cannot write in {str(directory)!r}"), tempfile.TemporaryFile(dir=directory) as file:
        began = time.monotonic()
        while not size or (size < size_max and time.monotonic() < began + DISK_S):
            size += file.write(block[: max(1 << 20, size_max - size)])
            os.fdatasync(file.fileno())
        return size / (time.monotonic() - began)


def limit_of(result: speed.Result, disk_rate: float, *, there: str, is_durable: bool) -> tuple[str, str]:
    """What limits a pull from that member, and what would help."""
    ends = [("this machine", result.here, "limit_down"), (there, result.there, "limit_up")]
    if disk_rate < NEAR_SHARE * result.rate:
        sooner = "; durable = false skips the wait for it while files fit into memory" if is_durable else ""
        return "disk", f"put the root or keep_dir on a faster one{sooner}"
    for name, end, setting in ends:
        if 0 < NEAR_SHARE * end.limit <= result.rate:
            return f"link, by the setting {setting}", f"raise or unset {setting} on {name}"
    encrypted = [address for address, _, is_encrypted in result.paths if is_encrypted]
    name, end, _ = max(ends, key=lambda each: each[1].busy_share)
    if end.busy_share >= NEAR_SHARE:
        plain = (
            f", or list the network of {encrypted[0]} in plain_networks if you trust it" if encrypted else ""
        )
        return f"processor of {name}", f"give megalfs more cores there{plain}"
    if result.rate >= LOCK_RATE and (locked := [name for name, end, _ in ends if end.has_lock]):
        fix = f"install megalfs with free-threaded Python on {' and '.join(locked)}"
        return "link, or the processor by Python's lock", fix
    if confined := [f"{end.confined_by} on {name}" for name, end, _ in ends if end.confined_by]:
        return "link", f"unset {' and '.join(confined)}, so that lanes may use the other cards"
    has_all_lanes = sum(count for _, count, _ in result.paths) >= LANES_MAX
    return (
        "link",
        f"no setting helps; {'further members as sources do' if has_all_lanes else 'a further card does'}",
    )


def _rate_text(rate: float) -> str:
    return f"{size_text(rate)}/s ({8 * rate / 1e9:.2f} Gbit/s)"
