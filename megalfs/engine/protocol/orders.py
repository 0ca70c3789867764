"""The orders of a cluster's operator: which key owns a name, which machines keep it, which owners are reserved.

An order has a subject, and replaces the earlier order on that subject. So two members can merge their books in any
sequence, and all end with the same one. Only the operator's key signs orders. No order has a path or a command.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cached_property
from hashlib import sha256
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from megalfs.engine.protocol.names import NAME_BYTES_MAX
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.statements import Statement, read_statement, sign_statement
from megalfs.errors import MegalfsError, PolicyError, UsageError
from megalfs.syntax.node_key import NodeKey

OWNER, KEEP, DROP, GC = "owner", "keep", "drop", "gc"
RESERVE, RELEASE = "reserve", "release"  # the order's `name` is an owner of the Hub, as in `hub_owners`
SHARE = "share"  # the order's `name` is `OWNER/*`. Without an `owner` it ends an earlier one.
END_SECRET = "end-secret"  # noqa: S105 - a verb; the order's `name` is the secret's fingerprint
ORDERS_MAX = 20_000
ORDERS_PER_SWAP_MAX = 500  # an order has at most 1 KiB
SWAPS_MAX = 2 + 2 * ORDERS_MAX // ORDERS_PER_SWAP_MAX  # until two books agree
_KIND = "order"
_MARK_BYTES = 8
_PATTERN = re.compile(r"[A-Za-z0-9._*?!\[\]-]{1,255}\Z")

type Subject = tuple[str, str, str]


class Order(Struct, frozen=True, omit_defaults=True):
    """An operator's instruction, such as "keep llama on gpu*". Nodes forward even those that they do not understand.

    Attributes:
        pattern: the machines that it is for; see `Machine.matches`.
        owner: the key that owns the name; "" leaves the name to its next publisher.
        seq: the signing time in seconds, or more than that of every order which the operator knew.
        now: the oid, or its first digits, of a version to which the path of the name moves without waiting for loads.
        now_seq: the `seq` of that version's record; 0 if each machine signs its own.
        force: a drop deletes even the last copy of a version.
    """

    verb: str
    name: Annotated[str, Meta(max_length=NAME_BYTES_MAX)] = ""
    pattern: Annotated[str, Meta(max_length=255)] = ""
    owner: str = ""
    seq: int = 0
    now: Annotated[str, Meta(max_length=64)] = ""
    now_seq: int = 0
    force: bool = False

    @property
    def subject(self) -> Subject:
        """What the order decides."""
        if self.verb in {RESERVE, RELEASE}:
            return RESERVE, self.name.lower(), ""
        return KEEP if self.verb == DROP else self.verb, self.name, self.pattern


class Machine(Struct, frozen=True):
    """The words by which a pattern finds a machine."""

    name: str
    host: str = ""
    rack: str = ""
    zone: str = ""

    def matches(self, pattern: str) -> bool:
        """Whether a shell pattern matches the host name, with or without its domain, or one of the three labels."""
        words = self.name, self.name.partition(".")[0], self.host, self.rack, self.zone
        return any(fnmatchcase(word.lower(), pattern.lower()) for word in words if word)


def parse_pattern(text: str) -> str:
    """Checks a pattern of machines; raises UsageError."""
    if not _PATTERN.match(text):
        raise UsageError(
            f"not a pattern of host names, racks or zones: {text[:80]!r}",
            hint="examples are gpu7, 'gpu*' and 'rack-[ab]'; repeat --on for several",
        )
    return text


class Swap(Struct):
    """A request or an answer, by which two members compare their books.

    Attributes:
        marks: short hashes of all the sender's orders. They are sent only once the digests have differed.
        orders: some of those that the receiver lacks.
        waits: answer only when the books differ, or after a time.
    """

    operator: bytes
    digest: bytes
    marks: Annotated[bytes, Meta(max_length=2 * ORDERS_MAX * _MARK_BYTES)] | None = None
    orders: Annotated[list[bytes], Meta(max_length=ORDERS_PER_SWAP_MAX)] = []
    waits: bool = False


ORDERS = RemoteCall("orders", Swap, Swap, Callers.MEMBERS, is_held=True)


class Ended(Struct):
    """A question with the fingerprints of a machine's secrets, or an answer with the orders that have ended them."""

    fingerprints: Annotated[list[Annotated[str, Meta(max_length=64)]], Meta(max_length=16)] = []
    orders: Annotated[list[bytes], Meta(max_length=16)] = []


