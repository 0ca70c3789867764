"""Which files of a directory are published, and when: ignore rules, `unpublish`, writers, `--watch`."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from helpers_store import make_store
from msgspec.structs import replace

from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.publish import republishing
from megalfs.engine.publish.publishing import PublishedPath, publish_path
from megalfs.engine.publish.republishing import Republisher
from megalfs.engine.publish.scan import scan
from megalfs.engine.publish.unpublishing import first_original, served_besides, unpublish
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.path_marks import mark_pulled
from megalfs.errors import BusyError, NotFoundError, UsageError

NAMES = [
    *("a.log", "keep.log", ".hid", "#x", "!x", "x y", "é.txt", "{a,b}", "[a", "A1", "b/a.log", "b/c/d.bin"),
    *("b/keep.log", "c", "d/b", "d/.hidden/e.bin", "d/c/b/f"),
]
PATTERNS = [
    *("*.log", "!keep.log", "/a.log", "b", "b/", "!b/", "/b", "b/*", "b/**", "b/**/", "**/b", "d/**/f", "*"),
    *("!*/", "!*.bin", "c/", "#x", r"\#x", r"\!x", "x y  ", "é*", "{a,b}", "[a-c]", "[!a]*.log", "[^k]*.log"),
    *("[[:upper:]]?", "?env", "*/*", "**", "/", "!", "d**", "/*", "!/d", ".*", "b/c", "!b/c/d.bin"),
]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with make_store(tmp_path) as made:
        yield made


def fill(directory: Path, *names: str) -> Path:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(name)
    return directory


def names_in(directory: Path, *exclude: str) -> set[str]:
    return {file.name for file in scan(directory, exclude).files}


def test_ignore_files_agree_with_git(tmp_path: Path) -> None:
    fill(tmp_path, *NAMES)
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    rng = Random(1)
    cases = [([each], []) for each in PATTERNS]
    cases += [(rng.sample(PATTERNS, 3), rng.sample(PATTERNS, 2)) for _ in range(40)]
    for top, inner in cases:
        (tmp_path / ".megalfsignore").write_text("\n".join(top))
        (tmp_path / "b" / ".megalfsignore").write_text("\n".join(inner))
        git = ["git", "ls-files", "-oz", "--exclude-per-directory=.megalfsignore"]
        listed = subprocess.check_output(git, cwd=tmp_path, text=True).split("\0")[:-1]
        assert names_in(tmp_path) == set(listed), (top, inner)


def test_ignore_files_from_windows(tmp_path: Path) -> None:
    rules = fill(tmp_path, "é.txt", "a.log", "kept") / ".megalfsignore"
    rules.write_bytes("é.txt\r\n*.log\r\n".encode("utf-8-sig"))
    assert names_in(tmp_path) == {".megalfsignore", "kept"}
    assert names_in(tmp_path, "!a.log", "./kept") == {".megalfsignore", "a.log"}
    for content in ("é.txt".encode("cp1252"), "*.log".encode("utf-16"), "*.log".encode("utf-16-le")):
        rules.write_bytes(content)
        with pytest.raises(UsageError, match="not UTF-8"):
            scan(tmp_path)


def test_everything_left_out_is_counted(store: Store, tmp_path: Path) -> None:
    run = fill(tmp_path / "run", "200/w", "logs/a", "logs/b")
    publish_path(store, run)
    os.mkfifo(run / "logs" / "fifo")
    for name, target in {"last": "200", "gone": "100", "loop": "loop"}.items():
        (run / name).symlink_to(target)
    entry = publish_path(store, run, exclude=["logs"])
    assert (entry.files, entry.left_out) == (1, 6)
    assert "last (symlink to a directory)" in entry.notes[0]
    assert "still served: logs/" in entry.notes[1]


def test_unpublish_holds_when_the_parent_is_published_again(store: Store, tmp_path: Path) -> None:
    top = fill(tmp_path / "top", "a", "sub/secret")
    secret = top / "sub" / "secret"
    publish_path(store, top)
    assert unpublish(store, secret, is_dry=True).parents == (top,)
    assert store.at(secret) is not None
    unpublish(store, secret)
    store.repair()
    (top / "link").symlink_to(secret)
    (tmp_path / "alias").symlink_to(top)
    for spelling in (top, tmp_path / "alias", top / "sub" / ".."):
        assert publish_path(store, spelling).files == 1
        assert store.at(secret) is None
    publish_path(store, secret)
    assert publish_path(store, top).files == 3


def test_unpublish_takes_old_versions_and_link_targets_and_names_copies(store: Store, tmp_path: Path) -> None:
    top, other = fill(tmp_path / "top", "a"), fill(tmp_path / "other", "a", "blob")
    publish_path(store, top)
    (top / "linked").symlink_to(other / "blob")
    publish_path(store, top)
    copy = publish_path(store, other / "a")
    assert served_besides(store, [top]) == [str(other / "a")]
    assert served_besides(store, [other]) == [f"{top}/"]
    assert unpublish(store, top).copies == (other / "a",)
    assert [blob.oid for blob in store.blobs()] == [copy.oid]
    with pytest.raises(NotFoundError):
        unpublish(store, tmp_path / "never")


def test_unpublish_during_hashing_holds(store: Store, tmp_path: Path) -> None:
    top = fill(tmp_path / "top", "a")
    publish_path(store, top)
    publish_path(store, fill(top, "secret"), progress=lambda _: unpublish(store, top / "secret"))
    assert store.at(top / "secret") is None


def test_a_file_added_to_a_pulled_directory_is_an_original(store: Store, tmp_path: Path) -> None:
    top = fill(tmp_path / "top", "a")
    entry = publish_path(store, top)
    assert first_original(store, [top / "a"]) == top / "a"
    mark_pulled(store.root, top, entry.oid)
    publish_path(store, fill(top, "mine"))
    assert first_original(store, [top / "a", top / "mine"]) == top / "mine"


def test_a_file_that_is_being_written_is_refused(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = fill(tmp_path / "run", "w") / "w"
    with path.open("ab", buffering=0) as file, monkeypatch.context() as patch:
        patch.setattr("megalfs.engine.disk.writers.PAUSE_NS", 60 * 10**9)
        patch.setattr("time.sleep", lambda _: file.write(b"more"))
        for each in (path, path.parent):
            with pytest.raises(BusyError, match="still writing"):
                publish_path(store, each)
    with pytest.raises(BusyError, match="written to") as raised:
        publish_path(store, path, progress=lambda _: path.write_text("other"))
    assert raised.value.exit_code == 8


def poll(watched: Republisher, *times: float) -> list[PublishedPath]:
    return [entry for at in times if (entry := watched.poll(lambda at=at: at))]


def test_watch_waits_until_changes_stop_and_publishes_all_or_nothing(store: Store, tmp_path: Path) -> None:
    top = fill(tmp_path / "top", "a")
    watched, first = Republisher(store, top, ["*.log"]), publish_path(store, top)
    fill(top, "b")
    assert not poll(watched, 100, 109)
    fill(top, "c")
    assert not poll(watched, 110, 119)
    assert watched.poll(lambda: 120, progress=lambda _: fill(top, "d")) is None
    assert store.index.directory_at(top) == first.oid
    assert not poll(watched, 121)
    fill(top, "ignored.log")
    assert [entry.files for entry in poll(watched, 131, 200, 300)] == [4]
    versions = [poll(watched, at, at + 10)[0] for at in (400, 500, 600) if fill(top, str(at))]
    watched.forget_old_versions()
    assert [store.holds(each.oid) for each in versions] == [False, True, True]


@pytest.mark.parametrize("is_seen_between", [False, True])
def test_watch_follows_a_trainer_that_rotates_its_checkpoints(
    store: Store, tmp_path: Path, is_seen_between: bool
) -> None:
    top = fill(tmp_path / "run", "checkpoint-100/model", "checkpoint-100/optimizer+")
    watched = Republisher(store, top)
    fill(top, "checkpoint-200/model", "checkpoint-200/optimizer")
    if is_seen_between:
        assert [entry.files for entry in poll(watched, 100, 110)] == [4]
    shutil.rmtree(top / "checkpoint-100")
    assert [entry.files for entry in poll(watched, 120, 130)] == [2]


def test_watch_counts_bytes_instead_of_files(store: Store, tmp_path: Path) -> None:
    top = fill(tmp_path / "run", *"abcd", "weights" * 9)
    watched = Republisher(store, top)
    for name in "abc":
        (top / name).unlink()
    assert [entry.files for entry in poll(watched, 100, 110)] == [2]
    (fill(top, "e", "f") / ("weights" * 9)).unlink()
    assert not poll(watched, 120, 130)


@pytest.mark.parametrize("reason", ["gone", "empty", "more than half", "another device", "unpublished"])
def test_watch_keeps_the_old_version(
    store: Store,
    tmp_path: Path,
    reason: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    top = fill(tmp_path / "top", *"abcd")
    watched, first = Republisher(store, top), publish_path(store, top)
    monkeypatch.setattr(republishing, "is_network_file_system", lambda _: True)
    stamp_of = Stamp.of
    with monkeypatch.context() as patch:
        accidents: dict[str, Callable[[], object]] = {
            "gone": lambda: shutil.rmtree(top),
            "empty": lambda: [(top / name).unlink() for name in "abcd"],
            "more than half": lambda: [(top / name).unlink() for name in "abc"],
            "another device": lambda: patch.setattr(
                Stamp, "of", lambda found: replace(stamp_of(found), dev=-1)
            ),
            "unpublished": lambda: unpublish(store, top),
        }
        accidents[reason]()
        assert not poll(watched, 100, 110, 120, 130)
    assert [reason in line for line in caplog.messages] == [True]
    if reason != "unpublished":
        assert store.index.directory_at(top) == first.oid
        fill(top, *"abe")
        assert len(poll(watched, 200, 210)) == 1


# A pattern that is typed as a path, or saved by Notepad, does not publish its files in silence.


TYPED_NAMES = {"#draft#", "a.log", "keys/deep/er/id.pem"}


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("run/keys/deep/er").mkdir(parents=True)
    for name in TYPED_NAMES:
        Path("run", name).write_text(name)
    return Path("run")


@pytest.mark.parametrize(
    ("exclude", "gone"),
    [
        (["#*#"], "#draft#"),
        (["keys/***/id.pem"], "keys/deep/er/id.pem"),
        (["*.*", "!./a.log"], "keys/deep/er/id.pem"),
    ],
)
def test_exclude_leaves_the_file_out(run: Path, exclude: list[str], gone: str) -> None:
    found = scan(run, exclude)
    assert {file.name for file in found.files} == TYPED_NAMES - {gone}
    assert not found.warnings()


@pytest.mark.parametrize("start", ["run", "./run", "{cwd}/run"])
def test_a_pattern_that_begins_with_the_directory_gets_a_warning(run: Path, start: str) -> None:
    [warning] = scan(run, [start.format(cwd=Path.cwd()) + "/keys/"]).warnings()
    assert warning.startswith("keys is not left out")
    assert warning.endswith("write '/keys/'")


@pytest.mark.parametrize("line", ["keys\\deep", "keys\\*", ".\\keys\\deep\\", "./keys/deep"])
def test_a_path_in_an_ignore_file_gets_a_warning(run: Path, line: str) -> None:
    (run / ".megalfsignore").write_text(f"{line}\r\n\\#draft#\r\nother\\thing\r\n")
    [warning] = scan(run).warnings()
    assert warning.startswith("keys/deep is not left out")


def test_publishing_shows_the_warnings(run: Path, tmp_path: Path) -> None:
    with make_store(tmp_path) as store:
        for path, pattern in ((run, "run/*.log"), (run / "a.log", "*.log")):
            [note] = publish_path(store, path, exclude=[pattern]).notes
            assert "a.log is not left out" in note


def test_the_suffix_of_notepad_is_refused(run: Path) -> None:
    (run / ".megalfsignore.txt").write_text("keys")
    with pytest.raises(UsageError, match="but no"):
        scan(run)


def test_a_folder_of_the_hubs_cache_is_reported_as_doubled(tmp_path: Path) -> None:
    snapshot = fill(tmp_path / "model", "blobs/0a") / "snapshots/1b"
    snapshot.mkdir(parents=True)
    (tmp_path / "model/blobs/0a").write_bytes(bytes(1 << 20))
    (snapshot / "weights").symlink_to("../../blobs/0a")
    (warning,) = scan(tmp_path / "model").warnings()
    assert f"twice the space; {snapshot} alone has each file once" in warning
    assert not scan(snapshot).warnings()


@pytest.mark.parametrize("where", [".gitignore", "run/.gitignore", ".git/info/exclude", "../own-ignores"])
def test_hidden_files_that_git_ignores_stay_here(tmp_path: Path, where: str) -> None:
    names = (".env", "sub/.env.local", ".aws/key.pem", ".aws/config", "w.bin", "out/.token", "out/.metadata")
    run = fill(tmp_path / "project" / "run", *names)
    subprocess.run(["git", "init", "-q", run.parent], check=True)
    subprocess.run(["git", "config", "core.excludesFile", tmp_path / "own-ignores"], cwd=run, check=True)
    (run.parent / where).write_bytes(b"\xef\xbb\xbf.env*\r\n*.pem\r\n*.bin\r\nout/\r\n")
    assert names_in(run) - {".gitignore"} == {".aws/config", "w.bin", "out/.metadata"}
    assert ".env" in names_in(run, "!.env")


def test_a_gitignore_counts_without_a_repository(tmp_path: Path) -> None:
    (fill(tmp_path, ".env", ".other") / ".gitignore").write_text(".env\n")
    assert names_in(tmp_path) == {".gitignore", ".other"}


def test_exclude_is_remembered_for_its_path(store: Store, tmp_path: Path) -> None:
    run = fill(tmp_path / "all" / "run", "w", "notes", "keys/a.pem", "keys/b")

    def published(path: Path, *exclude: str) -> int:
        return publish_path(store, path, exclude=exclude).files

    assert published(run, "*.pem") == 3
    assert published(run, "/notes") == 2
    assert (published(run), published(run.parent), published(run / "keys")) == (2, 2, 1)
    assert published(run, "!notes") == published(run) == 3


def test_watch_waits_for_the_rest_of_a_rewritten_series(store, tmp_path, caplog):
    shards = [f"model-{each}-of-2.bin" for each in (1, 2)]
    watched = Republisher(store, top := fill(tmp_path / "top", *shards))
    publish_path(store, top)
    (top / shards[0]).write_text("the second version")
    assert not poll(watched, 100, 110, 1000)
    assert caplog.text.count("only 1 of the 2 files") == 1
    (top / shards[1]).write_text("the second version")
    assert len(poll(watched, 1001, 1011)) == 1
    (top / shards[0]).write_text("its writer dies here")
    assert not poll(watched, 2000, 2_000_000)


def test_watch_gives_its_name_to_no_part_of_a_model(store, tmp_path, caplog):
    watched = Republisher(store, top := fill(tmp_path / "top", "model-1-of-1.bin"), name="m")
    fill(top, "model-1-of-2.bin")
    assert not poll(watched, 100, 110)
    assert "is not whole" in caplog.text
