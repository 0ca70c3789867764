"""The push log as our hook writes it, and after damage by a full disk or an attacker."""

from __future__ import annotations

from pathlib import Path

from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.root import Root
from megalfs.git.repos.core.repoid import RepoId
from megalfs.git.repos.push_log import PushRecord, push_log, read_pushes

KEY = SigningKey(b"k" * 32).public
ONE, TWO = (RepoId.of(name * 40, KEY) for name in "12")
OLD, NEW, NONE = "a" * 40, "b" * 40, "0" * 40
TIME = "2026-11-26T13:00:00Z"


def line(
    repo: RepoId, ref: str = "refs/heads/main", old: str = OLD, new: str = NEW, pusher: object = KEY
) -> str:
    return f"{TIME} {repo} {ref} {old} {new} {pusher}\n"


def test_pushes_are_listed_by_repository_with_their_ref_changes(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "root", create=True)
    assert read_pushes(root) == {}
    push_log(root).write_text(
        line(ONE) + line(TWO, old=NONE) + line(ONE, new=NONE, pusher=f"{KEY} signed by {KEY}")
    )
    pushes = read_pushes(root)
    assert pushes[ONE] == [
        PushRecord(TIME, "refs/heads/main", OLD, NEW, KEY, None),
        PushRecord(TIME, "refs/heads/main", OLD, NONE, KEY, KEY),
    ]
    shown = [each.change for each in (*pushes[ONE], *pushes[TWO])]
    assert shown == ["aaaaaaaaaa..bbbbbbbbbb", "deleted, was aaaaaaaaaa", "new, bbbbbbbbbb"]


def test_malformed_lines_are_skipped(tmp_path: Path) -> None:
    root = Root.open(tmp_path / "root", create=True)
    bad = [
        "",
        "x",
        line(ONE)[:-40],
        line(ONE, pusher="eve"),
        line(ONE, pusher=f"{KEY} signed by eve"),
        "\x1b[2J" * 9,
    ]
    bad += [
        line(ONE, ref="refs/heads/../x"),
        line(ONE, pusher=f"{KEY} and {KEY}"),
        f"{TIME} x y {OLD} {NEW} {KEY}",
    ]
    push_log(root).write_bytes("\n".join(bad).encode() + b"\n\xff\xfe\n" + line(ONE).encode())
    assert [each.new for each in read_pushes(root)[ONE]] == [NEW]
