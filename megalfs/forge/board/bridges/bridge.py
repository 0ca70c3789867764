"""A bridge is a relay that only posts: it tells a Matrix room or a Mastodon account of each event once.

A notice is saved as pending before it is sent. Servers drop a repetition by its id, but only for a while, for one
login, or not at all. So before a pending notice is sent again, the bridge looks for it among its latest posts.
"""

import hashlib
import itertools
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.records import read_record, write_record
from megalfs.errors import MegalfsError, NotAuthorisedError, PolicyError
from megalfs.forge.board.bridges.social import BadNoticeError, RateLimitError, SocialUrl
from megalfs.forge.board.core.notices import Notice, NoticeLog, notices_of

if TYPE_CHECKING:
    from megalfs.forge.repos.table import RepoRelay, Repos

ADD_AGAIN = "`megalfs repo relay add` starts it again"


class BridgeLogin(Struct, frozen=True):
    """The result of `repo relay add`. Events that were written before `since` are not posted."""

    id: str
    token: str
    target: str
    since: int


class Bridge:
    """One bridge. Commands write its login, and the node writes its log. All methods block."""

    def __init__(self, repos: Repos, relay: RepoRelay, proxies: Mapping[str, str]) -> None:
        self._repos, self._relay, self._proxies = repos, relay, proxies
        self._url = SocialUrl.parse(relay.url)
        name = hashlib.sha256(f"{relay.repo} {relay.url}".encode()).hexdigest()[:32]
        self._login_path = repos.directory / "bridges" / f"{name}.login"
        self._log_path = self._login_path.with_suffix(".log")

    def add(self, token: str, now: int) -> None:
        """Checks the token and starts the bridge. An existing bridge resumes where it stopped."""
        target = self._url.client(token, self._proxies).find_target()
        before = read_record(self._login_path, BridgeLogin) if self._relay in self._repos.bridges() else None
        if before is None:
            _, known = self._notices(now)  # events of this second, or from a clock that is ahead
            write_record(self._log_path, NoticeLog(done=frozenset(notice.events[0] for notice in known)))
        write_record(self._login_path, BridgeLogin(nonce(), token, target, before.since if before else now))
        self._repos.put_relay(self._relay)

    def forget(self) -> None:
        """Deletes the token and the log."""
        self._login_path.unlink(missing_ok=True)
        self._log_path.unlink(missing_ok=True)

    def problem(self) -> str:
        """Why the latest notice was not posted; empty if it was."""
        login, log = self._load()
        if login is None:
            return f"it has no token; {ADD_AGAIN}"
        return log.problem if log.ended_login in {"", login.id} else ""

    def due(self, now: float) -> Notice | None:
        """The notice to send now."""
        login, log = self._load()
        if login is None or login.id == log.ended_login:
            return None
        return log.next(*self._notices(login.since), now)

    def send(self, notice: Notice, now: float) -> None:
        """Posts the notice that is due. Raises MegalfsError, and records it for `problem`."""
        started_s = time.monotonic()
        login, log = self._load()
        if login is None:
            return
        client, is_repeat = self._url.client(login.token, self._proxies), log.pending is not None
        log = replace(log, pending=notice, ended_login="")
        write_record(self._log_path, log)
        try:
            recent = client.recent(login.target) if is_repeat else []
            newer = itertools.takewhile(lambda pair: pair[0] != log.last_post, recent)
            post = next((post for post, text in newer if text.startswith(notice.head)), None)
            post = post or client.post(login.target, notice)
        except MegalfsError as error:
            now += time.monotonic() - started_s  # a pause counts from the answer
            write_record(self._log_path, _after_failure(log, notice, error, login, now))
            raise
        write_record(self._log_path, log.sent(notice, post, now))

    def _load(self) -> tuple[BridgeLogin | None, NoticeLog]:
        return read_record(self._login_path, BridgeLogin), read_record(
            self._log_path, NoticeLog
        ) or NoticeLog()

    def _notices(self, since: int) -> tuple[str, list[Notice]]:
        repo = self._repos.find(self._relay.repo)
        if repo is None:
            return "", []
        notes = self._repos.notes(repo)
        return repo.name, notices_of(repo.name, notes.all(), notes.maintainers, since=since)


def _after_failure(
    log: NoticeLog, notice: Notice, error: MegalfsError, login: BridgeLogin, now: float
) -> NoticeLog:
    match error:
        case NotAuthorisedError() | PolicyError():
            return replace(log, ended_login=login.id, problem=f"stopped: {error}; {ADD_AGAIN}")
        case RateLimitError():
            return replace(log, not_before=now + error.pause_s, problem=str(error))
        case BadNoticeError():  # it must not block the notices behind it
            return replace(log.sent(notice, log.last_post, now), problem=f"skipped {notice.head!r}: {error}")
        case _:
            return replace(log, problem=str(error))
