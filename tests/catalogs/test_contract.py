"""What every scheme promises: buckets, URLs with and without a hash, registries, Ollama, and the Hub's Xet V2."""

import base64
import hashlib
import itertools
import subprocess
import sys
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from urllib.parse import urlsplit

import pytest
from processes import wait_until
from proxy import Proxy
from stand_in_catalogs import (
    AzureContainer,
    GoogleBucket,
    Ollama,
    Registry,
    Source,
    StandIn,
    Urls,
    UrlsWithHashes,
    XetV2,
    files_in,
)
from warm import PATIENT

SHARD_BYTES = 5 << 20
SAMPLE_BYTES = 70_000  # 64 KiB of a shard, and its share of the small files
SHARDS = {f"model-0000{n}-of-00003.safetensors": Random(n).randbytes(SHARD_BYTES) for n in (1, 2, 3)}
FIRST, SECOND, THIRD = SHARDS
V1 = SHARDS | {"config.json": b'{"step": 1}', "empty": b""}
V2 = SHARDS | {"config.json": b'{"step": 2}', THIRD: Random(4).randbytes(SHARD_BYTES)}


def pull(node, model, *more):
    return node.ok("pull", *model.targets, "-o", "out/", *more)


def has(node, model) -> bool:
    """Whether the destination has exactly the model's files, and nothing is left beside it."""
    assert not list(node.directory.glob(".*.megalfs-*"))
    return files_in(node.directory / "out") == model.files


def sample(source: Source) -> int:
    """What one look at a large file costs."""
    return SAMPLE_BYTES + source.unread_bytes


def sent(source: Source) -> int:
    """The bytes since the last call."""
    count, source.server.bytes_sent = source.server.bytes_sent, 0
    return count


