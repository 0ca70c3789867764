"""The refusal of a name that only unaccepted keys have signed. It prints the line that accepts one."""

import asyncio
import shlex
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.formats.sizes import size_text
from megalfs.engine.names.core.ruling import Ruling
from megalfs.engine.protocol.names import SignedName, owner_command
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.swarm.asking import ask_all
from megalfs.engine.swarm.questions import MEANING, WantedMeaning
from megalfs.errors import MegalfsError, PolicyError, TemporaryError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources, endpoint_of

if TYPE_CHECKING:
    from megalfs.engine.swarm.announcer import Announcer
    from megalfs.engine.swarm.calls import Calls
    from megalfs.engine.swarm.peers import Peers

SHOWN_MAX = 4  # publishers in one line
HOLDERS_MAX = 8  # the machines that are asked whether they are the publisher
DETAILS_S = 3.0


class Unaccepted(Struct, frozen=True):
    """A record, and the node or bucket that had it."""

    signed: SignedName
    endpoint: HostPort | str


class UnacceptedError(PolicyError):
    """Only keys that this machine has not accepted have signed a name.

    Its text suits a subscription. `refusal_for_pull` rewrites it for a command.
    """

    offers: Sequence[Unaccepted] = ()
    ruling: Ruling


class ContestedError(PolicyError):
    """Several members have signed a name that has no owner here."""


class UnsureError(TemporaryError):
    """No source knows a name, but no tracker that would know it has answered.

    Attributes:
        is_starting: a tracker has answered, but has only just started.
    """

    is_starting = False


def unaccepted(name: str, offers: Sequence[Unaccepted], ruling: Ruling, *, is_owned: bool) -> PolicyError:
    """The refusal of some records.

    Args:
        is_owned: owners decide this name. An entry in `trusted_keys` would override all owners.
    """
    key = offers[0].signed.key
    trusting = f"megalfs config set trusted_keys --add {key} && megalfs node reload"
    error = UnacceptedError(
        _text(name, [f"{each.signed.key} at {each.endpoint}" for each in offers], ruling),
        hint=f"if you trust that key: {owner_command(name, key) if is_owned else trusting}",
    )
    error.offers, error.ruling = offers, ruling
    return error


def _text(name: str, offers: Sequence[str], ruling: Ruling) -> str:
    shown, listed = escape_for_terminal(name), "; ".join(offers[:SHOWN_MAX])
    if ruling.owner is not None:
        return f"'{shown}' {ruling.reason}, but is now offered under another key: {listed}"
    return f"'{shown}' is published, but under no key that you accepted: {listed}"


def contested(name: str, ruling: Ruling) -> PolicyError:
    """The refusal of a name that several keys claim."""
    text = f"'{escape_for_terminal(name)}' {ruling.reason}: {', '.join(map(str, sorted(ruling.rivals)[:SHOWN_MAX]))}"
    if not ruling.is_by_membership:
        return PolicyError(text, hint="choose one with --key, or leave one in trusted_keys")
    return ContestedError(
        text, hint=f"withdraw all but one, or choose the owner: {owner_command(name, 'KEY')}"
    )


async def refusal_for_pull(
    name: str,
    error: UnacceptedError,
    peers: Peers,
    calls: Calls,
    announcer: Announcer,
    sources: Sources,
    options: Sequence[str],
) -> PolicyError:
    """Adds each publisher's machine and the size, and the command that works.

    Args:
        options: the user's other options, for that command.
    """
    offers = error.offers[:SHOWN_MAX]
    found = await asyncio.gather(*(_publisher(each, peers, calls, announcer, sources) for each in offers))
    texts, commands = [], []
    for offer, (machine, size) in zip(offers, found, strict=True):
        record, key = offer.signed.record, offer.signed.key
        size = record.size if record.kind == "blob" else size
        what = size_text(size) if size or record.kind == "blob" else "a directory"
        texts.append(
            f"{what} {f'on {machine}' if machine else f'known to {offer.endpoint}'}, signed by {key}"
        )
        words = [escape_for_terminal(name), *_source(machine or offer.endpoint, sources), "--key", str(key)]
        commands.append(f"megalfs pull {shlex.join([*words, *options])}")
    trust = (
        "if you trust that machine and key" if len(commands) == 1 else "type the line of the one you trust"
    )
    return PolicyError(_text(name, texts, error.ruling), hint=f"{trust}: {' or: '.join(commands)}")


def _source(endpoint: HostPort | str, sources: Sources) -> list[str]:
    if isinstance(endpoint, str):
        return ["--origin", endpoint]
    tracker = next((url for url in sources.trackers if endpoint_of(url) == endpoint), None)
    return ["--peer", str(endpoint)] if tracker is None else ["--tracker", tracker]


async def _publisher(
    offer: Unaccepted, peers: Peers, calls: Calls, announcer: Announcer, sources: Sources
) -> tuple[HostPort | None, int]:
    """The address of the machine that has signed a record, and the size of all files; None and 0 if unknown."""
    record, machine, size = offer.signed.record, None, 0

    async def ask(endpoint: HostPort) -> None:
        nonlocal machine, size
        session = await peers.connect(endpoint.host, endpoint.port)
        if is_signer := session.key == offer.signed.key:
            machine = machine or endpoint
        with suppress(MegalfsError):
            meant = await calls.ask_session(session, MEANING, WantedMeaning(str(record.oid)[:-1]))
            size = meant.size if is_signer else size or meant.size

    with suppress(TimeoutError):
        async with asyncio.timeout(DETAILS_S):
            listed = await announcer.listed_peers(sources.trackers, [record.oid], is_optional=True)
            endpoints = [] if isinstance(offer.endpoint, str) else [offer.endpoint]
            await ask_all(peers, [*endpoints, *listed][:HOLDERS_MAX], ask, is_optional=True)
    return machine, size
