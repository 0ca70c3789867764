"""Reports the state of each kept name to `keep`, `status` and the fleet. It changes nothing."""

import shlex
from collections.abc import Callable, Collection, Sequence
from datetime import UTC, datetime
from itertools import chain
from math import ceil

from msgspec.structs import replace

from megalfs.engine.disk.mounts import MountHangError
from megalfs.engine.names.lookup import WithdrawnError
from megalfs.engine.protocol.health import SERVERS_MAX, Keeping, Kept
from megalfs.engine.protocol.revisions import chooses_version
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError
from megalfs.keep.checks import VersionChecks
from megalfs.keep.core.keep import (
    ID_DIGITS,
    Location,
    Subscription,
    Version,
    by_location,
    channel_locations,
    has_publisher,
    typed_name,
)
from megalfs.keep.fetches import VersionFetches, sources_of
from megalfs.keep.follower import Silence
from megalfs.keep.following import Following
from megalfs.keep.jobs import JobPins
from megalfs.keep.leases import Leases
from megalfs.keep.ledger import Ledger
from megalfs.keep.links import NameLinks

ALONE = "no tracker has answered, so other machines of the job may have another version"


class KeptReports:
    """Derives the states from the other parts of the keeper."""

    def __init__(
        self,
        now: Callable[[], float],
        ledger: Ledger,
        following: Following,
        checks: VersionChecks,
        links: NameLinks,
        fetches: VersionFetches,
        *,
        jobs: JobPins,
        leases: Leases,
    ) -> None:
        self._now = now
        self._ledger = ledger
        self._following = following
        self._checks = checks
        self._links = links
        self._fetches = fetches
        self._jobs = jobs
        self._leases = leases

    def kept(self) -> list[Kept]:
        """Every subscribed name, with its progress."""
        return self.states(by_location(self._ledger.subscriptions()), "")

    def keeping(self) -> Keeping:
        """As `kept`, with the disk and the private names, but without a former cluster's names."""
        present = (each for each in self._ledger.subscriptions() if not each.is_former)
        kept = tuple(self.states(by_location(present), ""))
        private = frozenset(each.name for each in kept if self._following.of(each.name).is_private(each.name))
        return Keeping(kept=kept, disk=self._checks.disk, private=private)

    def awaited(self, locations: Sequence[Location], who: str) -> list[Kept]:
        """As `states`. A name fails if its subscription has ended meanwhile."""
        held = {each.location for each in self._ledger.subscriptions() if each.who == who}
        ended = NotFoundError("the subscription was dropped, or has expired")
        return [
            state if location in held else _failed(state, ended)
            for location, state in zip(locations, self.states(locations, who), strict=True)
        ]

    def states(self, locations: Collection[Location], who: str, *, needs_link: bool = True) -> list[Kept]:
        """Reports on names. For a job (`who`) it reports the version that the job is pinned to.

        Args:
            needs_link: a version whose switch waits for loads is not ready yet.
        """
        versions, subscriptions = by_location(self._ledger.notes.versions), self._ledger.subscriptions()
        own = {each.location: each for each in subscriptions if each.who == who}
        channels = channel_locations(subscriptions, self._ledger.notes.fixed)
        lent = set(channels.values())
        # The others are followed only by programs, which get each version's own path.
        with_path = {each.location for each in subscriptions if needs_link and each.has_path}
        found = []
        for location in locations:
            here = versions.get(location, [])
            if who:
                found.append(self._of_pin(location, here, own.get(location)))
            elif location in own:
                state, link = self._how(location, here, is_followed=True), channels.get(location, location)
                is_ahead = location not in with_path and (link in self._links.waiting or location in lent)
                found.append(state if is_ahead else self._at_link(state, link, here))
            else:
                state = self._how(location, here, is_followed=False)
                found.append(
                    _failed(replace(state, have=0), self._links.blocked[location])
                    if location in self._links.blocked
                    else state
                )
        servers, shown = self._leases.servers(), []
        for location, state in zip(locations, found, strict=True):
            had = state.have_version or (state.version if state.have == state.seq else "")
            of_name = sorted(
                servers.get(location, ()), key=lambda each: (each.state != "failed", each.counts)
            )
            step = self._following.remarks.known_step(state.name, had)
            whole = replace(state, step=step, servers=tuple(of_name[:SERVERS_MAX]))
            # A job stays on its version.
            shown.append(whole if who and whole.seq else self._following.of(whole.name).shown(whole))
        return shown

    def unpublished(self, location: Location) -> Kept:
        """The state of a channel or a label that was never published, for those who may not have its main name."""
        state, name = self._how(location, [], is_followed=False), location[1]
        if (newest := self._following.newest.get(name)) is None:
            return state
        hint = f"megalfs versions {shlex.quote(newest.record.name)}"
        error = NotFoundError(f"{typed_name(name)} is not published", hint=hint)
        return _failed(replace(state, stands_for=newest.record.name), error)

    def _of_pin(self, location: Location, here: Sequence[Version], pin: Subscription | None) -> Kept:
        """The state of the version that a named subscriber is pinned to."""
        here = [each for each in here if pin is not None and each.oid == pin.oid]
        state = replace(self._how(location, here, is_followed=False), path=here[0].path if here else "")
        if pin is None:
            return state
        if pin.oid is None and not self._following.was_published(pin.name):
            return replace(self.unpublished(location), path="")
        if not pin.job:
            return state
        if (silence := self._jobs.silence(pin)) is not None:
            error, is_final = silence
            return _failed(state, error) if is_final else replace(state, why=error.line)
        newest = self._following.newest.get(pin.name)
        is_replaced = newest is not None and str(newest.record.oid) != pin.oid
        if here and is_replaced and state.code in {NotFoundError.exit_code, TemporaryError.exit_code}:
            why = (
                f"the job {pin.job} has the version {state.version}, which is freed, or on no machine that answers;"
                " a job with another id gets the newest version"
            )
            state = replace(state, why=why)
        return replace(state, stands_for=pin.stands_for, why=state.why or (ALONE if pin.is_alone else ""))

    def _at_link(self, state: Kept, link: Location, here: Sequence[Version]) -> Kept:
        """Adjusts a state to match the name's path. A version counts only once the link points to it."""
        hook, failure = self._links.hooks.state(link)
        state = replace(state, path="/".join(link), hook=hook)
        if self._links.linked is not None:
            linked = self._links.linked.get(link)
            # A machine that has just changed its channel still has the version of the other one.
            known = chain(here, self._ledger.notes.versions) if linked else ()
            had = next((each for each in known if each.path == linked), None)
            state = replace(
                state, have=had.seq if had else 0, have_version=had.oid[:ID_DIGITS] if had else ""
            )
        if link in self._links.blocked:
            return _failed(replace(state, since=state.seq), self._links.blocked[link])
        if state.state != "ready":
            return state
        if link in self._links.waiting:
            (since, wait), now = self._links.waiting[link], self._now()
            why = (
                f"the path has waited {_about(now - since)}, since a program that may be loading the old version"
                f" {wait.why}; it moves in {_about(wait.until - now)} unless more is opened,"
                f" or at once with: megalfs keep {shlex.quote(typed_name(state.name))} --now"
            )
            return replace(state, state="fetching", since=state.seq, why=why, waited=ceil(now - since) or 1)
        newest = self._following.newest.get(state.name)  # the next plan takes it up
        is_outdated = newest is not None and not str(newest.record.oid).startswith(state.version)
        if state.have != state.seq or self._links.linked is None or is_outdated:
            return replace(state, state="fetching", since=state.seq)
        return replace(state, why="; ".join(filter(None, [failure, state.why])))

    def _how(self, location: Location, here: Sequence[Version], *, is_followed: bool) -> Kept:
        """Derives the state of a name from its versions."""
        directory, name = location
        wanted = max(here, key=lambda each: each.seq, default=None)
        have = max((each.seq for each in here if each.is_whole), default=0)
        state = Kept(name=name, path=f"{directory}/{name}", have=have, since=have)
        unknown, newest = self._following.unknown.get(name), self._following.newest.get(name)
        if (
            newest is not None
            and newest.record.name != name
            and has_publisher(name)
            and not chooses_version(name)
        ):
            state = replace(state, stands_for=newest.record.name)
        if wanted is None:
            return state if unknown is None else _failed(state, unknown)
        key = wanted.key if is_followed else ""
        state = replace(state, seq=wanted.seq, version=wanted.oid[:ID_DIGITS], key=key, since=wanted.seq)
        state = replace(
            state, signers=self._following.of(name).signers(name) if key else (), sources=wanted.sources
        )
        if wanted.is_whole:
            return _ready(
                state, wanted, unknown, self._following.of(name).silence(wanted) if is_followed else None
            )
        if (fetch := self._fetches.running.get(wanted.path)) is not None:
            now = fetch.pulls.snapshot()
            rate = now.bytes_fetched / max(self._now() - fetch.since, 1.0)
            # A retry that has received nothing yet still shows why the last attempt failed.
            last = None if now.bytes_fetched else self._fetches.failures.get(wanted.path)
            why = "" if last is None else last[0].line
            state = replace(state, sources=sources_of(now))
            return replace(state, bytes=now.bytes_total, done=now.bytes_verified, rate=round(rate), why=why)
        failure = self._fetches.failures.get(wanted.path)
        return state if failure is None else _failed(state, failure[0])


def _about(seconds: float) -> str:
    return f"{max(0, seconds):.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"


def _failed(state: Kept, error: MegalfsError) -> Kept:
    if isinstance(error, MountHangError):  # `keep` waits, since a short stall must not fail a job
        return replace(state, state="fetching", why=error.line)
    return replace(state, state="failed", why=error.line, code=error.exit_code)


def _ready(state: Kept, version: Version, unknown: MegalfsError | None, silence: Silence | None) -> Kept:
    """The state of a name whose newest known version is complete here.

    Args:
        unknown: why the name is not followed any more.
    """
    state = replace(state, state="ready", bytes=version.size, done=version.size)
    if unknown is not None and not unknown.is_retryable:  # such as an expired name; its files stay
        since = 0 if isinstance(unknown, WithdrawnError) else state.have
        return replace(state, why=unknown.line, since=since)
    if silence is None:
        return replace(state, since=0)
    at = datetime.fromtimestamp(silence.since, UTC).strftime("%Y-%m-%d %H:%M UTC")
    why = f"{silence.who} answered since {at}: there may be a newer version"
    return replace(state, why=why, since=silence.since)
