"""Selects files by pattern, for `pull --include`, as `git lfs pull --include` and `lfs.fetchinclude` do.

The syntax is that of .gitignore. A directory matches everything in it. A pattern without a slash matches at any depth.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache

from msgspec import Struct

from megalfs.syntax.patterns import parts_of, patterns_in, unmatched

log = logging.getLogger(__name__)


class Filter(Struct, frozen=True):
    """Selects paths. Without include patterns, it selects every path that is not excluded."""

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    ignores_case: bool = False

    @classmethod
    def of(cls, include: Iterable[str], exclude: Iterable[str], *, ignores_case: bool = False) -> Filter:
        """Each text may hold several patterns, separated by commas."""
        return cls(tuple(filter(parts_of, include)), tuple(filter(parts_of, exclude)), ignores_case)

    def is_wanted(self, path: str) -> bool:
        """Whether a path below the top of the work tree, or of a tree, is to be pulled."""
        return (not self.include or self._has(self.include, path)) and not self._has(self.exclude, path)

    def unmatched(self, paths: Collection[str]) -> list[str]:
        """The patterns that match none of these paths."""
        texts = (*self.include, *self.exclude)
        return unmatched(texts, lambda each: any(map(_matcher(each, self.ignores_case), paths)))

    def _has(self, texts: tuple[str, ...], path: str) -> bool:
        return any(_matcher(each, self.ignores_case)(path) for each in _patterns(texts))


_patterns = lru_cache(maxsize=16)(patterns_in)  # a filter sees each path of a tree


@lru_cache(maxsize=256)
def _matcher(pattern: str, ignores_case: bool) -> Callable[[str], bool]:
    from wcmatch import glob

    pattern = pattern.removesuffix("/")
    pattern = pattern.lstrip("/") if "/" in pattern else f"**/{pattern}"
    flags = glob.GLOBSTAR | glob.DOTGLOB | (glob.IGNORECASE if ignores_case else glob.CASE)
    both = [pattern + below for below in ("", "/**/*") if pattern]
    return glob.compile(both, flags=flags).match


class Selecting:
    """A filter that remembers the paths that it was asked about."""

    def __init__(self, patterns: Filter) -> None:
        self._patterns = patterns
        self._paths: set[str] = set()

    def __call__(self, path: str) -> bool:
        """Whether a path is to be pulled."""
        self._paths.add(path)
        return self._patterns.is_wanted(path)

    def __repr__(self) -> str:
        return repr(self._patterns)  # a part of the pull's lock

    def close(self) -> None:
        """Warns of the patterns that have matched none of them."""
        for pattern in self._patterns.unmatched(self._paths) if self._paths else ():
            log.warning("the pattern %r matches no file", pattern)
