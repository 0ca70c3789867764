"""Resolves published names. Their signed records come from peers and from the root's own store.

`core/ruling.py` decides which keys count. For a name without an owner, those of a peer that the user named do.
"""

import asyncio
import logging
import re
import shlex
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Literal

from msgspec import Struct, field
from msgspec.structs import replace

from megalfs.engine.names.core.ruling import Ruling, Signers
from megalfs.engine.names.histories import History, WantedHistory
from megalfs.engine.names.members import Members, Reply
from megalfs.engine.names.refusal import (
    ContestedError,
    Unaccepted,
    UnacceptedError,
    UnsureError,
    contested,
    unaccepted,
)
from megalfs.engine.names.steps import Step, WantedStep
from megalfs.engine.net.lan import no_neighbours
from megalfs.engine.net.peer.cluster import secret_ended_error
from megalfs.engine.net.web.s3 import Bucket
from megalfs.engine.protocol.link import HF_SCHEME
from megalfs.engine.protocol.names import SignedName, main_name, named_by_hosts
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remarks import Remark, read_remark
from megalfs.engine.protocol.revisions import chooses_version, split_revision, step_of, without_main
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.name_history import read_remarks
from megalfs.engine.store.naming import known_records
from megalfs.engine.store.open_names import note_open
from megalfs.engine.store.readers_text import if_closed, not_listed
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.asking import BUCKET_S, ask_all, lookups_of
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.engine.swarm.dialler import OverdueError
from megalfs.errors import MegalfsError, NotAuthorisedError, NotFoundError, PolicyError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources, endpoint_of
from megalfs.syntax.urls import S3_SCHEME

if TYPE_CHECKING:
    from megalfs.engine.names.service import NameService

log = logging.getLogger(__name__)

SHORT_OID = re.compile(r"[0-9a-fA-F]{12,63}\Z")
_FEW_DIGITS = re.compile(r"[0-9a-f]{4,6}")  # fewer would match by chance
_MODEL = re.compile(r"[\w.-]+/[\w.-]+\Z")
_UNDECIDED = Ruling(reason="has no owner")

type _AskMembers = Callable[[str], Awaitable[list[Reply[History]]]]


class WithdrawnError(PolicyError):
    """The publisher has withdrawn a name. No newer version will come, and nothing has failed."""


class UnknownVersionError(NotFoundError):
    """A name is known, but has no version with those digits or that step."""


class Names(Struct, frozen=True):
    """The sources to ask for a name, and the keys to trust.

    Attributes:
        naming: sends the requests.
        sources: their keys are trusted wherever a record comes from.
        given: the keys and peers that the user has named for this command.
        is_dry: store no owner.
        neighbours: yields LAN nodes as they are discovered. Records from an unnamed node need an accepted key.
        doubts: called for ignored records, which have an untrusted key or are older than the local record.
        asked: called for each node or bucket that was asked, with the error if it did not answer.
        ruling: on the one name that is being looked up.
    """

    naming: NameService
    sources: Sources
    given: Sources = field(default_factory=Sources)
    is_dry: bool = False
    neighbours: Callable[[], AsyncIterator[Sequence[HostPort]]] = no_neighbours
    doubts: Callable[[str], None] = log.info
    asked: Callable[[HostPort | str, MegalfsError | None], None] = lambda *_: None
    ruling: Ruling = _UNDECIDED

    @property
    def chosen(self) -> frozenset[NodeKey]:
        """The keys that the user chose for this command. If there are any, no other key is followed."""
        return self.given.keys

    @property
    def named(self) -> frozenset[HostPort]:
        """The peers that the user named for this command. Their keys count for a name without an owner."""
        given = self.given
        return frozenset(each for each in given.peers if str(each) not in given.strangers)

    @property
    def followed(self) -> frozenset[NodeKey]:
        """The keys whose records count wherever they come from."""
        return self.chosen or self.sources.keys or self.ruling.keys

    @property
    def members(self) -> Members:
        """The cluster's members among the sources."""
        return Members(self.naming, self.sources, self.neighbours)


