"""Lists of patterns, such as `*.json,*.txt`. A path may have a comma too, so the whole text is also a pattern."""

import re
from collections.abc import Callable, Collection, Iterable
from fnmatch import fnmatchcase

_PART = re.compile(r"(?:\[[^\]]+\]|[^,])+")


def parts_of(text: str) -> list[str]:
    r"""The patterns between the commas. `\,` and `[,]` are commas of a path."""
    return [part.strip() for part in _PART.findall(text.replace("\\,", "[,]")) if part.strip()]


def patterns_in(texts: Iterable[str]) -> list[str]:
    """All patterns that some texts stand for."""
    patterns: list[str] = []
    for text in texts:
        parts = parts_of(text)
        patterns += [*parts, text] if len(parts) > 1 else parts
    return patterns


def unmatched(texts: Iterable[str], matches_any: Callable[[str], bool]) -> list[str]:
    """The patterns that match no file. A text that matches as a whole is no list."""
    lists = (text for text in texts if "," not in text or not matches_any(text))
    return [part for text in lists for part in parts_of(text) if not matches_any(part)]


def fits(path: str, pattern: str) -> bool:
    """Matches as the Hub's clients do, which read a backslash as a separator."""
    path, pattern = path.replace("\\", "/"), pattern.replace("\\", "/")
    return fnmatchcase(path, f"{pattern}*" if pattern.endswith("/") else pattern)


def fits_any(path: str, texts: Collection[str]) -> bool:
    """As `fits`, for the patterns of some texts."""
    return any(fits(path, each) for each in {*texts, *patterns_in(texts)})
