"""The only place that prints. Results go to stdout; messages and progress go to stderr.

On a terminal a progress line may stay below all other lines. Both streams share the terminal, so every write to either
one erases that line and then redraws it.

A terminal gets tables, and lines that break between words. A pipe gets one line for each fact, which scripts read.

Messages are lower case, start with `megalfs:` and have no full stop. Names are untrusted input. So this module escapes
everything that a terminal could interpret (escape codes, newlines, direction marks), in every line.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, TextIO

from megalfs.engine.formats.sizes import size_text as size_text
from megalfs.errors import MegalfsError
from megalfs.redact import without_secrets

if TYPE_CHECKING:
    from megalfs.cli.log import Facts, Lines

PREFIX = "megalfs: "
COLUMNS = 80
ERASE_BELOW = "\x1b[J"

# An entry of a list: its object for `--json`, its line for a pipe, and its cells for a terminal.
type Row = tuple[Mapping[str, object], str, Sequence[str]]


class Ui:
    """The output of one command. The four `is_*` arguments are the flags of the same names."""

    def __init__(
        self,
        *,
        is_json: bool = False,
        is_quiet: bool = False,
        is_verbose: bool = False,
        is_debug: bool = False,
        out: TextIO | None = None,
        err: TextIO | None = None,
    ) -> None:
        self.is_json = is_json
        self.is_quiet = is_quiet
        self.is_verbose = is_verbose
        self.is_debug = is_debug
        self._lock = threading.Lock()
        self.lines: Lines | None = None  # a server's log format, which replaces plain messages
        self._below = ""  # the line that stays at the bottom of the terminal
        self.out = out or sys.stdout
        self.err = err or sys.stderr

    @property
    def has_bars(self) -> bool:
        """Whether progress is drawn: stderr is a terminal, and neither `--quiet` nor `--json` is given."""
        return self.err.isatty() and not self.is_quiet and not self.is_json

    @property
    def columns(self) -> int:
        """The width of the terminal; 80 if it reports none, as on a serial console."""
        return _columns_of(self.err)

    @property
    def has_tables(self) -> bool:
        """Whether a person reads the answer: stdout is a terminal, and `--json` is not given."""
        return not self.is_json and self.out.isatty()

    def show_below(self, text: str) -> None:
        """Replaces the line that stays below all others. An empty text erases it.

        The text must fit on one line of the terminal.
        """
        with self._lock, suppress(OSError):
            text = plain(text)
            self._draw(text, over=self._below)
            self._below = text

    def result(self, *lines: str) -> None:
        """Lines of the answer, on stdout."""
        if lines:
            self._write(self.out, "\n".join(map(plain, lines)))

    def prose(self, *lines: str) -> None:
        """Lines of the answer that are sentences. A terminal breaks them between words."""
        if self.has_tables:
            from megalfs.cli.layout import sentence

            lines = tuple(part for line in lines for part in sentence(plain(line), _columns_of(self.out)))
        self.result(*lines)

    def table(self, heads: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        """A table that fits the terminal. Without rows it prints nothing."""
        from megalfs.cli.layout import table

        if cells := [list(map(plain, row)) for row in rows]:
            self.result(*table(heads, cells, _columns_of(self.out)))

    def rows(self, heads: Sequence[str], rows: Iterable[Row]) -> None:
        """A list as the answer: a table on a terminal, else as `answer`."""
        if self.has_tables:
            self.table(heads, (cells for _, _, cells in rows))
        else:
            for document, line, _ in rows:
                self.answer(document, line)

    def record(self, document: Mapping[str, object]) -> None:
        """One line of JSON on stdout, flushed, so that a program sees it at once."""
        self._write(self.out, json.dumps(document, separators=(",", ":")))

    def answer(self, document: Mapping[str, object], line: str) -> None:
        """One part of the answer: the line for people, the object with `--json`."""
        if self.is_json:
            self.record(document)
        else:
            self.result(line)

    def command_for_others(self, command: str, value: str) -> None:
        """Shows what to type on another machine. Without a terminal, stdout has the value alone."""
        if self.out.isatty() and not self.is_quiet:
            self.note("on the other machine, type:")
            self.result(command)
        else:
            self.result(value)
            self.note(f"on the other machine, type: {command}")

    def clear_screen(self) -> None:
        """Clears the screen if stdout is a terminal."""
        if self.out.isatty():
            self.out.write("\x1b[H\x1b[2J")

    def note(self, line: str) -> None:
        """Prints information on stderr, except with `--quiet`."""
        if not self.is_quiet:
            self._message(line, shortens=True)

    def detail(self, line: str) -> None:
        """Prints a message only with `--verbose`."""
        if self.is_verbose:
            self._message(without_secrets(line))

    def warn(self, line: str) -> None:
        """Prints a warning on stderr, even with `--quiet`."""
        self._message(without_secrets(line), "warning")

    def event(self, event: str, text: str, facts: Facts, *, is_warning: bool = False) -> None:
        """Reports a server event. A log gets `facts`; without a log, `text` is printed if it is not empty.

        With `--quiet`, only warnings are reported, and only to a log.
        """
        if self.lines is not None and (is_warning or not self.is_quiet):
            facts = {name: without_secrets(v) if isinstance(v, str) else v for name, v in facts.items()}
            with suppress(OSError):
                self._write(self.err, self.lines.line("warning" if is_warning else "info", event, facts))
        elif text:
            self.note(without_secrets(text))

    def error(self, error: MegalfsError) -> None:
        """Prints an error, and its hint on a second line. With `--json` it also prints a JSON object."""
        kept = f"; {size_text(error.bytes_kept)} are kept, the same command resumes from there"
        self._message(f"{error}{kept if error.bytes_kept else ''}", "error")
        if error.hint and not self.is_quiet:
            self._message(f"hint: {error.hint}")
        self._trace(error)
        if self.is_json:
            facts: dict[str, object] = {"code": error.exit_code, "message": str(error)}
            facts["rejected"] = error.rejected
            if error.files:
                facts["files"] = error.files
            if error.removed:
                facts["removed"] = error.removed
            if error.bytes_kept:
                facts["bytes_kept"] = error.bytes_kept
            # stdout may be a broken pipe. The exit code still reports the error.
            with suppress(OSError):
                self.record({"event": "error", **facts})

    def unexpected(self, error: BaseException) -> None:
        """Reports a bug in one line."""
        self._message(without_secrets(f"unexpected {type(error).__name__}: {error}"), "error")
        if not self.is_debug:
            self._message("hint: --debug shows where")
        self._trace(error)

    def _trace(self, error: BaseException) -> None:
        """Prints the unescaped traceback with `--debug`."""
        if self.is_debug:
            import traceback

            with suppress(OSError):
                self._write(
                    self.err, without_secrets("".join(traceback.format_exception(error))).rstrip("\n")
                )

    def _message(self, line: str, level: str = "info", *, shortens: bool = False) -> None:
        """A warning or a hint keeps its keys whole, since the user may have to type them."""
        line = plain(line)
        line = PREFIX + line if self.lines is None else self.lines.line(level, line)
        with suppress(OSError):  # a closed stderr must not hide the exit code
            if self.lines is None and self.err.isatty():
                from megalfs.cli.layout import INDENT, sentence, wrapped

                width = self.columns
                line = "\n".join(sentence(line, width) if shortens else wrapped(line, width, indent=INDENT))
            self._write(self.err, line)

    def _write(self, stream: TextIO, line: str) -> None:
        """Writes one line atomically: the progress thread and the main thread print to the same terminal."""
        with self._lock:
            self._draw("", over=self._below)
            stream.write(line + "\n")
            stream.flush()
            self._draw(self._below)

    def _draw(self, text: str, *, over: str = "") -> None:
        """Leaves the cursor in column 0. Output that bypasses this class then overwrites progress, not the reverse."""
        if text or over:
            from megalfs.cli.layout import width_of

            blanks = " " * (width_of(over) - width_of(text))
            if width_of(over) >= self.columns:  # the window became narrower, and the old line wrapped
                blanks = ERASE_BELOW
            self.err.write(f"\r{text}{blanks}\r")
            self.err.flush()


def _columns_of(stream: TextIO) -> int:
    with suppress(OSError, ValueError):
        return os.get_terminal_size(stream.fileno()).columns or COLUMNS
    return COLUMNS


def plain(text: str) -> str:
    """Escapes every character that a terminal could interpret."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text
    )


