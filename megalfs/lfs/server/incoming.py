"""Reads request bodies: an object, which is hashed before it gets its name, or an object's manifest."""

import asyncio
import hashlib
import os
import secrets
from typing import Protocol

from aiohttp import web

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.files import write_all
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.manifest_fields import MANIFEST_BYTES_MAX
from megalfs.engine.net.threads import for_asker
from megalfs.engine.node.http.bodies import read_long_body
from megalfs.engine.protocol.signing import ManifestSignature, parse_signatures
from megalfs.engine.store.reasons import Reasons
from megalfs.errors import IntegrityError, SpaceError, UsageError
from megalfs.git.lfs.objects import INCOMING_SUFFIX, Intake

BLOCK_BYTES = 1 << 20
SILENCE_S_MAX = 60.0
CALLER_HEADER = "Megalfs-Instance"  # which of our peer sessions leads to the sender
SIGNATURES_HEADER = "Megalfs-Signature"
RESERVE_BYTES = 64 << 20  # disk space left free for other programs, as in a pull


class Body(Protocol):
    """The body of an HTTP request, or of a stream between nodes."""

    async def read(self, count_max: int, /) -> bytes:
        """The next bytes; empty at the end."""


async def receive(content: Body, oid: Oid, intake: Intake, reasons: Reasons, *, size: int | None) -> None:
    """Stores a body as an object. The file gets the object's name only after its SHA-256 is verified.

    Raises:
        IntegrityError: the body has the wrong hash, or ends early.
        SpaceError: there is no room for it.
    """
    path = intake.directory / f".{oid}.{secrets.token_hex(4)}{INCOMING_SUFFIX}"
    with map_os_errors("cannot store an upload"):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    try:
        found, size = await _write(content, fd, size)
        if found != oid:
            raise IntegrityError(f"the upload has the SHA-256 {found}, not {oid}")
        await intake.take_in(path, oid, reasons, size=size)
    except (TimeoutError, ConnectionError) as error:
        raise IntegrityError(f"the upload of {oid} was interrupted") from error
    finally:
        os.close(fd)
        path.unlink(missing_ok=True)


async def read_offer(request: web.Request) -> tuple[Manifest, tuple[ManifestSignature, ...], bytes]:
    """Reads the manifest that a node offers, its signatures, and the node's instance id.

    Raises:
        UsageError: the body is not a manifest of the object that the path names.
    """
    oid = Oid.parse(request.match_info["oid"])
    try:
        caller = bytes.fromhex(request.headers.get(CALLER_HEADER, ""))
    except ValueError as error:
        raise UsageError(f"the header {CALLER_HEADER} is not hexadecimal") from error
    body = await read_long_body(request, bytes_max=MANIFEST_BYTES_MAX)
    manifest = await for_asker(Manifest.decode, body, oid=oid)
    return manifest, parse_signatures(request.headers.get(SIGNATURES_HEADER, "")), caller


async def _write(content: Body, fd: int, size: int | None) -> tuple[Oid, int]:
    """Writes a body; returns its oid and size."""
    _check_space(fd, size or 0)
    hasher, offset = hashlib.sha256(), 0

    def write(block: bytes) -> None:
        with map_os_errors("cannot store an upload"):
            write_all(fd, block, offset)
        hasher.update(block)

    while True:
        async with asyncio.timeout(SILENCE_S_MAX):
            block = await content.read(BLOCK_BYTES)
        if not block:
            break
        if size is None:
            _check_space(fd, len(block))
        await asyncio.to_thread(write, block)
        offset += len(block)
    if size is not None and offset != size:
        raise IntegrityError(f"the upload has {offset} bytes instead of {size}")
    return Oid(hasher.digest()), offset


def _check_space(fd: int, size: int) -> None:
    free = os.fstatvfs(fd)
    if size + RESERVE_BYTES > free.f_bavail * free.f_frsize:
        raise SpaceError(f"no space for an upload of {size} bytes")
