"""Every HTTPS client trusts the authority that a tool's variable names, and reports a refused certificate as such."""

import asyncio
import gc
import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from certificates import write_certificate
from processes import Megalfs
from stand_in_hub import StandInHub, example

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.net.authorities import VARIABLES, CertificateError
from megalfs.engine.net.web.http import HttpClient
from megalfs.engine.net.web.s3 import Bucket
from megalfs.errors import MegalfsError, NotAuthorisedError
from megalfs.forge.board.bridges.nostr import connect_relay
from megalfs.git.lfs.client.requests import Requests


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    """A server whose certificate, `company/cert.pem`, no variable names yet."""
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "company").mkdir()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*write_certificate(tmp_path / "company"))
    with StandInHub(tls=context).running() as running:
        running.add("acme/minilm", example())
        yield running


async def ask_lfs_server(url: str) -> None:
    requests = Requests()
    try:
        await requests.json("POST", url, {}, {})
    finally:
        await requests.close()


async def ask_relay(url: str) -> None:
    async with connect_relay(url.replace("https", "wss")):
        pass


async def gracefully(asking: Awaitable[None]) -> None:
    """aiohttp ends its TLS connections after `close` has returned ("Graceful Shutdown" in its manual)."""
    try:
        await asking
    finally:
        await asyncio.sleep(0.25)


CLIENTS: dict[str, Callable[[str], object]] = {
    "origins and the Hub": lambda url: HttpClient().get(url),
    "git-lfs": lambda url: asyncio.run(gracefully(ask_lfs_server(url))),
    "nostr": lambda url: asyncio.run(gracefully(ask_relay(url))),
    "s3": lambda _: Bucket("s3://bucket/a").find(Oid(bytes(32)), 1, name="a", in_tree=""),
}


@pytest.mark.parametrize("client", CLIENTS)
def test_each_client_obeys_the_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hub: StandInHub, client: str
) -> None:
    aws = {
        "ENDPOINT_URL": hub.url,
        "EC2_METADATA_DISABLED": "true",
        "ACCESS_KEY_ID": "a",
        "SECRET_ACCESS_KEY": "b",
    }
    for name, value in aws.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    monkeypatch.setenv("NO_PROXY", "*")
    reach.name([hub.url])
    with pytest.raises(CertificateError, match=r"the certificate of .* is refused: self.signed"):
        CLIENTS[client](hub.url)
    assert not hub.requests
    monkeypatch.setenv("CURL_CA_BUNDLE", str(tmp_path / "company/cert.pem"))
    with suppress(MegalfsError):  # the server is of another kind
        CLIENTS[client](hub.url)
    assert hub.requests
    gc.collect()  # an unclosed connection fails this test, and no later one


@pytest.mark.parametrize(
    ("variable", "path", "encoding"),
    [
        ("REQUESTS_CA_BUNDLE", "company/cert.pem", "utf-8-sig"),
        ("GIT_SSL_CAINFO", "company/cert.pem", "utf-8"),
        ("GIT_SSL_CAPATH", "company", "ascii"),
    ],
)
def test_a_variable_may_name_a_directory_or_a_file_from_windows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hub: StandInHub, variable: str, path: str, encoding: str
) -> None:
    file = tmp_path / "company/cert.pem"
    file.write_bytes(file.read_text().replace("\n", "\r\n").encode(encoding))
    monkeypatch.setenv(variable, str(tmp_path / path))
    assert HttpClient().get(f"{hub.url}/api/models").status == 200


@pytest.mark.parametrize("is_origin", [False, True])
def test_a_refused_certificate_is_not_an_outage(hub: StandInHub, megalfs: Megalfs, is_origin: bool) -> None:
    megalfs.environ |= {"MEGALFS_HUB_UPSTREAM": hub.url, "CURL_CA_BUNDLE": "/no/such.pem"}
    done = megalfs.run(
        "pull", *(["ab" * 32, "--origin", f"{hub.url}/a"] if is_origin else ["hf://acme/minilm"])
    )
    assert done.code == CertificateError.exit_code, done.err
    assert "CURL_CA_BUNDLE names '/no/such.pem'" in done.err
    assert "SSL_CERT_FILE" in done.err.splitlines()[-1]
    assert not any(word in done.err for word in ("not answer", "unavailable", "is back"))


def test_a_refused_token_is_named(megalfs: Megalfs) -> None:
    with StandInHub().running() as hub:
        hub.add("acme/secret", example(), is_private=True)
        megalfs.environ |= {"MEGALFS_HUB_UPSTREAM": hub.url, "HF_TOKEN": "hf_oauth_old"}
        done = megalfs.run("pull", "hf://acme/secret")
    assert done.code == NotAuthorisedError.exit_code
    assert "hint: the Hub refuses your token" in done.err
