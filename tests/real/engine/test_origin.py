"""A plain HTTP server as a source: with a manifest from a peer, without any, and with every oddity it may have."""

import queue
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from adversaries import (
    MIB,
    Stage,
    adopt,
    error_of,
    litter,
    make_model,
    manifest_of,
    oid_of,
    plain_origin,
    pull,
    pulled,
)
from processes import Running

from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.net.web.webseed import origin_url

SIZE = 6 * MIB


@dataclass(frozen=True)
class Scene:
    """A model that a seeder has and that origins serve."""

    stage: Stage
    content: bytes
    oid: str
    link: str
    seeder: Running
    true: Manifest


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    directory = tmp_path_factory.mktemp("origin")
    stage = Stage(directory)
    model = make_model(directory, size=SIZE)
    seeder = stage.node("seeder").serve("seed", model, "--limit-up", "3M")
    yield Scene(
        stage, model.read_bytes(), str(seeder.records[0]["oid"]), seeder.link, seeder, manifest_of(model)
    )
    stage.close()


def test_no_manifest_anywhere(scene: Scene) -> None:
    leecher = scene.stage.node("alone")
    with plain_origin({"/model": scene.content}) as origin:
        summary = pulled(leecher, scene.oid, "--origin", origin.url("/model"))
    size = len(scene.content)
    assert summary["bytes_origin"] == summary["bytes_fetched"] == size
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    assert litter(leecher.directory) == []
    assert leecher.ok("publish", leecher.directory / "got.bin", "--json").records[0]["oid"] == scene.oid


@pytest.mark.parametrize("template", ["/by/{oid}", "/by/{name}", "/by/"])
def test_origin_url_templates_are_expanded(scene: Scene, template: str) -> None:
    files = {f"/by/{scene.oid}": scene.content, "/by/model.safetensors": scene.content}
    leecher = scene.stage.node("template")
    link = scene.link.partition(",")[0] + ",name=model.safetensors"
    with plain_origin(files) as origin:
        pulled(leecher, link, "--origin", origin.url(template))
        wanted = f"/by/{scene.oid}" if "oid" in template else "/by/model.safetensors"
        assert {each.path for each in origin.asked} == {wanted}


def test_a_manifest_from_a_peer(scene: Scene) -> None:
    """Both are sources; pieces from the peer are not requested from the origin."""
    leecher = scene.stage.node("both")
    with plain_origin({"/model": scene.content}) as origin:
        summary = pulled(leecher, scene.link, "--origin", origin.url("/model"))
        assert (leecher.directory / "got.bin").read_bytes() == scene.content
        by_peer = summary["bytes_by_peer"]
        assert by_peer.get(scene.seeder.address, 0) > 0
        assert summary["bytes_origin"] == by_peer.get(origin.url("/model"), 0)
        # Hedging at the end may ask for a few runs twice, not for the whole file.
        assert origin.sent <= len(scene.content) - by_peer[scene.seeder.address] + 3 * MIB


def test_a_server_without_range_is_used_beside_a_slow_peer(scene: Scene) -> None:
    slow, leecher = scene.stage.node("slow"), scene.stage.node("beside slow")
    (slow.directory / "model").write_bytes(scene.content)
    link = slow.serve("seed", "model", "--limit-up", "200K").link
    with plain_origin({"/model": scene.content}) as origin:
        origin.oddity = "no range"
        summary = pulled(leecher, link, "--origin", origin.url("/model"))
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    assert summary["bytes_origin"] > SIZE / 10


def test_a_manifest_known_here_and_only_an_origin(scene: Scene) -> None:
    """The file was deleted, but its manifest is still in the root. So damage costs chunks, not the file."""
    leecher = scene.stage.node("manifest here")
    pulled(leecher, scene.link)
    (leecher.directory / "got.bin").unlink()
    with plain_origin({"/model": scene.content}) as origin:
        summary = pulled(leecher, scene.oid, "--origin", origin.url("/model"))
        assert all(each.range for each in origin.asked)
    assert summary["bytes_origin"] == len(scene.content)


