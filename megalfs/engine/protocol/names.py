"""A published name: a signed, dated record that maps a key's name to a blob.

The record is canonical JSON, signed as kind `name`. Records of one key and name are ordered by `seq`. A lower `seq` is
a rollback, and the same `seq` with other content is equivocation. Both are refused.

A shared name belongs to a key that every member of a cluster can derive. Two members may sign one `seq` with it, and
then the higher oid counts. The signer repeats each such record under its own key, for machines that trust single keys.
That echo makes nobody an owner, and contests no other record.
"""

import re
import shlex
from collections.abc import Mapping
from hashlib import sha256
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.formats import strict_json
from megalfs.engine.formats.ids import SIZE_MAX, ManifestId, Oid
from megalfs.engine.formats.strict_json import JsonFault, JsonValue
from megalfs.engine.protocol.pathrules import escape_for_terminal, path_fault
from megalfs.engine.protocol.signing import SigningKey, decode_signature, encode_signature, verify
from megalfs.errors import PolicyError, UsageError
from megalfs.syntax.node_key import NodeKey

NAME_RECORD_BYTES_MAX = 4096  # a record has about 600 bytes, its name at most 255
NAME_MARK_BYTES = 4  # two names with one mark cause a needless lookup
NAME_BYTES_MAX = 255
NAME_LIFE_S = 366 * 86400  # a name expires a year after it was last published
# Nodes refuse a record with an unknown field. So these flags travel as the low bits of its lifetime, from bit 0 on.
# The list is closed: a new fact about a version is a signed statement.
_FLAGS = "is_rollback", "is_part", "is_shared", "is_echo"
_KIND = "name"
_FIELDS = frozenset({"expires", "kind", "manifest", "name", "oid", "seq", "size"})
_LOOKS_LIKE_AN_OID = re.compile(r"[0-9a-fA-F]{64}\Z")
_CHANNEL = re.compile(r"(?<=[^/])@[^/]+\Z")


def parse_name(text: str) -> str:
    """Checks a name: a relative path of at most 255 bytes, without a colon. It must not look like an oid or a link.

    Raises:
        UsageError: the name is invalid.
    """
    fault = path_fault(text)
    if fault is None and ":" in text:
        fault = "it has a colon"
    if fault is None and _LOOKS_LIKE_AN_OID.match(text):
        fault = "it looks like an oid"
    if fault is None and len(text.encode("utf-8")) > NAME_BYTES_MAX:
        fault = f"it is longer than {NAME_BYTES_MAX} bytes"
    if fault is not None:
        raise UsageError(f"the name '{escape_for_terminal(text[:80])}' is refused: {fault}")
    return text


def mark_of_name(name: str) -> bytes:
    """The short hash by which a request names a name."""
    return sha256(name.encode()).digest()[:NAME_MARK_BYTES]


def main_name(name: str) -> str:
    """The name that a channel belongs to: `llama` for `llama@canary`, and for `llama`."""
    return _CHANNEL.sub("", name)


def owner_command(name: str, key: NodeKey | str) -> str:
    """The command that gives a name to a key."""
    return f"megalfs cluster owner {shlex.quote(escape_for_terminal(main_name(name)))} {key}"


def named_by_hosts(text: str, hosts: Mapping[NodeKey, str]) -> str:
    """Adds its machine's host name to each key in a message. The key stays, since `cluster owner` takes it."""
    for key, host in hosts.items():
        text = text.replace(str(key), f"{key} on {escape_for_terminal(host)}")
    return text


class NameRecord(Struct, frozen=True, kw_only=True):
    """Maps a name to a blob. `expires` is in seconds since 1970. The publisher may omit `manifest`.

    Only a record that lives for NAME_LIFE_S can carry the four flags.

    Attributes:
        is_rollback: the name returns to a version that it has had before.
        is_part: the publisher has named a model that is not whole, and has done so on purpose.
        is_shared: any member of the cluster may sign the next version.
        is_echo: the signer only repeats a record of a shared name.
    """

    name: str
    oid: Oid
    size: int
    manifest: ManifestId | None
    kind: Literal["blob", "tree"]
    seq: int
    expires: int
    is_rollback: bool = False
    is_part: bool = False
    is_shared: bool = False
    is_echo: bool = False

    def encode(self) -> bytes:
        """The canonical JSON that is signed."""
        return strict_json.encode(self.to_fields())

    def to_fields(self) -> dict[str, JsonValue]:
        """As JSON values."""
        return {
            "expires": self._signed_expires,
            "kind": self.kind,
            "manifest": None if self.manifest is None else str(self.manifest),
            "name": self.name,
            "oid": str(self.oid),
            "seq": self.seq,
            "size": self.size,
        }

    @classmethod
    def from_fields(cls, fields: JsonValue) -> NameRecord:
        """Reads `to_fields`.

        Raises:
            UsageError: malformed.
            PolicyError: an unknown field or kind: an upgrade is needed.
        """
        if isinstance(fields, dict) and set(fields) - _FIELDS:
            raise PolicyError(
                f"unknown fields in a name record: {sorted(fields)!r:.200}", hint="upgrade megalfs"
            )
        match fields:
            case {
                "name": str(name),
                "oid": str(oid),
                "kind": str(kind),
                "manifest": None | str() as manifest,
                "size": size,
                "seq": seq,
                "expires": expires,
            }:
                record = cls(
                    name=parse_name(name),
                    oid=Oid.parse(oid),
                    size=_number("size", size),
                    manifest=None if manifest is None else ManifestId.parse(manifest),
                    kind=_kind(kind),
                    seq=_number("seq", seq),
                    expires=_number("expires", expires),
                )
                return _with_flags(record)
            case _:
                raise UsageError(
                    f"a name record lacks a field or has a field of the wrong type: {str(fields)[:200]!r}"
                )

    def is_expired(self, now: float) -> bool:
        """Whether the record has expired. `now` is in seconds since 1970."""
        return now >= self.expires

    @property
    def is_withdrawn(self) -> bool:
        """Whether the publisher withdrew the name, by signing a record that had already expired."""
        return self.expires <= self.seq

    @property
    def order(self) -> tuple[int, bytes, int]:
        """Of two records, the one with the higher value is the newer one on every machine."""
        return self.seq, self.oid.raw, -self._signed_expires

    @property
    def _signed_expires(self) -> int:
        if self.expires != self.seq + NAME_LIFE_S:
            return self.expires
        return self.expires + sum(1 << bit for bit, flag in enumerate(_FLAGS) if getattr(self, flag))

    def replaces(self, known: NameRecord) -> bool:
        """Whether this record comes after another one of the same key."""
        if self.is_shared or known.is_shared:
            return self.order > known.order
        return self.seq > known.seq


