"""Syncs notes with Nostr relays, in both directions.

A relay stores events and serves them to any client. Its events are verified like those from any peer. The owner's
announcement and branches are published too (NIP-34), so that other Nostr clients show the repository. These "shadow"
events are only for display: megalfs never reads branches from a relay.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING, NamedTuple

from megalfs.engine.net.tasks import Finished, Tasks, repeat
from megalfs.errors import MegalfsError, PolicyError, UsageError
from megalfs.forge.board.bridges.nostr import FAULT, Filter, NostrConnection, connect_relay
from megalfs.forge.board.core.board import places
from megalfs.forge.board.core.broadcasts import broadcast, last_update
from megalfs.forge.board.core.copies import originals
from megalfs.forge.board.core.notes import (
    ANNOUNCEMENT,
    BROADCAST,
    EARLY_S_MAX,
    ISSUE,
    MAIL,
    PATCH,
    Note,
    Tag,
)
from megalfs.forge.board.note_authors import load_note_author
from megalfs.forge.repos.core.refs import SHA1_BYTES

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.blobs import Store
    from megalfs.forge.board.table import RepoNotes
    from megalfs.forge.repos.core.repo_state import RepoState
    from megalfs.forge.repos.core.repoid import RepoId
    from megalfs.forge.repos.table import Repo, RepoRelay, Repos

log = logging.getLogger(__name__)

BRANCHES = 30618
ACTIONS = {ISSUE: "issue", PATCH: "request"}  # as events of kind 111 call them
STAY_S_MAX = 3600.0  # then all events are read again, since an unknown fork may be known by now
REFUSED_S = 3600.0  # then a refused event is sent again
SET_BACK_S_MAX = 86_400  # a relay must not be able to choose any date for our branches
ROOTS_AT_ONCE = 100  # ids per query; relays refuse long queries


class _Refusal(NamedTuple):
    """When an event may be sent again, and why the relay refused it."""

    until_s: float
    reason: str


def announcement_tags(repo: Repo, relays: Iterable[str]) -> tuple[Tag, ...]:
    """The tags of the owner's Nostr announcement of a repository."""
    return (
        ("d", repo.name),
        ("name", repo.name),
        ("description", repo.description),
        ("clone", f"p2p://{repo.creator.peer_id}/{repo.name}.git"),
        ("relays", *relays),
        ("r", repo.root, "euc"),
    )