@pytest.mark.parametrize("has_manifest", [True, False])
@pytest.mark.parametrize("oddity", ["no range", "once 503", "once 429", "truncated once", "signed", "resets"])
def test_oddities_that_cost_nothing(scene: Scene, oddity: str, *, has_manifest: bool) -> None:
    """Broken connections and expired URLs cause no second download, with or without a manifest."""
    leecher = scene.stage.node(oddity)
    if has_manifest:
        (leecher.directory / "got.bin").write_bytes(scene.content)
        adopt(leecher.root, leecher.directory / "got.bin", scene.true)
        (leecher.directory / "got.bin").unlink()
    with plain_origin({"/model": scene.content}) as origin:
        origin.oddity = oddity
        summary = pulled(leecher, scene.oid, "--origin", origin.url("/model"))
    assert summary["rejected"] == {}
    assert summary["bytes_fetched"] <= 1.1 * len(scene.content)
    assert (leecher.directory / "got.bin").read_bytes() == scene.content


@pytest.mark.parametrize(
    "oddity", ["no range", "wrong range", "gzip", "changes", "404", "403", "429", "500", "truncated", "html"]
)
def test_oddities_beside_a_good_peer(scene: Scene, oddity: str) -> None:
    leecher = scene.stage.node(f"beside {oddity}")
    with plain_origin({"/model": scene.content}) as origin:
        origin.oddity = oddity
        summary = pulled(leecher, scene.link, "--origin", origin.url("/model"))
    assert (leecher.directory / "got.bin").read_bytes() == scene.content
    assert scene.seeder.address not in summary["rejected"]


@pytest.fixture(scope="module")
def directory(scene: Scene) -> SimpleNamespace:
    """A directory whose seeder is slow, and known to a tracker. Its files have equal names."""
    files = {
        "config.json": b"[1]",
        "text encoder/config.json": b"[2]",
        "text encoder/model.bin": scene.content,
    }
    node, tracker = scene.stage.node("directory"), scene.stage.node("tracker").serve("tracker")
    for name, content in files.items():
        (path := node.directory / "sd" / name).parent.mkdir(exist_ok=True)
        path.write_bytes(content)
    url = f"http://{tracker.address}"
    seeder = node.serve("seed", "sd", "sd/config.json", "--tracker", url, "--limit-up", "300K")
    tree, small = (
        each["link"].partition(",peer=")[0].partition(",tracker=")[0] for each in seeder.records[:2]
    )
    return SimpleNamespace(files=files, tree=tree, small=small, peer=seeder.address, tracker=url)


@pytest.mark.parametrize(
    ("oddity", "source"),
    [("", "peer"), ("404", "peer"), ("404", "tracker"), ("401", "tracker"), ("truncated", "peer")],
)
def test_a_small_file_comes_from_a_peer_if_the_origin_fails(scene, directory, oddity, source) -> None:
    leecher = scene.stage.node(f"small {oddity}")
    with plain_origin({"/config.json": b"[1]" if oddity else b"[0]"}) as origin:
        origin.oddity = oddity
        argv = [directory.small, "--origin", origin.url(), f"--{source}", getattr(directory, source)]
        assert pull(leecher, *argv, wait_s=3600).code == 0
    assert (leecher.directory / "got.bin").read_bytes() == b"[1]"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("/sd/", "/sd/a%20b/c%3F"),
        ("/sd", "/sd/a%20b/c%3F"),
        ("", "/a%20b/c%3F"),
        ("/sd/?key=1", "/sd/a%20b/c%3F?key=1"),
        ("/flat/{name}", "/flat/c%3F"),
    ],
)
def test_the_url_of_a_file_in_a_directory(given: str, expected: str) -> None:
    url = origin_url(f"http://mirror{given}", oid=oid_of(b""), name="c?", in_tree="a b/c?")
    assert url == f"http://mirror{expected}"


def test_a_web_server_supplies_the_files_of_a_directory(scene, directory) -> None:
    leecher = scene.stage.node("mirrored directory")
    files = {f"/sd/{quote(name)}": content for name, content in directory.files.items()}
    with plain_origin(files | {"/sd": b"<html>a listing</html>"}) as origin:
        done = pull(leecher, directory.tree, "--peer", directory.peer, "--origin", origin.url("/sd"))
    assert (done.code, done.err) == (0, "")
    assert done.records[-1]["bytes_origin"] > 0
    for name, content in directory.files.items():
        assert (leecher.directory / "got.bin" / name).read_bytes() == content