def fit(text: str, columns: int) -> str:
    """Escapes the text as `plain` does, and cuts it to `columns` terminal cells, with a mark."""
    from megalfs.cli.layout import start_of, width_of

    text = plain(text)
    return text if width_of(text) <= columns else start_of(text, max(columns - 2, 0)) + ".."


def count_text(count: int, noun: str, nouns: str = "") -> str:
    """`1 file`, `2 files`. `nouns` is an irregular plural."""
    return f"{count} {noun}" if count == 1 else f"{count} {nouns or noun + 's'}"


def list_text(names: Sequence[str], shown_max: int = 5) -> str:
    """`a, b, c and 4 more`."""
    more = f" and {len(names) - shown_max} more" if len(names) > shown_max else ""
    return ", ".join(names[:shown_max]) + more


def rate_text(size: float, seconds: float) -> str:
    """`6.2 GiB/s`. A duration of zero counts as a microsecond."""
    return f"{size_text(size / max(seconds, 1e-6))}/s"


def share_text(part: int, whole: int) -> str:
    """`22%`; 0 of 0 is 0 %. Rounds down, so 100 % means complete, also if bytes came twice."""
    return f"{100 * min(part, whole) // whole if whole else 0}%"


def progress_text(done: int, size: int, rate: float) -> str:
    """`43% of 202 GiB, 1.2 GiB/s, 1m36s left`."""
    left = f", {clock_text(max(1.0, (size - done) / rate))} left" if rate else ""
    return f"{share_text(done, size)} of {size_text(size)}, {rate_text(rate, 1)}{left}"


def path_text(path: str) -> str:
    """A path for a table, with `~` for the home."""
    home = os.path.expanduser("~/")  # noqa: PTH111 - never raises
    return f"~/{path.removeprefix(home)}" if home != "/" and path.startswith(home) else path


def date_text(at_s: float) -> str:
    """`2026-12-24 04:11`, in local time."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(at_s))


def age_text(seconds: float) -> str:
    """`now`, `5m`, `3h`, `12d`."""
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= length:
            return f"{int(seconds // length)}{unit}"
    return "now"


def time_text(seconds: float) -> str:
    """`0.42s`, `7s`, `3m12s`, `2h05m`."""
    if seconds < 10:
        return f"{seconds:.2f}s"
    minutes, left = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{left:02d}s" if minutes else f"{left}s"
    return f"{minutes // 60}h{minutes % 60:02d}m"


def clock_text(seconds: float) -> str:
    """As `time_text`, in whole seconds."""
    return time_text(seconds) if seconds >= 10 else f"{seconds:.0f}s"
