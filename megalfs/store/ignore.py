"""The rules of gitignore(5), for `--exclude` and `.megalfsignore`. wcmatch does the globbing."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from msgspec import Struct

from megalfs.errors import UsageError
from megalfs.formats.text import decode_text
from megalfs.store.files import check_regular

IGNORE_NAME = ".megalfsignore"
IGNORE_BYTES_MAX = 1 << 20
_TRAILING_SPACES = re.compile(r"(?<!\\) +\Z")


class IgnoreRule(Struct, frozen=True):
    """One line. `prefix` is the directory of its file, below the published one: empty, or ending with a slash."""

    prefix: str
    matches: Callable[[str], bool]
    is_negated: bool
    is_for_directories: bool


def parse_rules(lines: Iterable[str], prefix: str = "") -> list[IgnoreRule]:
    """Skips empty lines and comments."""
    rules = []
    for line in lines:
        from wcmatch import glob

        line = _TRAILING_SPACES.sub("", line)
        pattern = line.removeprefix("!").removesuffix("/")
        if pattern and not line.startswith("#"):
            pattern = pattern.removeprefix("/") if "/" in pattern else f"**/{pattern}"
            matcher = glob.compile(pattern, flags=glob.GLOBSTAR | glob.DOTGLOB)
            rules.append(IgnoreRule(prefix, matcher.match, line.startswith("!"), line.endswith("/")))
    return rules


def read_rules(path: Path, prefix: str) -> list[IgnoreRule]:
    """Reads an ignore file. An unreadable one is an error, because skipping it would publish what it names."""
    if check_regular(path).st_size > IGNORE_BYTES_MAX:
        raise UsageError(f"{str(path)!r} is larger than {IGNORE_BYTES_MAX} bytes")
    try:
        text = decode_text(path.read_bytes())
    except UnicodeDecodeError:
        text = None
    if text is None or "\0" in text:  # UTF-16 without a byte order mark
        raise UsageError(f"{str(path)!r} is not UTF-8 text", hint="save it as UTF-8")
    return parse_rules(re.split(r"[\r\n]+", text), prefix)


def is_ignored(rules: Sequence[IgnoreRule], name: str, *, is_directory: bool) -> bool:
    """The last matching rule decides. The caller does not enter ignored directories."""
    for rule in reversed(rules):
        if (is_directory or not rule.is_for_directories) and rule.matches(name[len(rule.prefix) :]):
            return not rule.is_negated
    return False