def test_a_web_server_alone_lacks_the_list_of_a_directory(scene, directory) -> None:
    with plain_origin({}) as origin:
        done = pull(scene.stage.node("no list"), directory.tree, "--origin", origin.url("/sd/"))
    error_of(done, 3)
    assert "name a peer that has their list" in done.err


@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_second_mirror_continues_after_the_first_has_failed(scene: Scene, is_wrong: bool) -> None:
    """If the two together gave wrong bytes, the second is not blamed for them."""
    leecher = scene.stage.node("mirrors")
    with (
        plain_origin({"/model": scene.content[::-1] if is_wrong else scene.content}) as first,
        plain_origin({"/model": scene.content}) as second,
    ):
        first.oddity = "truncated"
        urls = [first.url("/model"), second.url("/model")]
        summary = pulled(leecher, scene.oid, "--origin", urls[0], "--origin", urls[1])
    assert urls[1] not in summary["rejected"]
    assert all(map(summary["bytes_by_peer"].get, urls))
    assert is_wrong or summary["bytes_origin"] == len(scene.content)
    assert (leecher.directory / "got.bin").read_bytes() == scene.content


@pytest.mark.parametrize(
    ("oddity", "code"),
    [
        ("404", 3),
        ("403", 11),
        ("429", 11),
        ("401", 7),
        ("500", 5),
        ("html", 4),
        ("truncated", 5),
        ("gzip", 11),
    ],
)
def test_oddities_alone(scene: Scene, oddity: str, code: int) -> None:
    leecher = scene.stage.node(f"alone {oddity}")
    with plain_origin({"/model": scene.content}) as origin:
        origin.oddity = oddity
        link = scene.link.partition(",peer=")[0]
        error = error_of(pull(leecher, link, "--origin", origin.url("/model"), wait_s=3), code)
        assert origin.address in error["message"]
    assert not (leecher.directory / "got.bin").exists()


def test_an_origin_that_limits_the_rate_is_asked_again(scene: Scene) -> None:
    leecher = scene.stage.node("limited")
    with plain_origin({"/model": scene.content}) as origin:
        origin.oddity = "often 429"
        pulled(leecher, scene.oid, "--origin", origin.url("/model"))
    assert (leecher.directory / "got.bin").read_bytes() == scene.content


def test_an_origin_with_wrong_bytes_is_rejected(scene: Scene) -> None:
    leecher = scene.stage.node("other bytes")
    with plain_origin({"/model": scene.content[::-1]}) as origin:
        error = error_of(pull(leecher, scene.oid, "--origin", origin.url("/model")), 4)
        assert error["rejected"] == {origin.url("/model"): 1}
    assert litter(leecher.directory) == []


def test_a_bad_origin_and_a_good_one(scene: Scene) -> None:
    leecher = scene.stage.node("two origins")
    with (
        plain_origin({"/model": scene.content[::-1]}) as bad,
        plain_origin({"/model": scene.content}) as good,
    ):
        argv = ["--origin", bad.url("/model"), "--origin", good.url("/model")]
        summary = pulled(leecher, scene.oid, *argv)
    assert set(summary["rejected"]) == {bad.url("/model")}
    assert (leecher.directory / "got.bin").read_bytes() == scene.content


def test_later_files_skip_an_origin_that_is_down(scene: Scene) -> None:
    leecher, files = scene.stage.node("one origin down"), {f"/{n}": b"%d" % n for n in range(40)}
    links = [f"megalfs:{oid_of(data)},name={path[1:]},size={len(data)}" for path, data in files.items()]
    with plain_origin(files) as down, plain_origin(files) as good:
        down.oddity = "500"
        pulled(
            leecher, *links, "--origin", down.url("/{name}"), "--origin", good.url("/{name}"), target="got/"
        )
    assert len({each.path for each in good.asked}) == len(files)
    assert 0 < len({each.path for each in down.asked}) < len(files) / 2


