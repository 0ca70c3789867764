"""SQLite's locks hold while a process opens its database again."""

import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing

import pytest

from megalfs.engine.disk.database import open_database

BEGIN = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('BEGIN EXCLUSIVE')"


def error_of_another_writer(path):
    return subprocess.run([sys.executable, "-Sc", BEGIN, path], capture_output=True, check=False).stderr


@pytest.mark.parametrize("name", ["file", "symlink"])
def test_a_second_connection_keeps_the_lock_of_the_first(tmp_path, name):
    path = tmp_path / "file"
    (tmp_path / "symlink").symlink_to(path)
    with closing(open_database(path, busy_s=0)) as first:
        first.execute("CREATE TABLE notes (text)")
        first.execute("BEGIN IMMEDIATE")
        open_database(tmp_path / name, busy_s=0).close()
        assert b"database is locked" in error_of_another_writer(path)
    assert not error_of_another_writer(path)


def test_a_database_that_is_made_again_is_private(tmp_path):
    path = tmp_path / "file"
    for _ in range(2):
        open_database(path, busy_s=0).close()
        assert path.stat().st_mode & 0o777 == 0o600
        path.unlink()


@pytest.fixture
def without_locks(tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.engine.disk.database._probe", lambda _: (False, True))
    return tmp_path / "file"


def test_a_clock_ahead_of_the_file_server_breaks_no_lock(without_locks, monkeypatch):
    ahead = time.time() + 300
    monkeypatch.setattr(time, "time", lambda: ahead)
    with closing(open_database(without_locks, busy_s=0)) as first:
        first.execute("BEGIN IMMEDIATE")
        second = open_database(without_locks, busy_s=0)
        with closing(second), pytest.raises(sqlite3.OperationalError, match="locked"):
            second.execute("BEGIN IMMEDIATE")


@pytest.mark.parametrize("age_s", [300, -7200])
def test_the_lock_of_a_killed_process_is_removed_even_if_dated_ahead(without_locks, age_s):
    lock = without_locks.with_suffix(".lock")
    lock.mkdir()
    os.utime(lock, (time.time() - age_s,) * 2)
    with closing(open_database(without_locks, busy_s=0)) as database:
        database.execute("CREATE TABLE notes (text)")
    assert list(lock.parent.iterdir()) == [without_locks]
