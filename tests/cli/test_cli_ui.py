"""What people see: sizes and times as text, escapes, progress as a bar, a line or JSON."""

import io
import itertools
import json
import threading
from collections.abc import Callable
from types import SimpleNamespace

import pyte
import pytest

from megalfs.cli.progress import LINE_INTERVAL_S, ProgressBar, make_view
from megalfs.cli.ui import Ui, plain, rate_text, share_text, size_text, time_text
from megalfs.engine.protocol.tally import Snapshot
from megalfs.errors import IntegrityError

MIB = 2**20


@pytest.mark.parametrize(
    ("size", "text"),
    [
        (0, "0 B"),
        (1, "1 B"),
        (999, "999 B"),
        (1000, "1.0 KiB"),
        (1024, "1.0 KiB"),
        (99 * 1024, "99.0 KiB"),
        (100 * 1024, "100 KiB"),
        (1023 * 1024, "1023 KiB"),
        (MIB, "1.0 MiB"),
        (90_868_376, "86.7 MiB"),
        (3 * 2**30, "3.0 GiB"),
        (5 * 2**50, "5120 TiB"),
    ],
)
def test_sizes(size: int, text: str) -> None:
    assert size_text(size) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0.00s"), (9.99, "9.99s"), (10, "10s"), (59.9, "59s"), (192, "3m12s"), (7500, "2h05m")],
)
def test_times(seconds: float, text: str) -> None:
    assert time_text(seconds) == text


def test_shares_round_down() -> None:
    assert [share_text(part, 1000) for part in (0, 9, 999, 1000)] == ["0%", "0%", "99%", "100%"]
    assert share_text(0, 0) == "0%"


def test_rates_including_a_zero_duration() -> None:
    assert rate_text(0, 0) == "0 B/s"
    assert rate_text(2 * MIB, 2) == "1.0 MiB/s"


@pytest.mark.parametrize(
    "hostile", ["\x1b[2J", "a\nmegalfs: b", "\u202egnp", "\x00", "\udcff", "a\rb", "\x9b1m"]
)
def test_terminal_control_characters_are_escaped(hostile: str) -> None:
    shown = plain(f"name {hostile}")
    assert shown.isprintable()
    assert shown.isascii()
    out, err = io.StringIO(), io.StringIO()
    ui = Ui(out=out, err=err)
    ui.result(hostile)
    ui.note(hostile)
    ui.error(IntegrityError(hostile, hint=hostile))
    assert len(out.getvalue().splitlines()) == 1
    assert len(err.getvalue().splitlines()) == 3
    assert "\x1b" not in out.getvalue() + err.getvalue()


def test_ordinary_names_stay_as_they_are() -> None:
    assert plain("größe 模型 \\ 'x'") == "größe 模型 \\ 'x'"


def test_quiet_keeps_errors_and_warnings() -> None:
    err = io.StringIO()
    ui = Ui(is_quiet=True, err=err, out=io.StringIO())
    ui.note("note")
    ui.warn("warning")
    ui.error(IntegrityError("error", hint="hint"))
    assert err.getvalue() == "megalfs: warning\nmegalfs: error\n"


def test_error_with_json_lists_the_sources_of_corrupt_pieces() -> None:
    out = io.StringIO()
    error = IntegrityError("no right bytes")
    error.rejected = {"10.0.0.1:7427": 3}
    Ui(is_json=True, out=out, err=io.StringIO()).error(error)
    assert json.loads(out.getvalue()) == {
        "event": "error",
        "code": 4,
        "message": "no right bytes",
        "rejected": {"10.0.0.1:7427": 3},
    }


def test_line_view() -> None:
    err = io.StringIO()
    view = make_view(Ui(err=err, out=io.StringIO()), "pull")
    assert view is not None
    assert view.interval_s == LINE_INTERVAL_S
    view.show(Snapshot(phase="fetching", bytes_total=990 * MIB), 10.0)
    now = Snapshot(
        phase="fetching",
        bytes_total=990 * MIB,
        bytes_verified=406 * MIB,
        bytes_origin=30 * MIB,
        bytes_reused=220 * MIB,
        peer_count=14,
    )
    view.show(now, 20.0)
    first, second = err.getvalue().splitlines()
    assert first == "megalfs: pull 0% 0.0/990 MiB 0 B/s waiting for a source"
    assert second == "megalfs: pull 41% 406/990 MiB 40.6 MiB/s eta 14s peers=14 origin=3% reused=22%"


def test_line_view_before_anything_is_known() -> None:
    err = io.StringIO()
    view = make_view(Ui(err=err, out=io.StringIO()), "pull")
    assert view is not None
    view.show(Snapshot(name="model", asked=("the LAN", "10.0.0.7:7427")), 10.0)
    assert err.getvalue() == "megalfs: pull: looking for model at the LAN, 10.0.0.7:7427 (10s)\n"
    view.show(Snapshot(is_waiting=True), 20.0)
    assert err.getvalue().endswith("pull: waiting for another pull of the same files on this machine (20s)\n")


def test_json_view() -> None:
    out = io.StringIO()
    view = make_view(Ui(is_json=True, out=out, err=io.StringIO()), "pull")
    assert view is not None
    assert view.interval_s < 0.5
    view.show(
        Snapshot(phase="fetching", bytes_total=10, bytes_verified=5, bytes_fetched=3, bytes_reused=2), 1.0
    )
    assert json.loads(out.getvalue()) == {
        "event": "progress",
        "name": "",
        "phase": "fetching",
        "waiting": False,
        "bytes_total": 10,
        "bytes_verified": 5,
        "bytes_fetched": 3,
        "bytes_wire": 0,
        "bytes_reused": 2,
        "bytes_origin": 0,
        "peers": 0,
        "seconds": 1.0,
    }


