"""The rule that every pull passes before it replaces or removes a file: it destroys no original unasked.

An original is a file whose bytes no pull has written. It was published here, was there already, or was changed since
its pull. Finding it equal to a wanted blob does not change that.

    the file is                     in the way      dropped by a version    --delete               --force
    pulled, or a pointer file       replaced        removed if pulled       replaced, removed      replaced
    an original that is published   set aside       stays                   set aside, refused     replaced
    an original that is recorded    set aside       stays                   replaced, removed      replaced
    any other original              refused         stays                   replaced, removed      replaced
    set aside                       refused         stays                   refused, stays         refused

The Python functions with `local_dir` never refuse, like those of the Hub. They set aside what the first column refuses,
and replace only the unedited downloads of the Hub's clients.

Limits:

- Without extended attributes, as on FUSE and NFS 3, a file that another root pulled counts as an original. Hosts of
  one shared root know each other's pulls. Use one root, or `--delete`.
- An equal, newer copy that you put in the place of a pulled file counts as pulled until you publish it. So does one
  that you put where a killed pull was about to write.
- A large file in the Hub's cache that you edited, and that has kept its size, is refused only when the pull hashes
  it. The other files arrive. So it is with an edited file that `--layers` wrote.
- After `kill -9` of a pull, `rm` keeps the files that were not recorded yet. It needs `--force` if they replaced
  older ones. Delete them yourself.
- An absolute symlink to a known or missing file counts as made by `--link sym`. A version that drops its path
  removes it. Use a relative symlink.
"""

import logging
import os
from contextlib import suppress
from enum import Enum, auto
from itertools import count, islice
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.disk.foreign import is_of_client, is_unedited_download
from megalfs.engine.disk.mounts import is_gone
from megalfs.engine.disk.nfs import refreshed
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.renames import rename_new
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.target import check_target, held_target, in_the_way
from megalfs.engine.disk.written import is_marked_written
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.pointer import POINTER_BYTES_MAX, Pointer
from megalfs.engine.protocol.pathrules import escape_for_terminal, is_set_aside, set_aside_name
from megalfs.engine.publish.moves import record_move
from megalfs.engine.store.batches import batches
from megalfs.engine.store.damage import is_noted
from megalfs.engine.store.holdings import hash_again, is_published_here
from megalfs.engine.store.path_marks import is_found
from megalfs.engine.store.pulled import PulledFiles, is_untouched
from megalfs.engine.store.verify import sha256_of_fd
from megalfs.engine.writing.link_file import is_own_link
from megalfs.errors import MegalfsError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path

    from megalfs.engine.disk.target import Directory
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

PLACES_MAX = 64  # that are searched for a moved file; a data set may have thousands of equal files


class Fate(Enum):
    """What a pull does about a file that is in its way."""

    REPLACE = auto()
    SET_ASIDE = auto()
    REFUSE = auto()


class _Known(Struct, frozen=True):
    """A file whose blob is known from a record, or from an earlier version."""

    oid: Oid
    is_pulled: bool = False
    is_found: bool = False


