"""Progress of a transfer: a bar on a terminal, a line every 10 s elsewhere, JSON for programs.

All three show the same facts. The transfer only stores its latest snapshot here. A thread displays it, because the
promised intervals (JSON at least twice a second) must hold while the event loop is busy.

`HashProgress` is for commands that only read and hash: publish, verify, repair.
"""

import threading
import time
from collections import deque
from typing import Protocol, Self

from megalfs.cli.ui import Ui, clock_text, fit, plain, rate_text, share_text, size_text
from megalfs.engine.protocol.tally import LOGIN_PHASE, Snapshot

JSON_INTERVAL_S = 0.4  # promised: at least twice a second
BAR_INTERVAL_S = 0.1
LINE_INTERVAL_S = 10.0
PACE_S = 3.0  # a rate and an ETA that jump ten times a second cannot be read
NAME_COLUMNS_MAX = 32
BAR_COLUMNS_MIN = 12


class View(Protocol):
    """One way to show progress. `show` is called every `interval_s`."""

    interval_s: float

    def show(self, now: Snapshot, seconds: float) -> None: ...
    def close(self) -> None: ...


class ProgressBar:
    """Shows snapshots until closed; use as a context manager."""

    def __init__(self, ui: Ui, verb: str) -> None:
        """`verb` is what is being done: `pull`, `publish`."""
        self._view = make_view(ui, verb)
        self._latest = Snapshot()
        self._started_s = time.monotonic()
        self._is_closed = threading.Event()
        self._drawing = threading.Lock()
        self._thread = threading.Thread(target=self._run, name="progress", daemon=True)

    def update(self, now: Snapshot) -> None:
        """Remembers the latest state; cheap, from any thread. The bar is erased before a prompt appears."""
        self._latest = now
        if now.phase == LOGIN_PHASE and self._view is not None:
            with self._drawing:
                self._view.close()

    def __enter__(self) -> Self:
        if self._view is not None:
            self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the display. A second call does nothing."""
        if self._view is not None and not self._is_closed.is_set():
            self._is_closed.set()
            self._thread.join()
            self._view.close()

    def _run(self) -> None:
        view = self._view
        assert view is not None
        while not self._is_closed.wait(view.interval_s):
            with self._drawing:
                view.show(self._latest, time.monotonic() - self._started_s)


def make_view(ui: Ui, verb: str) -> View | None:
    """The view that suits the output; None with `--quiet`."""
    if ui.is_json:
        return _JsonView(ui)
    if ui.is_quiet:
        return None
    return _BarView(ui) if ui.has_bars else _LineView(ui, verb)


class _JsonView:
    interval_s = JSON_INTERVAL_S

    def __init__(self, ui: Ui) -> None:
        self._ui = ui

    def show(self, now: Snapshot, seconds: float) -> None:
        self._ui.record(
            {
                "event": "progress",
                "name": now.name,
                "phase": now.phase,
                "waiting": now.is_waiting,
                "bytes_total": now.bytes_total,
                "bytes_verified": now.bytes_verified,
                "bytes_fetched": now.bytes_fetched,
                "bytes_wire": now.bytes_wire,
                "bytes_reused": now.bytes_reused,
                "bytes_origin": now.bytes_origin,
                "peers": now.peer_count,
                "seconds": round(seconds, 3),
            }
        )

    def close(self) -> None:
        """There is nothing to erase."""


class _LineView:
    """`pull 41% 812/1980 MiB 6.2 GiB/s eta 3m12s peers=14 origin=3% reused=22%`."""

    interval_s = LINE_INTERVAL_S

    def __init__(self, ui: Ui, verb: str) -> None:
        self._ui = ui
        self._verb = verb
        self._pace = _Pace()

    def show(self, now: Snapshot, seconds: float) -> None:
        if now.phase == LOGIN_PHASE:
            return
        if _is_looking(now):
            self._ui.note(f"{self._verb}: {_looking(now, seconds)}")
            return
        share = share_text(now.bytes_verified, now.bytes_total)
        rate = self._pace.rate(now.bytes_verified, seconds)
        self._ui.note(" ".join([self._verb, share, *_figures(now, rate), *_facts(now, rate)]))

    def close(self) -> None:
        """There is nothing to erase."""


class _BarView:
    """`model 41% |=====>     | 812/1980 MiB 6.2 GiB/s eta 3m12s peers=14`, in ASCII to suit every terminal."""

    interval_s = BAR_INTERVAL_S

    def __init__(self, ui: Ui) -> None:
        self._ui = ui
        self._pace = _Pace()

    def show(self, now: Snapshot, seconds: float) -> None:
        if now.phase == LOGIN_PHASE:
            return
        columns = self._ui.columns - 1  # a character in the last column would wrap the line
        if _is_looking(now):
            self._ui.show_below(fit(_looking(now, seconds), columns))
            return
        from tqdm import tqdm

        from megalfs.cli.layout import shortened

        # The progress matters more than the name.
        name = shortened(plain(now.directory or now.name), min(NAME_COLUMNS_MAX, columns // 4))
        rate = self._pace.rate(now.bytes_verified, seconds)
        figures, facts = _figures(now, rate), _facts(now, rate)
        room = columns - len(f"{name}: 100%|| ") - BAR_COLUMNS_MIN
        while facts and len(" ".join([*figures, *facts])) > room:
            facts.pop()
        self._ui.show_below(
            tqdm.format_meter(
                now.bytes_verified,
                now.bytes_total,
                seconds,
                ncols=columns,
                prefix=name,
                ascii=" =",
                bar_format="{l_bar}{bar}| " + " ".join([*figures, *facts]),
            )
        )

    def close(self) -> None:
        self._ui.show_below("")


class _Pace:
    """Bytes per second over the last `PACE_S` seconds, or since the previous sample if that is older."""

    def __init__(self) -> None:
        self._seen = deque([(0.0, 0)])

    def rate(self, done: int, seconds: float) -> float:
        while len(self._seen) > 1 and self._seen[1][0] <= seconds - PACE_S:
            self._seen.popleft()
        then, before = self._seen[0]
        self._seen.append((seconds, done))
        return max(done - before, 0) / max(seconds - then, 1e-3)


def _is_looking(now: Snapshot) -> bool:
    # A few small files that are already here give no ETA for the rest.
    return now.phase == "finding" and now.bytes_verified <= now.bytes_total // 1000


def _looking(now: Snapshot, seconds: float) -> str:
    """Tells the waiting user which sources are being asked."""
    if now.is_waiting:
        return f"waiting for another pull of the same files on this machine ({clock_text(seconds)})"
    what = f"looking for {fit(now.name, NAME_COLUMNS_MAX)}" if now.name else "looking"
    sources = f" at {', '.join(now.asked)}" if now.asked else ""
    return f"{what}{sources} ({clock_text(seconds)})"


def _figures(now: Snapshot, rate: float) -> list[str]:
    figures = [f"{_in_unit_of(now)}/{size_text(now.bytes_total)}", rate_text(rate, 1.0)]
    if rate > 0:
        figures.append(f"eta {clock_text((now.bytes_total - now.bytes_verified) / rate)}")
    return figures


def _in_unit_of(now: Snapshot) -> str:
    """The verified bytes as a bare number, in the unit of the total."""
    unit = size_text(now.bytes_total).split()[1]
    scale = {"B": 0, "KiB": 1, "MiB": 2, "GiB": 3, "TiB": 4}[unit]
    found = now.bytes_verified / 1024**scale
    return f"{found:.0f}" if scale == 0 or found >= 99.95 else f"{found:.1f}"


def _facts(now: Snapshot, rate: float) -> list[str]:
    """The peer count, and the shares of origin and reused bytes. Zero values are omitted."""
    facts = [f"peers={now.peer_count}"] if now.peer_count else []
    if now.phase == "fetching" and not facts and not rate:
        facts.append("waiting for a source")  # the last source left
    if now.bytes_origin:
        facts.append(f"origin={share_text(now.bytes_origin, now.bytes_total)}")
    if now.bytes_reused:
        facts.append(f"reused={share_text(now.bytes_reused, now.bytes_total)}")
    if now.phase == "proving":  # the byte counts show the other phases
        facts.append("phase=proving")
    return facts


class HashProgress:
    """Counts bytes hashed towards a total; use as a context manager."""

    def __init__(self, ui: Ui, verb: str, *, total: int, name: str = "") -> None:
        self._name = name
        self._total = total
        self._done = 0
        # With `--json` these commands promise one object per result, and nothing else.
        self._progress = None if ui.is_json or not total else ProgressBar(ui, verb)
        self.add(0)

    def set_name(self, name: str) -> None:
        """Sets the name of the file that is being read."""
        self._name = name
        self.add(0)

    def close(self) -> None:
        """Stops the display."""
        if self._progress is not None:
            self._progress.close()

    def add(self, count: int) -> None:
        """Counts `count` more bytes."""
        self._done += count
        if self._progress is not None:
            self._progress.update(
                Snapshot(name=self._name, phase="hashing", bytes_total=self._total, bytes_verified=self._done)
            )

    def __enter__(self) -> Self:
        if self._progress is not None:
            self._progress.__enter__()
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
