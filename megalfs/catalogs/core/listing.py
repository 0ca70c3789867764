"""What a catalog lists. A file has an oid, or else a foreign id: a hash of what its source says about its version."""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from megalfs.catalogs.core.writable import case_fault, harmless_faults, without_folders
from megalfs.engine.chunk.tree import TREE_ENTRIES_MAX
from megalfs.engine.formats import strict_json
from megalfs.engine.formats.ids import SIZE_MAX, Oid
from megalfs.engine.formats.whole import REWRITE_S, half_rewritten
from megalfs.engine.protocol.pathrules import escape_for_terminal, path_fault, paths_fault
from megalfs.errors import NotFoundError, PolicyError, UsageError
from megalfs.syntax.patterns import fits, fits_any, unmatched

QUIET_S = 60.0  # a prefix that has rested for this long counts as uploaded
OLD_S = 3600.0  # files whose ages differ by more belong to two uploads


class Entry(Struct, frozen=True):
    """One listed file. With neither id, it can only be read as one stream.

    Attributes:
        size: in bytes; None if a web server does not say it.
        etag: the ETag that each answer must have.
        key, version: what a bucket calls the file, and its version.
        fault: why megalfs cannot use it. `is_needed` is False if a model does without it.
    """

    path: str
    size: int | None
    oid: Oid | None = None
    foreign_id: bytes | None = None
    etag: str = ""
    has_ranges: bool = True
    key: str = ""
    version: str = ""
    fault: str = ""
    is_needed: bool = True


class Listing(Struct, frozen=True):
    """The files at an address.

    Attributes:
        is_file: the address names one file, and no directory.
        may_be_torn: the files change one by one, so the listing may show parts of two uploads.
        quiet_s: the seconds since the last change, by the server's clock. 0 if that is unknown.
        ages_s: the same for each file, by path, if the source tells it.
        contents: the bytes of entries that came with the listing, by path.
        name: of a URL's file. `is_named_by_server` says that it is not the end of the URL.
        mark: stands for the version of a file without an id.
        notes: say which entries `checked` has skipped.
    """

    entries: tuple[Entry, ...]
    is_file: bool = False
    may_be_torn: bool = False
    quiet_s: float = 0.0
    ages_s: Mapping[str, float] = field(default_factory=dict)
    contents: Mapping[str, bytes] = field(default_factory=dict)
    name: str = ""
    is_named_by_server: bool = False
    mark: str = ""
    notes: tuple[str, ...] = ()

    @property
    def id(self) -> str:
        """Equal for listings of one version."""
        return hashlib.sha256(repr((self.entries, self.mark)).encode("utf-8", "replace")).hexdigest()

    @property
    def sizes(self) -> dict[str, int]:
        """The size of each file, for `judge`. An unknown one must not pass for empty."""
        return {each.path: SIZE_MAX if each.size is None else each.size for each in self.entries}

    def half_rewritten(self, earlier: Mapping[str, Oid], oids: Mapping[str, Oid | None]) -> str | None:
        """Describes a series with files of two uploads, until the listing has rested for `REWRITE_S`.

        The ages of its files tell, or a comparison of their `oids` with those of an `earlier` version.
        """
        if not self.may_be_torn or self.quiet_s >= REWRITE_S:
            return None
        return half_rewritten(
            self.ages_s, lambda path: self.ages_s[path] < self.quiet_s + OLD_S
        ) or half_rewritten(oids.keys() & earlier.keys(), lambda path: oids[path] != earlier[path])

    def checked(self, shown: str, selects: Callable[[str], bool] | None = None) -> Listing:
        """The selected files. Those that cannot be written are skipped, unless the model needs them.

        Raises:
            NotFoundError: no file of a directory is left.
            PolicyError: a path or a size is refused.
        """
        entries = tuple(
            each for each in without_folders(self.entries) if selects is None or selects(each.path)
        )
        if not (entries or self.is_file):
            nothing = f"--include and --exclude select no file of {shown}"
            raise NotFoundError(nothing if self.entries else f"{shown} has no files")
        check_count(shown, len(entries))
        skipped = {id(each): (each, each.fault) for each in entries if each.fault and not each.is_needed}
        usable = [each for each in entries if not each.fault]
        skipped |= {id(each): (each, fault) for each, fault in harmless_faults(usable)}
        if len(skipped) < len(entries):  # otherwise the first one is refused
            entries = tuple(each for each in entries if id(each) not in skipped)
        hint = None if self.is_file else "--exclude leaves it out"
        for each in entries:
            has_size = 0 <= (each.size or 0) <= SIZE_MAX
            fault = each.fault or path_fault(each.path) or (None if has_size else "its size is false")
            if fault is not None:
                path = escape_for_terminal(each.path[:300])
                raise PolicyError(f"the path '{path}' of {shown} is refused: {fault}", hint=hint)
        paths = [each.path for each in entries]
        if (clash := paths_fault(paths) or case_fault(paths)) is not None:
            raise PolicyError(f"{shown} is refused: {clash}", hint=hint)
        sizes: dict[Oid, int | None] = {}
        if any(each.oid and sizes.setdefault(each.oid, each.size) != each.size for each in entries):
            raise PolicyError(f"{shown} is refused: it lists one file with two sizes")
        return replace(self, entries=entries, notes=(*self.notes, *_notes(shown, skipped.values())))


def _notes(shown: str, skipped: Iterable[tuple[Entry, str]]) -> Iterator[str]:
    """One note for each reason, since `.git` has thousands of files."""
    paths: dict[str, list[str]] = {}
    for entry, fault in skipped:
        paths.setdefault(fault, []).append(entry.path)
    for fault, (first, *others) in paths.items():
        more = f", as are {len(others)} more" if others else ""
        yield f"'{escape_for_terminal(first[:300])}' of {shown} is skipped{more}: {fault}"


def check_count(shown: str, count: int) -> None:
    """Raises UsageError for more files than a tree can hold."""
    if count > TREE_ENTRIES_MAX:
        raise UsageError(f"{shown} has more than {TREE_ENTRIES_MAX} files", hint="name a longer prefix")


def foreign_id(*fields: str | int) -> bytes:
    """The id of a file that its source knows by these fields. The first one is the kind of source."""
    return hashlib.sha256(strict_json.encode(list(fields))).digest()


class Patterns(Struct, frozen=True):
    """`--include` and `--exclude`, as the Hub's clients read them."""

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    def select(self, path: str) -> bool:
        """Whether a path is pulled."""
        return (not self.include or fits_any(path, self.include)) and not fits_any(path, self.exclude)

    def unmatched(self, listing: Listing) -> list[str]:
        """The patterns that match no file."""
        paths = [each.path for each in listing.entries]
        return unmatched((*self.include, *self.exclude), lambda each: any(fits(path, each) for path in paths))
