"""Finds objects on a repository's LFS servers and buckets, for use as origins of a pull."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from megalfs.core.link import S3_SCHEME
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.net import reach
from megalfs.net.s3 import Bucket
from megalfs.node.pull.request import Located
from megalfs.node.threads import in_daemon_thread

if TYPE_CHECKING:
    from megalfs.formats.ids import Oid
    from megalfs.formats.pointer import Pointer
    from megalfs.git.lfs.client import LfsClient
    from megalfs.git.lfs.transfer import Action

log = logging.getLogger(__name__)

ASKED_AT_ONCE = 100  # one request of the Batch API


async def ask_servers(
    client: LfsClient, servers: Sequence[str], oid: Oid, size: int, *, action: Action | None = None
) -> tuple[Located, list[str]]:
    """Returns the locations of an object, and the errors of the servers that failed.

    Args:
        action: the download link that git-lfs itself received.
    """
    origins: dict[str, Mapping[str, str]] = {}
    manifests, troubles = [], []
    # A server that sends hints is a node, so it is normally asked as a peer. In allow-list mode it accepts our token
    # but not our key, so its link is used too.
    if action is not None and action.href and (not action.hints or "Authorization" in action.headers):
        origins[action.href] = action.headers
        reach.name([action.href])
    for server in servers:
        try:
            if server.startswith(S3_SCHEME):
                url, manifest = await in_daemon_thread(Bucket(server).find, oid, size)
                origins[url] = {}
                manifests += [manifest] if manifest is not None else []
            else:
                found = await client.find(server, oid, size)
                origins[found.href] = found.headers
        except NotFoundError as error:
            log.info("%s: %s", server, error)
        except MegalfsError as error:
            log.info("%s: %s", server, error)
            troubles.append(error.line)
    return Located(origins, tuple(manifests)), troubles


async def locate(
    client: LfsClient, servers: Sequence[str], pointers: Iterable[Pointer]
) -> tuple[dict[Oid, Located], list[str]]:
    """As `ask_servers`, for many objects at once."""
    slots = asyncio.Semaphore(ASKED_AT_ONCE)

    async def one(pointer: Pointer) -> tuple[Located, list[str]]:
        async with slots:
            return await ask_servers(client, servers, pointer.oid, pointer.size)

    wanted = {pointer.oid: pointer for pointer in pointers} if servers else {}
    answers = dict(zip(wanted, await asyncio.gather(*map(one, wanted.values())), strict=True))
    troubles = [text for _, texts in answers.values() for text in texts]
    return {oid: located for oid, (located, _) in answers.items()}, list(dict.fromkeys(troubles))