async def resolve_revision(
    name: str, store: Store, names: Names, *, is_polling: bool = False, has_fallback: bool = False
) -> SignedName:
    """The record of the version that `NAME` or `NAME@REV` means. Every command and function resolves a name here.

    Arguments and errors are those of `newest`. For digits or a step, the result is a record of NAME, or of the
    channel for which that version was stored.
    """
    try:
        return await _resolve_revision(name, store, names, is_polling=is_polling, has_fallback=has_fallback)
    except (ContestedError, WithdrawnError) as error:
        if not is_polling:
            await add_hosts(error, name, names)
        raise


async def _resolve_revision(
    name: str, store: Store, names: Names, *, is_polling: bool, has_fallback: bool
) -> SignedName:
    if without_main(name) != name:
        with suppress(NotFoundError, WithdrawnError, UnsureError):  # only an older release opens that channel
            return await newest(name, store, names, is_polling=is_polling, has_fallback=True)
        name = without_main(name)
    if not chooses_version(name):
        return await newest(name, store, names, is_polling=is_polling, has_fallback=has_fallback)
    with suppress(NotFoundError):  # an older release may have opened a channel with that spelling
        return await newest(name, store, names, is_polling=is_polling, has_fallback=True)
    main, revision = split_revision(name)
    current = await newest(main, store, names, is_polling=is_polling)
    with suppress(UnknownVersionError):  # the trackers usually know it
        return await _version_meant(current, revision, store, names)
    ask_members = partial(names.members.all_histories, is_polling=is_polling)
    return await _version_meant(current, revision, store, names, ask_members)


async def _version_meant(
    current: SignedName, revision: str, store: Store, names: Names, ask_members: _AskMembers | None = None
) -> SignedName:
    """The record that digits or a step mean. Raises UnknownVersionError."""
    shown = escape_for_terminal(current.record.name)
    hint = f"megalfs versions {shlex.quote(shown)}"
    records, remarks, saved = await _versions_of(current, revision, store, names, ask_members)
    if (step := step_of(revision)) is not None:
        seqs = {each.seq for each in remarks if each.step == step and each.seq <= current.record.seq}
        if not (meant := [each for each in records if each.record.seq in seqs] if saved is None else saved):
            raise UnknownVersionError(
                f"no machine that answers has step {step} of '{shown}' among its ancestors", hint=hint
            )
        return meant[-1]
    records += saved or ()
    records.sort(key=lambda each: each.record.name == current.record.name)  # the name's own record prevails
    found = {each.record.oid: each for each in records if str(each.record.oid).startswith(revision.lower())}
    if len(found) != 1:
        what = "more than one version" if found else "no version"
        raise UnknownVersionError(f"{what} of '{shown}' begins with {revision}", hint=hint)
    return found.popitem()[1]


async def buckets_of(name: str, signed: SignedName, names: Names) -> tuple[str, ...]:
    """The buckets that have what `NAME@REV` or a rollback means, if it is a milestone that has left the cluster."""
    record = signed.record
    if not record.is_shared or (main_name(name) == name and not record.is_rollback):
        return ()
    steps = await names.members.steps(WantedStep(main_name(name), str(record.oid)))
    return tuple({each.bucket.rstrip("/") + "/" for each in steps if each.bucket.startswith(S3_SCHEME)})


async def refuse_few_digits(name: str, current: SignedName, store: Store, names: Names) -> None:
    """Raises UnknownVersionError if a channel that is not published begins a version of its main name."""
    if _FEW_DIGITS.fullmatch(digits := split_revision(name)[1].lower()):
        records, _, saved = await _versions_of(current, digits, store, names)
        for oid in (str(each.record.oid) for each in (*records, *(saved or ()))):
            if oid.startswith(digits):
                meant = shlex.quote(escape_for_terminal(f"{current.record.name}@{oid[:12]}"))
                raise UnknownVersionError("a version needs at least 7 digits", hint=f"type {meant}")