def test_a_redirect_to_another_host_gets_no_credentials(scene: Scene) -> None:
    from megalfs.engine.net import reach
    from megalfs.engine.net.web.webseed import Origin

    with plain_origin({"/model": scene.content}) as real, plain_origin({}) as front, ExitStack() as marks:
        reach.name([front.url("/")])
        argv = [scene.oid, "--origin", front.url("/x")]
        front.oddity, front.location = "redirect", real.url("/model")
        assert pull(scene.stage.node("not redirected"), *argv, wait_s=3).code
        # a redirect to this machine is followed only to a node of this user
        assert not real.asked
        marks.callback(reach.listening(int(real.address.partition(":")[2])))
        front.asked.clear()
        origin = Origin(
            front.url("/x"), proxies={}, headers={"Authorization": "Bearer secret", "Cookie": "a=b"}
        )
        response, start = origin.fetch_from(0)
        assert (response.read(), start) == (scene.content, 0)
        origin.close()
        assert "Authorization" in front.asked[0].headers
        assert not {"Authorization", "Cookie"} & set(real.asked[0].headers)
        leecher = scene.stage.node("redirected")
        pulled(leecher, scene.oid, "--origin", front.url("/x"))
    assert (leecher.directory / "got.bin").read_bytes() == scene.content


def test_a_server_that_silently_closes_idle_connections() -> None:
    from megalfs.engine.net import reach
    from megalfs.engine.net.web.webseed import Origin

    content = bytes(range(256))
    with plain_origin({"/model": content}) as server:
        server.oddity = "closes idle"
        reach.name([server.url("/")])
        origin = Origin(server.url("/model"), proxies={})
        for at in range(3):
            assert origin.fetch_range(at, 9, len(content)).read() == content[at : at + 9]
        origin.close()


def test_a_slow_server_reports_progress_within_a_piece() -> None:
    """Progress comes long before a piece is whole, or the origin would seem silent and be asked again."""
    from megalfs.engine.net import reach
    from megalfs.engine.net.web.webseed import Origin

    heard = threading.Event()

    class Held(RateLimiter):
        def wait(self, count: int, stop: threading.Event) -> None:
            self.asked = getattr(self, "asked", 0) + 1
            assert self.asked == 1 or heard.wait(60), "a block arrived, but was not reported"

    content = bytes(128 << 10)
    with plain_origin({"/model": content}) as server:
        server.limiter = Held(None)
        reach.name([server.url("/")])
        origin = Origin(server.url("/model"), proxies={})
        view = memoryview(bytearray(len(content)))
        origin.fill_range(0, len(content), len(content))(view, lambda _: heard.set())
        origin.close()


def test_cancelled_runs_are_not_read() -> None:
    from megalfs.engine.chunk.growing import Growing
    from megalfs.engine.net import reach
    from megalfs.engine.net.peer.sinks import LaneReporter
    from megalfs.engine.net.web.origin_runs import WebSeed, WebSeedReports
    from megalfs.engine.protocol.bitfield import Run
    from megalfs.engine.protocol.signing import SigningKey

    content, came = bytes(8 * MIB), queue.SimpleQueue[int]()

    class Nowhere:
        manifest = Growing.of(oid_of(content), len(content), SigningKey(bytes(32)))
        proofs = None

        def write_pieces(self, *_: object) -> None:
            pass

    def ignore(*_: object) -> None:
        pass

    progress = LaneReporter(lambda _, first, count: came.put(first), ignore, ignore)
    with plain_origin({"/model": content}) as server:
        server.limiter = RateLimiter(8 * MIB)
        reach.name([server.url("/")])
        seed = WebSeed(
            server.url("/model"),
            proxies={},
            headers={},
            sink=Nowhere(),  # type: ignore[arg-type]
            reports=WebSeedReports(progress, arriving=ignore, failed=ignore),
            limiter=RateLimiter(None),
        )
        runs = [Run(at, 15) for at in range(0, 60, 15)]  # one for each connection
        for run in runs:
            seed.fetch(run)
        came.get(timeout=60)
        for run in runs:
            seed.cancel(run)
        seed.fetch(Run(63, 1))
        while came.get(timeout=60) != 63:
            pass
        assert server.sent < len(content) / 2
        seed.close()


