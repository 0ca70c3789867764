"""Who may read a blob. `audience` decides that, from the reasons why the blob's files are served.

A file has the readers of its source, and only an explicit word makes it public. Each recorded file has reasons. A blob
has none of its own, so a SHA-256 that a peer only names changes nothing. The own cluster reads everything, and is not
listed here. This file has no I/O.

    kind      the file was                          readers
    public    published or pulled without readers   everyone; on a member of a cluster, the present `allow_keys`
              published with `--reader all`         everyone; this reason has a rank
    closed    a member's, or is an excerpt          the present `allow_keys`
    hub       listed by the Hub without a login     everyone
    gated     listed by the Hub after a login       the present `allow_keys`
    forge     pushed to or taken from LFS servers   as `public` while they need no login, else as `gated`
    pushed    pushed to this node's LFS server      the holders of its tokens, who have no key
    path      published with `--reader`             the keys of that time that the path still lists
    repo      sent to or taken from a repository    the present readers of the repository
    copy      pulled with its sender's list         that list; with `CLUSTER_KEY` on it, the present `allow_keys` too
    no-share  pulled with `--no-share`, or seeded   none, whatever other reasons the file has
    any other kind, also a damaged or unknown one   none

A blob's readers are those of all its files together, with three exceptions:

1. A file that is gone or has other bytes counts for nothing.
2. A file below a private path is never public. It has the readers of that path instead.
3. A reason with a `rank` is a decision about the bytes. If the latest decision is private, no file makes them public.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from megalfs.syntax.node_key import CLUSTER_KEY


class Reason(NamedTuple):
    """One reason why a file is served.

    Attributes:
        name: a repository, another endpoint than the configured Hub, or a published path. A public file inside its
            published path needs no name.
        rank: 0, or the number of this decision among those about the same blob.
    """

    kind: str
    name: str = ""
    keys: tuple[str, ...] = ()
    rank: int = 0


type Reasons = frozenset[Reason]
type Readers = frozenset[str] | None

EVERYONE: Final = None
NOBODY: Final = frozenset[str]()

PUBLIC: Final = frozenset({Reason("public")})
OPENED: Final = frozenset({Reason("public", rank=1)})
CLOSED: Final = frozenset({Reason("closed")})
HUB: Final = frozenset({Reason("hub")})
CLUSTER: Final = frozenset({Reason("copy")})
FOUND: Final = frozenset({Reason("found")})  # in a cache of the Hub's clients, and not known to be public
TWIN: Final = frozenset({Reason("twin")})  # published without readers, with the bytes of a private file
NO_SHARE: Final = frozenset({Reason("no-share")})
LOST: Final = frozenset({Reason("lost")})


def gated(endpoint: str = "", *, is_certain: bool = True) -> Reasons:
    """The reasons of a file that needs a login at the Hub, or at another endpoint.

    Args:
        is_certain: the Hub has said so. While it is away, a public file stays public.
    """
    return frozenset({Reason("gated", endpoint, rank=int(is_certain))})


def copy_for(keys: Iterable[str]) -> Reasons:
    """The reasons of a file with a fixed access list."""
    return frozenset({Reason("copy", keys=tuple(sorted(keys)))})


class Presence(Enum):
    """Whether a file holds its blob."""

    THERE = 1
    DOUBTED = 2  # it was touched, and is not hashed yet
    GONE = 3


class File(NamedTuple):
    """A recorded file of a blob."""

    path: str
    reasons: Reasons
    presence: Presence = Presence.THERE


class Lists(Struct, frozen=True):
    """The present access lists.

    Attributes:
        paths: the readers of each path that was published with `--reader`; none if its list is lost.
        of_repo: the readers of a repository or a forge; none if it is unknown.
        root: the root's directory with a final slash. A private path above it does not cover its files.
        is_closed: a file without readers is not public.
        is_for_names: only `--reader all` makes a file public. Anyone can guess a name, but not a SHA-256.
    """

    paths: Mapping[str, Readers]
    of_repo: Callable[[str], Readers]
    allow_keys: frozenset[str] = NOBODY
    root: str = "\0"
    is_closed: bool = False
    is_for_names: bool = False

    def opened(self) -> Lists:
        """These lists as they would be outside a cluster."""
        return replace(self, is_closed=False)


def audience(files: Sequence[File], lists: Lists) -> Readers:
    """The keys that may read a blob with these files."""
    if any(file.presence is Presence.THERE for file in files):
        return union(grants(files, lists).values())
    # No file is known to hold the blob. Any of them may turn out to, so a reader must be on the list of each.
    likely = [file for file in files if file.presence is Presence.DOUBTED] or files
    return common(audience([File(file.path, file.reasons)], lists) for file in likely) if likely else NOBODY


def grants(files: Iterable[File], lists: Lists) -> dict[Reason, Readers]:
    """The reasons that are in force, with their readers."""
    granted: dict[Reason, Readers] = {}
    latest = 0, False  # its rank, and whether it is private; so a tie is private
    for file in files:
        for reason in reasons_in_force(file, lists) if file.presence is not Presence.GONE else ():
            readers = readers_of(reason, lists)
            if file.presence is Presence.THERE:
                granted[reason] = readers
            if reason.rank and readers is not EVERYONE:
                latest = max(latest, (reason.rank, True))
            elif reason.kind in {"public", "hub"} and file.presence is Presence.THERE:
                latest = max(latest, (reason.rank, False))
    return {
        reason: keys for reason, keys in granted.items() if not (latest[1] and _is_unlisted(reason, keys))
    }


def _is_unlisted(reason: Reason, readers: Readers) -> bool:
    """Whether a reason has its readers only because the user has listed none."""
    return readers is EVERYONE or reason.kind in {"public", "closed"}


def reasons_in_force(file: File, lists: Lists) -> Reasons:
    """The reasons of one file, after `--no-share` and the private path above it."""
    if file.reasons >= NO_SHARE:
        return NO_SHARE
    return frozenset(covered(reason, file.path, lists) for reason in file.reasons)


def covered(reason: Reason, path: str, lists: Lists) -> Reason:
    """Replaces a public reason by that of a private path which has the file, or its published path."""
    if lists.paths and _is_unlisted(reason, readers_of(reason, lists)):
        for place in (path, reason.name):
            above = listed_path(place, lists)
            if above is not None and (keys := lists.paths[above]) is not EVERYONE:
                return Reason("path", above, tuple(sorted(keys)))
    return reason


def listed_path(path: str, lists: Lists) -> str | None:
    """The nearest path of `lists.paths` that is or contains a path."""
    length_min = len(lists.root) if path.startswith(lists.root) else 1
    while len(path) >= length_min:
        if path in lists.paths:
            return path
        path = path.rpartition("/")[0]
    return None


def readers_of(reason: Reason, lists: Lists) -> Readers:
    """The keys that one reason admits."""
    keys = _readers_of_bytes(reason, lists)
    is_said = reason.kind == "public" and reason.rank
    return lists.allow_keys if keys is EVERYONE and lists.is_for_names and not is_said else keys


def _readers_of_bytes(reason: Reason, lists: Lists) -> Readers:
    if reason.kind == "forge" and lists.of_repo(reason.name) is EVERYONE:
        reason = Reason("public")
    match reason.kind:
        case "public" | "hub" | "closed":
            is_open = reason.kind == "hub" or (
                reason.kind == "public" and (reason.rank or not lists.is_closed)
            )
            return EVERYONE if is_open else lists.allow_keys | {CLUSTER_KEY}
        case "gated" | "forge":
            return lists.allow_keys - {CLUSTER_KEY}
        case "path":
            return common([frozenset(reason.keys), lists.paths.get(reason.name, NOBODY)])
        case "repo":
            return _with_allowed(lists.of_repo(reason.name), lists)
        case "copy":
            return _with_allowed(frozenset(reason.keys), lists)
        case _:
            return NOBODY


def _with_allowed(keys: Readers, lists: Lists) -> Readers:
    return keys | lists.allow_keys if keys is not EVERYONE and CLUSTER_KEY in keys else keys


def union(lists: Iterable[Readers]) -> Readers:
    """The keys on any of the lists."""
    keys = NOBODY
    for each in lists:
        if each is EVERYONE:
            return EVERYONE
        keys |= each
    return keys


def common(lists: Iterable[Readers]) -> Readers:
    """The keys on all of the lists."""
    private = [each for each in lists if each is not EVERYONE]
    return frozenset.intersection(*private) if private else EVERYONE


# The text of a record.


@lru_cache(maxsize=1024)
def encode_reasons(reasons: Reasons) -> str:
    """The word `public`, or JSON. A name is escaped, since a path need not be UTF-8."""
    if reasons == PUBLIC:
        return "public"
    rows = [(kind, name.encode("unicode_escape").decode(), *rest) for kind, name, *rest in sorted(reasons)]
    return msgspec.json.encode(rows).decode()


@lru_cache(maxsize=1024)
def decode_reasons(text: str) -> Reasons:
    """Undoes `encode_reasons`. A missing or damaged text admits no key."""
    if text == "public":
        return PUBLIC
    try:
        rows = msgspec.json.decode(text, type=list[Reason])
        return (
            frozenset(row._replace(name=row.name.encode().decode("unicode_escape")) for row in rows) or LOST
        )
    except msgspec.MsgspecError, UnicodeError:
        return LOST
