"""Decides which notices a Matrix room or a Mastodon account gets about a repository's issues and patches."""

import hashlib
import re
from collections.abc import Container, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from megalfs.forge.board.core.board import fold
from megalfs.forge.board.core.notes import COPY, Note
from megalfs.syntax.node_key import NodeKey

NOTICES_MAX, WINDOW_S = 10, 600.0
# With a repository's name of 100 characters a notice stays below Mastodon's 500.
SUBJECT_CHARS_MAX, AUTHOR_CHARS_MAX = 240, 60


class Notice(Struct, frozen=True):
    """One message, which covers `events`. `head` has no text from users, so servers store it unchanged."""

    events: tuple[str, ...]
    head: str
    detail: str = ""

    @property
    def id(self) -> str:
        """The same for each try, so that a server can drop a repetition."""
        return hashlib.sha256(" ".join(self.events).encode()).hexdigest()

    @property
    def text(self) -> str:
        """The whole message."""
        return f"{self.head}: {self.detail}" if self.detail else self.head


def notices_of(
    name: str, notes: Sequence[Note], maintainers: Container[NodeKey], *, since: int
) -> list[Notice]:
    """A notice for each opening, merge and closing that was written at `since` or later, the oldest first."""
    dated = sorted(_dated_notices(name, notes, maintainers), key=lambda pair: pair[0])
    return [notice for time, notice in dated if time >= since]


def _dated_notices(
    name: str, notes: Sequence[Note], maintainers: Container[NodeKey]
) -> Iterator[tuple[int, Notice]]:
    # A copy for Nostr may arrive before its original, and both are one event.
    events = {note.id: f"{note.pubkey[:16]}{(note.first(COPY) or note.id)[:32]}" for note in notes}
    for item in reversed(fold(notes, maintainers).items):
        if item.is_hidden:
            continue
        what = f"{'patch' if item.is_patch else 'issue'} {item.short}"
        subject = _harmless(item.subject, SUBJECT_CHARS_MAX)
        author = _harmless(item.author.name, AUTHOR_CHARS_MAX) or item.author.pubkey[:12]
        yield item.created, Notice((events[item.id],), f"{name}: new {what}", f"{subject} ({author})")
        if item.status_note is not None and not item.is_open:
            event = f"{events[item.id]}-merged" if item.status == "merged" else events[item.status_note.id]
            time = max(item.created, item.status_note.created_at)
            yield time, Notice((event,), f"{name}: {item.status} {what}", subject)


def _harmless(text: str, chars_max: int) -> str:
    """One short line without `@`, so that a stranger cannot mention anyone through the account."""
    printable = "".join(char if char.isprintable() else " " for char in re.sub("[@＠]", "", text))
    line = " ".join(printable.split())
    return line if len(line) <= chars_max else f"{line[: chars_max - 1]}…"


class NoticeLog(Struct, frozen=True):
    """The notices that one room or account got. Times are seconds since 1970.

    Attributes:
        pending: saved before it is sent. After a crash or a lost answer, the server may have it or not.
        last_post: the server's id of the latest notice.
        not_before: the end of the pause that the server asked for.
        ended_login: the login that the server refused. `problem` says why.
    """

    done: frozenset[str] = frozenset()
    pending: Notice | None = None
    sent_at: tuple[float, ...] = ()
    last_post: str = ""
    not_before: float = 0.0
    ended_login: str = ""
    problem: str = ""

    def next(self, name: str, notices: Sequence[Notice], now: float) -> Notice | None:
        """The notice to send now. After ten in ten minutes, one summary replaces all waiting notices."""
        if now < self.not_before:
            return None
        waiting = [notice for notice in notices if not self.done.issuperset(notice.events)]
        count = len(self._recent(now))
        if self.pending and any(notice.events[0] in self.pending.events for notice in waiting):
            return self.pending  # unless its item was hidden or reopened meanwhile
        if not waiting or count > NOTICES_MAX:
            return None
        if count < NOTICES_MAX or len(waiting) == 1:
            return waiting[0]
        return Notice(tuple(notice.events[0] for notice in waiting), f"{name}: and {len(waiting)} more")

    def sent(self, notice: Notice, post: str, now: float) -> NoticeLog:
        """The log after the server has taken a notice."""
        done, times = self.done.union(notice.events), (*self._recent(now), now)
        return replace(self, done=done, pending=None, sent_at=times, last_post=post, problem="")

    def _recent(self, now: float) -> list[float]:
        # the clock may have been set back
        return [time for time in self.sent_at if abs(now - time) < WINDOW_S]
