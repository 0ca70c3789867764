"""SQLite's locks hold while a process opens its database again."""

import subprocess
import sys
from contextlib import closing

import pytest

from megalfs.store.database import open_database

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
