"""The records of `mango://`. Each push stores a snapshot, which lists where the repository's objects are.

    version 2   RLP [2, [[ref, value]...], [[network, git name, storage name, length]...]]
    version 1   RLP [1, [git name, storage name]...], all on IPFS
    object      RLP [type, length in decimal digits, content]

An entry of version 2 is a pack, and its git name is the pack's checksum. An entry of version 1 is a single object.
Version 2 carries such entries on with the length 0.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress

from msgspec import Struct

from megalfs.errors import IntegrityError, PolicyError, UsageError
from megalfs.forge.mango.core import rlp
from megalfs.forge.mango.core.ethereum import parse_address
from megalfs.forge.repos.core.refs import check_ref, object_format, object_name, parse_commit

SNAPSHOT_BYTES_MAX = 16 << 20
ENTRIES_MAX = 100_000
HEAD, SYMBOLIC = "HEAD", "ref: "
IPFS, MEGALFS = "ipfs", "megalfs"
_WORD = re.compile(r"[A-Za-z0-9]{1,128}")


class MangoUrl(Struct, frozen=True):
    """`mango://0xCONTRACT`, or with `?snapshot=N` the repository after an earlier push."""

    address: str
    snapshot: int | None = None

    @classmethod
    def parse(cls, text: str) -> MangoUrl:
        """Raises UsageError."""
        found = re.fullmatch(r"(?:mango://)?(\w+)/?(?:\?snapshot=([0-9]{1,9}))?", text)
        if found is None:
            raise UsageError(f"not a mango URL: {text[:80]!r}", hint="mango://0xCONTRACT[?snapshot=NUMBER]")
        return cls(parse_address(found[1]), int(found[2]) if found[2] else None)


class StorageName(Struct, frozen=True):
    """A file on a storage network. A size of 0 is unknown."""

    network: str
    name: str
    size: int = 0

    def __post_init__(self) -> None:
        if not (_WORD.fullmatch(self.network) and _WORD.fullmatch(self.name)):
            raise IntegrityError(f"not a storage name: {self.name[:80]!r} on {self.network[:20]!r}")

    @classmethod
    def parse(cls, text: str) -> StorageName:
        """Reads what the contract holds: a bare CID, or `NETWORK:NAME,size=N`. Raises IntegrityError."""
        found = re.fullmatch(r"(\w+):(\w+)(?:,size=([0-9]{1,18}))?", text)
        return cls(found[1], found[2], int(found[3] or 0)) if found else cls(IPFS, text)

    def __str__(self) -> str:
        return self.name if self.network == IPFS else f"{self.network}:{self.name},size={self.size}"


class SnapshotEntry(Struct, frozen=True):
    """A pack or a single object, with its two names."""

    git_name: str
    stored: StorageName

    @property
    def is_pack(self) -> bool:
        """False for a single object."""
        return self.stored.size > 0


class MangoSnapshot(Struct, frozen=True):
    """The entries are in the order of their pushes. Version 1 has no refs."""

    version: int
    refs: Mapping[str, str]
    entries: tuple[SnapshotEntry, ...]

    def encode(self) -> bytes:
        """Raises PolicyError for a snapshot that readers would refuse."""
        pairs = [(entry.git_name, entry.stored) for entry in self.entries]
        if self.version == 1:
            content = rlp.encode([1, *([name, stored.name] for name, stored in pairs)])
        else:
            rows = [(stored.network, name, stored.name, stored.size) for name, stored in pairs]
            content = rlp.encode([2, sorted(self.refs.items()), rows])
        check_limits(size=len(content), entries=len(pairs))
        return content

    @classmethod
    def decode(cls, content: bytes) -> MangoSnapshot:
        """Raises IntegrityError if it is malformed, and PolicyError for another version or past a limit."""
        check_limits(size=len(content))
        match rlp.decode(content):
            case [b"\1", *pairs]:
                return cls(1, {}, tuple(_entry(IPFS.encode(), *pair) for pair in _rows(pairs, 2)))
            case [b"\2", list(refs), list(entries)]:
                named = usable_refs((_text(name), _text(value)) for name, value in _rows(refs, 2))
                return cls(2, named, tuple(_entry(*row) for row in _rows(entries, 4)))
            case [bytes(version), *_] if version != b"\2" and len(version) <= 2:
                raise PolicyError(f"a snapshot of version {int.from_bytes(version)}; megalfs reads 1 and 2")
            case _:
                raise IntegrityError("not a mango snapshot")


def check_limits(*, size: int = 0, entries: int = 0) -> None:
    """Raises PolicyError for a snapshot that is too large."""
    if size > SNAPSHOT_BYTES_MAX or entries > ENTRIES_MAX:
        raise PolicyError(f"a snapshot may have at most {SNAPSHOT_BYTES_MAX} bytes and {ENTRIES_MAX} entries")


def _rows(values: list[rlp.Decoded], width: int) -> Iterable[list[bytes]]:
    check_limits(entries=len(values))
    for value in values:
        row = [field for field in value if isinstance(field, bytes)]
        if not len(row) == len(value) == width:
            raise IntegrityError("the snapshot has a malformed entry")
        yield row


def _entry(network: bytes, git_name: bytes, name: bytes, size: bytes = b"") -> SnapshotEntry:
    if len(size) > 8 or not re.fullmatch(rb"[0-9a-f]{40}|[0-9a-f]{64}", git_name):
        raise IntegrityError("the snapshot has a malformed entry")
    return SnapshotEntry(_text(git_name), StorageName(_text(network), _text(name), int.from_bytes(size)))


def _text(field: bytes) -> str:
    return field.decode(errors="replace")


def usable_refs(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Keeps HEAD and well-formed branches and tags. A contract accepts any text, and git must not see it."""
    refs = {}
    for name, value in pairs:
        with suppress(UsageError):
            if name == HEAD:
                refs[HEAD] = SYMBOLIC + check_ref(value.removeprefix(SYMBOLIC))
            else:
                refs[check_ref(name)] = parse_commit(value)
    return refs


