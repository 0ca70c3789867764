"""Pulls of directories with many small files: few requests, grouped writes, and failures."""

import hashlib
import random
import shutil
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from adversaries import Stage, adopt, error_of, flip, litter, manifest_of
from helpers_store import make_store
from msgspec.structs import replace
from processes import Done, Megalfs, Running, wait_until
from proxy import proxy
from warm import PATIENT

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.web.bulk import _Body
from megalfs.engine.protocol.link import Link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.path_marks import is_found, note_found
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.root import Root
from megalfs.engine.writing.write_group import NewFile, record_group, write_group
from megalfs.errors import PolicyError, RemoteProtocolError

COUNT = 700  # several requests, and more than one group
MOST_BYTES = 6_000_000  # of their 7 MB: a pull that gets no more cannot end before a test interrupts it


def make_tree(directory: Path, count: int = COUNT) -> dict[str, bytes]:
    """Small files in some directories: including empty, identical and executable files."""
    rng = random.Random(20_261_126)
    contents = {
        f"{number % 7}/{number}.bin": rng.randbytes(rng.randint(1, 20_000)) for number in range(count)
    }
    contents |= {"empty": b"", "also-empty": b"", "0/0.copy": contents["0/0.bin"], "run.sh": b"#!/bin/sh\n"}
    for name, content in contents.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    (directory / "run.sh").chmod(0o755)
    return contents


def oid_of(content: bytes) -> Oid:
    """The id of some bytes."""
    return Oid(hashlib.sha256(content).digest())


def found_in(directory: Path) -> dict[str, bytes]:
    """The content of each file below a directory."""
    return {
        str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()
    }


def whole_in(directory: Path) -> dict[str, bytes]:
    """As `found_in`, without temporary files, which may be renamed or gone before they are read."""
    names = [path.relative_to(directory) for path in directory.rglob("*") if not path.name.startswith(".")]
    return {str(name): (directory / name).read_bytes() for name in names if (directory / name).is_file()}


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    stage = Stage(tmp_path)
    yield stage
    stage.close()


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory of COUNT files that no test changes."""
    directory = tmp_path_factory.mktemp("tree") / "many"
    make_tree(directory)
    return directory


@pytest.fixture(scope="module")
def seeder(tree: Path) -> Iterator[Running]:
    """A seeder of that directory that no test stops."""
    with closing(Megalfs(tree.with_name("seeder"))) as node:
        yield node.seed(tree)


def pull_tree(node: Megalfs, link: str, *argv: object) -> Done:
    return node.run("pull", link, *argv, "--no-discover", "--json", "--wait-peers", "30")


def link_alone(seeder: Running) -> str:
    """The seeder's link without its address."""
    return str(replace(Link.parse(seeder.link), peers=()))


def requests_of(seeder: Running) -> int:
    """How many requests for many files a node has answered."""
    with urllib.request.urlopen(f"http://{seeder.address}/metrics") as response:
        lines = response.read().decode().splitlines()
    return int(next(line.split()[1] for line in lines if line.startswith("megalfs_bulk_answers_total ")))


def test_files_of_some_megabytes_share_the_record_log(stage: Stage, tmp_path: Path) -> None:
    data, rng = tmp_path / "data", random.Random(1)
    data.mkdir()
    for number in range(8):
        (data / f"{number}.parquet").write_bytes(rng.randbytes(2_000_000))
    publisher, first, second, third = map(stage.node, ("publisher", "first", "second", "third"))
    seeder = publisher.seed(data)
    link = link_alone(seeder)
    assert pull_tree(first, link, "--peer", seeder.address).code == 0
    seeder.stop()
    first.ok("repair")
    served = first.serve("node", "start")
    assert pull_tree(second, link, "--peer", served.address).code == 0
    assert found_in(second.directory / "data") == found_in(data)
    shutil.copytree(data, third.directory / "data")
    assert pull_tree(third, link, "--peer", served.address).records[-1]["bytes_reused"] == 16_000_000
    for node in (publisher, first, second, third):
        assert len(list(node.root.glob("manifests/*"))) == len(list(node.root.glob("places/*.json"))) == 1
    signers = [
        node.ok("info", path, "--json").records[0]["signed_by"]
        for node, path in ((publisher, data / "0.parquet"), (second, "data/0.parquet"))
    ]
    assert signers[0] == signers[1] != []

    with (data / "0.parquet").open("ab") as file:
        file.write(b"one more row")
    seeder = publisher.seed(data)
    done = pull_tree(second, link_alone(seeder), "--peer", seeder.address)
    assert found_in(second.directory / "data") == found_in(data)
    assert 0 < done.records[-1]["bytes_fetched"] < 1_100_000  # type: ignore[operator]