def oid(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def test_a_pull_reads_one_copy_and_the_next_one_only_samples(source, ann):
    model = source.put(V1)
    done = pull(ann, model, "--json").records[-1]
    assert has(ann, model)
    assert 0 <= sent(source) - 3 * SHARD_BYTES < 3 * sample(source)
    assert 0 <= done["bytes_origin"] - 3 * SHARD_BYTES < 2000
    assert done["bytes_reused"] == 0
    inodes = {
        path: path.stat() for path in (ann.directory / "out").rglob("*") if path.stat().st_size > 1 << 20
    }
    assert [each.st_nlink for each in inodes.values()] == [1, 1, 1]
    assert pull(ann, model, "--json").records[-1]["bytes_reused"] >= 3 * SHARD_BYTES
    assert sent(source) < 3 * sample(source)
    assert all(path.stat().st_ino == found.st_ino for path, found in inodes.items())
    ann.ok("verify")


def test_equal_files_are_separate_files(source, ann):
    model = source.put({"a.bin": V1[FIRST], "b.bin": V1[FIRST], "c.txt": b"short", "d.txt": b"short"})
    pull(ann, model)
    assert has(ann, model)
    assert {path.stat().st_nlink for path in (ann.directory / "out").rglob("*") if path.is_file()} == {1}


def test_a_new_version_fetches_only_its_new_files(source, ann):
    old = source.put(V1)
    pull(ann, old)
    new, _ = source.put(V2), sent(source)
    pull(ann, new)
    assert sent(source) < SHARD_BYTES + 3 * sample(source)
    assert files_in(ann.directory / "out") == (new.files if source.is_directory else old.files | new.files)


def test_a_dry_run_lists_the_files_and_reads_none(source, ann):
    model = source.put(V1)
    records = pull(ann, model, "--dry-run", "--json").records
    listed = {each["path"]: each["size"] for record in records for each in record["files"]}
    assert listed == {path: len(content) for path, content in model.files.items()}
    assert sent(source) < 2000 + 3 * source.unread_bytes
    assert not (ann.directory / "out").exists()


def test_include_and_exclude_are_obeyed_or_refused(source, ann):
    model, flags = source.put(V1), ("--include", "*.safetensors", "--exclude", SECOND)
    if isinstance(source, Ollama):
        assert "Ollama needs all" in ann.run("pull", *model.targets, *flags).err
        return
    pull(ann, model, *flags)
    assert files_in(ann.directory / "out") == {each: V1[each] for each in (FIRST, THIRD)}
    assert sent(source) < 2 * (SHARD_BYTES + sample(source)) + source.unread_bytes
    pull(ann, model, "--include", "config.json")
    assert files_in(ann.directory / "out").keys() == {FIRST, THIRD, "config.json"}
    assert ann.run("pull", *model.targets, "-o", "out/", "--include", "none").code == 3


def test_a_killed_pull_shows_progress_and_resumes(source, ann):
    size, release = 24 << 20, threading.Event()
    model = source.put({"model.safetensors": Random(5).randbytes(size)})
    source.server.before_block = lambda offset: (offset < size - (2 << 20) or release.wait(60)) and None
    running = ann.start("pull", *model.targets, "-o", "out/", "--json")

    def reports() -> list[dict]:
        return [each for each in running.records if each.get("bytes_verified", 0) >= size // 2]

    # A pull notes its progress once a second.
    wait_until(lambda: bool(reports()) and reports()[-1]["seconds"] > reports()[0]["seconds"] + 2, "progress")
    assert size <= reports()[-1]["bytes_total"] < size + 2000
    running.kill()
    release.set()
    assert not [path for path in files_in(ann.directory / "out") if not Path(path).name.startswith(".")]
    first = sent(source)
    pull(ann, model)
    assert has(ann, model)
    assert first > size // 2 > sent(source) - (2 << 20)


def test_an_overwritten_file_is_never_stitched_from_two_versions(source, ann):
    size = 12 << 20
    versions = [{"model.safetensors": Random(n).randbytes(size)} for n in (6, 7)]
    models, once = [source.put(versions[0])], threading.Lock()

    def overwrite(offset: int) -> None:
        if offset >= size // 2 and once.acquire(blocking=False):
            models.append(source.put(versions[1]))
            raise OSError("the connection breaks")

    source.server.before_block = overwrite
    done = ann.run("pull", *models[0].targets, "-o", "out/", "--wait-peers", "1")
    if isinstance(source, UrlsWithHashes):  # its address names the version that is gone
        assert done.code
        assert not (ann.directory / "out/model.safetensors").exists()
    else:
        assert done.code == 0, done.err
        assert any(has(ann, each) for each in models)
    assert len(models) == 2


def stand_in(source: Source) -> StandIn:
    if isinstance(source, XetV2):
        pytest.skip("hub/ has the faults of the Hub")
    return source.server


def test_passing_faults_and_a_server_without_ranges_end_no_pull(source, ann):
    """Each URL fails once, also those of listings, and one connection breaks."""
    model, server = source.put({"model.safetensors": V1[FIRST], "config.json": b"{}"}), stand_in(source)
    asked, once = set(), threading.Lock()

    def refuse(url: str, _: object) -> tuple[int, bytes] | None:
        place = url.partition("?")[0], "list" in url
        if place in asked:
            return None
        asked.add(place)
        return (502, 429, 503)[len(asked) % 3], b"<Error><Code>SlowDown</Code></Error>"

    def cut(offset: int) -> None:
        if offset > SHARD_BYTES - (1 << 17) and once.acquire(blocking=False):
            raise OSError("the connection breaks")

    server.refuse, server.before_block, server.has_ranges = refuse, cut, False
    pull(ann, model)
    assert has(ann, model)
    assert once.locked()


def test_files_with_varying_or_missing_etags_arrive(source, ann):
    model, numbers = source.put({"model.safetensors": V1[FIRST], "config.json": b"{}"}), itertools.count()
    stand_in(source).vary = lambda _: f'"{number}"' if (number := next(numbers)) % 5 < 4 else ""
    pull(ann, model)
    assert has(ann, model)


def test_a_refusal_has_the_reason_of_its_source(source, ann):
    model = source.put({"m.bin": b"weights"})
    body = b"<Error><Code>InvalidObjectState</Code><Message>It is archived &amp; cold</Message></Error>"
    stand_in(source).refuse = lambda url, _: (403, body) if "m.bin" in url or "/blobs/" in url else None
    done = ann.run("pull", *model.targets, "-o", "out/")
    assert (done.code, "(403): InvalidObjectState: It is archived & cold" in done.err) == (11, True), done.err
    assert model.targets[0].partition("#")[0] in done.err


def test_a_file_of_the_user_is_not_lost(source, ann):
    model = source.put(V1)
    own = ann.directory / "out" / next(path for path, content in model.files.items() if content == V1[FIRST])
    own.parent.mkdir(parents=True)
    for content in (b"short", bytes(SHARD_BYTES)):
        own.write_bytes(content)
        ann.run("pull", *model.targets, "-o", "out/")
        assert content in files_in(ann.directory / "out").values()
    pull(ann, model, "--force")
    assert own.read_bytes() == V1[FIRST]


def test_cold_members_read_one_copy_and_nobody_else_gets_it(source, machine):
    model = source.put(V1)
    tracker = machine("tracker").serve("tracker").address
    members = [machine(name, trackers=tracker) for name in ("ann", "bob", "cy")]
    for each in members:
        each.environ |= PATIENT
    pulls = [each.start("pull", *model.targets, "-o", "out/", "--linger", "5m", "--json") for each in members]

    def has_ended(running) -> bool:
        return running.process.poll() is not None or any(each["event"] == "done" for each in running.records)

    for running in pulls:
        wait_until(lambda: has_ended(running), "done")  # noqa: B023
    assert all(has(each, model) for each in members), [each.err for each in pulls]
    assert sent(source) < 3 * SHARD_BYTES + 9 * sample(source)

    pull(later := machine("later", trackers=tracker), model)
    assert has(later, model)
    assert sent(source) < 3 * sample(source)

    denied = machine("denied", trackers=tracker, has_login=False)
    assert denied.run("pull", *model.targets, "-o", "out/").code == 7
    assert not any(files_in(denied.directory / "out").values())

    holder = later.serve("node", "start").address
    pull(machine("neighbour", peers=holder), model)
    assert sent(source) < 3 * sample(source), "it needs no tracker"

    stranger = machine("stranger", cluster_secret="", trackers=tracker)
    for content in (V1[FIRST], V1["config.json"]):
        assert stranger.run("pull", oid(content), "--peer", holder, "--wait-peers", "200ms").code
    pull(stranger, model, "--peer", holder)
    assert sent(source) >= 3 * SHARD_BYTES


def test_keep_follows_versions_for_the_cluster_only(source, machine, quick_rest):
    name = "model.safetensors"
    model = source.put({name: V1[THIRD]})
    ann = machine("ann", catalogs=source.prefix)
    ann.environ |= quick_rest
    node = ann.serve("node", "start")
    path = Path(ann.ok("keep", *model.targets).out.strip())
    assert files_in(path) == model.files
    assert sent(source) < SHARD_BYTES + sample(source)
    stranger = machine("stranger", cluster_secret="")
    assert stranger.run("pull", oid(V1[THIRD]), "--peer", node.address, "--wait-peers", "200ms").code
    machine("bob").ok("pull", oid(V1[THIRD]), "--peer", node.address)
    wait_until(lambda: path.name in ann.run("fleet", "--json").out, "the fleet has the name")

    newer = source.put({name: V2[THIRD]})
    if isinstance(source, XetV2):  # a node asks the Hub once a minute
        node.stop()
        ann.serve("node", "start")
    wait_until(
        lambda: files_in(Path(ann.ok("keep", *newer.targets).out.strip())) == newer.files, "the new version"
    )
    assert not list(ann.root.rglob("*.megalfs-staged"))
    assert not any(each.stat().st_mode & 0o222 for each in path.rglob("*") if each.is_file())
    ann.ok("drop", *model.targets)
    wait_until(lambda: not path.exists(), "the name is gone")


def test_python_pulls_too(source, ann):
    model = source.put(V1)
    code = "import megalfs, sys; megalfs.pull(sys.argv[2:], 'out/', root=sys.argv[1])"
    subprocess.run(
        [sys.executable, "-c", code, ann.root, *model.targets], cwd=ann.directory, env=ann.environ, check=True
    )
    assert has(ann, model)


@pytest.mark.parametrize("fault", ["none", "a 503", "an overwritten file"])
def test_a_data_set_of_short_files_arrives_in_one_version(source, ann, fault):
    if type(source) not in {Source, GoogleBucket, AzureContainer}:
        pytest.skip("only buckets list so many files")
    files = {f"data/{each}.txt": b"%8d" % each for each in range(300)}
    models, requests = [source.put(files)], itertools.count()

    def refuse(url, _):
        if ".txt" not in url or next(requests) != 20:
            return None
        if fault == "an overwritten file":
            models.append(source.put(files | {"data/99.txt": b"replaced"}))
        return (503, b"") if fault == "a 503" else None

    source.server.refuse, source.server.obeys_if_match = refuse, False
    pull(ann, models[0])
    assert has(ann, models[-1])
    assert fault != "none" or next(requests) == len(files)


def test_a_half_rewritten_series_in_a_bucket_gets_no_name(source, ann):
    if type(source) not in {Source, GoogleBucket}:
        pytest.skip("only these buckets have a date of upload that can be set")
    source.server.modified = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")
    first, second = (f"m-0000{each}-of-00002.bin" for each in (1, 2))
    assert (
        "may still run"
        in ann.run("publish", *source.put({first: b"1", second: b"2"}).targets, "--name", "m").err
    )
    source.server.modified = (datetime.now(UTC) - timedelta(minutes=2)).strftime("%Y-%m-%dT%H:%M:%S.000Z")
    for command, *options in (("publish", "--name", "m"), ("pull", "-o", "m")):
        ann.ok(command, *source.put({first: b"1", second: b"2"}).targets, *options)
        done = ann.run(command, *source.put({first: b"3", second: b"2"}).targets, *options)
        assert (done.code, f"still old: '{second}'" in done.err) == (10, True), done.err
        ann.ok(command, *source.put({first: b"3", second: b"4"}).targets, *options)


def test_a_refused_proxy_login_is_named_and_not_repeated(source, ann):
    model, logins = source.put({"a.bin": b"a", "b.bin": b"b", "c.bin": b"c"}), []

    class Refusing(BaseHTTPRequestHandler):
        def do_GET(self):
            logins.append(base64.b64decode(self.headers["Proxy-Authorization"].split()[1]))
            self.send_error(407)

        do_HEAD = do_CONNECT = do_GET  # noqa: N815

    with ThreadingHTTPServer(("127.0.0.1", 0), Refusing) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        url = f"http://ann:a\\#@ü@127.0.0.1:{proxy.server_port}"
        ann.environ |= {"http_proxy": url, "https_proxy": url, "no_proxy": "", "NO_PROXY": ""}
        done = ann.run("pull", *model.targets, "-o", "out/")
        proxy.shutdown()
    assert "refused the login" in done.err, done.err
    assert set(logins) == {"ann:a\\#@ü".encode()}
    assert len(logins) <= 3


def test_a_source_that_does_not_listen_yet_is_waited_for(source, ann):
    model = source.put({"m.bin": b"weights"})
    host = urlsplit(source.hub.url).netloc if isinstance(source, XetV2) else source.server.host
    with closing(Proxy(host, is_closed=True)) as late:
        ann.environ = {name: text.replace(host, late.address) for name, text in ann.environ.items()}
        if isinstance(source, Registry):
            source.server.needs_login = False
        targets = [each.replace(host, late.address) for each in model.targets]
        running = ann.start("pull", *targets, "-o", "out/", "--wait-peers", "50s")
        wait_until(lambda: "waiting up to" in running.err or running.process.poll() is not None, "a wait")
        late.open()
        assert running.process.wait(50) == 0, running.err
    assert b"weights" in files_in(ann.directory / "out").values()


def test_names_that_differ_in_case_are_never_left_out(source, ann):
    model = source.put({"A.txt": b"capital", "a.txt": b"small"})
    done = ann.run("pull", *model.targets, "-o", "out/")
    assert "--exclude" in done.err if done.code else has(ann, model)


def test_the_file_of_another_source_is_never_replaced_silently(source, ann):
    if isinstance(source, Ollama):
        pytest.skip("its files are named by their hashes")
    with StandIn(needs_login=False).running() as other:
        other.put("/m.bin", b"first")
        ann.ok("pull", f"http://{other.host}/m.bin#sha256={oid(b'first')}", "-o", "out/")
    done = ann.run("pull", *source.put({"m.bin": b"other"}).targets, "-o", "out/")
    assert "came from another source" in done.err
    assert files_in(ann.directory / "out")["m.bin"] == (b"other" if source.is_directory else b"first")


@pytest.mark.parametrize("size", [1000, SHARD_BYTES])
def test_a_link_may_be_valid_once(source, ann, size):
    if not isinstance(source, Urls):
        pytest.skip("only a URL is a link")
    model, requests = source.put({"m.bin": V1[FIRST][:size]}), itertools.count()
    source.server.refuse = lambda *_: (410, b"") if next(requests) else None
    pull(ann, model)
    assert has(ann, model)
