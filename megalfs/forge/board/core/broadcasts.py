"""Broadcasts: events of kind 111, with which the first system of this type announced repositories.

    p   the sender's key             n, k  the repository's name       t  origin or fork
    u   p2p://KEY/pack/NAME.git      c     its latest commit           a  update, issue or request; i  the issue

A broadcast accompanies an equivalent NIP-34 event and names it in `e`. A broadcast without `e` is an ordinary note.
"""

from collections.abc import Container, Iterable

import msgspec

from megalfs.errors import UsageError
from megalfs.forge.board.core.notes import BROADCAST, ISSUE, Note, Tag
from megalfs.forge.repos.core.repoid import RepoUrl
from megalfs.syntax.node_key import NodeKey


def broadcast(
    action: str, *, pubkey: str, url: str, name: str, commit: str, of: Note | None = None
) -> tuple[Tag, ...]:
    """The tags of one event. `p` is a Nostr key, since relays refuse any other value there.

    Args:
        of: the issue or patch that the event accompanies.
    """
    tags: list[Tag] = [
        ("p", pubkey),
        ("n", name),
        ("k", name),
        ("t", "origin"),
        ("a", action),
        ("u", url),
        ("c", commit),
    ]
    if of is not None:
        tags += [("e", of.id), *([("i", of.first("subject"))] if of.kind == ISSUE else [])]
    return tuple(tags)


def begins_item(event: Note) -> bool:
    """Whether the event is an issue or a request, written by a client that uses only kind 111."""
    return event.kind == BROADCAST and not event.root and event.first("a") in {"issue", "request"}


def is_about_one(event: Note, names: Container[tuple[NodeKey, str]]) -> bool:
    """Whether the event starts an item in one of these repositories, given as (owner, name)."""
    try:
        url = RepoUrl.parse(event.first("u"))
    except UsageError:
        return False
    return begins_item(event) and (url.peer, url.repo) in names


def last_update(events: Iterable[Note], owner: NodeKey) -> str:
    """The commit in the owner's latest update event; empty if there is none.

    Raises:
        PolicyError: that event is forged.
    """
    updates = [
        each
        for each in events
        if each.kind == BROADCAST and each.first("a") == "update" and each.node == owner
    ]
    newest = max(updates, key=lambda each: each.created_at, default=None)
    return Note.parse(newest.encode()).first("c") if newest else ""


def as_nostr(text: bytes) -> bytes:
    """Copies the legacy fields `peer` and `timestamp` to their Nostr names. Other input is unchanged."""
    try:
        event = msgspec.json.decode(text, type=dict[str, object])
    except msgspec.DecodeError, RecursionError:
        return text
    if event.keys() & {"pubkey", "created_at"} or not event.keys() >= {"peer", "timestamp"}:
        return text
    return msgspec.json.encode(event | {"pubkey": event["peer"], "created_at": event["timestamp"]})