def test_files_that_arrive_slowly_share_the_record_log_too(stage: Stage, tmp_path: Path) -> None:
    data, rng = tmp_path / "data", random.Random(2)
    data.mkdir()
    for number in range(3):
        (data / f"{number}.parquet").write_bytes(rng.randbytes(1_500_000))
    seeder, node = stage.node("seeder").serve("seed", data, "--limit-up", "3M"), stage.node("puller")
    assert pull_tree(node, seeder.link).code == 0
    assert found_in(node.directory / "data") == found_in(data)
    assert len(list(node.root.glob("manifests/*"))) == len(list(node.root.glob("places/*.json"))) == 1


def test_small_files_are_pulled_in_few_requests_and_served_again(stage: Stage, tree: Path) -> None:
    contents = found_in(tree)
    seeder = stage.node("seeder").seed(tree)
    first, second = stage.node("first"), stage.node("second")
    done = pull_tree(first, seeder.link, "--peer", seeder.address)
    assert done.code == 0, done.err
    assert found_in(first.directory / "many") == contents
    assert (first.directory / "many" / "run.sh").stat().st_mode & 0o100
    assert not (first.directory / "many" / "empty").stat().st_mode & 0o100
    assert litter(first.directory) == []
    summary = done.records[-1]
    assert len(summary["files"]) == len(contents)  # type: ignore[arg-type]
    assert list(summary["bytes_by_peer"]) == [seeder.address]  # type: ignore[call-overload]
    assert 0 < requests_of(seeder) < 20
    assert sum(path.is_file() for path in first.root.rglob("*")) < 16 + 2  # two files mark the format
    # Files pulled in bulk are served like any others: the next node gets them when the seeder is gone.
    link = seeder.link
    seeder.stop()
    served = first.serve("node", "start")
    done = pull_tree(second, link, "--peer", served.address)
    assert done.code == 0, done.err
    assert found_in(second.directory / "many") == contents
    # Files that are already here need no network.
    again = pull_tree(second, link, "--peer", served.address)
    assert again.records[-1]["bytes_fetched"] == 0
    copied = pull_tree(second, link, "--peer", served.address, "-o", "copy")
    assert copied.records[-1]["bytes_reused"] == sum(map(len, contents.values()))
    assert found_in(second.directory / "copy") == contents
    script = (second.directory / "copy" / "run.sh").stat()
    assert (script.st_nlink, script.st_mode & 0o100) == (1, 0o100)
    assert sum(path.is_file() for path in second.root.rglob("*")) < 20
    verified = second.run("verify", "-q")
    assert verified.code == 0, verified.err


def test_a_killed_pull_resumes_with_the_missing_files(stage: Stage, tree: Path, seeder: Running) -> None:
    contents = found_in(tree)
    leecher = stage.node("leecher")
    many = leecher.directory / "many"
    with proxy(seeder.address, stall_after=MOST_BYTES) as held:
        argv = [link_alone(seeder), "--peer", held.address, "--no-discover", "--limit-down", "2M"]
        slow = leecher.start("pull", *argv)
        wait_until(lambda: len([*many.rglob("*.megalfs-next")]) > 100, "some files")
        slow.kill()
    kept = sum(each.stat().st_size for each in many.rglob("*.megalfs-next"))
    assert not whole_in(many)
    done = pull_tree(leecher, seeder.link, "--peer", seeder.address)
    assert done.code == 0, done.err
    assert 0 < int(str(done.records[-1]["bytes_fetched"])) <= sum(map(len, contents.values())) - kept
    assert whole_in(many) == contents


def test_the_next_pull_removes_temporary_files_of_a_killed_pull(stage: Stage, seeder: Running) -> None:
    leecher = stage.node("leecher")
    many = leecher.directory / "many"
    for _ in range(20):  # until one was killed while it wrote a group
        shutil.rmtree(many, ignore_errors=True)
        shutil.rmtree(leecher.root, ignore_errors=True)
        running = leecher.start("pull", seeder.link, "--peer", seeder.address, "--no-discover")
        ended = running.process.poll
        wait_until(lambda ended=ended: bool(litter(many)) or ended() is not None, "a group")  # type: ignore[misc]
        if running.process.poll() is None:
            running.kill()
        if litter(many):
            break
    assert litter(many)
    assert pull_tree(leecher, seeder.link, "--peer", seeder.address).code == 0
    assert litter(leecher.directory) == []
    assert list((leecher.root / "groups").iterdir()) == []


def test_a_stopped_pull_ends_at_once_and_leaves_no_litter(stage: Stage, seeder: Running) -> None:
    leecher = stage.node("leecher")
    slow = leecher.start(
        "pull", seeder.link, "--peer", seeder.address, "--no-discover", "--limit-down", "200K"
    )
    many = leecher.directory / "many"
    wait_until(many.is_dir, "the directory")
    assert slow.stop(timeout_s=10).code == 143
    assert litter(leecher.directory) == []


