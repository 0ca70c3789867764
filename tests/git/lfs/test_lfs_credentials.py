"""A node runs for weeks. Certificates, tokens and links change in that time."""

import asyncio
import json
import ssl
from collections.abc import Mapping
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from certificates import write_certificate
from helpers_lfs import oid_of

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.errors import ConfigError
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.client.logins import Logins
from megalfs.git.lfs.client.requests import ForbiddenError, Requests
from megalfs.git.lfs.git_user import GitUser
from megalfs.git.lfs_settings import LfsSettings

SERVER = "https://forge.example/a.git/info/lfs"


def context_of(**settings: Path) -> ssl.SSLContext | None:
    values = {f"http.{name}": [str(path)] for name, path in settings.items()}
    return GitUser(LfsSettings(values)).route(SERVER).context


@pytest.mark.parametrize("start", ["\ufeff", "# Főtanúsítvány\n"])
def test_a_bundle_of_authorities_may_have_any_text(tmp_path: Path, start: str) -> None:
    path, _ = write_certificate(tmp_path, "forge.example")
    path.write_bytes(start.encode() + path.read_bytes().replace(b"\n", b"\r\n"))
    context = context_of(sslcainfo=path)
    assert context is not None
    assert context.cert_store_stats()["x509"] == 1


def test_a_renewed_certificate_is_read_again(tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    certificate, key = write_certificate(tmp_path, "ann")
    first = context_of(sslcainfo=certificate, sslcert=certificate, sslkey=key)
    assert context_of(sslcainfo=certificate, sslcert=certificate, sslkey=key) is first
    for new, old in zip(write_certificate(tmp_path / "new", "ann"), (certificate, key), strict=True):
        new.replace(old)
    assert context_of(sslcainfo=certificate, sslcert=certificate, sslkey=key) is not first
    key.unlink()
    with pytest.raises(ConfigError, match="sslKey"):
        context_of(sslcainfo=certificate, sslcert=certificate, sslkey=key)


def test_a_token_with_more_rights_is_used_in_the_next_run() -> None:
    tokens = ["read", "write"]

    async def log_in(*_: str) -> bytes:
        return json.dumps({"header": {"Authorization": tokens.pop(0)}}).encode()

    async def download(headers: Mapping[str, str]) -> bytes:
        if not headers:
            raise ForbiddenError("no login")
        return b""

    async def upload(headers: Mapping[str, str]) -> bytes:
        if headers != {"Authorization": "write"}:
            raise ForbiddenError("this token may only read")
        return b"done"

    async def run() -> bytes:
        logins = Logins(Requests(), log_in)
        await logins.use(SERVER, "download", download)
        with pytest.raises(ForbiddenError):
            await logins.use(SERVER, "upload", upload)
        logins.ended()
        return await logins.use(SERVER, "upload", upload)

    assert asyncio.run(run()) == b"done"


def test_an_upload_link_that_expires_with_400_is_renewed(tmp_path: Path) -> None:
    oid, links, path = Oid.parse(oid_of(b"abc")), ["/expired", "/fresh"], tmp_path / "object"
    path.write_bytes(b"abc")

    async def answer(request: web.Request) -> web.Response:
        await request.read()
        if request.method == "PUT":
            return web.Response(status=400 if request.path == "/expired" else 200)
        return web.json_response(
            {"objects": [{"oid": str(oid), "actions": {"upload": {"href": links.pop(0)}}}]}
        )

    async def run() -> None:
        application, client = web.Application(), LfsClient()
        application.router.add_route("*", "/{path:.*}", answer)
        async with TestServer(application) as server:
            url = str(server.make_url("/lfs"))
            reach.name([url])
            try:
                upload = await client.upload_to(url, oid, 3)
                assert upload is not None
                await client.put(upload, oid, 3, path, reached=lambda _: None)
            finally:
                await client.close()

    asyncio.run(run())
    assert not links