async def _versions_of(
    current: SignedName, revision: str, store: Store, names: Names, ask_members: _AskMembers | None = None
) -> tuple[list[SignedName], list[Remark], list[SignedName] | None]:
    """The records of a name's versions by the keys that count for it, oldest first, and their remarks.

    The third result has the records that `revision` means if the name is a checkpoint, and is None otherwise.
    Without `ask_members`, only the trackers and the peers are asked.
    """
    name, saved = current.record.name, None
    records = [current, *await asyncio.to_thread(known_records, store, name)]
    remarks = [each.content for each in await asyncio.to_thread(read_remarks, store.root, name)]
    steps: list[Step] = []
    if not names.naming.cluster.is_alone:
        asking = ask_members(name) if ask_members else names.members.histories(WantedHistory(name))
        replies, steps = await asyncio.gather(asking, names.members.steps(WantedStep(name, revision)))
        records += [signed for each in replies for signed in each.found.signed(name)]
        with suppress(MegalfsError):
            remarks += [read_remark(line).content for each in replies for line in each.found.remarks]
    elif ask_members is not None:  # this root's node may store more versions than the history has
        steps = await Members(names.naming, Sources()).steps(WantedStep(name, revision))
    stored = [SignedName.parse(line) for each in steps for line in each.records]
    stored = [each for each in stored if name in {each.record.name, main_name(each.record.name)}]
    if any(each.is_checkpoint for each in steps):
        saved = stored
    else:
        records += stored
    ruling = await asyncio.to_thread(names.naming.rulings.of, name)
    keys = set(names.followed or {current.key, *ruling.keys})
    if ruling.is_shared and not names.followed:  # its earlier versions may have the key of an ended secret
        keys |= {each.key for each in (*records, *(saved or ())) if each.record.is_shared}
    # Digits name the content itself, so a stored version stays in reach when its name gets another owner.
    of_any_key = stored if step_of(revision) is None and not names.followed else []

    def valid(found: list[SignedName]) -> list[SignedName]:
        counting = (each for each in found if each.key in keys or each in of_any_key)
        counting = (each for each in counting if not each.record.is_withdrawn)
        return sorted(counting, key=lambda each: each.record.seq)

    return valid(records), [each for each in remarks if each.name == name], saved and valid(saved)


async def newest(
    name: str, store: Store, names: Names, *, is_polling: bool = False, has_fallback: bool = False
) -> SignedName:
    """Finds the newest acceptable record of a name, and saves it in the store.

    Args:
        is_polling: the caller will ask again. So the LAN is asked for newer records even if one is known, and any
            answer about a known name ends the wait for overdue nodes.
        has_fallback: the caller can do without this name, so any answer ends that wait.

    Raises:
        NotFoundError, TemporaryError: no source knows the name, or no source answered.
        PolicyError: no accepted key signed it, several did and disagree, or it has expired.
    """
    settings, hear = names.naming.settings, partial(_heard, is_polling=is_polling, has_fallback=has_fallback)
    if names.naming.orders is not None and not names.followed:
        await names.naming.orders.refresh()
    if (
        names.naming.orders is not None
        and names.naming.orders.is_removed
        and not (names.chosen or names.named)
    ):
        raise secret_ended_error()
    chosen = names.chosen or (
        names.sources.keys if names.sources.keys != settings.trusted_keys else frozenset()
    )
    signers = Signers()

    async def rule(found: Sequence[SignedName] | None = None) -> Ruling:
        believed = {each.key for each in found or ()}
        return await asyncio.to_thread(
            names.naming.rulings.of, name, signers, records=found, chosen=chosen, believed=believed
        )

    ruling = await rule()

    async def elect(replaces: NodeKey | None = None) -> Ruling:
        nonlocal signers
        signers = await names.members.signers(name)
        if (elected := await rule()).rivals:
            raise contested(name, elected)
        if names.is_dry:
            return elected
        await asyncio.to_thread(names.naming.rulings.keep_owner, name, elected, replaces=replaces)
        return await rule()  # another process may have stored an owner first

    may_elect = settings.follows_members and not ruling.keys
    if may_elect and not names.named:
        ruling = await elect()
    try:
        found = await hear(name, store, replace(names, ruling=ruling))
    except UnacceptedError:
        # A member may have published the name since the election.
        if ruling.keys or not may_elect or not (ruling := await elect()).keys:
            raise
        found = await hear(name, store, replace(names, ruling=ruling))
    ruling = await rule(found)
    if _may_give_way(ruling) and (elected := await elect(ruling.owner)).owner != ruling.owner:
        ruling = await rule(found := await hear(name, store, replace(names, ruling=elected)))
    _check_consistent(name, found)
    if ruling.rivals:
        raise contested(name, ruling)
    if ruling.current is None:
        raise UnsureError(f"the name '{escape_for_terminal(name)}' has just changed: it {ruling.reason}")
    await asyncio.to_thread(_follow, ruling.current, store, ruling)
    return ruling.current