def liar(stage: Stage, directory: Path, name: str) -> Running:
    """A node that has the tree, and wrong bytes of one file."""
    node = stage.node(name)
    seeder = node.seed(directory)
    manifest = manifest_of(directory / "0" / "7.bin")
    other = node.directory / "other.bin"
    other.write_bytes((directory / "0" / "7.bin").read_bytes())
    adopt(node.root, other, manifest)
    flip(other, 3)
    with make_store(node.directory) as store:
        for place in store.find(manifest.oid).places:  # type: ignore[union-attr]
            store.records.drop_place(manifest.oid, place.path)
        store.records.adopt(other, manifest, PUBLIC)
    return seeder


def test_wrong_bytes_are_rejected_and_fetched_from_another_peer(stage: Stage) -> None:
    contents = make_tree(stage.directory / "many", 60)
    bad = liar(stage, stage.directory / "many", "liar")
    alone, leecher = stage.node("alone"), stage.node("leecher")
    error = error_of(pull_tree(alone, bad.link, "--peer", bad.address), 9)
    assert error["rejected"][bad.address] >= 1
    assert "7.bin" in pull_tree(alone, bad.link, "--peer", bad.address).err
    good = stage.node("good").seed(stage.directory / "many")
    done = pull_tree(leecher, bad.link, "--peer", bad.address, "--peer", good.address)
    assert done.code == 0, done.err
    assert found_in(leecher.directory / "many") == contents