class Originals:
    """Applies the rule for one command, and lists what it has done. Thread-safe. Methods block.

    Attributes:
        earlier: the blobs and sizes that earlier versions had at a path. They identify a file that has no record.
        set_aside: the new path of each file, by its old one.
        replaced: the originals that the user has asked to replace.
    """

    def __init__(
        self,
        store: Store,
        *,
        overwrites: bool = False,
        spares_published: bool = True,
        sets_aside: bool = False,
        is_dry: bool = False,
        progress: Callable[[int], None] | None = None,
    ) -> None:
        """
        Args:
            overwrites: the user has asked to replace originals.
            spares_published: that does not include published ones.
            sets_aside: originals in the way are set aside, also with `overwrites`.
            is_dry: only list what would happen.
            progress: called with bytes hashed.
        """
        self.pulled = PulledFiles(store)
        self.is_dry = is_dry
        self.earlier: dict[Path, Mapping[Oid, int]] = {}
        self.removed: list[Path] = []
        self.set_aside: dict[Path, Path] = {}
        self.replaced: list[Path] = []
        self._store = store
        self._overwrites = overwrites
        self._spares_published = spares_published
        self._sets_aside = sets_aside
        self._progress = progress
        self._moved: dict[Oid, list[Stamp]] = {}  # the recorded files that are gone from their paths
        self._hashed: dict[Path, tuple[Stamp, _Known | None]] = {}

    # Questions. A file that was touched since its record is hashed, once.

    def blob_at(self, path: Path) -> Oid | None:
        """The blob that a file holds, if a record or an earlier version tells it."""
        return None if (known := self._examine(path)) is None else known.oid

    def is_pulled(self, path: Path) -> bool:
        """Whether a path has bytes that a pull wrote there, or is a symlink of `--link sym`."""
        if os.path.islink(path):  # noqa: PTH114 - never raises
            return is_own_link(self._store, path) and not os.path.isdir(path)  # noqa: PTH112 - never raises
        return (known := self._examine(path)) is not None and known.is_pulled

    def is_spared(self, path: Path) -> bool:
        """Whether a file is a published original, which only `--force` may destroy."""
        known = self._examine(path) if self._spares_published else None
        is_original = known is not None and not known.is_pulled and not _is_pointer(path)
        return known is not None and is_original and is_published_here(self._store, known.oid)

    def fate(self, path: Path) -> Fate:
        """Decides about a path that a pull needs. Raises PolicyError for anything but a regular file."""
        if not check_target(path):
            return Fate.REPLACE
        if is_set_aside(path.name):
            return Fate.REPLACE if self.is_pulled(path) else Fate.REFUSE
        if self._sets_aside and not (self.is_pulled(path) or _is_pointer(path) or is_unedited_download(path)):
            return Fate.SET_ASIDE
        if self._overwrites:
            return Fate.SET_ASIDE if self.is_spared(path) else Fate.REPLACE
        if (known := self._examine(path)) is None or known.is_found:
            return Fate.REPLACE if self._has_rotted(path) else Fate.REFUSE
        return Fate.REPLACE if known.is_pulled or _is_pointer(path) else Fate.SET_ASIDE

    def may_replace(self, path: Path) -> bool:
        """Whether `make_way` would succeed."""
        return self.fate(path) is not Fate.REFUSE

    # Changes.

    def make_way(self, path: Path, oid: Oid, below: Directory | None = None) -> bool:
        """Call it right before a complete blob is renamed to a path. False if it must not replace what is there."""
        fate = self.fate(path)
        if fate is Fate.SET_ASIDE and (there := self.blob_at(path) or self._hash(path)) is not None:
            if there == oid:
                return False
            self.put_aside(path, there, below)
        elif fate is Fate.REPLACE and self.is_dry and os.path.lexists(path) and not self.is_pulled(path):
            self.replaced.append(path)
        return fate is not Fate.REFUSE

    def prepare_write(self, path: Path, oid: Oid, *, is_expendable: bool = False) -> None:
        """As `make_way`, for a scheme that writes a file itself. It notes the file too. Raises PolicyError."""
        if not (is_expendable or self.make_way(path, oid)):
            raise in_the_way(path)
        self.pulled.expect([(path, oid)])

    def put_aside(self, path: Path, oid: Oid, below: Directory | None, *, is_told: bool = True) -> None:
        """Renames a file or a directory to a free name. Its records follow, so its readers stay the same."""
        names = (path.with_name(set_aside_name(path.name, str(oid), number)) for number in count(1))
        try:
            aside = next(each for each in names if self._rename(path, each, below))
        except NotFoundError:  # another pull was faster
            return
        self.set_aside[path] = aside
        if is_told and not self.is_dry:
            self.tell_aside(path)

    def _rename(self, path: Path, aside: Path, below: Directory | None) -> bool:
        """False if the new name is taken."""
        if self.is_dry:
            return not os.path.lexists(aside)
        with held_target(path, below) as place, map_os_errors(f"cannot rename {str(path)!r}"):
            try:
                rename_new(place, place.with_name(aside.name))
            except FileExistsError:
                return False
        with suppress(MegalfsError):  # the file is then not served
            record_move(self._store, path, aside)
        return True

    def tell_aside(self, path: Path) -> None:
        """Warns at once, since the pull may still fail."""
        old, new = (escape_for_terminal(str(each)) for each in (path, self.set_aside[path].name))
        log.warning("%s was in the way, and is set aside as %s", old, new)

    def remove_pulled(self, directory: Directory, files: Iterable[Path]) -> None:
        """Removes those of the files that a pull wrote."""
        self._remove(directory, files, self.is_pulled)

    def remove_asked(self, directory: Directory, files: Iterable[Path]) -> None:
        """Removes files as the user has asked, except published originals. Raises the first error at the end."""
        errors = self._remove(directory, files, lambda file: not self.is_spared(file))
        if errors:
            raise errors[0]

    def remove_noted(self, directory: Directory, file: Path) -> None:
        """Removes a file that has the bytes which a scheme's own notes say that it wrote there."""
        self._remove(directory, [file], lambda _: True)

    def _remove(
        self, directory: Directory, files: Iterable[Path], may_go: Callable[[Path], bool]
    ) -> list[MegalfsError]:
        """Also drops the records of files that are gone, as after a killed pull."""
        gone, errors = [], []
        for file in files:
            try:
                with map_os_errors(f"cannot remove {str(file)!r}"), suppress(FileNotFoundError):
                    if os.path.lexists(file) and may_go(file):
                        if not self.is_dry:
                            directory.remove(file, os.unlink)
                        self.removed.append(file)
                if not self.is_dry and (known := self._store.index.place_at(file)) and is_gone(file):
                    gone.append((file, known[0]))
            except MegalfsError as error:
                errors.append(error)
            if self._progress is not None:
                self._progress(0)
        for batch in batches(gone, lambda file: file[1]):
            with suppress(MegalfsError), self._store.index.change():
                for file, oid in batch:
                    self._store.records.drop_place(oid, file)
        return errors

    # The records.

    def distrust_old_entry(self, path: Path, oid: Oid) -> None:
        """Call it before a file may be found equal to a blob. A pull of that blob may have written an earlier file."""
        stamp = None if self._store.index.place_of(oid, path) else _stamp(path)
        if stamp is not None and any(
            not is_untouched(each, stamp) for each in self.pulled.writings(path, oid)
        ):
            self.pulled.note(path, oid, None)

    def _hash(self, path: Path) -> Oid | None:
        """The SHA-256 of a file without a record; None if it has gone."""
        with (
            map_os_errors(f"cannot read {str(path)!r}"),
            suppress(FileNotFoundError),
            path.open("rb") as file,
        ):
            return Oid(sha256_of_fd(file.fileno(), progress=self._progress)[0])
        return None

    def _examine(self, path: Path) -> _Known | None:
        store = self._store
        if (stamp := _stamp(path)) is None:
            return None
        if (hashed := self._hashed.get(path)) is not None and hashed[0] == stamp:
            return hashed[1]
        oid = store.oid_at(path)
        if is_found(store.root, path):
            return None if oid is None else _Known(oid, is_found=True)
        if oid is not None:
            return _Known(oid, self._is_written(path, oid, stamp, is_touched=False))
        earlier, recorded = self.earlier.get(path, {}), store.index.place_at(path)
        if recorded is not None and recorded[0] not in earlier:  # an outdated file is not worth a new record
            oid = hash_again(store, path, self._progress)
        oid = oid or store.oid_among(path, earlier, self._progress)
        known = None
        if oid is not None and is_of_client(path):  # a client of the Hub has written it since
            known = _Known(oid, is_found=store.index.place_of(oid, path) is None)
        elif oid is not None:
            known = _Known(oid, self._is_written(path, oid, stamp, is_touched=True))
            if known.is_pulled:
                self.pulled.note(path, oid, stamp)
        self._hashed[path] = stamp, known
        return known

    def _has_rotted(self, path: Path) -> bool:
        """Whether the disk has damaged a pulled file that no program has written to."""
        recorded, stamp = self._store.index.place_at(path), _stamp(path)
        if recorded is None or stamp is None or not is_noted(self._store.root, path):
            return False
        return any(is_untouched(each, stamp) for each in self.pulled.writings(path, recorded[0]))

    def _is_written(self, path: Path, oid: Oid, stamp: Stamp, *, is_touched: bool) -> bool:
        """Whether a pull wrote a file that holds a blob. `is_touched`: its record had another stamp until now."""
        store = self._store
        for writing in self.pulled.writings(path, oid):
            if is_untouched(writing, stamp):
                is_sure = not writing.is_inherited
            elif stamp.mtime_ns >= (writing.mtime_ns or 0) - _rounding_ns(stamp) and store.index.place_of(
                oid, path
            ):
                # It was touched or copied. An older file was moved here, and one that was hashed may be published.
                is_sure = is_touched and not (writing.is_inherited or self._was_moved(oid, stamp))
            else:
                continue
            if is_sure or not is_published_here(store, oid):
                return True
        return is_marked_written(path, stamp) and not is_published_here(store, oid)

    def _was_moved(self, oid: Oid, stamp: Stamp) -> bool:
        """Whether the index has recorded this very file at another path."""
        if oid not in self._moved:
            places = islice(self._store.index.each_place(oid), PLACES_MAX)
            self._moved[oid] = [each.stamp for each in places if is_gone(each.path)]
        return any(each.is_untouched(stamp) for each in self._moved[oid])


def _rounding_ns(stamp: Stamp) -> int:
    """How much earlier a copy may seem, on a disk that stores whole seconds."""
    return 0 if stamp.mtime_ns % 10**9 else 2 * 10**9


def _stamp(path: Path) -> Stamp | None:
    """The stamp of a regular file."""
    with suppress(OSError, MegalfsError):
        return Stamp.of(refreshed(path, path.lstat())) if check_target(path) else None
    return None


def _is_pointer(path: Path) -> bool:
    with suppress(OSError):
        return 0 < path.stat().st_size <= POINTER_BYTES_MAX and Pointer.parse(path.read_bytes()) is not None
    return False