async def add_hosts(error: PolicyError, name: str, names: Names) -> None:
    """Makes the refusal of a name say to which member each key belongs."""
    if not names.naming.cluster.is_alone:
        error.args = (named_by_hosts(str(error), await names.members.hosts(name)),)


def _may_give_way(ruling: Ruling) -> bool:
    """Whether a name has a member as its owner, and is withdrawn. Other members may follow another owner then."""
    last = ruling.latest
    return bool(ruling.is_by_membership and last and last.record.is_withdrawn and "@" not in last.record.name)


def _follow(signed: SignedName, store: Store, ruling: Ruling) -> None:
    """Keeps a record in the store; raises PolicyError when it expired, or is older than one that was followed."""
    record, shown = signed.record, escape_for_terminal(signed.record.name)
    now = time.time()  # noqa: TID251 - compared with the publisher's date
    if record.is_withdrawn:
        store.names.put(signed)  # so that peers learn of the withdrawal from this node
        at = time.strftime("%Y-%m-%d", time.gmtime(record.seq))
        raise WithdrawnError(f"the name '{shown}' was withdrawn by its publisher on {at}; it {ruling.reason}")
    if ruling.is_expired:
        end, today = (time.strftime("%Y-%m-%d", time.gmtime(at)) for at in (record.expires, now))
        raise PolicyError(
            f"the name '{shown}' has expired: it was signed until {end}, and this machine's clock says {today}",
            hint="set the clock, or publish it again",
        )
    known = store.names.get(signed.key, record.name)
    if known is not None and known.record.seq > record.seq:
        raise PolicyError(
            f"the name '{shown}' went back from seq {known.record.seq} to {record.seq}",
            hint="a source serves an old record; ask another peer",
        )
    if known is None or record.replaces(known.record):
        store.names.put(signed)