ENDED = RemoteCall("ended", Ended, Ended, Callers.ANYONE)  # a removed machine is no member


class OrderBook:
    """The newest order on each subject. It never changes; a merge gives another book."""

    def __init__(self, operator: NodeKey, signed: Mapping[Subject, Statement[Order]] | None = None) -> None:
        self.operator = operator
        self._signed = signed or {}
        ordered = sorted(self._signed.values(), key=_rank)
        self.orders = [each.content for each in ordered]
        """Oldest first."""
        self.lines = [each.line for each in ordered]
        self.digest = sha256(b"\n".join(self.lines)).digest()

    def merged(self, lines: Iterable[bytes]) -> OrderBook:
        """Adds orders. Skips outdated ones, and all that the operator has not signed."""
        signed = dict(self._signed)
        for line in set(lines).difference(self.lines):
            with suppress(MegalfsError):
                new = read_statement(line, _KIND, Order)
                known = signed.get(new.content.subject)
                if new.key == self.operator and (known is None or _rank(known) < _rank(new)):
                    signed[new.content.subject] = new
        return self if signed == self._signed else OrderBook(self.operator, signed)

    def with_new(self, private: SigningKey, orders: Iterable[Order], *, now: float) -> OrderBook:
        """Signs orders that come after all in this book.

        Raises:
            PolicyError: the book would be too long.
        """
        seq = max(int(now), self.orders[-1].seq + 1 if self.orders else 0)
        book = self.merged(sign_statement(private, _KIND, replace(each, seq=seq)).line for each in orders)
        if len(book.orders) > max(ORDERS_MAX, len(self.orders)):
            raise PolicyError(
                f"a cluster has at most {ORDERS_MAX:,} orders", hint="use patterns such as 'gpu*'"
            )
        return book

    def newer_than(self, other: OrderBook) -> Iterator[Order]:
        """The orders that another book lacks."""
        known = set(other.lines)
        return (order for order, line in zip(self.orders, self.lines, strict=True) if line not in known)

    @property
    def ended_secrets(self) -> set[str]:
        """The fingerprints of the secrets that make no member any more."""
        return {each.name for each in self.orders if each.verb == END_SECRET}

    @cached_property
    def hub_owners(self) -> tuple[str, ...]:
        """The owners of the Hub that are reserved for the cluster."""
        return tuple(each.name for each in self.orders if each.verb == RESERVE)

    def lines_ending(self, fingerprints: Iterable[str]) -> list[bytes]:
        """The signed orders that have ended some secrets."""
        return [signed.line for each in fingerprints if (signed := self._signed.get((END_SECRET, each, "")))]

    def decides(self, order: Order) -> bool:
        """Whether this book has an order on the same subject."""
        return order.subject in self._signed

    def owner_of(self, name: str) -> NodeKey | None:
        """The owner that an order gives a name."""
        if (signed := self._signed.get((OWNER, name, ""))) is not None:
            with suppress(UsageError):
                return NodeKey.parse(signed.content.owner)
        return None

    def shares(self, name: str) -> bool:
        """Whether a name becomes a shared one with its first version."""
        owner, slash, _ = name.partition("/")
        signed = self._signed.get((SHARE, f"{owner}/*", ""))
        return bool(slash and signed is not None and signed.content.owner)

    @cached_property
    def _by_mark(self) -> dict[bytes, bytes]:
        return {sha256(line).digest()[:_MARK_BYTES]: line for line in self.lines}

    def swap(self, heard: Swap | None = None) -> Swap:
        """The first request, or the reply to a swap whose orders this book has."""
        own = Swap(self.operator.raw, self.digest)
        if heard is None or heard.digest == self.digest:
            return own
        lines = self._by_mark
        own.marks = b"".join(lines)
        if heard.marks is not None:
            known = {heard.marks[at : at + _MARK_BYTES] for at in range(0, len(heard.marks), _MARK_BYTES)}
            own.orders = [line for mark, line in lines.items() if mark not in known][-ORDERS_PER_SWAP_MAX:]
        return own


def _rank(signed: Statement[Order]) -> tuple[int, bytes]:
    """Two operators may sign in the same second. The bytes then decide, on all machines alike."""
    return signed.content.seq, signed.line