class RelaySync:
    """Keeps a connection open to each relay of a node's repositories."""

    def __init__(
        self,
        store: Store,
        settings: Callable[[], Settings],
        key: SigningKey,
        now: Callable[[], float],
        repos: Repos,
        bring: Callable[[RepoId], Awaitable[object]],
    ) -> None:
        """
        Args:
            bring: updates our copy of a repository to its newest state.
        """
        self._store = store
        self._settings = settings
        self._key = key
        self._now = now
        self._repos = repos
        self._bring = bring
        self.problems: dict[RepoRelay, str] = {}  # why reading or publishing fails
        self._news: dict[RepoRelay, asyncio.Event] = {}  # set when there may be something to publish
        self._wake = asyncio.Event()
        self._tasks = Tasks()

    def start(self) -> None:
        """Starts the sync loop."""
        self._tasks.keep_running(self._look_for_ever)

    async def close(self) -> None:
        """Cancels the running tasks."""
        await self._tasks.close()

    def wake(self) -> None:
        """Syncs now, because there are new notes, branches or relays."""
        self._wake.set()

    def _relays(self) -> list[RepoRelay]:
        """The relays to connect to. A removed repository keeps its relays, in case it is added again. Blocks."""
        return [relay for relay in self._repos.relays() if self._repos.find(relay.repo) is not None]

    async def _look_for_ever(self) -> None:
        while True:
            self._wake.clear()
            relays = await asyncio.to_thread(self._relays)
            for relay in relays:
                if relay not in self._news:
                    self._news[relay] = asyncio.Event()
                    self._tasks.keep_running(self._stay_connected, relay)
            for news in self._news.values():
                news.set()
            await self._wake.wait()

    async def _stay_connected(self, relay: RepoRelay) -> None:
        """Stays connected to a relay until it is removed."""
        # By event id. It outlives a connection: nostr-relay doubles its delay with each refusal, until we time out.
        refused: dict[str, _Refusal] = {}

        async def connect() -> float | None:
            if relay not in await asyncio.to_thread(self._relays):
                raise Finished
            try:
                async with connect_relay(relay.url) as connection:
                    await self._exchange(connection, relay, refused)
            except MegalfsError as error:
                self.problems[relay] = str(error)
                news.clear()  # the next try comes early if the network is back or the user acts
                raise
            return 0.0

        news, about = self._news[relay], f"the relay {relay.url}"
        await repeat(connect, lambda: self._settings().sync_interval_s, wake=news, about=about)
        del self._news[relay]
        self.problems.pop(relay, None)

    async def _exchange(
        self, connection: NostrConnection, relay: RepoRelay, refused: dict[str, _Refusal]
    ) -> None:
        there: set[str] = set()  # ids of the relay's events, and of notes that have a broadcast there
        since, end_s = 0, self._now() + STAY_S_MAX
        while self._now() < end_s and relay in await asyncio.to_thread(self._relays):
            repo = await asyncio.to_thread(self._repos.find, relay.repo)
            if repo is None:
                return
            self._news[relay].clear()
            began = _now()
            if began < since + EARLY_S_MAX:  # the clock was set back, so earlier queries began too late
                since = 0
            notes = await asyncio.to_thread(self._repos.notes, repo)
            came = await self._read(connection, repo, await asyncio.to_thread(notes.all), since)
            await self._take(relay, repo, notes, came)
            there |= {note.id for note in came} | {
                _beside(note.root) for note in came if note.kind == BROADCAST
            }
            self.problems[relay] = await self._publish(connection, relay, repo, there, refused)
            since = began - EARLY_S_MAX
            await connection.wait(self._news[relay], since=since, timeout_s=self._settings().sync_interval_s)

    async def _take(self, relay: RepoRelay, repo: Repo, notes: RepoNotes, there: Sequence[Note]) -> None:
        """Stores the relay's notes. Starts a fetch if the owner has announced a new commit."""
        events = [note.encode() for note in there]
        try:
            came = await asyncio.to_thread(notes.take, events)
            commit = last_update(there, repo.creator)
        except (PolicyError, UsageError) as error:  # any author can write one, so it must not hide the others
            log.warning("the relay %s sent a forged event: %s", relay.url, error)
            there = await asyncio.to_thread(_verified, events)
            came = await asyncio.to_thread(notes.take, [note.encode() for note in there])
            commit = last_update(there, repo.creator)
        if came:
            log.info("received %d notes of %s from %s", came, repo.name, relay.url)
        states = await asyncio.to_thread(self._repos.states.newest, repo.id)
        if repo.is_followed and commit and states and commit not in states[0].state.refs.values():
            self._tasks.start(self._fetch(repo))

    async def _fetch(self, repo: Repo) -> None:
        try:
            await self._bring(repo.id)
        except MegalfsError as error:
            log.info("the new commits of %s: %s", repo.name, error)

    async def _publish(
        self,
        connection: NostrConnection,
        relay: RepoRelay,
        repo: Repo,
        there: set[str],
        refused: dict[str, _Refusal],
    ) -> str:
        """Publishes the events that the relay lacks, and adds them to `there` or to `refused`.

        Returns the reason of the relay's fault or latest refusal, or "". After a fault, the next call tries again.
        """
        fault = ""
        notes = await asyncio.to_thread(self._repos.notes, repo)
        await asyncio.to_thread(notes.add_places, load_note_author(self._store.root, self._key))
        ours = await asyncio.to_thread(notes.all)
        copied = set(originals(ours).values())
        ours = [note for note in ours if note.id not in copied]
        ours += await asyncio.to_thread(self._shadows, repo, relay, ours, there)
        lacking = {note.id: note for note in ours if note.id not in there}
        for identity in refused.keys() - lacking.keys():
            del refused[identity]
        new = [each for each in lacking if each not in refused]
        due = [each for each in refused if refused[each].until_s <= self._now()]
        for identity in [*new, *sorted(due, key=lambda each: refused[each].until_s)]:
            if await asyncio.to_thread(self._repos.access.readers, repo.id):
                return ""  # it became private meanwhile
            note = lacking[identity]
            sent = await self._as_newest(connection, note) if note.kind == BRANCHES else note
            reason = await connection.publish(sent)
            if reason.startswith(FAULT):
                fault = reason
            elif reason:
                refused[identity] = _Refusal(self._now() + REFUSED_S, reason)
            else:
                refused.pop(identity, None)
                there.add(identity)
        return fault or (max(refused.values()).reason if refused else "")

    async def _as_newest(self, connection: NostrConnection, note: Note) -> Note:
        """Dates the branches after those that this node published before, since a relay keeps only the newest.

        The clock may have been set back, and two states may be of the same second.
        """
        wanted = {"kinds": [BRANCHES], "authors": [note.pubkey], "#d": [note.first("d")]}
        found = await connection.ask(wanted, since=note.created_at)
        dates = range(note.created_at, note.created_at + SET_BACK_S_MAX)
        ours = [each for each in found if each.first("did") == note.first("did") and each.created_at in dates]
        last = max(ours, key=lambda each: each.created_at, default=note)
        date = last.created_at if last.tags == note.tags else last.created_at + 1
        author = load_note_author(self._store.root, self._key)
        return author.write(kind=BRANCHES, tags=note.tags[:-1], content="", now=date)  # it adds the last tag

    async def _read(
        self, connection: NostrConnection, repo: Repo, known: Sequence[Note], since: int
    ) -> list[Note]:
        """Reads issues and patches, then the replies. Other clients tag a reply only with the item's id."""
        begun = [ISSUE, PATCH, MAIL, ANNOUNCEMENT]
        place = places(known, repo.creator)
        wanted: list[Filter] = [{"kinds": begun, "#r": [repo.root]}, *([{"#a": place}] if place else [])]
        wanted += [{"kinds": [BROADCAST], name: [repo.name]} for name in ("#n", "#k")]
        found = await connection.ask(*wanted, since=since)
        roots = sorted({note.id for note in [*known, *found] if note.kind in {*begun, BROADCAST}})
        for some in batched(roots, ROOTS_AT_ONCE, strict=False):
            found += await connection.ask({"#e": list(some)}, {"#E": list(some)}, since=since)
        return found

    def _shadows(
        self, repo: Repo, relay: RepoRelay, notes: Sequence[Note], there: Container[str]
    ) -> list[Note]:
        """Builds the branch and broadcast events. Each has the date of its note or state, so its id is stable."""
        states = self._repos.states.newest(repo.id)
        if len(states) != 1 or len(repo.root) != 2 * SHA1_BYTES:
            return []
        author, state = load_note_author(self._store.root, self._key), states[0].state
        url, commit = f"p2p://{repo.creator.peer_id}/{repo.name}.git", state.refs.get(state.branch, "")
        tell = partial(broadcast, pubkey=author.pubkey, url=url, name=repo.name)
        drafts = [] if repo.is_external else [(BRANCHES, _branch_tags(state), state.created)]
        if relay.with_broadcast and not repo.is_external:
            drafts.append((BROADCAST, tell("update", commit=commit), state.created))
        for note in notes if relay.with_broadcast else ():
            if note.kind in ACTIONS and note.pubkey == author.pubkey and _beside(note.id) not in there:
                tags = tell(ACTIONS[note.kind], commit=note.first("c") or commit, of=note)
                drafts.append((BROADCAST, tags, note.created_at))
        try:
            return [author.write(kind=kind, tags=tags, content="", now=now) for kind, tags, now in drafts]
        except UsageError as error:
            log.info("%s has too many branches and tags for Nostr: %s", repo.name, error)
            return []


def _verified(events: Iterable[bytes]) -> list[Note]:
    found = []
    for event in events:
        with suppress(PolicyError, UsageError):
            found.append(Note.parse(event))
    return found


def _branch_tags(state: RepoState) -> tuple[Tag, ...]:
    refs = [(name, oid) for name, oid in sorted(state.refs.items())]
    return (("d", state.name), *refs, ("HEAD", f"ref: {state.branch}"))


def _beside(identity: str) -> str:
    return f"{BROADCAST} {identity}"


def _now() -> int:
    return int(time.time())  # noqa: TID251 - compared with the clocks of others
