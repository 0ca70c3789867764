"""Validates untrusted ref names by the rules of `git check-ref-format`, `git branch` and `git tag`.

Nodes exchange only branches and tags. This module also refuses some names that git accepts: names that are not UTF-8,
and names with control or text-direction characters, which would fool a terminal.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Literal

from megalfs.errors import UsageError

REF_BYTES_MAX = 1024  # the ref's whole path in a copy, including the root directory, must fit in 4096
COMPONENT_BYTES_MAX = 255 - len(".lock")  # git locks a ref by a file beside it
REFS_MAX = 25_000  # per state. In a copy each ref may take a disk block: 100 MB in all
LINES_BYTES_MAX = 4_000_000  # limits the output of `format_refs`, to leave room for the rest of a state
_FORBIDDEN = re.compile(r"[\x00-\x20\x7f~^:?*\[\\]|\.\.|@\{|//")
_FOOLS_TERMINALS = re.compile(r"[\x80-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
SHA1_BYTES = 20
ObjectFormat = Literal["sha1", "sha256"]  # as git names them
_PREFIXES = ("refs/heads/", "refs/tags/")
_COMMIT = re.compile(r"(?:[0-9a-f]{40}|[0-9a-f]{64})\Z")


def parse_commit(text: str) -> str:
    """Checks an object name: 40 lower-case hex digits of SHA-1, or 64 of SHA-256.

    Raises:
        UsageError: anything else.
    """
    if not _COMMIT.match(text):
        raise UsageError(f"not a git object name: {text[:80]!r}")
    return text


def object_format(name: str) -> ObjectFormat:
    """The hash algorithm of a repository, derived from the length of an object name."""
    return "sha1" if len(name) == 2 * SHA1_BYTES else "sha256"


def object_name(content: bytes, names: ObjectFormat) -> str:
    """The name of an object as git stores it, `type SP size NUL content`."""
    return hashlib.new(names, content, usedforsecurity=False).hexdigest()


def check_ref(name: str) -> str:
    """Returns the name of a branch or tag that is safe to write.

    Raises:
        UsageError: it is refused.
    """
    prefix = next((prefix for prefix in _PREFIXES if name.startswith(prefix)), None)
    rest = name.removeprefix(prefix) if prefix else ""
    if (
        not rest
        or len(name.encode(errors="replace")) > REF_BYTES_MAX
        or rest in {"@", "HEAD"}
        or rest.startswith("-")
        or rest.endswith(".")
        or _FORBIDDEN.search(rest)
        or _FOOLS_TERMINALS.search(rest)
        or any(map(_is_bad_component, rest.split("/")))
    ):
        raise UsageError(f"the ref {name[:80]!r} is refused")
    return name


def _is_bad_component(part: str) -> bool:
    return (
        not part or part.startswith(".") or part.endswith(".lock") or len(part.encode()) > COMPONENT_BYTES_MAX
    )


def fit_in_state(refs: Mapping[str, str]) -> bool:
    """Whether a repository's state has room for so many refs."""
    return len(refs) <= REFS_MAX and len(format_refs(refs).encode()) <= LINES_BYTES_MAX


def format_refs(refs: Mapping[str, str]) -> str:
    """Lines `<oid> <ref>`, sorted by ref."""
    return "".join(f"{refs[name]} {name}\n" for name in sorted(refs))


def parse_refs(lines: Iterable[str]) -> dict[str, str]:
    """Reads the lines of `format_refs`, and only in that order.

    Raises:
        UsageError: a name or oid that is refused, out of order, twice, or too many.
    """
    refs: dict[str, str] = {}
    last = ""
    for line in lines:
        oid, _, name = line.partition(" ")
        if name <= last or len(refs) >= REFS_MAX:
            raise UsageError(f"refs out of order or too many at {name[:80]!r}")
        refs[check_ref(name)] = parse_commit(oid)
        last = name
    return refs
