"""Fits text to the width of a terminal. Pipes get none of this."""

import re
import unicodedata
from collections.abc import Iterable, Sequence
from itertools import zip_longest

INDENT = GAP = "  "
ENDS_COLUMNS_MIN = 12
# Where a command ends and prose goes on is not marked. It has up to three plain words, then flags and values.
_START = r"(?:megalfs|git|export|systemctl)(?: [a-z]+(?![^\s;])){0,3}"
_VALUE = rf"'[^']*'|&& {_START}|--?[a-z][^\s;]*(?: [^\s;'-][^\s;]*)?|[^\s;]*[^a-z\s;,.:?)][^\s;]*"
_WORDS = re.compile(rf"(?:{_START}(?= |;|$)(?: (?:{_VALUE}))*)?\S* *")
_LONG_ID = re.compile(r"^(did:\w+:z\w{11}|12D3KooW\w{8}|[0-9a-f]{12}(?=[0-9a-f]{28}))\w+(?=[,;:)]* *$)")


def width_of(text: str) -> int:
    """How many cells of a terminal the text takes."""
    if text.isascii():
        return len(text)
    return len(text) + sum(unicodedata.east_asian_width(char) in "FW" for char in text)


def wrapped(text: str, columns: int, *, indent: str = "") -> list[str]:
    """Breaks a line between words. A path, a link or a command that is too long gets a line of its own, whole."""
    return [text] if width_of(text) <= columns else _broken(_WORDS.findall(text), columns, indent)


def _broken(words: Iterable[str], columns: int, indent: str = "") -> list[str]:
    lines = [""]
    for word in filter(None, words):
        if lines[-1].strip() and width_of(lines[-1] + word.rstrip()) > columns:
            lines.append(indent if width_of(indent + word.rstrip()) <= columns else "")
        lines[-1] += word
    return [line.rstrip() for line in lines]


def sentence(text: str, columns: int) -> list[str]:
    """As `wrapped`, for a line that is only read: if it is too long, its keys and hashes are shortened first."""
    if width_of(text) > columns:
        text = "".join(_LONG_ID.sub(r"\1..", word) for word in _WORDS.findall(text))
    return wrapped(text, columns, indent=INDENT)


def table(heads: Sequence[str], rows: Sequence[Sequence[str]], columns: int) -> list[str]:
    """Aligns cells under their heads, and leaves out empty columns. The widest columns wrap until the table fits."""
    kept = [at for at in range(len(heads)) if any(row[at] for row in rows)]
    lines = [[row[at] for at in kept] for row in (heads, *rows)]
    widths = [max(map(width_of, cells)) for cells in zip(*lines, strict=True)]
    room = columns - len(GAP) * (len(widths) - 1)
    words = [max(map(width_of, " ".join(cells).split()), default=0) for cells in zip(*lines, strict=True)]
    floors = [min(each, ENDS_COLUMNS_MIN) for each in words]  # dates and ids stay whole, if there is room
    if sum(floors) > room:
        floors = [1] * len(floors)
    for limit in range(max(room, 1), 0, -1):
        widths = [max(floor, min(limit, each)) for floor, each in zip(floors, widths, strict=True)]
        if sum(widths) <= room:
            break
    return [
        GAP.join(
            part + " " * (width - width_of(part)) for part, width in zip(parts, widths, strict=True)
        ).rstrip()
        for cells in lines
        for parts in zip_longest(*map(_cell, cells, widths, strict=True), fillvalue="")
    ]


def _cell(text: str, columns: int) -> list[str]:
    """The lines of a cell. A path that is too long goes on after a slash. A command stays whole, even if too long.

    A word that is too long loses its middle, with a mark. In a column too narrow for that, it goes on in the next line.
    """
    lines = []
    for line in wrapped(text, columns):
        if re.match(rf"{_START} ", line):
            lines.append(line)
        else:
            for each in _broken(re.findall(r"[^/ ]*[/ ]+|[^/ ]+", line), columns):
                lines += [shortened(each, columns)] if columns >= ENDS_COLUMNS_MIN else _broken(each, columns)
    return lines


def shortened(text: str, columns: int) -> str:
    """Keeps both ends of a text that is too long: the names of shards differ only near the end."""
    if width_of(text) <= columns or columns < ENDS_COLUMNS_MIN:
        return start_of(text, columns)
    return f"{start_of(text, columns // 2 - 1)}..{start_of(text[::-1], columns // 2 - 1)[::-1]}"


def start_of(text: str, columns: int) -> str:
    """As much of a text as fits."""
    text = text[:columns]
    while width_of(text) > columns:
        text = text[:-1]
    return text