class SignedName(Struct, frozen=True):
    """A record with a verified signature. Create it only with `sign` or `parse`."""

    record: NameRecord
    key: NodeKey
    signature: bytes

    @classmethod
    def sign(cls, private: SigningKey, record: NameRecord) -> SignedName:
        """Signs a record."""
        parse_name(record.name)
        return cls(record, private.public, private.sign(_KIND, record.encode()))

    def encode(self) -> bytes:
        """`{"key": did, "record": {...}, "signature": base64url}`, canonical."""
        fields: dict[str, JsonValue] = {
            "key": str(self.key),
            "record": self.record.to_fields(),
            "signature": encode_signature(self.signature),
        }
        return strict_json.encode(fields)

    @classmethod
    def parse(cls, text: bytes, *, key: NodeKey | None = None, name: str | None = None) -> SignedName:
        """Parses and verifies a record. The caller checks expiry and order (`is_expired`, `check_successor`).

        Args:
            key: the requested signer.
            name: the requested name.

        Raises:
            UsageError: the record is malformed or too long.
            PolicyError: the signature is invalid, the key or name is not the requested one, or a field is unknown.
        """
        if len(text) > NAME_RECORD_BYTES_MAX:
            raise UsageError(f"a name record of {len(text)} bytes; the limit is {NAME_RECORD_BYTES_MAX}")
        signed = cls._read(text)
        if key not in (None, signed.key) or name not in (None, signed.record.name):
            raise PolicyError(f"asked {key} for {name!r}, got {signed.record.name!r} by {signed.key}")
        verify(signed.key, _KIND, signed.record.encode(), signed.signature)
        return signed

    @classmethod
    def _read(cls, text: bytes) -> SignedName:
        try:
            fields = strict_json.parse_canonical(text)
        except JsonFault as e:
            raise UsageError(f"bad name record: {e}") from e
        match fields:
            case {"key": str(by), "record": dict(record), "signature": str(signature), **rest} if not rest:
                signed = cls(NameRecord.from_fields(record), NodeKey.parse(by), decode_signature(signature))
            case _:
                raise UsageError("a signed name must have exactly the fields key, record and signature")
        if signed.encode() != text:
            raise UsageError("bad name record: not canonical")
        return signed


def check_successor(known: SignedName | None, offered: SignedName) -> None:
    """Checks that `offered` may replace `known`, the newest record of that key and name seen here.

    Raises:
        PolicyError: a lower `seq` (rollback), or the same `seq` with other content (equivocation).
    """
    if known is None:
        return
    assert (known.key, known.record.name) == (offered.key, offered.record.name)
    old, new = known.record, offered.record
    shown = escape_for_terminal(new.name)
    if new.seq < old.seq:
        raise PolicyError(f"the name '{shown}' went back from seq {old.seq} to {new.seq}")
    if new != old and not new.replaces(old):
        raise PolicyError(f"{offered.key} signed two records of '{shown}' with seq {new.seq}")


def _with_flags(record: NameRecord) -> NameRecord:
    """Moves the flags from a parsed `expires` to their fields."""
    bits = record.expires - record.seq - NAME_LIFE_S
    if not 0 < bits < 1 << len(_FLAGS):
        return record
    flags = {flag: bool(bits >> bit & 1) for bit, flag in enumerate(_FLAGS)}
    return replace(record, expires=record.expires - bits, **flags)


def _number(name: str, value: JsonValue) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= SIZE_MAX:
        raise UsageError(f"invalid {name} in a name record: {str(value)[:40]!r}")
    return value


def _kind(text: str) -> Literal["blob", "tree"]:
    match text:
        case "blob" | "tree":
            return text
        case _:
            raise PolicyError(f"unknown kind {text[:40]!r} in a name record", hint="upgrade megalfs")