async def _heard(
    name: str, store: Store, names: Names, *, is_polling: bool, has_fallback: bool
) -> list[SignedName]:
    """The acceptable records from the store and from other sources. Raises like `newest` if there are none."""
    own, owner = store.root.identity.public_key(), names.ruling.owner
    keys = names.followed if owner else {own, *names.followed}
    # A pull of a remembered name must notice that only another key offers it now. So a source must have the record.
    if owner and not is_polling and (names.named or not names.ruling.is_by_membership):
        keys = frozenset()
    found = [record for record in await asyncio.to_thread(store.names.all, name) if record.key in keys]
    stored = len(found)
    known_here = {signed.key: signed.record.seq for signed in found}
    asked = _Asked(name, names, store.root, found, is_any_enough=has_fallback or (is_polling and bool(found)))
    # A peer that the user named may be the publisher, and the only one with the newest record.
    found += (of_peers := await asked.ask(names.sources.peers, "peer", awaits_all=not is_polling))
    if is_polling or owner or not found:
        found += await asked.ask_neighbours(asks_all=is_polling)
    trackers = list(map(endpoint_of, names.sources.trackers))
    found += await asked.ask(trackers, "tracker", is_optional=bool(of_peers))
    found += await asked.ask(await names.naming.stand_ins.members(), "neighbour", is_optional=True)
    if (of_nodes := [each for each in found[stored:] if each.key != own]) and names.naming.cluster.is_alone:
        await asyncio.to_thread(note_open, store.root, () if names.is_dry else of_nodes)
    buckets = [each for each in names.sources.origins if each.startswith(S3_SCHEME)]
    found += await asked.ask_buckets(buckets, has_record=bool(found))
    if len(found) == stored and owner != own and (refusing := asked.refusing(trackers)):
        raise NotAuthorisedError(
            f"the tracker {refusing} does not share this machine's cluster secret, so a newer version may exist",
            hint="on the machine with the old secret, with the new ticket: megalfs cluster join FILE",
        )
    if not found:
        error = asked.failure()
        raise (
            await asked.unless_sure(error, trackers)
            if isinstance(error, NotFoundError) and not has_fallback
            else error
        )
    shown = escape_for_terminal(name)
    for key, offer in asked.unaccepted.items():
        if key != own and not offer.signed.record.is_echo:
            names.doubts(f"{offer.endpoint} has '{shown}' signed by {key}, which is not trusted here")
    # A keeper rests after this lookup. So it must also notice now that one peer is behind another.
    is_peer_behind = any(
        one.key == other.key and one.record.seq < other.record.seq for one in of_peers for other in of_peers
    )
    if is_peer_behind or any(each.record.seq < known_here.get(each.key, 0) for each in found):
        names.doubts(f"a source offers an older '{shown}' than is known here")
    return found


