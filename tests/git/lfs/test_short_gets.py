"""A series of short objects arrives whole, whatever the server does that the quick client does not understand."""

import asyncio
import gzip
import json
import socket
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from git.lfs.test_lfs_client import Reply, Request, Scripted, url, with_client

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net import reach
from megalfs.engine.store.reasons import PUBLIC
from megalfs.git.lfs.client.client import LfsClient
from megalfs.git.lfs.client.requests import Requests, directory_of
from megalfs.git.lfs.client.short_gets import ShortGets
from megalfs.git.lfs.git_user import GIT_USER, GitUser
from megalfs.git.lfs.transfer import Action
from megalfs.git.lfs_settings import LfsSettings
from megalfs.lfs.transfers.whole import WholeDownloads

__all__ = ["url"]

BODIES = {sha256(body).hexdigest(): body for body in (b"%04d" % number * 50 for number in range(110))}
FIRST, WRONG = list(BODIES)[:2]


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.engine.net.web.short_gets.CONNECT_S_MAX", 600.0)
    monkeypatch.setattr("socketserver.TCPServer.request_queue_size", 64)


def fetch(url: str, directory: Path, get: Callable[[Request, bytes], Reply], **git: str) -> list[str]:
    """Downloads all objects, and returns those that did not arrive."""

    def answer(asked: Request) -> Reply:
        if asked.method == "GET":
            return get(asked, BODIES[asked.path.partition("?")[0][-64:]])
        objects = json.loads(asked.body)["objects"]
        for each in objects:
            link = {"href": f"{url}/o/{each['oid']}?sig=a%2Fb/c", "header": {"X-Link": each["oid"]}}
            each["actions"] = {"download": link}
        return Reply(document={"objects": objects})

    async def work(client: LfsClient) -> None:
        GIT_USER.set(GitUser(LfsSettings({f"http.{key}": [value] for key, value in git.items()})))
        node = MagicMock()
        node.limits.down().rate, node.settings.durable = None, False
        whole = WholeDownloads(node, client)
        sizes = {Oid.parse(oid): len(body) for oid, body in BODIES.items()}
        left.extend(map(str, await whole.fetch([f"{url}/lfs"], sizes, directory, PUBLIC)))
        await whole.record()

    left: list[str] = []
    Scripted.answer = answer
    with_client(work, {f"{url}/": "Basic eDp5"})
    found = {path.name: path.read_bytes() for path in directory.iterdir()}
    assert found == {oid: body for oid, body in BODIES.items() if oid not in left}
    return left


def gets() -> list[Request]:
    return [each for each in Scripted.asked if each.method == "GET"]


@pytest.mark.parametrize("headers", [{}, {"Connection": "close"}])
def test_each_object_takes_one_request_with_all_headers(url: str, tmp_path: Path, headers: dict) -> None:
    assert not fetch(
        url, tmp_path, lambda _, body: Reply(body=body, headers=headers), extraheader="X-Proxy: 1"
    )
    assert sorted(each.path for each in gets()) == [f"/o/{oid}?sig=a%2Fb/c" for oid in sorted(BODIES)]
    for each in gets():
        wanted = {"host": url[7:], "x-proxy": "1", "x-link": each.path[3:67]}
        assert each.headers == {"user-agent": each.headers["user-agent"], **wanted}
    assert len(Scripted.asked) == len(BODIES) + 2


@pytest.mark.parametrize(
    "get",
    [
        lambda asked, body: (
            Reply(302, headers={"Location": asked.path[2:]}) if "/o/" in asked.path else Reply(body=body)
        ),
        lambda asked, body: Reply(body=body) if "authorization" in asked.headers else Reply(401),
        lambda asked, body: Reply(body=gzip.compress(body), headers={"Content-Encoding": "gzip"}),
    ],
    ids=["redirect", "login", "gzip"],
)
def test_unusual_responses_go_to_the_full_client(url: str, tmp_path: Path, get: Callable) -> None:
    assert not fetch(url, tmp_path, get)
    assert len([each for each in gets() if "accept" not in each.headers]) <= 8


def test_an_object_with_wrong_bytes_is_left(url: str, tmp_path: Path) -> None:
    left = fetch(url, tmp_path, lambda asked, body: Reply(body=body[::-1] if WRONG in asked.path else body))
    assert left == [WRONG]


def test_wrong_bytes_are_downloaded_again_by_the_full_client(url: str, tmp_path: Path) -> None:
    assert not fetch(
        url, tmp_path, lambda asked, body: Reply(body=body if "accept" in asked.headers else body[::-1])
    )
    assert 0 < len([each for each in gets() if "accept" not in each.headers]) <= 16 + 8


def test_a_silent_server_is_left_to_the_full_client() -> None:
    async def run(link: str) -> bytes | None:
        GIT_USER.set(GitUser(LfsSettings({"lfs.activitytimeout": ["1"]})))
        async with asyncio.timeout(60):
            return await ShortGets(Requests()).get(Action(link), Oid.parse(FIRST), 10)

    with socket.create_server(("127.0.0.1", 0)) as server:
        link = f"http://127.0.0.1:{server.getsockname()[1]}/a"
        reach.name([link])
        assert asyncio.run(run(link)) is None
        with server.accept()[0] as connection:
            assert connection.recv(6) == b"GET /a"


def test_a_proxy_gets_every_request(url: str, tmp_path: Path) -> None:
    assert not fetch("http://forge.invalid", tmp_path, lambda _, body: Reply(body=body), proxy=url)
    assert all(each.path.startswith("http://forge.invalid/") for each in Scripted.asked)


def get_twice(action: Action) -> tuple[list[bytes | None], float]:
    """The results of two tries with new connections, and the pause that the server asked for."""

    async def run() -> tuple[list[bytes | None], float]:
        requests = Requests()
        found = [await ShortGets(requests).get(action, Oid.parse(FIRST), len(BODIES[FIRST])) for _ in "12"]
        return found, requests.pause_s(action.href)

    return asyncio.run(run())


def test_retry_after_stops_all_requests(url: str) -> None:
    Scripted.answer = lambda _: Reply(429, headers={"Retry-After": "3000"})
    found, pause_s = get_twice(Action(f"{url}/a"))
    assert (found, len(Scripted.asked)) == ([None, None], 1)
    assert 2000 < pause_s <= 3000


@pytest.mark.parametrize(
    ("path", "headers"), [("/a\r\nX: 1", {}), ("/a b", {}), ("/a", {"X": "1\r\nY: 2"}), ("/a", {"X\n": "1"})]
)
def test_a_link_cannot_add_lines_to_its_request(url: str, path: str, headers: dict) -> None:
    assert get_twice(Action(url + path, headers))[0] == [None, None]
    assert not Scripted.asked


def test_a_link_cannot_lead_to_a_local_port_that_the_user_did_not_name(url: str) -> None:
    assert get_twice(Action(url.replace("127.0.0.1", "localhost") + "/a"))[0] == [None, None]
    assert not Scripted.asked


@pytest.mark.parametrize(
    ("link", "directory"),
    [
        ("http://a/b/c?d=e/f", "http://a/b/"),
        ("http://a/b", "http://a/"),
        ("http://a", "http://a"),
        ("http://a?b/c", "http://a?b/c"),
    ],
)
def test_the_directory_of_a_link_keeps_its_host(link: str, directory: str) -> None:
    assert directory_of(link) == directory