def default_branch(refs: Mapping[str, str]) -> str | None:
    """The branch that HEAD names. Without that: main, master, or the first branch."""
    choices = [refs.get(HEAD, "").removeprefix(SYMBOLIC), "refs/heads/main", "refs/heads/master", *refs]
    return next((name for name in choices if name in refs and name.startswith("refs/heads/")), None)


def encode_object(kind: str, content: bytes) -> bytes:
    """A single object as version 1 stores it."""
    return rlp.encode([kind, str(len(content)), content])


def decode_object(encoded: bytes, git_name: str) -> tuple[str, bytes]:
    """Returns the kind and content of a single object. Raises IntegrityError unless it has that name."""
    match rlp.decode(encoded):
        case [bytes(kind), bytes(length), bytes(content)] if kind in {b"commit", b"tree", b"blob", b"tag"}:
            if length != b"%d" % len(content):
                raise IntegrityError(f"the object has {len(content)} bytes, but says {_text(length[:20])!r}")
            if object_name(b"%s %s\0%s" % (kind, length, content), object_format(git_name)) != git_name:
                raise IntegrityError(f"it is not the object {git_name}")
            return kind.decode(), content
        case _:
            raise IntegrityError("not a mango object")


def tips_of(objects: Iterable[tuple[str, str, bytes]]) -> dict[str, str]:
    """Makes refs for a snapshot of version 1 from the name, kind and content of its objects.

    Each commit without a child becomes a branch `tip-1234567`, the newest first. Annotated tags contain their names.
    """
    times: dict[str, int] = {}
    parents: set[str] = set()
    tags = []
    for name, kind, content in objects:
        header = _text(content.partition(b"\n\n")[0]) if kind in {"commit", "tag"} else ""
        if kind == "commit":
            parents.update(re.findall(r"^parent (\w+)$", header, re.MULTILINE))
            time = re.search(r"^committer .*> ([0-9]{1,18}) ", header, re.MULTILINE)
            times[name] = int(time[1]) if time else 0
        elif tag := re.search(r"^tag (.+)$", header, re.MULTILINE):
            tags.append((f"refs/tags/{tag[1]}", name))
    tips = sorted(times.keys() - parents, key=lambda name: (-times[name], name))
    return usable_refs([*((f"refs/heads/tip-{name[:7]}", name) for name in tips), *tags])
