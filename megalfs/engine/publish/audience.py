"""The readers of a published path, and the reasons that its files get.

The keys are recorded before the first file is served. They belong to the path, so they also apply to later publications
there and below it, until the user changes them. If the path leads through a symlink, they also apply to its real path.
A name has readers too (`name_readers.py`), and passes them to the path of its next version.
"""

import os
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.paths import one_spelling, real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.name_readers import readers_of_name
from megalfs.engine.store.blob_access import next_rank, ranked, restricts
from megalfs.engine.store.reasons import (
    EVERYONE,
    FOUND,
    LOST,
    NO_SHARE,
    NOBODY,
    OPENED,
    PUBLIC,
    TWIN,
    File,
    Lists,
    Readers,
    Reason,
    Reasons,
    audience,
    covered,
    grants,
    listed_path,
)
from megalfs.syntax.node_key import CLUSTER_KEY, NodeKey

if TYPE_CHECKING:
    from megalfs.engine.store.blob_access import BlobAccess
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Place

SHOWN_MAX = 3
OPEN_HINT = "--reader all makes it public"


class Audience(Struct):
    """The readers of one path that is being published.

    Attributes:
        path: the path that has the readers. It may be a parent.
        readers: the keys that may read it, including ours; empty for a public path.
        is_new: the user has just named the readers, or all.
        is_opened: the user has said `--reader all` for the path or its name, now or earlier.
        other_links: symlinks to the path that keep their own readers, since these guard other files too.
    """

    store: Store
    path: Path
    readers: tuple[NodeKey, ...]
    is_new: bool
    is_opened: bool
    other_links: list[Path]
    _real: str  # of the published path
    _lists: Lists  # as outside a cluster
    _private: Lists  # without the opened paths
    _is_plain: bool  # nothing in this root is private
    _files: dict[Oid, str] = field(default_factory=dict)

    @classmethod
    def of(
        cls, store: Store, path: Path, readers: Sequence[NodeKey] | None = None, name: str | None = None
    ) -> Audience:
        """Looks up or sets the readers of a path, and of the name that will point to it.

        Args:
            readers: the new readers; empty makes the path public. None keeps the readers of the path or of a parent,
                and those of the name. If both have readers, only the keys on both lists stay.
        """
        of_name = None if name is None else readers_of_name(store, name)
        found = cls._of_path(store, path, readers)
        if readers is None and of_name and not (found.readers and set(found.readers) <= set(of_name)):
            both = [key for key in of_name if not found.readers or key in found.readers]
            found = cls._of_path(store, path, both or [store.root.identity.public_key()])
        elif readers is None and of_name == [] and not found.readers:
            found.is_opened = True
        is_chosen = found.readers or found.is_opened
        if name and is_chosen and store.access.rules.name_readers(name) != list(found.readers):
            store.access.rules.set_name_readers(name, found.readers)
        return found

    @classmethod
    def _of_path(cls, store: Store, path: Path, readers: Sequence[NodeKey] | None) -> Audience:
        typed, path = path.absolute(), one_spelling(path)
        real, others = real_path(path), list[Path]()
        reasons = store.index.special_reasons()
        private = _private_paths(store)
        linked = {old: new for old in map(Path, private.paths) if (new := real_path(old)) != old}
        if readers is None:
            for old, new in linked.items():
                if real.is_relative_to(new) and str(new) not in private.paths and private.paths[str(old)]:
                    store.access.rules.set_readers(new, store.access.rules.readers(old))
        else:
            links = {old for old, new in linked.items() if new == real} - {typed, path}
            others = sorted(link for link in links if _is_retargeted(store, link))
            _set_readers(store, {typed, path, real, *links.difference(others)}, set(readers), private)
        private = _private_paths(store) if linked or readers is not None else private
        found: str | None = None
        if readers is None or readers:
            found = next(
                filter(None, (listed_path(str(each), private) for each in (typed, path, real))), None
            )
            found = str(path) if readers else found
        keys = () if found is None else private.paths[found] or [str(store.root.identity.public_key())]
        listed, lists = tuple(map(NodeKey.parse, sorted(keys))), store.access.lists().opened()
        is_opened = not listed and lists.paths.get(str(real), NOBODY) is EVERYONE
        is_plain = not private.paths and all(each.kind == "public" and not each.rank for each in reasons)
        return cls(
            store,
            Path(found or path),
            listed,
            readers is not None,
            is_opened,
            others,
            str(real),
            lists,
            private,
            is_plain,
        )

    @property
    def reasons(self) -> Reasons:
        """The reasons for a file elsewhere that the path's readers may get."""
        name = str(self.path)
        return frozenset({self._reason(name) if self.readers else self._public(self._real)})

    def _public(self, name: str) -> Reason:
        return Reason("public", name, rank=int(self.is_opened))

    def why(self, access: BlobAccess, files: Sequence[tuple[str, Oid]]) -> list[Reasons]:
        """The reasons of the path's files and of its tree. See `Why`."""
        inside = f"{self._real.rstrip('/')}/"
        if self._is_plain and all(path.startswith(inside) or path == self._real for path, _ in files):
            return [OPENED if self.is_opened else PUBLIC] * len(files)
        known = access.files({oid for _, oid in files})
        own = {(file.path, oid): file.reasons for oid, each in known.items() for file in each}
        is_secret = cache(lambda oid: self._is_secret(known.get(oid, ())))
        holder, chosen = str(real_path(self.path)), []
        for path, oid in files:
            self._files.setdefault(oid, path)
            reasons = own.get((path, oid), frozenset()) - NO_SHARE - TWIN - FOUND
            reasons -= LOST if self.is_new else NOBODY
            above = listed_path(path, self._lists if self.is_new and not self.readers else self._private)
            names = [str(self.path)] if self.readers else []
            names += (
                [above]
                if above and above in self._private.paths and not (self.readers and above == holder)
                else []
            )
            for name in names:
                is_file = path == (holder if name == str(self.path) else name)
                reasons = self._with_path(reasons, name, known.get(oid, ()) if is_file else None)
            if not names:
                public = self._public("" if path.startswith(inside) or path == self._real else self._real)
                if self.is_new:
                    reasons = frozenset(each for each in reasons if not self._is_replaced(each, public))
                    reasons |= {ranked(public, known.get(oid, ()))}
                elif not is_secret(oid) and not any(
                    each[:2] == public[:2] and each >= public for each in reasons
                ):
                    reasons = reasons - {public._replace(rank=0)} | {public}
            chosen.append(reasons or TWIN)
        return chosen

    def _reason(self, name: str) -> Reason:
        return Reason("path", name, tuple(sorted(self._private.paths[name] or ())))

    def _with_path(self, reasons: Reasons, name: str, twins: Sequence[File] | None) -> Reasons:
        """Gives a file the present readers of a path. With `twins`, the path is that file, and closes its bytes."""
        before = {each for each in reasons if each.kind == "path" and each.name == name}
        rank = max((each.rank for each in before), default=0)
        if twins is not None and (not rank or (self.is_new and name == str(self.path))):
            rank = next_rank(twins)
        return reasons - before | {self._reason(name)._replace(rank=rank)}

    def _is_replaced(self, reason: Reason, public: Reason) -> bool:
        """Whether `--reader all` takes the place of a reason."""
        return reason[:2] == public[:2] or (
            reason.kind == "path" and reason.name in {self._real, str(self.path)}
        )

    def _is_secret(self, files: Sequence[File]) -> bool:
        """Whether bytes are private here, perhaps by a file that is gone. Only `--reader all` opens them."""
        shared = [file._replace(reasons=file.reasons - NO_SHARE) for file in files]
        return (
            any(restricts(file, self._lists) for file in files)
            and audience(shared, self._lists) is not EVERYONE
        )

    def notes(self, published: Path, oid: Oid) -> list[str]:
        """Warnings about readers that the publisher may not expect."""
        notes = [
            f"{str(link)!r} leads here and keeps its readers; publish it with --reader to change them"
            for link in self.other_links
        ]
        if self.readers and not self._private.paths[str(self.path)]:
            notes.append(
                f"the access list of {self.path} is lost, so only the own cluster gets it; --reader sets one"
            )
        elif self.readers and not self.is_new:
            notes.append(f"only the readers of {self.path} get it, as before; {OPEN_HINT}")
        found = {} if self._is_plain else self.store.access.audiences(self._files, self._lists)
        found = {each: EVERYONE if self._is_for_cluster(keys) else keys for each, keys in found.items()}
        if self.readers:
            listed = frozenset(map(str, self.readers))
            wider = [each for each, keys in found.items() if keys is EVERYONE or not keys <= listed]
            if self.store.access.is_member and wider:
                really = self.store.access.audiences(wider)
                wider = [
                    each
                    for each in wider
                    if (keys := really[each]) is EVERYONE or keys - listed - {CLUSTER_KEY}
                ]
            return notes + [self._wider_note(each, published) for each in wider[:SHOWN_MAX]]
        if found.get(oid, EVERYONE) is not EVERYONE:
            return [
                *notes,
                f"{published} was pulled as private, or is part of something private; {OPEN_HINT}",
            ]
        closed = (self._files[each] for each, keys in found.items() if keys is not EVERYONE)
        return notes + list(islice(dict.fromkeys(map(self._closed_note, closed)), SHOWN_MAX))

    def _is_for_cluster(self, keys: Readers) -> bool:
        """Whether a file was pulled from a member that gave it no readers. Publishing it would give it none either."""
        return (
            not (self.readers or self.is_opened)
            and self.store.access.is_member
            and CLUSTER_KEY in (keys or ())
        )

    def _closed_note(self, path: str) -> str:
        if (above := listed_path(path, self._private)) is not None:
            return f"only the readers of {above} get that part, as before; publish it with --reader all to change that"
        return f"{path} has the bytes of a private file, so others cannot pull it; {OPEN_HINT}"

    def _wider_note(self, oid: Oid, published: Path) -> str:
        path = self._files[oid]
        shown = str(published) if self.store.root.has_blob_at(Path(path)) else path
        for file in self.store.access.files([oid]).get(oid, ()):
            is_open = EVERYONE in grants([file], self._lists).values() and self.store.access.is_public(oid)
            if is_open and not self.store.root.has_blob_at(Path(file.path)):
                return f"{file.path} stays public, although it is in {published} too"
        return f"{shown} has further readers for another reason; megalfs info shows them"


