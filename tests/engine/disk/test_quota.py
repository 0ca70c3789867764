"""A quota limits the room. The output is that of quota 4.06; `make test-nfs` runs the program itself."""

import os
import shutil
import stat
from pathlib import Path

import pytest

from megalfs.engine.disk import quota
from megalfs.engine.disk.mounts import first_mount
from megalfs.engine.disk.quota import Quotas, Room

FREE = 1 << 30


def printed(owner, used, soft, hard):
    return (
        f"Disk quotas for user nobody ({owner}): \n"
        "     Filesystem  blocks   quota   limit   grace   files   quota   limit   grace\n"
        f"127.0.0.1:/export/home 2 {used:>8}{soft:>7}{hard:>8} 1799647888       3*      1       0       0\n"
    )


@pytest.fixture
def answers(tmp_path, monkeypatch):
    """The outputs that `quota` has yet to print."""
    usage, waiting = shutil.disk_usage(tmp_path)._replace(free=FREE), []
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(quota, "_ask", lambda _: waiting.pop(0))
    return waiting


@pytest.mark.parametrize(
    ("used", "soft", "hard", "room"),
    [
        ("500 ", 0, 0, (FREE, FREE)),
        ("500 ", 0, 900, (400 << 10, 400 << 10)),
        ("500 ", 600, 900, (100 << 10, 400 << 10)),
        ("500 ", 600, 0, (100 << 10, FREE)),
        ("700*", 600, 900, (0, 200 << 10)),
        ("500 ", 0, 9_999_999, (FREE, FREE)),
    ],
)
def test_the_least_room_counts(tmp_path, answers, used, soft, hard, room):
    answers.append(printed(f"uid {os.geteuid()}", used, soft, hard))
    assert Quotas().room(tmp_path) == room


def test_only_the_group_of_new_files_counts(tmp_path, answers):
    if os.geteuid():
        pytest.skip("only root can give a directory any group")
    answers += [printed(f"gid {os.getegid()}", "0 ", 0, 5) + printed("gid 777", "0 ", 0, 7)] * 2
    os.chown(tmp_path, -1, 777)
    assert Quotas().room(tmp_path).hard == 5 << 10
    tmp_path.chmod(0o700 | stat.S_ISGID)
    assert Quotas().room(tmp_path).hard == 7 << 10


def test_a_quota_is_read_again_unless_an_old_answer_will_do(tmp_path, answers):
    answers += [printed(f"uid {os.geteuid()}", used, 0, 9) for used in ("1 ", "2 ")]
    quotas = Quotas()
    assert [quotas.room(tmp_path, age_s_max=age).hard >> 10 for age in (60, 60, 0)] == [8, 8, 7]


def test_a_disk_without_a_quota_is_asked_once(tmp_path, answers):
    answers.append("")
    quotas = Quotas()
    assert [quotas.room(tmp_path), quotas.room(tmp_path)] == [Room(FREE, FREE)] * 2


def test_a_device_leads_to_its_mount():
    assert first_mount(Path("/proc").stat().st_dev) == "/proc"
