"""A terminal gets tables, whole words and the time left. A pipe gets the lines that scripts read."""

import io
import sys

import pytest

from megalfs.checkpoints import progress
from megalfs.cli.fleet import _progress_line, _show_lists
from megalfs.cli.keep import progress_line
from megalfs.cli.layout import table, width_of, wrapped
from megalfs.cli.ui import Ui, fit

KEY = "did:key:z6MkhaXgBZDvotDkL5257faiztiGiC2QtKLGpbnnEGta2doK"


class Screen(io.StringIO):
    """A terminal that reports no size, and so has 80 columns."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    "whole",
    [
        f"megalfs pull 'our weights' --key {KEY} --peer node1:7427",
        f"megalfs config set allow_keys --add {KEY} && megalfs node reload",
        "megalfs node stop && megalfs node start --detach",
        "git clone p2p://ann/tiny",
        "/a/very/long/path/" * 6,
    ],
)
def test_lines_break_between_words_and_what_is_copied_stays_whole(whole: str) -> None:
    text = f"megalfs: this message has several words before: {whole}; and it has some more words behind"
    for columns in range(30, 120):
        lines = wrapped(text, columns, indent="  ")
        assert " ".join(lines).split() == text.split()
        assert any(whole in line for line in lines)
        assert all(len(line) <= columns or line == f"{whole};" for line in lines)


def test_only_a_note_on_a_terminal_shortens_keys_and_hashes() -> None:
    text = f"serving {'ab' * 32} on 10.0.0.1:7427 as {KEY}; then type: megalfs pull x --key {KEY}"
    pipe, noted, warned = io.StringIO(), Screen(), Screen()
    Ui(err=pipe).note(text)
    Ui(err=noted).note(text)
    Ui(err=warned).warn(text)
    assert pipe.getvalue() == f"megalfs: {text}\n"
    assert noted.getvalue().splitlines() == [
        "megalfs: serving abababababab.. on 10.0.0.1:7427 as did:key:z6MkhaXgBZDv..; then",
        "  type:",
        f"megalfs pull x --key {KEY}".rjust(79),
    ]
    assert warned.getvalue().split() == pipe.getvalue().split()


def test_a_table_fits_any_width() -> None:
    heads = ("NAME", "STEP", "SIZE", "PATH")
    rows = [("模型", "", "1.0 GiB", "/srv/models/acme/llama (pinned)"), ("b", "", "2 B", "x" * 90)]
    for columns in range(20, 130):
        assert max(map(width_of, table(heads, rows, columns))) <= columns
    assert table(heads, rows, 33) == [
        "NAME  SIZE     PATH",
        "模型  1.0 GiB  /srv/models/acme/",
        "               llama",
        "               (pinned)",
        "b     2 B      xxxxxxxx..xxxxxxxx",
    ]


def test_a_table_cuts_no_value_without_a_mark() -> None:
    heads = ("NAME", "VERSION", "SIZE", "PUBLISHER", "PUBLISHED", "ON")
    row = ("run7 (checkpoint)", "3880c70a4ab0", "19.1 MiB", "gpu2", "2027-01-08 07:04", "2 of 4")
    assert set(" ".join(row).split()) <= set(" ".join(table(heads, [row], 60)).split())
    for columns in range(10, 60):
        shown = "".join(table(heads, [row], columns))
        assert sorted(shown.replace(" ", "")) == sorted("".join(heads + row).replace(" ", "")), columns


def test_a_line_of_progress_is_cut_with_a_mark() -> None:
    assert [fit("43%: 模型-llama", columns) for columns in (15, 14, 8)] == [
        "43%: 模型-llama",
        "43%: 模型-ll..",
        "43%: ..",
    ]


def test_a_command_in_a_table_stays_whole() -> None:
    command = f"megalfs config set allow_keys --add {KEY}"
    assert table(["A", "B"], [["a", f"it is shut out: {command}"]], 40)[1:] == [
        "a  it is shut out:",
        f"   {command}",
    ]


def kept(state: str, **more: object) -> dict[str, object]:
    return {"name": "llama", "state": state, "have_version": "aaaaaaaaaaaa", "bytes": 0, "rate": 0, **more}


FLEET = {
    "say": "1 of 3.",
    "models": [{"name": "llama", "seq": 0, "size": 1 << 30, "sources": {"outside": 0, "neighbours": 2048}}],
    "nodes": [
        {"name": "gpu1", "seen": 0, "kept": [kept("ready")]},
        {"name": "gpu2", "seen": 0, "kept": [kept("fetching", waited=5)]},
        {
            "name": "gpu3",
            "seen": 0,
            "kept": [kept("fetching", bytes=1 << 29, rate=1 << 23)],
            "waits_for": "disk",
        },
    ],
}


def test_the_fleet_on_a_terminal_and_on_a_pipe() -> None:
    screen, pipe = Screen(), io.StringIO()
    for out in (screen, pipe):
        _show_lists(Ui(out=out), FLEET, [], set())
    assert pipe.getvalue().splitlines() == [
        "llama  1 of 3  1.0 GiB  -  came from: outside 0 B, neighbours 2.0 KiB",
        "gpu1  llama aaaaaaaaaaaa",
        "gpu2  llama aaaaaaaaaaaa (fetching)",
        "gpu3  llama aaaaaaaaaaaa (fetching)  waits for its disk",
    ]
    assert screen.getvalue().strip().splitlines() == [
        "NAME   READY   SIZE     PUBLISHED  CAME FROM",
        "llama  1 of 3  1.0 GiB  -          neighbours 2.0 KiB",
        "",
        "MACHINE  NAME   VERSION       STATE",
        "gpu1     llama  aaaaaaaaaaaa  ready",
        "gpu2     llama  aaaaaaaaaaaa  the new version is here; its path waits for a",
        "                              program that loads",
        "gpu3     llama  aaaaaaaaaaaa  fetching, 512 MiB so far, waits for its disk",
    ]


def test_fleet_keep_and_run_show_the_time_left() -> None:
    assert _progress_line(FLEET, set()) == "83% of 3.0 GiB, 8.0 MiB/s, 1m04s left; 1 of 3."
    coming = kept("fetching", bytes=1 << 30, done=1 << 28, rate=1 << 28, why="")
    assert progress_line([coming]) == "25% of 1.0 GiB, 256 MiB/s, 3s left: llama"
    assert progress_line([coming | {"waited": 5, "why": "the path waits"}]) == "llama  the path waits"


@pytest.mark.parametrize("stream", [Screen, io.StringIO])
def test_a_restore_counts_each_byte_once(stream: type[io.StringIO], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", err := stream())
    shown = progress.Progress("run7", 1000, is_shown=True)
    shown.read(100, has_arrived=False)
    shown.arrived(400)
    shown.read(300, has_arrived=True)
    line = str(shown._bar)
    shown.close()
    if stream is Screen:
        assert line.startswith("restoring run7:  50%|")
        assert line.endswith(" left")
    else:
        assert (line, err.getvalue()) == ("None", "")
