"""`megalfs.publish` and `megalfs.unpublish`."""

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs.api.arguments import (
    Texts,
    listed,
    listed_keys,
    open_store,
    path_of,
    readers_of,
    root_of,
    settings_with,
)
from megalfs.api.loops import Progress, stoppable
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.formats.profile import Profile
from megalfs.engine.node.control import close_unpublished
from megalfs.engine.node.local_node import own_addresses
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.remarks import parse_message
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.publish import unpublishing
from megalfs.engine.publish.omissions import NO_OMISSIONS, Omissions
from megalfs.engine.publish.publishing import PublishedLink, is_revision, publish_link, size_of
from megalfs.engine.publish.scan import Allowed
from megalfs.engine.store.naming import name_meant
from megalfs.engine.store.root import Root
from megalfs.errors import CancelledByUserError, NotFoundError, UsageError

if TYPE_CHECKING:
    pass

log = logging.getLogger(__name__)


def publish(
    path: str | os.PathLike[str],
    *,
    name: str | None = None,
    message: str = "",
    label: str = "",
    live: bool = False,
    chunk_size: str | None = None,
    reader: Texts = (),
    exclude: Texts = (),
    follow_links: bool = False,
    allow_incomplete: bool = False,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PublishedLink:
    """Hashes a file or a directory in place, and signs what peers need to pull it; as `megalfs publish`.

    Peers can pull while a node of this root runs: `Node` here, or `megalfs node start`.

    Args:
        path: with `name`, also `NAME@REV`: that version gets the name, without a copy.
        name: sign this name for it, so that peers can pull by name.
        message, label: with `name`, a text that `megalfs versions` shows, and a REV for this version that never moves.
        live: with `name`, serve a snapshot, so that the path may be overwritten or deleted at once.
        chunk_size: the average chunk size, such as "1M"; see `megalfs publish --help`.
        reader: the only keys (`did:key:...`) that may read it from now on. "all" makes it public. By default
            the path and the name keep their readers, and a member of a cluster serves only its cluster.
        exclude: gitignore patterns for files of a directory.
        follow_links: also publish the directories outside it that its symlinks lead to.
        allow_incomplete: with `name`, take a model that lacks files.
        on_progress: called periodically. An exception from it stops the work.

    Returns:
        A `PublishedLink`. `pull` accepts it directly, and `str(result.link)` is the link to share.

    Raises:
        MegalfsError: there is nothing to publish, or it cannot be read.
    """
    if (live or message or label) and name is None:
        raise UsageError(f"{'live' if live else 'message' if message else 'label'} needs a name")
    place, patterns = path_of(path), listed(exclude)
    if name is not None and is_revision(place):
        if live or patterns or listed_keys(reader):
            raise UsageError("NAME@REV keeps its files and readers: leave out reader, exclude and live")
        return _publish_version(str(place), name, parse_message(message), label, root)
    allowed = Allowed(links=follow_links, part=allow_incomplete)
    begin, add = _hashing(place.name, size_to_publish(place, patterns, allowed, root), on_progress)
    with open_store(root, publishes=True) as store:
        return publish_link(
            store,
            place,
            name=name and name_meant(store, name),
            is_live=live,
            profile=None if chunk_size is None else Profile.sized(str(chunk_size)),
            peers=own_addresses(store.root, settings_with()),
            progress=add, at=begin,
            readers=readers_of(listed_keys(reader), root),
            exclude=patterns,
            allowed=allowed,
            signer=None
            if name is None
            else signer_for(settings_with(), message=parse_message(message), label=label),
        )  # fmt: skip


def _hashing(
    current: str, total: int, on_progress: Progress | None
) -> tuple[Callable[[str], None], Callable[[int], None]]:
    """The callbacks for the start of a file and for hashed bytes."""
    hashed = 0

    def begin(file: str) -> None:
        nonlocal current
        current = file

    def add(size: int) -> None:
        nonlocal hashed
        hashed += size
        if on_progress is not None:
            on_progress(Snapshot(name=current, phase="hashing", bytes_total=total, bytes_verified=hashed))

    return begin, add


def _publish_version(
    source: str, name: str, message: str, label: str, root: str | os.PathLike[str] | None
) -> PublishedLink:
    from megalfs.engine.cluster.errands import run_errand
    from megalfs.engine.protocol.names import parse_name
    from megalfs.fleet.renaming import check_held, check_publishable, chosen_version, name_version
    from megalfs.fleet.versions import versions_of

    check_publishable(name := parse_name(name), source := parse_name(source))
    with open_store(root, publishes=True) as store:
        name = name_meant(store, name)
        answer = run_errand(store, settings := settings_with(), lambda node: versions_of(node, source))
        found = check_held(chosen_version(answer, source), source)
        signed = name_version(store, settings, name, found, message=message, label=label)
        record, peers = signed.record, own_addresses(store.root, settings)
    link = Link(
        oid=record.oid, name=name.rpartition("/")[2], size=record.size, manifest=record.manifest, kind=record.kind,
        key=signed.key, peers=peers,
    )  # fmt: skip
    files = int(record.kind == "blob")
    return PublishedLink(
        Path(source), record.oid, record.size, 0, record.manifest, link, files, found["size"]
    )


def size_to_publish(
    path: Path, exclude: Sequence[str], allowed: Allowed, root: str | os.PathLike[str] | None
) -> int:
    """As `size_of`, without what the user has left out before. Creates no root."""
    omissions = NO_OMISSIONS
    with suppress(NotFoundError):
        omissions = Omissions.of(Root.open(root_of(root), create=False))
    return size_of(path, exclude, omissions, allowed)


def unpublish(
    path: str | os.PathLike[str] | PublishedLink, *, root: str | os.PathLike[str] | None = None
) -> list[Path]:
    """Stops serving a file or directory and deletes nothing; as `megalfs unpublish`. Returns the files.

    Args:
        path: the path, or the result of `publish`.

    Raises:
        NotFoundError: nothing is published there.
    """
    place = (path.absolute_path or path.path) if isinstance(path, PublishedLink) else path_of(path)
    with open_store(root) as store:
        result = unpublishing.unpublish(store, one_spelling(place))
        close_unpublished(store.root)
    for copy in result.copies:
        log.warning("the same bytes are still served from %s", copy)
    return list(result.files)


async def publish_async(
    path: str | os.PathLike[str],
    *,
    name: str | None = None,
    message: str = "",
    label: str = "",
    live: bool = False,
    chunk_size: str | None = None,
    reader: Texts = (),
    exclude: Texts = (),
    follow_links: bool = False,
    allow_incomplete: bool = False,
    root: str | os.PathLike[str] | None = None,
    on_progress: Progress | None = None,
) -> PublishedLink:
    """As `publish`, for a program with an event loop."""
    keys = listed_keys(reader)

    def work(stop: asyncio.Event, tell: Progress) -> Coroutine[Any, Any, PublishedLink]:
        def go_on(now: Snapshot) -> None:
            if stop.is_set():
                raise CancelledByUserError("stopped", exit_code=143)
            tell(now)

        return asyncio.to_thread(
            publish,
            path,
            name=name,
            message=message,
            label=label,
            live=live,
            chunk_size=chunk_size,
            reader=keys,
            exclude=exclude,
            follow_links=follow_links,
            allow_incomplete=allow_incomplete,
            root=root,
            on_progress=go_on,
        )

    return await stoppable(work, on_progress)