def test_a_redirect_from_https_to_http_is_refused() -> None:
    from megalfs.engine.net.web.http import follow
    from megalfs.errors import RemoteProtocolError

    with pytest.raises(RemoteProtocolError, match="https to http"):
        follow("https://host/a", "http://host/a", {})
    for location in (
        "file:///etc/passwd",
        "gopher://host/",
        "http://user:secret@host/",
        "http://host/\r\nX: y",
    ):
        with pytest.raises(RemoteProtocolError, match="unusable"):
            follow("http://host/a", location, {})


def test_an_endless_redirect(scene: Scene) -> None:
    leecher = scene.stage.node("endless")
    with plain_origin({}) as origin:
        origin.oddity, origin.location = "redirect", "/again"
        error = error_of(pull(leecher, scene.oid, "--origin", origin.url("/x")), 11)
    assert "redirects more than" in error["message"]


def test_a_proxy_is_named_when_it_refuses(scene: Scene) -> None:
    """The error names the proxy, and the variable that set it."""
    link = f"megalfs:{scene.oid}?size={len(scene.content)}"
    argv = [link, "--origin", "http://models.example/m"]
    for environ, code, words in (
        ({"http_proxy": "http://127.0.0.1:9"}, 5, "through the proxy 127.0.0.1:9 (http_proxy)"),
        (
            {"ALL_PROXY": "socks5h://127.0.0.1:9"},
            2,
            "all_proxy names socks5h://127.0.0.1:9, which is not an HTTP proxy",
        ),
    ):
        leecher = scene.stage.node("proxy", NO_PROXY="", **environ)
        assert words in error_of(pull(leecher, *argv, wait_s=3), code)["message"]
    with plain_origin({"/model": scene.content}) as origin:
        leecher = scene.stage.node("no proxy", NO_PROXY="127.0.0.0/8", http_proxy="http://127.0.0.1:9")
        pulled(leecher, scene.oid, "--origin", origin.url("/model"))


@pytest.mark.parametrize(
    ("entry", "hosts", "others"),
    [
        ("*", ["models.example", "10.0.0.1"], []),
        ("models.example", ["models.example", "eu.models.example", "MODELS.example."], ["notmodels.example"]),
        (".example", ["models.example"], ["example.org"]),
        ("*.example", ["models.example"], ["example.org"]),
        ("a.org models.example,b.org", ["models.example", "a.org", "b.org"], ["c.org"]),
        ("models.example:8080", ["models.example:8080"], ["models.example"]),
        ("models.example:80", ["models.example"], ["models.example:8080"]),
        ("10.0.0.0/8", ["10.1.2.3"], ["11.0.0.1", "models.example"]),
        ("10.0.0.1:80", ["10.0.0.1"], ["10.0.0.1:8080", "10.0.0.2"]),
        ("::1", ["[::1]"], ["[::2]"]),
        ("[fd00::1]:80,fe80::/10", ["[fd00::1]", "[fe80::7]:9"], ["[fd00::1]:8080"]),
        (" , ", [], ["models.example"]),
    ],
)
def test_no_proxy_entries_select_the_direct_hosts(entry: str, hosts: list[str], others: list[str]) -> None:
    from urllib.parse import urlsplit

    from megalfs.engine.net.web.proxy import Proxy

    proxies = {"http": "http://gate:3128", "no": entry}
    assert [host for host in hosts if Proxy.of(urlsplit(f"http://{host}/m"), proxies)] == []
    assert [host for host in others if not Proxy.of(urlsplit(f"http://{host}/m"), proxies)] == []


def test_a_login_for_the_proxy() -> None:
    from urllib.parse import urlsplit

    from megalfs.engine.net.web.proxy import Proxy

    proxy = Proxy.of(
        urlsplit("http://models.example/m"), {"http": "http://ann:s%20t@gate:3128", "no": ".local"}
    )
    assert proxy is not None
    assert (proxy.host, proxy.port, proxy.variable) == ("gate", 3128, "http_proxy")
    assert proxy.headers == {"Proxy-Authorization": "Basic YW5uOnMgdA=="}
    secure = Proxy.of(urlsplit("https://models.example/m"), {"all": "https://gate"})
    assert secure is not None
    assert (secure.port, secure.is_tls) == (443, True)
