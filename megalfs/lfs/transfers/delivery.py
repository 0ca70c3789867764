"""Sends one object to one LFS server.

A server that is a node gets the manifest and pulls the chunks that it lacks, over a session that we dial. Such a push
resumes, sends only new chunks, and works from behind NAT. Any other server gets a PUT of the whole object.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from urllib.parse import urlsplit

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.pull.blob.blob import SMALL_BYTES
from megalfs.engine.store.blobs import Store
from megalfs.engine.swarm.peers import Peers
from megalfs.engine.swarm.swarms import Swarms
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    PolicyError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.git.lfs.client.client import LfsClient, UploadTarget
from megalfs.lfs.server.incoming import CALLER_HEADER, SIGNATURES_HEADER
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

DEFAULT_HTTP_PORT = 80
# git-lfs never asks an agent twice, so megalfs itself must retry after a broken connection.
RESUMING = Patience(15.0, pause_s_max=8.0)


class Delivery:
    """One object on its way to one server."""

    def __init__(
        self,
        store: Store,
        peers: Peers,
        swarms: Swarms,
        may_read: Callable[[NodeKey | None, Oid], bool],
        client: LfsClient,
        *,
        reached: Callable[[int], None],
    ) -> None:
        """
        Args:
            reached: called with the number of bytes that the server has.
        """
        self._store = store
        self._peers = peers
        self._swarms = swarms
        self._may_read = may_read
        self._client = client
        self._reached = reached
        self._bytes = 0

    async def run(self, upload: UploadTarget, oid: Oid, size: int, path: Path) -> None:
        """Returns when the server has the object and has verified it.

        Raises:
            MegalfsError: the server did not accept the object.
        """
        if upload.is_node and size > SMALL_BYTES and await self._is_pulled(upload, oid):
            return
        await self._client.put(upload, oid, size, path, reached=self._reached)

    async def _is_pulled(self, upload: UploadTarget, oid: Oid) -> bool:
        """Whether the remote node pulled the object. Retries if that node disconnected after getting a part."""
        retries = Retries(RESUMING)
        while True:
            before = self._bytes
            try:
                await self._offer(upload, oid)
            except NotAuthorisedError:
                raise
            except MegalfsError as error:
                log.info("%s cannot pull %s from us: %s", upload.put.href, oid, error)
                if self._bytes > before:
                    retries.progressed()
                if not self._bytes or (pause_s := retries.pause_after(error)) is None:
                    return False
                await asyncio.sleep(pause_s)
            else:
                return True

    async def _offer(self, upload: UploadTarget, oid: Oid) -> None:
        parts = urlsplit(upload.put.href)
        if parts.scheme != "http" or parts.hostname is None:
            raise RemoteProtocolError("the peer protocol runs on plain TCP")
        store, peers = self._store, self._peers
        manifest_id = store.manifests.of(oid)[0]
        # This session stays open during the pull, since the remote node has no address to dial.
        session = await peers.connect(parts.hostname, parts.port or DEFAULT_HTTP_PORT)
        if not await asyncio.to_thread(self._may_read, session.key, oid):
            raise PolicyError("it is no reader of the object")
        headers = {
            **upload.put.headers,
            CALLER_HEADER: peers.instance.hex(),
            SIGNATURES_HEADER: ", ".join(self._swarms.signatures(manifest_id, oid)),
        }
        body = await asyncio.to_thread(store.manifests.encoded, manifest_id, oid)
        async with aclosing(self._client.lines(f"{upload.put.href}/pull", body, headers)) as replies:
            async for reply in replies:
                if "error" in reply:
                    raise TemporaryError(str(reply["error"])[:500])
                if reply.get("done"):
                    return
                self._bytes = max(self._bytes, int(str(reply.get("bytes", 0))))
                self._reached(self._bytes)
        raise TemporaryError("the node stopped in the middle of its answer")
