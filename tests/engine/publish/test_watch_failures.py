"""`seed --watch` and `publish` when something else happens at the same time."""

from pathlib import Path

import pytest
from helpers_store import make_store

from megalfs.engine.publish.publishing import PublishedPath, publish_path
from megalfs.engine.publish.republishing import Republisher
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.errors import BusyError, SpaceError


@pytest.mark.parametrize("name", ["run", "run/w"])
def test_watch_obeys_unpublish_of_a_directory_above(tmp_path: Path, name: str) -> None:
    top = tmp_path / "top"
    (top / "run").mkdir(parents=True)
    file = top / "run" / "w"
    file.write_text("1")
    with make_store(tmp_path) as store:
        watched = Republisher(store, top / name)
        for at in (100, 200):  # the second round begins below a mark
            publish_path(store, top / name)
            file.write_text("2" * at)
            assert watched.poll(lambda at=at: at) is None
            assert watched.poll(lambda at=at: at + 10) is not None
            unpublish(store, top)
            file.write_text("3" * (at + 1))
            assert watched.poll(lambda at=at: at + 20) is None
            assert watched.poll(lambda at=at: at + 30) is None
            assert store.at(file) is None


def test_watch_tries_again_if_the_name_cannot_be_moved(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_: PublishedPath) -> None:
        raise SpaceError("no space for the name")

    file = tmp_path / "w"
    file.write_text("1")
    with make_store(tmp_path) as store:
        watched = Republisher(store, file)
        file.write_text("22")
        assert watched.poll(lambda: 100) is None
        assert watched.poll(lambda: 110, finish=fail) is None
        assert "no space for the name" in caplog.text
        assert watched.poll(lambda: 120) is not None


def test_a_file_that_its_writer_renames_counts_as_still_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "w.tmp"
    file.write_text("1")
    monkeypatch.setattr("megalfs.engine.disk.writers.PAUSE_NS", 60 * 10**9)
    monkeypatch.setattr("megalfs.engine.disk.writers._has_writer", lambda path: path.rename(tmp_path / "w"))
    with make_store(tmp_path) as store, pytest.raises(BusyError, match="still writing"):
        publish_path(store, file)