def test_json_progress_is_flushed_twice_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transfer is busy for ten simulated seconds, and reports nothing new. The records come all the same."""
    now_s, flushed = 0.0, list[tuple[float, int]]()

    class Closed(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            nonlocal now_s
            assert timeout
            now_s += timeout
            return now_s > 10

    class Pipe(io.StringIO):
        def flush(self) -> None:
            flushed.append((now_s, self.getvalue().count("\n")))

    monkeypatch.setattr("megalfs.cli.progress.time", SimpleNamespace(monotonic=lambda: now_s))
    out = Pipe()
    progress = ProgressBar(Ui(is_json=True, out=out, err=io.StringIO()), "pull")
    progress._is_closed = Closed()
    progress.update(Snapshot(phase="fetching", bytes_total=10))
    with progress:
        progress._thread.join()
    times, counts = zip(*flushed, strict=True)
    assert max(b - a for a, b in itertools.pairwise([0, *times, 10])) <= 0.5
    records = [json.loads(line) for line in out.getvalue().splitlines()]
    assert list(counts) == list(range(1, len(records) + 1)), "each record is flushed alone"
    assert [record["seconds"] for record in records] == pytest.approx(times)
    assert {record["bytes_total"] for record in records} == {10}


def test_quiet_shows_no_progress() -> None:
    ui = Ui(is_quiet=True, out=io.StringIO(), err=io.StringIO())
    assert make_view(ui, "pull") is None
    with ProgressBar(ui, "pull") as progress:
        progress.update(Snapshot())


class Terminal(io.StringIO):
    """Receives both streams of a command, as a terminal does. `screen` is the visible text."""

    def isatty(self) -> bool:
        return True

    @property
    def screen(self) -> list[str]:
        screen = pyte.Screen(80, 24)
        pyte.Stream(screen).feed(self.getvalue().replace("\n", "\r\n"))
        return [line.rstrip() for line in screen.display if line.strip()]


def test_all_output_appears_above_the_progress_line() -> None:
    terminal = Terminal()
    ui = Ui(out=terminal, err=terminal, is_verbose=True, is_debug=True)
    view = make_view(ui, "pull")
    assert view is not None
    view.show(
        Snapshot(
            name="模型.bin", phase="fetching", bytes_total=90 * MIB, bytes_verified=45 * MIB, peer_count=2
        ),
        1.0,
    )
    printers: list[Callable[[str], object]] = [
        ui.result, ui.note, ui.detail, ui.warn,
        lambda line: ui.record({"name": line}),
        lambda line: ui.error(IntegrityError(line, hint=line)),
        lambda line: ui.unexpected(ValueError(line)),
    ]  # fmt: skip
    for number, show in enumerate(printers):
        show(f"line {number}")
        assert terminal.screen[-1].startswith("模型.bin:  50%|===")
        assert "| 45.0/90.0 MiB 45.0 MiB/s eta 1s peers=2" in terminal.screen[-1]
    view.close()
    assert terminal.screen[:5] == [
        "line 0", "megalfs: line 1", "megalfs: line 2", "megalfs: line 3", '{"name":"line 4"}'
    ]  # fmt: skip
    assert not any("%|" in line for line in terminal.screen)


@pytest.mark.parametrize("name", ["m", "a name that is longer than any terminal is wide" * 3, "模型" * 50])
def test_progress_fits_on_one_line(name: str) -> None:
    terminal = Terminal()
    view = make_view(Ui(out=terminal, err=terminal), "pull")
    assert view is not None
    full = Snapshot(
        name=name,
        phase="fetching",
        bytes_total=10**12,
        bytes_verified=5 * 10**11,
        bytes_origin=10**10,
        peer_count=100,
    )
    for now in (Snapshot(name=name, phase="finding", asked=("the LAN",) * 30), full):
        view.show(now, 100.0)
        assert len(terminal.screen) == 1
    assert "=" * 5 in terminal.screen[0]
    assert "466/931 GiB" in terminal.screen[0]


def test_the_rate_covers_only_the_last_seconds() -> None:
    terminal = Terminal()
    view = make_view(Ui(out=terminal, err=terminal), "pull")
    assert view is not None
    for tenth in range(1, 101):  # 10 MiB/s for 5 s, then nothing
        view.show(
            Snapshot(phase="fetching", bytes_total=100 * MIB, bytes_verified=min(tenth, 50) * MIB), tenth / 10
        )
        if tenth == 50:
            assert "10.0 MiB/s eta 5s" in terminal.screen[0]
    assert " 0 B/s waiting for a source" in terminal.screen[0]


def test_progress_leaves_nothing_after_the_window_became_narrower(monkeypatch: pytest.MonkeyPatch) -> None:
    err = io.StringIO()
    ui, screen = Ui(err=err), pyte.Screen(20, 5)
    ui.show_below("=" * 70)
    before = len(err.getvalue())
    monkeypatch.setattr(Ui, "columns", 20)
    ui.show_below("short")
    pyte.Stream(screen).feed("=" * 70 + "\x1b[H" + err.getvalue()[before:])  # the terminal rewrapped the line
    assert ("".join(screen.display).strip(), screen.cursor.y) == ("short", 0)