def _private_paths(store: Store) -> Lists:
    """The paths with readers, and those whose lists are lost."""
    lists = store.access.lists().opened()
    return replace(lists, paths={path: keys for path, keys in lists.paths.items() if keys is not EVERYONE})


def _set_readers(store: Store, paths: set[Path], readers: set[NodeKey], private: Lists) -> None:
    """Changes the readers of a path in all its spellings. Only its next publication gives a file further readers."""
    if readers:
        store.access.rules.set_path_readers(paths, {store.root.identity.public_key(), *readers})
        _write_down(store, paths)
    else:
        if any(listed_path(str(path), private) for path in paths):
            _write_down(store, paths)
        store.access.rules.set_path_readers(paths, ())


def _write_down(store: Store, paths: set[Path]) -> None:
    """Writes what the present lists leave of the reasons at some paths into the records, so that it outlasts them."""
    from megalfs.engine.publish.unpublishing import earlier_versions

    lists, index = store.access.lists(), store.index

    def is_there(name: str | Path) -> bool:
        return any(map(Path(name).is_relative_to, paths))

    def left_of(reasons: Reasons, path: str) -> Iterator[Reason]:
        for reason in (covered(each, path, lists) for each in reasons):
            keys = lists.paths.get(reason.name) if reason.kind == "path" else EVERYONE
            yield (
                reason
                if keys is EVERYONE
                else reason._replace(keys=tuple(sorted(keys.intersection(reason.keys))))
            )

    def change(_: Oid, place: Place) -> Reasons:
        return frozenset(left_of(place.reasons, str(place.path)))

    files = [each for path in paths for each in index.places_at_or_below(path)]
    store.access.rewrite(
        files + index.places_with(lambda each: bool(each.name) and is_there(each.name)), change
    )
    if not any(on_disk.is_dir(path) for path in paths):
        return
    # The trees of pulls and of older releases do not name their directories.
    top, directories = real_path(min(paths)), index.directories()
    trees = {oid for each, oid in directories.items() if is_there(each)}
    trees -= {oid for each, oid in directories.items() if not is_there(each)}
    folders = [top, *(real_path(each) for each in directories if is_there(each))]
    trees.update(earlier_versions(store, folders, {place.path: oid for oid, place in files}))

    def change_tree(_: Oid, place: Place) -> Reasons:
        unnamed = frozenset(each for each in place.reasons if not each.name)
        return place.reasons - unnamed | frozenset(left_of(unnamed, str(top)))

    store.access.rewrite(
        (each for each in index.places_of(trees) if store.root.has_blob_at(each[1].path)), change_tree
    )


def _is_retargeted(store: Store, link: Path) -> bool:
    """Whether a symlink's readers also guard the files of an earlier target, as after `current` went from v1 to v2."""
    places = store.index.places_with(lambda each: each.kind == "path" and each.name == str(link))
    files = [
        (oid, each.path)
        for oid, each in places
        if not store.root.has_blob_at(each.path) and os.path.lexists(each.path)
    ]
    inside = {
        oid
        for oid, file in files
        if file.is_relative_to(link) or real_path(file).is_relative_to(real_path(link))
    }
    return any(oid not in inside for oid, _ in files)