class _Asked:
    """The answers of all sources that were asked for one name."""

    def __init__(
        self, name: str, names: Names, root: Root, known: Sequence[SignedName], *, is_any_enough: bool
    ) -> None:
        """
        Args:
            is_any_enough: an answer without a record also ends the wait for overdue nodes.
        """
        self._root = root
        self._known = [signed.encode() for signed in known]
        self._name = name
        self._names = names
        self._is_any_enough = is_any_enough
        self._has_asked_stranger = False  # one that the user has named
        self._answered: set[HostPort | str] = set()
        self._errors: dict[HostPort | str, MegalfsError] = {}
        # Untrusted keys that also signed the name, each with the source of its record.
        self.unaccepted: dict[NodeKey, Unaccepted] = {}

    async def ask(
        self,
        endpoints: Iterable[HostPort],
        role: Literal["peer", "neighbour", "tracker"],
        *,
        awaits_all: bool = False,
        is_optional: bool = False,
    ) -> list[SignedName]:
        """The acceptable records at some nodes.

        A tracker also returns the records that other nodes announced to it. The own records of a peer that the user
        named are accepted under any key.
        """
        names, found, is_tracker = self._names, list[SignedName](), role == "tracker"
        keys = names.followed if is_tracker else frozenset[NodeKey]()

        async def ask(endpoint: HostPort) -> list[SignedName]:
            records = await self._records_at(endpoint, keys, is_tracker=is_tracker)
            if not records and endpoint in names.named:
                session = await names.naming.peers.connect(endpoint.host, endpoint.port)
                self._has_asked_stranger |= not names.naming.cluster.has(session.key)
            is_believed = role == "peer" and str(endpoint) not in names.sources.strangers
            is_believed &= names.ruling.owner is None
            return self._accepted(endpoint, records, is_believed=is_believed)

        def is_enough(records: list[SignedName]) -> bool:
            return not awaits_all and (self._is_any_enough or bool(records))

        answers = await ask_all(
            names.naming.peers, endpoints, ask, is_enough=is_enough, is_optional=is_optional
        )
        for endpoint, answer in answers.items():
            if isinstance(answer, MegalfsError):
                self._failed(endpoint, answer)
            else:
                found += answer
        return found

    async def _records_at(
        self, endpoint: HostPort, keys: frozenset[NodeKey], *, is_tracker: bool
    ) -> list[bytes]:
        naming = self._names.naming
        of_members = self._names.ruling.is_by_membership
        try:
            # A machine that is no member any more still has the keys of its names.
            if of_members and not naming.cluster.has(
                (await naming.peers.connect(endpoint.host, endpoint.port)).key
            ):
                raise NotAuthorisedError(f"{endpoint} is not a member of this cluster")
            return await naming.record_questions.ask(
                endpoint, self._name, keys=keys, is_any=is_tracker, of_members=of_members, known=self._known
            )
        except OwnNodeError:
            if not (is_tracker and naming.settings.follow_cluster):
                raise
        here = partial(
            naming.answers.names_of,
            self._name,
            asker=naming.cluster.own,
            keys=keys,
            is_any=True,
            of_members=of_members,
        )
        return [each.encode() for each in await asyncio.to_thread(here)]

    async def ask_neighbours(self, *, asks_all: bool) -> list[SignedName]:
        """The acceptable records on the LAN. The first node to be discovered may be behind a firewall."""
        found, overdue = list[SignedName](), list[HostPort]()
        async for endpoints in self._names.neighbours():
            found += await self.ask(endpoints, "neighbour", is_optional=True)
            overdue += [
                endpoint for endpoint in endpoints if isinstance(self._errors.get(endpoint), OverdueError)
            ]
            if found and not asks_all:
                break
        if found or (self._is_any_enough and self._answered):
            return found
        return await self.ask(overdue, "neighbour")

    async def ask_buckets(self, urls: Sequence[str], *, has_record: bool) -> list[SignedName]:
        """The acceptable records in some buckets.

        A bucket may be the only source of the newest record. So the wait is limited to BUCKET_S only if another source
        has answered, and the caller has a record or can do without one.
        """
        found, now = list[SignedName](), asyncio.get_running_loop().time
        until = now() + BUCKET_S
        pending = {asyncio.create_task(self._ask_bucket(url)): url for url in urls}
        try:
            while pending:
                is_optional = self._answered and (has_record or found or self._is_any_enough)
                timeout = until - now() if is_optional else None
                done, _ = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                for task in done:
                    del pending[task]
                    found += task.result()
        finally:
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
        for url in pending.values():
            self._failed(url, OverdueError(f"{url} has not answered in time"))
        return found

    async def _ask_bucket(self, url: str) -> list[SignedName]:
        try:
            records = await lookups_of(url).run(lambda: Bucket(url).records(self._name, self._names.followed))
            return self._accepted(url, records)
        except MegalfsError as error:
            log.info("%s: %s", url, error)
            self._failed(url, error)
            return []

    def _failed(self, endpoint: HostPort | str, error: MegalfsError) -> None:
        self._errors[endpoint] = error
        self._names.asked(endpoint, error)

    def _accepted(
        self, endpoint: HostPort | str, records: Sequence[bytes], *, is_believed: bool = False
    ) -> list[SignedName]:
        signed = [SignedName.parse(record, name=self._name) for record in records]
        self._answered.add(endpoint)
        self._errors.pop(endpoint, None)
        self._names.asked(endpoint, None)
        trusted = [each for each in signed if each.key in self._names.followed]
        if trusted or (is_believed and not self._names.chosen):
            return trusted or signed
        for each in signed:
            if not each.record.is_withdrawn:
                self.unaccepted.setdefault(each.key, Unaccepted(each, endpoint))
        return []

    async def unless_sure(self, error: NotFoundError, trackers: Sequence[HostPort]) -> MegalfsError:
        """Makes "not found" a temporary error, if the trackers are away or have only just started."""
        shown, answered = escape_for_terminal(self._name), self._answered.intersection(trackers)
        away = [failure for each in trackers if (failure := self._errors.get(each)) and failure.is_retryable]
        if away and not answered:
            return UnsureError(f"no tracker could be asked for the name '{shown}': {away[-1]}")
        if answered and not await self._names.naming.settling.is_any_settled(set(trackers) & answered):
            unsure = UnsureError(f"the tracker has just started, and does not know the name '{shown}' yet")
            unsure.is_starting = True
            return unsure
        return error

    def refusing(self, trackers: Sequence[HostPort]) -> HostPort | None:
        """A tracker that is no member, if a member owns the name and nobody has answered."""
        if self._answered or not self._names.ruling.is_by_membership:
            return None
        return next(
            (each for each in trackers if isinstance(self._errors.get(each), NotAuthorisedError)), None
        )

    def failure(self) -> MegalfsError:
        """Why there is no record to follow."""
        shown = escape_for_terminal(self._name)
        if self.unaccepted:
            offers, names = list(self.unaccepted.values()), self._names
            is_owned = bool(names.ruling.owner) or names.naming.settings.follows_members
            return unaccepted(self._name, offers, names.ruling, is_owned=is_owned)
        if not (self._answered or self._errors):
            return NotFoundError(
                f"no file, link, oid or known name: '{shown}'",
                hint=_hint(self._name, "name a node that knows it with --peer or --tracker"),
            )
        errors = list(self._errors.values())
        if errors and all(isinstance(error, NotAuthorisedError) for error in errors):
            refusing = [error for endpoint, error in self._errors.items() if isinstance(endpoint, str)]
            return (refusing or [not_listed(self._root, "every node that was asked for the name")])[0]
        if not self._answered and all(error.is_retryable for error in errors):
            return UnsureError(f"no source could be asked for the name '{shown}': {errors[-1]}")
        return NotFoundError(f"none of the sources asked knows the name '{shown}'", hint=self._advice())

    def _advice(self) -> str:
        """For a name that nobody knows. A member may read every name of its cluster."""
        naming = self._names.naming
        if naming.cluster.is_alone or self._has_asked_stranger:
            given = "ask its publisher for the line that seed or publish has printed"
            return f"{_hint(self._name, given)}; {if_closed(self._root)}"
        if main_name(self._name) != self._name:
            return f"megalfs versions {shlex.quote(escape_for_terminal(main_name(self._name)))} lists its versions"
        listing = "megalfs ls --cluster lists the cluster's names"
        reserved = [*naming.settings.hub_owners, *(naming.orders.book.hub_owners if naming.orders else ())]
        if self._name.partition("/")[0].lower() in map(str.lower, reserved):
            return listing
        return "; ".join(filter(None, [listing, _hint(self._name, "")]))


def _hint(text: str, otherwise: str) -> str:
    """A hint for an unknown name, which may have been meant as an oid or a Hub model."""
    if SHORT_OID.match(text):
        return (
            f"an oid has 64 digits, this has {len(text)}; use --peer to get the rest from a node that has it"
        )
    if _MODEL.match(text):
        return f"a model of the Hugging Face Hub is {HF_SCHEME}{text}"
    return otherwise


def _check_consistent(name: str, found: Sequence[SignedName]) -> None:
    """Raises PolicyError if a key has signed two records, of which neither replaces the other."""
    first: dict[tuple[NodeKey, int], SignedName] = {}
    for each in found:
        known = first.setdefault((each.key, each.record.seq), each).record
        if each.record != known and not (known.replaces(each.record) or each.record.replaces(known)):
            raise PolicyError(f"{each.key} signed two records of '{escape_for_terminal(name)}' with one seq")
