"""Sizes, rates and durations, as settings and flags spell them."""

import re
from typing import Annotated

from megalfs.config.keys import Form, optional
from megalfs.errors import ConfigError

BYTES_MAX = 1 << 50
SECONDS_MAX = 366 * 86400.0

_UNITS = {"": 1} | {
    letter + suffix: base**power
    for power, letter in enumerate("KMGTP", start=1)
    for suffix, base in (("", 1000), ("B", 1000), ("I", 1024), ("IB", 1024))
} | {"B": 1}  # fmt: skip
_BYTES = r"([0-9]{1,15}(?:\.[0-9]{1,6})?) ?([A-Za-z]{0,3})(?:/s)?"
_BITS = r"([0-9]{1,15}(?:\.[0-9]{1,6})?) ?((?i:[KMGTP]i?)?)(?:b|(?i:bits?)|bps)(?:/s)?"
_SECONDS = {"ms": 0.001, "": 1.0, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
_DURATION = r"([0-9]{1,9}(?:\.[0-9]{1,6})?) ?([a-z]{0,3})"


def parse_bytes(text: str) -> int:
    """`64KiB` is 65536, `1.5GB` is 1.5e9; a bare number is bytes.

    Raises:
        ConfigError: anything else.
    """
    found = re.fullmatch(_BYTES, text)
    unit = _UNITS.get(found[2].upper()) if found else None
    if found is None or unit is None:
        raise ConfigError(f"not a size: {text[:80]!r}", hint="200M is 200 million, 1.5GiB is 1.5 * 2**30")
    size: int = round(float(found[1]) * unit) if "." in found[1] else int(found[1]) * unit
    if size > BYTES_MAX:
        raise ConfigError(f"too large: {text[:80]!r}")
    return size


def parse_rate(text: str) -> int:
    """Parses a rate: `200M` is 200 million bytes per second.

    Raises:
        ConfigError: not a size, zero, or spelled as bits.
    """
    if found := re.fullmatch(_BITS, text):
        number, prefix = found[1], found[2].upper().replace("I", "i")
        raise ConfigError(
            f"a rate is in bytes per second, but {text!r} looks like bits",
            hint=f"write {float(number) / 8:g}{prefix}B for so many bits, or {number}{prefix}B for bytes",
        )
    rate = parse_bytes(text)
    if rate == 0:
        raise ConfigError(f"a rate must be above 0: {text[:80]!r}", hint="leave the key out for no limit")
    return rate


def parse_duration(text: str) -> float:
    """Seconds: `250ms`, `30`, `30s`, `5m`, `2h`, `7d`.

    Raises:
        ConfigError: anything else.
    """
    found = re.fullmatch(_DURATION, text)
    unit = _SECONDS.get(found[2]) if found else None
    if found is None or unit is None or float(found[1]) * unit > SECONDS_MAX:
        raise ConfigError(f"not a duration: {text[:80]!r}", hint="250ms, 30s, 5m, 2h, 7d")
    return float(found[1]) * unit


def size_text(size: int) -> str | int:
    """A size in the largest decimal unit that divides it."""
    for power, letter in enumerate("TGMK"):
        if size and size % (unit := 1000 ** (4 - power)) == 0:
            return f"{size // unit}{letter}B"
    return size


def duration_text(seconds: float) -> str:
    """A duration in the largest unit that divides it, and that it holds at least twice."""
    for name in ("d", "h", "m"):
        if seconds % _SECONDS[name] == 0 and seconds >= 2 * _SECONDS[name]:
            return f"{seconds / _SECONDS[name]:.0f}{name}"
    return f"{seconds:.6f}".rstrip("0").rstrip(".") + "s"


Size = Annotated[int, Form(parse_bytes, size_text, decimals=6)]
Rate = Annotated[int | None, Form(optional(parse_rate), size_text, decimals=6)]
Duration = Annotated[float, Form(parse_duration, duration_text, decimals=6)]