@contextmanager
def older_node(seeder: Running) -> Iterator[str]:
    """Imitates an older node without bulk requests. It forwards all other requests."""

    class Older(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            try:
                with urllib.request.urlopen(f"http://{seeder.address}{self.path}") as reply:
                    status, body = reply.status, reply.read()
            except urllib.error.HTTPError as error:
                with error:
                    status, body = error.code, b""
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_POST(self) -> None:
            self.send_response(404)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_args: object) -> None:
            """Logs nothing."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Older) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def test_an_older_node_is_asked_file_by_file(stage: Stage) -> None:
    contents = make_tree(stage.directory / "many", 12)
    seeder = stage.node("seeder").seed(stage.directory / "many")
    leecher = stage.node("leecher")
    with older_node(seeder) as address:
        done = pull_tree(leecher, seeder.link, "--peer", address)
    assert done.code == 0, done.err
    assert found_in(leecher.directory / "many") == contents


def test_a_seeder_that_goes_away_ends_the_pull_soon(stage: Stage, tree: Path) -> None:
    seeder = stage.node("seeder").seed(tree)
    leecher = stage.node("leecher", **PATIENT)
    many = leecher.directory / "many"
    with proxy(seeder.address, stall_after=MOST_BYTES) as held:
        argv = [link_alone(seeder), "--peer", held.address, "--no-discover", "--limit-down", "2M"]
        slow = leecher.start("pull", *argv, "--json", "--wait-peers", "1", "--in-place")
        wait_until(lambda: len(whole_in(many)) > 100, "some files")
        seeder.kill()
    error = error_of(slow.wait(timeout_s=60), 9)
    assert len(error["files"]) > 100


def test_an_unknown_local_file_is_kept_and_no_other_file_arrives(stage: Stage) -> None:
    contents = make_tree(stage.directory / "many", 40)
    seeder = stage.node("seeder").seed(stage.directory / "many")
    leecher = stage.node("leecher")
    mine = leecher.directory / "many" / "0" / "7.bin"
    mine.parent.mkdir(parents=True)
    mine.write_bytes(b"mine")
    done = pull_tree(leecher, seeder.link, "--peer", seeder.address)
    error_of(done, 10)
    assert found_in(leecher.directory / "many") == {"0/7.bin": b"mine"}
    assert "never published" in done.err
    done = pull_tree(leecher, seeder.link, "--peer", seeder.address, "--force")
    assert done.code == 0, done.err
    assert found_in(leecher.directory / "many") == contents


@pytest.mark.parametrize("is_linked", [False, True])
def test_files_pulled_to_the_paths_of_deleted_found_files_are_not_found(
    stage: Stage, is_linked: bool
) -> None:
    contents = make_tree(stage.directory / "many", 10)
    seeder = stage.node("seeder").seed(stage.directory / "many")
    leecher = stage.node("leecher")
    root, directory = Root.open(leecher.root, create=True), leecher.directory / "many"
    (directory / "0").mkdir(parents=True)
    (directory / "0/7.bin").write_bytes(contents["0/7.bin"])
    for name in contents:
        note_found(root, directory / name)
    if is_linked:
        directory.symlink_to(directory.rename(stage.directory / "larger-disk"))
    done = pull_tree(leecher, seeder.link, "--peer", seeder.address)
    assert done.code == 0, done.err
    assert [name for name in contents if is_found(root, directory / name)] == ["0/7.bin"]


def test_copied_and_touched_files_are_kept_and_recorded(stage: Stage, tree: Path, seeder: Running) -> None:
    node, contents = stage.node("puller"), found_in(tree)
    copy = shutil.copytree(tree, node.directory / "many")
    (copy / "run.sh").chmod(0o644)
    (copy / "0/0.copy").unlink()
    inodes = {name: (copy / name).stat().st_ino for name in found_in(copy)}
    for dest in (copy, copy, node.directory / "second"):
        done = pull_tree(node, link_alone(seeder), "--peer", seeder.address, "-o", dest)
        assert done.records[-1]["bytes_reused"] == sum(map(len, contents.values()))
        assert found_in(dest) == contents
        assert (dest / "run.sh").stat().st_mode & 0o100
        assert {(dest / name).stat().st_ino == inode for name, inode in inodes.items()} == {dest == copy}
        with Store(Root.open(node.root, create=False)) as store:
            for name, content in contents.items():
                assert store.oid_at(dest / name) == oid_of(content), name
                (dest / name).touch()


def test_a_file_is_copied_from_an_equal_file_that_was_never_hashed(stage: Stage) -> None:
    contents = make_tree(stage.directory / "many", 10)
    seeder = stage.node("seeder").seed(stage.directory / "many")
    leecher = stage.node("leecher")
    for name in contents.keys() - {"0/0.copy"}:
        (leecher.directory / "many" / name).parent.mkdir(parents=True, exist_ok=True)
        (leecher.directory / "many" / name).write_bytes(contents[name])
    done = pull_tree(leecher, seeder.link, "--peer", seeder.address)
    assert done.code == 0, done.err
    assert found_in(leecher.directory / "many") == contents
    assert requests_of(seeder) == 0


@pytest.mark.parametrize("block_bytes", [1, 3, 4, 7, 100])
def test_blobs_are_read_across_the_blocks_of_an_answer(block_bytes: int) -> None:
    blobs = [b"abcd", b"", b"efghijklmno", b"p"]

    def body_of(answer: bytes) -> _Body:
        return _Body(
            iter(answer[at : at + block_bytes] for at in range(0, len(answer), block_bytes)), lambda _: 0
        )

    body = body_of(b"".join(blobs))
    assert [body.read(len(blob)) for blob in blobs] == blobs
    assert body.read(4) is None
    with pytest.raises(RemoteProtocolError, match="in the middle of a blob"):
        body_of(b"abcde").read(6)


@pytest.mark.parametrize("durable", [True, False])
def test_one_unwritable_file_does_not_stop_its_group(tmp_path: Path, durable: bool) -> None:
    def new(name: str, content: bytes, *, may_replace: bool = False) -> NewFile:
        return NewFile(tmp_path / name, oid_of(content), content, PUBLIC, False, lambda: may_replace)

    for name in ("stays", "goes"):
        (tmp_path / name).write_bytes(b"old")
    (tmp_path / "is-a-directory").mkdir()
    files = [
        new("one", b"1"),
        new("stays", b"2"),
        new("goes", b"3", may_replace=True),
        new("is-a-directory", b"4", may_replace=True),
        new("empty", b""),
    ]
    with make_store(tmp_path) as store:
        named, errors = write_group(store, files, durable=durable)
        record_group(store, named)
        assert {path.name for path in errors} == {"stays", "is-a-directory"}
        assert all(isinstance(error, PolicyError) for error in errors.values())
        for name, content in (("one", b"1"), ("goes", b"3"), ("empty", b"")):
            assert (tmp_path / name).read_bytes() == content
            assert store.at(tmp_path / name).oid == oid_of(content)  # type: ignore[union-attr]
        assert (tmp_path / "stays").read_bytes() == b"old"
        assert store.at(tmp_path / "stays") is None
    assert litter(tmp_path) == []


def test_small_files_come_from_the_hubs_cache_of_this_user(stage: Stage) -> None:
    contents = {"one.safetensors": b"1" * 1000, "two.safetensors": b"2" * 2000}
    blobs = stage.directory / "hf" / "hub" / "models--acme--tiny" / "blobs"
    for directory in (blobs, stage.directory / "many"):
        directory.mkdir(parents=True)
    for name, content in contents.items():
        (stage.directory / "many" / name).write_bytes(content)
        (blobs / str(oid_of(content))).write_bytes(content)
    seeder = stage.node("seeder").seed(stage.directory / "many")
    leecher = stage.node("leecher")
    leecher.environ["HF_HOME"] = str(stage.directory / "hf")
    done = pull_tree(leecher, seeder.link, "--peer", seeder.address)
    assert done.code == 0, done.err
    assert found_in(leecher.directory / "many") == contents
    assert requests_of(seeder) == 0
