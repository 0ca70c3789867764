"""What a setting's field states, and how its value is read and written.

    gossip_ttl: Annotated[int, Meta(ge=1, le=64), "How many hops an announcement travels."] = 16

The type comes first, and the help comes last. msgspec converts a switch, a number with `Meta`, a `Literal` and plain
text. Any other type has a `Form`. A setting whose default is a tuple or a frozenset is a list. A type that is slow to
import is written as a string.
"""

import re
from collections.abc import Callable
from enum import Enum, auto
from typing import Annotated, Any, ClassVar, get_args

import msgspec
from msgspec import Meta, Struct

from megalfs.errors import ConfigError, UsageError

LIST_MAX = 4096  # entries of one list: as many names as the fleet shows of one machine
_SWITCH_WORDS = {"yes": True, "on": True, "no": False, "off": False}  # msgspec knows true, false, 1 and 0
_HARMLESS_COLON = (
    r"\w://|did:key:|:\d{1,5}(?![^\s/,'\]])|\[[0-9a-fA-F:]*\]"  # of a scheme, a key, a port or IPv6
)


class Part(Struct, frozen=True, kw_only=True):
    """The settings under one heading."""

    title: ClassVar[str]


class Mark(Enum):
    """A rule that holds for some settings."""

    CHANGEABLE = auto()
    """A running node applies a new value at a reload. Other settings need a restart."""
    CLOSING = auto()
    """The default is more open than any value, so an empty variable leaves the setting as it is."""


class Form(Struct, frozen=True):
    """The syntax of a value, or of each entry of a list.

    Attributes:
        parse: raises UsageError for a bad text.
        write: its inverse.
        decimals: if not 0, a number may stand for the text, and is rounded to this many places.
    """

    parse: Callable[[str], Any]
    write: Callable[[Any], object] = str
    decimals: int = 0


def optional[T](parse: Callable[[str], T]) -> Callable[[str], T | None]:
    """As `parse`, but an empty text means that the setting is not set."""
    return lambda text: parse(text) if text else None


def split_entries(text: str) -> list[str]:
    """Entries that commas or spaces separate, as in the environment."""
    return [part for part in re.split(r"[,\s]+", text) if part]


class Key(Struct, frozen=True):
    """One setting: the annotation of its field, and its default."""

    annotation: Any
    default: object

    @property
    def about(self) -> str:
        """The help, in one line."""
        return " ".join(self.annotation.__metadata__[-1].split())

    @property
    def is_list(self) -> bool:
        return isinstance(self.default, tuple | frozenset)

    def has(self, mark: Mark) -> bool:
        return mark in self.annotation.__metadata__

    def read(self, value: object, *, where: str) -> Any:
        """Parses a value of TOML, of the environment or of a Python program.

        Raises:
            ConfigError: the value is bad. The message begins with `where`, and omits what may be a password.
        """
        try:
            return self._read_list(value) if self.is_list else self._read_one(value)
        except UsageError as error:
            hidden = without_value(error, value)
            raise ConfigError(f"{where}: {hidden}", hint=hidden.hint) from None

    def plain(self, value: Any) -> object:
        """A value as TOML and JSON hold it. `read` is its inverse."""
        form = self._find(Form)
        write = form.write if form else lambda each: each
        if self.is_list:
            return [write(each) for each in (sorted(value) if isinstance(value, frozenset) else value)]
        return "" if value is None else write(value)

    def _find[T](self, kind: type[T]) -> T | None:
        return next((each for each in self.annotation.__metadata__ if isinstance(each, kind)), None)

    def _read_list(self, value: object) -> object:
        entries = split_entries(value) if isinstance(value, str) else _convert(value, list, "a list")
        if len(entries) > LIST_MAX:
            raise ConfigError(f"the list has {len(entries)} entries; the limit is {LIST_MAX}")
        parse = (self._find(Form) or Form(str)).parse
        collect = tuple if isinstance(self.default, tuple) else frozenset
        return collect(parse(_convert(each, str, "text")) for each in entries)

    def _read_one(self, value: object) -> object:
        kind = self.annotation.__origin__
        if form := self._find(Form):
            if form.decimals and isinstance(value, int | float) and not isinstance(value, bool):
                value = f"{value:.{form.decimals}f}" if isinstance(value, float) else str(value)
            return form.parse(_convert(value, str, "text"))
        if limits := self._find(Meta):
            return _convert(value, Annotated[kind, limits], f"a number from {limits.ge} to {limits.le}")
        if kind is bool:
            return _convert(_SWITCH_WORDS.get(str(value).lower(), value), bool, "true or false")
        return _convert(value, kind, f"one of {', '.join(words)}" if (words := get_args(kind)) else "text")


def _convert(value: object, kind: Any, expected: str) -> Any:
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError:
        raise ConfigError(f"{expected} is expected, not {str(value)[:80]!r}") from None


def without_value(error: UsageError, value: object) -> UsageError:
    """The error for a bad value, cut before its first quotation if the value may hold a login, a token or a key."""
    if not re.search(r"[:@?=]", re.sub(_HARMLESS_COLON, "", str(value))):
        return error
    text, *quoted = re.split(r"""(?<!\w)['"]""", str(error), maxsplit=1)
    hidden = f"{text}(the value is not shown, since it may hold a password)"
    return ConfigError(hidden, hint=error.hint) if quoted else error
