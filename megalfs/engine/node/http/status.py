"""Reports the node's state: `/v1/status` as JSON, `/metrics` as Prometheus text. It changes nothing.

This module writes the Prometheus text format (version 0.0.4) itself, since a dozen numbers need no library.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct, to_builtins

from megalfs.engine.store.state import FileState
from megalfs.engine.swarm.driver import SwarmDriver
from megalfs.version import __version__

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.health import Kept

REASONS = {
    1: "unexpected", 2: "usage", 3: "not found", 4: "integrity", 5: "temporary", 6: "no space", 7: "not authorised",
    8: "busy", 9: "partial", 10: "refused", 11: "origin refused",
}  # fmt: skip


def state(node: PeerNode, states: Mapping[str, int], *, with_files: bool) -> dict[str, object]:
    """The state of a node.

    Args:
        states: the number of blobs in each state.
        with_files: include the blobs' ids. Only a client with the local token may see them.
    """
    now, hashing = node.now(), node.watch.hashing
    return {
        "version": __version__,
        "key": str(node.key.public),
        "host": node.host,
        "port": node.port,
        "ready": node.is_ready,
        "draining": node.is_draining,
        "uptime_s": round(now - node.started_at, 3),
        "blobs": sum(states.values()),
        "states": states,
        "hashing": None if hashing is None else {"size": hashing.size, "bytes_hashed": hashing.done},
        "sessions": len(node.peers.sessions),
        "asked": to_builtins(node.last_answers.all()),
        "troubles": [
            f"{each.text}; {each.hint}" if each.hint else each.text for each in node.troubles.values()
        ],
        "relays": [str(relay) for relay in node.reached.relays],
        "bytes_in": node.swarms.bytes_received(),
        "bytes_in_wire": node.swarms.bytes_received() - node.swarms.bytes_saved(),
        "bytes_out": node.swarms.bytes_sent(),
        "bytes_out_wire": node.swarms.bytes_sent_wire(),
        "dropped": [{"peer": name, "reason": reason} for name, reason in node.peers.admission.dropped],
        "swarms": [_swarm(driver, now, with_files=with_files) for driver in node.swarms.drivers()],
    }


def with_files(node: PeerNode, state: dict[str, object]) -> bytes:
    """The state as JSON, with every file that this node knows. Blocks for half a second with 50,000 files."""
    odd = node.watch.odd()
    files = [
        {"oid": oid, "size": size, "state": odd.get(oid, FileState.WHOLE).value, "paths": paths}
        for oid, size, paths in node.store.index.paths()
    ]
    models = [] if node.found is None else node.found.names()
    return msgspec.json.encode({**state, "files": files, "models": models})


def _swarm(driver: SwarmDriver, now: float, *, with_files: bool) -> dict[str, object]:
    swarm, manifest = driver.swarm, driver.manifest
    rate_in = swarm.rate_in(now)
    availability = swarm.availability()
    answer: dict[str, object] = {
        "size": manifest.size,
        "pieces": driver.parts.count,
        "pieces_held": swarm.have.count,
        "bytes_missing": swarm.missing_bytes,
        "rate_in": round(rate_in),
        "rate_out": round(swarm.rate_out(now)),
        "eta_s": round(swarm.missing_bytes / rate_in, 1) if rate_in > 0 and swarm.missing_bytes else None,
        "copies_min": availability.copies_min,
        "copies_median": availability.copies_median,
        "rarest_piece": availability.rarest,
        "peers": [
            {
                "peer": driver.names.get(peer.peer, "?"),
                "kind": peer.kind.value,
                "tier": peer.tier.name.lower(),
                "pieces": peer.pieces,
                "rate_in": round(peer.rate_in),
                "rate_out": round(peer.rate_out),
                "bytes_in": peer.bytes_in,
                "bytes_out": peer.bytes_out,
                "outstanding": peer.outstanding,
                "paused": peer.is_paused,
                "rejected": peer.rejected,
            }
            for peer in swarm.peers(now)
        ],
    }
    if with_files:
        answer |= {"oid": str(manifest.oid), "manifest": str(manifest.id)}
    return answer


def metrics(node: PeerNode, states: Mapping[str, int]) -> str:
    """The Prometheus metrics. They have few labels on purpose: no series per peer or per blob."""
    drivers, totals = node.swarms.drivers(), node.swarms.totals
    leeching = [driver for driver in drivers if not driver.swarm.is_complete]
    origin = totals.bytes_origin + sum(driver.totals.bytes_origin for driver in drivers)
    received = node.swarms.bytes_received()
    rejected = totals.pieces_rejected + sum(sum(driver.totals.rejected.values()) for driver in drivers)
    return render(
        [
            Metric("build_info", "gauge", "Version of megalfs.", (({"version": __version__}, 1),)),
            Metric("uptime_seconds", "gauge", "Seconds since start.", (({}, node.now() - node.started_at),)),
            Metric("ready", "gauge", "1 when ready to serve.", (({}, float(node.is_ready)),)),
            Metric("blobs", "gauge", "Blobs by the state of their files; only whole ones are served.",
                   tuple(({"state": state}, count) for state, count in states.items())),
            Metric("sessions", "gauge", "Connected peers.", (({}, len(node.peers.sessions)),)),
            Metric("swarms", "gauge", "Swarms this node takes part in.",
                   (({"role": "leecher"}, len(leeching)), ({"role": "seeder"}, len(drivers) - len(leeching)))),
            Metric("received_bytes_total", "counter", "Bytes received, without rejected pieces.",
                   (({"source": "peer"}, received - origin), ({"source": "origin"}, origin))),
            Metric("sent_bytes_total", "counter", "Bytes sent.",
                   (({"via": "peer"}, node.swarms.bytes_sent()), ({"via": "http"}, totals.bytes_served_http))),
            Metric("bulk_answers_total", "counter", "Answers that carried many small files.",
                   (({}, totals.bulk_answers),)),
            Metric("pieces_rejected_total", "counter", "Pieces received with wrong bytes.", (({}, rejected),)),
            Metric("peers_dropped_total", "counter", "Peers banned since start.",
                   (({}, node.peers.admission.ban_count),)),
            Metric("tracker_requests_total", "counter", "Requests answered as a tracker.",
                   (({}, node.announcer.request_count),)),
            Metric("pull_failures_total", "counter", "Pulls that failed, by the name of their exit code.",
                   tuple(({"reason": word}, totals.pull_failures[code]) for code, word in REASONS.items())),
            Metric("silent_seconds", "gauge", "Time since a tracker, publisher or bucket answered; 0 if it answers.",
                   tuple(({"place": each}, silent_s) for each, silent_s in node.last_answers.silence().items())),
            Metric("troubles", "gauge", "Problems of this machine; megalfs status lists them.",
                   (({}, len(node.troubles)),)),
            *_keeping(node),
        ]
    )  # fmt: skip


def _keeping(node: PeerNode) -> Iterator[Metric]:
    """Metrics for subscriptions and their disk. Only subscribed names get a series."""
    found, now = node.keeping(), time.time()  # noqa: TID251 - compared with the publisher's date
    up_s = node.now() - node.started_at
    if found.disk is not None:
        disk = found.disk
        yield Metric("disk_size_bytes", "gauge", "Size of the disk of the models.", (({}, disk.total),))
        yield Metric("disk_free_bytes", "gauge", "Free space on the disk of the models.", (({}, disk.free),))
        yield Metric("models_bytes", "gauge", "Disk space used by kept models.", (({}, disk.ours),))
    yield Metric(
        "keep_stale_seconds",
        "gauge",
        "How long the newest version has been missing or unchecked; 0 if it is here.",
        tuple(({"name": each.name}, _stale_s(each, now, up_s)) for each in found.kept),
    )
    files, repairs = found.damage.files, found.damage.repairs
    yield Metric("damaged_files", "gauge", "Damaged files that are not repaired.", (({}, files),))
    yield Metric("repairs_total", "counter", "Damaged files that were replaced.", (({}, repairs),))
    failed = sum(each.hook == "failed" for each in found.kept)
    yield Metric("keep_hooks_failed", "gauge", "Kept names whose keep_hook has failed.", (({}, failed),))
    servers = Counter((kept.name, each.version, each.state) for kept in found.kept for each in kept.servers)
    yield Metric(
        "servers",
        "gauge",
        "Programs of run --restart, by version and state: starting, running, ready, failed or stopped.",
        tuple(
            ({"name": name, "version": version, "state": state}, count)
            for (name, version, state), count in servers.items()
        ),
    )
    failed = sum(each.state == "failed" for kept in found.kept for each in kept.servers)
    yield Metric("servers_failed", "gauge", "Failures of servers that still count.", (({}, failed),))
    yield Metric(
        "keep_missing_bytes",
        "gauge",
        "Bytes that the newest version still lacks.",
        tuple(({"name": each.name}, max(0, each.bytes - each.done)) for each in found.kept),
    )


def _stale_s(kept: Kept, now: float, up_s: float) -> float:
    """How long the local version may have been out of date. For an unknown name, how long the node has asked."""
    if kept.state == "ready" and not kept.since:
        return 0
    return round(max(0.0, now - kept.since if kept.since else up_s))


class Metric(Struct, frozen=True):
    """One metric family: name without prefix, type, help, and (labels, value) samples."""

    name: str
    kind: str
    help: str
    samples: tuple[tuple[dict[str, str], float], ...]


def render(metrics: Iterable[Metric]) -> str:
    """The text that `/metrics` answers."""
    lines: list[str] = []
    for metric in metrics:
        name = f"megalfs_{metric.name}"
        lines += [f"# HELP {name} {metric.help}", f"# TYPE {name} {metric.kind}"]
        for labels, value in metric.samples:
            shown = ",".join(f'{key}="{_escape(text)}"' for key, text in sorted(labels.items()))
            digits = str(int(value)) if float(value).is_integer() else repr(float(value))
            lines.append(f"{name}{{{shown}}} {digits}" if shown else f"{name} {digits}")
    return "\n".join(lines) + "\n"


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
