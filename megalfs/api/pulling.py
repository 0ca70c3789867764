"""`megalfs.pull` and `megalfs.pull_async`."""

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

from megalfs.api.arguments import (
    Texts,
    listed,
    listed_keys,
    named_keys,
    path_of,
    read_setting,
    seconds_of,
    settings_with,
)
from megalfs.api.loops import Progress, blocking, pull_here
from megalfs.config import proxies
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.link import Link
from megalfs.engine.publish.publishing import PublishedLink
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.request import WAIT_LOST_S, WAIT_PEERS_S, PullSummary
from megalfs.hub.core.excerpt import Numbers
from megalfs.integrations import for_user
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    pass

PullTarget = str | os.PathLike[str] | Link | Oid | PublishedLink


def _sources(peer: Texts, tracker: Texts, origin: Texts, key: Texts) -> Sources:
    return Sources(
        peers=read_setting("peers", listed(peer)),
        trackers=read_setting("trackers", listed(tracker)),
        origins=read_setting("origins", listed(origin)),
        keys=read_setting("trusted_keys", listed(key)),
    )


def _parts(**texts: str | None) -> dict[str, Numbers]:
    return {name: Numbers.parse(str(text)) for name, text in texts.items() if text is not None}


async def pull_async(
    target: PullTarget | Iterable[PullTarget],
    dest: str | os.PathLike[str] | None = None,
    *,
    peer: Texts = (),
    tracker: Texts = (),
    origin: Texts = (),
    key: Texts = (),
    force: bool = False,
    delete: bool | None = None,
    in_place: bool = False,
    allow_incomplete: bool = False,
    dry_run: bool = False,
    link: str | None = None,
    wait_peers: float | str | None = None,
    linger: float | str = 0.0,
    share: bool | None = None,
    discover: bool | None = None,
    listen: str | None = None,
    advertise: str | None = None,
    limit_up: float | str | None = None,
    limit_down: float | str | None = None,
    include: Texts = (),
    exclude: Texts = (),
    layers: str | None = None,
    experts: str | None = None,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PullSummary:
    """Fetches files from every source at once, verified, and shares them meanwhile; as `megalfs pull`.

    Args:
        target: one or more targets of the command: a link, an oid, a published name, a pointer file, a directory,
            `hf://org/model`; the address of a bucket, a URL or a registry; or the result of `publish`.
        dest: a file, or a directory that exists; None: the target's name, in the current directory.
        peer, tracker, origin, key: sources besides those in the settings: `HOST:PORT`, URLs, `did:key:...`.
        delete: True is `--delete`, and False is `--no-delete`.
        wait_peers, linger: seconds, or a string such as "5m".
        limit_up, limit_down: bytes per second, or a string such as "200M".
        layers, experts: the parts to fetch of a model at `hf://`, such as "0-39".
        on_progress: called about ten times a second. An exception from it stops the pull.

    Raises:
        MegalfsError: see `megalfs.errors`. Received bytes are kept, and the same call resumes.
    """
    targets, tracker = _targets(target), listed(tracker)
    settings = settings_with(
        share=share, discover=discover, link=link, listen=listen, advertise=advertise,
        limit_up=limit_up, limit_down=limit_down, trackers=tracker or None,
    )  # fmt: skip
    trusted = named_keys(listed_keys(key), root)
    options = PullOptions(
        dest=None if dest is None else path_of(dest),
        is_dest_directory=dest is not None and os.fspath(dest).endswith(os.sep),
        sources=_sources(peer, tracker, origin, trusted),
        force=force, delete=delete, is_dry=dry_run, in_place=in_place, allows_part=allow_incomplete,
        listen=None if listen is None else settings.listen,
        proxies=proxies(os.environ),
        wait_peers_s=WAIT_PEERS_S if wait_peers is None else seconds_of(wait_peers),
        wait_lost_s=WAIT_LOST_S if wait_peers is None else seconds_of(wait_peers),
        linger_s=seconds_of(linger), include=listed(include), exclude=listed(exclude),
    )  # fmt: skip
    options = for_user(targets, options, settings, os.environ, **_parts(layers=layers, experts=experts))
    return await pull_here(targets, options, settings, root=root, on_progress=on_progress)


def _targets(target: PullTarget | Iterable[PullTarget]) -> list[str]:
    if isinstance(target, PublishedLink):
        target = target.link
    if isinstance(target, Link | Oid):
        return [str(target)]
    if isinstance(target, str | os.PathLike):
        return [os.fspath(target)]
    return [text for each in target for text in _targets(each)]


pull = blocking(pull_async)
