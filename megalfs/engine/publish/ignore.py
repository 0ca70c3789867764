"""The rules of gitignore(5), for `--exclude` and `.megalfsignore`. wcmatch does the globbing."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.paths import check_regular
from megalfs.engine.protocol.pathrules import parents_of
from megalfs.errors import UsageError
from megalfs.syntax.text import decode_text

IGNORE_NAME = ".megalfsignore"
IGNORE_BYTES_MAX = 1 << 20
_TRAILING_SPACES = re.compile(r"(?<!\\) +\Z")
_MANY_STARS = re.compile(r"(?<!\\)\*{3,}")
_WINDOWS_SEPARATOR = re.compile(r"\\(?=[\w.*]|\Z)")


class IgnoreRule(Struct, frozen=True):
    """One line. `prefix` is the directory of its file, below the published one: empty, or ending with a slash."""

    prefix: str
    matches: Callable[[str], bool]
    is_negated: bool
    is_for_directories: bool
    # Set for a mistyped pattern. The rule then matches the intended files, but only warns and excludes nothing.
    warning: str = ""


def parse_rules(lines: Iterable[str], prefix: str = "", starts: Sequence[str] = ()) -> list[IgnoreRule]:
    """Skips empty lines and comments.

    Args:
        starts: spellings of the directory's path that a user may put before a pattern. Each ends with a slash.
    """
    rules = []
    for text in lines:
        line = _TRAILING_SPACES.sub("", text)
        if line.removeprefix("!").removesuffix("/") and not line.startswith("#"):
            rules.append(_rule(line, prefix))
            if (meant := _as_meant(line, starts)) != line:
                warning = f"the pattern '{line}' does not match it; write '{meant}'"
                rules.append(replace(_rule(meant, prefix), warning=warning))
    return rules


def exclude_rules(patterns: Iterable[str], directory: Path) -> list[IgnoreRule]:
    """The rules of `--exclude` for a directory. No pattern is a comment, and `./x` means `/x`."""
    lines = (re.sub(r"\A#", r"\\#", re.sub(r"\A(!?)\./", r"\1/", each)) for each in patterns)
    return parse_rules(lines, starts=(f"{directory.absolute()}/", f"{directory}/", f"/{directory}/"))


def earlier_rules(patterns: Iterable[str], directory: str) -> list[IgnoreRule]:
    """The rules of a directory's earlier `--exclude`. They match absolute paths, and warn of nothing."""
    rules = exclude_rules(patterns, Path(directory))
    return [replace(rule, prefix=f"{directory.rstrip('/')}/") for rule in rules if not rule.warning]


def _rule(line: str, prefix: str) -> IgnoreRule:
    from wcmatch import glob

    pattern = _MANY_STARS.sub("**", line.removeprefix("!").removesuffix("/"))
    pattern = pattern.removeprefix("/") if "/" in pattern else f"**/{pattern}"
    matcher = glob.compile(pattern, flags=glob.GLOBSTAR | glob.DOTGLOB)
    return IgnoreRule(prefix, matcher.match, line.startswith("!"), line.endswith("/"))


def _as_meant(line: str, starts: Sequence[str]) -> str:
    """Converts a line written as a shell path or a Windows path to the intended pattern."""
    if line.startswith("!"):
        return line
    line = line[0] + _WINDOWS_SEPARATOR.sub("/", line[1:])
    start = next((each for each in ("./", *starts) if line.startswith(each) and line != each), None)
    return line if start is None else line[len(start) - 1 :]


def read_rules(path: Path, prefix: str) -> list[IgnoreRule]:
    """Reads an ignore file. An unreadable one is an error, because skipping it would publish what it names."""
    if check_regular(path).st_size > IGNORE_BYTES_MAX:
        raise UsageError(f"{str(path)!r} is larger than {IGNORE_BYTES_MAX} bytes")
    text = decode_text(path.read_bytes(), name=repr(str(path)))
    return parse_rules(re.split(r"[\r\n]+", text), prefix)


def is_ignored(rules: Sequence[IgnoreRule], name: str, *, is_directory: bool) -> bool:
    """The last matching rule decides. The caller does not enter ignored directories."""
    return bool(verdict(rules, name, is_directory=is_directory))


def is_below_ignored(rules: Sequence[IgnoreRule], name: str) -> bool:
    """Whether a file is ignored, or a directory above it."""
    above = any(is_ignored(rules, each, is_directory=True) for each in parents_of(name))
    return above or is_ignored(rules, name, is_directory=False)


def verdict(rules: Sequence[IgnoreRule], name: str, *, is_directory: bool) -> bool | None:
    """As `is_ignored`, but None if no rule matches."""
    for rule in reversed(rules):
        if not rule.warning and _matches(rule, name, is_directory=is_directory):
            return not rule.is_negated
    return None


def near_misses(rules: Sequence[IgnoreRule], name: str, *, is_directory: bool) -> Iterator[str]:
    """The warnings of the mistyped patterns that were meant for this name."""
    return (
        rule.warning for rule in rules if rule.warning and _matches(rule, name, is_directory=is_directory)
    )


def _matches(rule: IgnoreRule, name: str, *, is_directory: bool) -> bool:
    return (is_directory or not rule.is_for_directories) and rule.matches(name[len(rule.prefix) :])
