"""Publishes a file or a directory and returns its link. Needs no event loop and no network.

A directory becomes a tree blob beside the blobs of its files, so a sharded model is one name and one link.
"""

import heapq
import logging
import os
import re
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.disk.foreign import has_notes, is_of_client
from megalfs.engine.disk.models import judge_files
from megalfs.engine.disk.nfs import refreshed
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.stamp import ChangedError, Stamp, stamp_of
from megalfs.engine.disk.writers import StillWrittenError, check_not_written
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.formats.profile import check_file_size
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.publish.git_ignores import HARMLESS
from megalfs.engine.publish.ignore import exclude_rules, is_ignored
from megalfs.engine.publish.ingest import Published, publish
from megalfs.engine.publish.logins import LOGIN
from megalfs.engine.publish.moves import follow_move
from megalfs.engine.publish.omissions import NO_OMISSIONS, Omissions
from megalfs.engine.publish.rewriting import Shards
from megalfs.engine.publish.scan import BY_DEFAULT, EXCLUDED, Allowed, Scan, is_own_directory, scan
from megalfs.engine.store.handing import hand_blob
from megalfs.engine.store.path_marks import clear_unpublished, note_found, spellings, unpublished_paths
from megalfs.engine.store.published_paths import mark_published
from megalfs.engine.store.seeding import noting_seeded
from megalfs.engine.store.snapshots import directory_of, is_staged
from megalfs.errors import NotFoundError, PolicyError, UsageError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from megalfs.engine.chunk.tree import TreeEntry
    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.formats.profile import Profile
    from megalfs.engine.protocol.link import Kind
    from megalfs.engine.store.blob_access import Why
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.naming import Signer
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

NAMES_SHOWN_MAX = 8
_HIDDEN = re.compile(r"(?:[^./][^/]*/)*(\.[^/]+)")  # a path up to its first component that starts with a dot


class PublishedPath(Struct, frozen=True):
    """One PATH, published: a file, or a directory as the tree of its files."""

    path: Path
    blob: Published
    kind: Kind
    files: int
    bytes_total: int
    notes: tuple[str, ...] = ()  # warnings about a directory's content and about the readers
    readers: tuple[NodeKey, ...] = ()  # empty for a public path
    left_out: int = 0  # the number of a directory's files that were not published
    is_part: bool = False  # of a model

    @property
    def oid(self) -> Oid:
        """The blob, or the tree blob."""
        return self.blob.oid

    @property
    def manifest_id(self) -> ManifestId | None:
        """The manifest of that blob."""
        return self.blob.manifest_id


class PublishedLink(Struct, frozen=True):
    """One PATH, published, with the link that others pull."""

    path: Path
    oid: Oid
    size: int
    chunks: int
    manifest_id: ManifestId | None
    link: Link
    files: int  # 1, or the number of published files of a directory; 0 for a directory given as NAME@REV
    bytes_total: int  # the size of these files
    left_out: int = 0  # other files of the directory
    absolute_path: Path | None = None  # the program may change its directory before `unpublish`

    @classmethod
    def of(cls, entry: PublishedPath, link: Link) -> PublishedLink:
        """Combines a published path with its link."""
        blob = entry.blob
        return cls(
            entry.path,
            blob.oid,
            blob.size,
            blob.chunks,
            blob.manifest_id,
            link,
            entry.files,
            entry.bytes_total,
            entry.left_out,
            entry.path.absolute(),
        )


def is_revision(path: Path) -> bool:
    """Whether a PATH stands for `NAME@REV`. An existing file comes first."""
    return "@" in path.name[1:] and not path.is_absolute() and not os.path.lexists(path)


def size_of(
    path: Path,
    exclude: Sequence[str] = (),
    omissions: Omissions = NO_OMISSIONS,
    allowed: Allowed = BY_DEFAULT,
) -> int:
    """The size in bytes of a file, or of all files of a directory.

    Raises:
        NotFoundError: the path does not exist.
        PolicyError, UsageError: `scan` refuses the directory, or the path is inside a root. Models kept in a root are
            allowed.
    """
    _check_path(path)
    if on_disk.is_dir(path):
        return sum(found.size for found in scan(path, exclude, omissions, allowed=allowed).files)
    return path.stat().st_size


def _check_path(path: Path) -> None:
    """Refuses a path that does not exist or belongs to a root."""
    if is_own_directory(Path(os.path.realpath(path))):
        raise PolicyError(f"{str(path)!r} is in megalfs's own directory, which holds a private key")
    if not on_disk.exists(path):
        raise NotFoundError(f"no such file: {str(path)!r}")


def publish_path(
    store: Store,
    path: Path,
    *,
    profile: Profile | None = None,
    progress: Callable[[int], None] | None = None,
    at: Callable[[str], None] | None = None,
    readers: Sequence[NodeKey] | None = None,
    exclude: Sequence[str] = (),
    allowed: Allowed = BY_DEFAULT,
    confirm: Callable[[], None] = lambda: None,
    name: str | None = None,
    live: str | None = None,
    hashed: Mapping[str, EncodedManifest] | None = None,
    elsewhere: Sequence[TreeEntry] = (),
) -> PublishedPath:
    """Publishes and signs a file, or every file of a directory and its tree.

    Args:
        readers: the keys that may read it from now on. Empty makes it public; None keeps the readers.
        profile: how files are cut. None keeps the profile of a known file, or uses the default.
        progress, at: called with bytes hashed, and with the name of each file before it is read.
        exclude: gitignore patterns for files of a directory. They apply to its later publications too.
        confirm: called after the last file of a directory. If it raises, no tree is published.
        name: the name that will point to it. It has readers too, and takes only a whole model.
        live: a name. A snapshot for that name is served instead of the path, which may then change.
        hashed, elsewhere: manifests of the files staged for `live`, by name; the model's files on other machines.
    """
    from megalfs.engine.publish.audience import Audience

    if not (is_own := live is not None and is_staged(store.root, path, live)):
        _check_path(path)
    omissions = Omissions.of(store.root)  # a path that is refused keeps its readers
    found, unpublished = _settled_files(path, exclude, omissions, allowed), omissions.paths
    needs_whole = bool(name or live) and not allowed.part
    is_part, warns = (False, []) if elsewhere else check_model(path, found, profile, needs_whole=needs_whole)
    shards = Shards(store, path, () if found is None or is_own else found.files)
    warns += [] if allowed.part else shards.check(needs_whole=needs_whole)
    if found is not None:  # for each of many single files, a search of the index would cost too much
        omissions.add_patterns(store.root, path, exclude, found.samples())
        follow_move(store, path)
    _note_cached(store, path, found)
    audience = Audience.of(store, path, readers, name or live)
    with _obeying_unpublish(store, unpublished), ExitStack() as stack:
        try:
            why, served = noting_seeded(audience.why), path
            files = None if found is None else found.files
            if live is not None:
                from megalfs.engine.publish.live import copied

                copy = stack.enter_context(copied(store, live, path, files, progress))
                why, served, files = noting_seeded(copy.reasons(audience.why)), copy.path, copy.files
                copy.record(store, why, hashed or {})
            if found is not None:
                entry = _publish_directory(
                    store, found, Scan(served, files or []), profile, progress, at, why, confirm, elsewhere
                )
            else:
                if at is not None:
                    at(path.name)
                blob = publish(store, served, is_signed=True, profile=profile, progress=progress, why=why)
                entry = PublishedPath(path, blob, "blob", 1, blob.size, excluded_file_notes(path, exclude))
        except ChangedError as error:
            raise StillWrittenError(str(error), hint=error.hint) from error
        if not unpublished.isdisjoint(map(str, spellings(path))):
            clear_unpublished(store.root, path)
        _offer(store, entry)
        shards.note_published()
        notes = (*warns, *entry.notes, *audience.notes(entry.path, entry.oid))
        return replace(entry, notes=notes, readers=audience.readers, is_part=is_part)


def _offer(store: Store, entry: PublishedPath) -> None:
    """Lets all running nodes serve a publication, also one of files that were a former cluster's."""
    store.access.membership.release(_blobs_of(store, entry))
    hand_blob(store.root, entry.oid, entry.kind)


def _blobs_of(store: Store, entry: PublishedPath) -> Iterator[Oid]:
    yield entry.oid
    if entry.kind == "tree":
        yield from (
            each.oid for each in Tree.decode(store.read_bytes(entry.oid, bytes_max=TREE_BYTES_MAX)).entries
        )


def check_model(
    path: Path, found: Scan | None, profile: Profile | None, *, needs_whole: bool
) -> tuple[bool, list[str]]:
    """Checks a file or a scanned directory before it is hashed.

    Returns:
        Whether it is only a part of a model, and the warnings about that.

    Raises:
        UsageError: a file is too large.
        IncompleteError: it `needs_whole`, and lacks files that the user has not left out.
    """
    selects: Callable[[str], bool]
    if found is None:
        top, selects = path.parent, path.name.__eq__
        sizes = {path.name: stamp.size if (stamp := stamp_of(path)) else 0}
    else:
        top, selects, sizes = path, found.selects, {file.name: file.size for file in found.files}
    for name in heapq.nlargest(1, sizes, key=sizes.__getitem__):
        check_file_size(str(top / name), sizes[name], profile)
    verdict = judge_files(sizes, top.joinpath, selects)
    if needs_whole:
        verdict.check(repr(str(path)))
    unfiltered = judge_files(sizes, top.joinpath) if found and found.left_out else verdict
    return bool(unfiltered.as_published().faults), verdict.warnings(repr(str(path)))


def _note_cached(store: Store, path: Path, found: Scan | None) -> None:
    """Notes new files of the Hub's clients as found. Once they are in the index, they would count as ours."""
    top = os.path.realpath(path)
    is_download = any(has_notes(top[:at]) for at, letter in enumerate(top) if letter == "/")
    holds_download = found is not None and any(
        os.access(f"{each}/download", os.F_OK) for each in found.hub_notes
    )
    if "s--" in top or "/blobs/" in top or is_download or holds_download:
        files = [top] if found is None else [f"{top}/{file.name}" for file in found.files]
    else:
        links = () if found is None else (f"{top}/{file.name}" for file in found.files if file.is_link)
        files = [real for real in map(os.path.realpath, links) if not real.startswith(f"{top}/")]
    for file in files:
        if is_of_client(real := Path(file).resolve()) and store.index.place_at(real) is None:
            note_found(store.root, real)


def excluded_file_notes(path: Path, exclude: Sequence[str]) -> tuple[str, ...]:
    """Warns about a PATH that matches `--exclude`, as after `publish * --exclude '*.log'`."""
    if not is_ignored(exclude_rules(exclude, path.parent), path.name, is_directory=False):
        return ()
    return (f"{escape_for_terminal(str(path))} is not left out: --exclude applies only inside a directory",)


@contextmanager
def _obeying_unpublish(store: Store, before: Set[str]) -> Iterator[None]:
    """Hashing can take an hour. It must not bring back a path that the user unpublishes meanwhile."""
    try:
        yield
    finally:
        for path in unpublished_paths(store.root) - before:
            from megalfs.engine.publish.unpublishing import unpublish

            unpublish(store, Path(path))


def _settled_files(path: Path, exclude: Sequence[str], omissions: Omissions, allowed: Allowed) -> Scan | None:
    """Scans a directory; None for a file. Raises if a program is still writing."""
    if not on_disk.is_dir(path):
        if on_disk.is_file(path):
            with map_os_errors(f"cannot read {str(path)!r}"):
                stamp = Stamp.of(refreshed(path, path.stat()))
            check_not_written(path.parent, [(path.name, stamp)])
        return None
    found = scan(path, exclude, omissions, refreshes=True, allowed=allowed)
    if found.left_out and not found.files:
        raise UsageError(f"no files below {str(path)!r}: {left_out_note(found, found.count_left_out())}")
    check_not_written(path, ((file.name, file.stamp) for file in found.files))
    return found


def publish_link(
    store: Store,
    path: Path,
    *,
    name: str | None = None,
    profile: Profile | None = None,
    peers: tuple[HostPort, ...] = (),
    progress: Callable[[int], None] | None = None,
    at: Callable[[str], None] | None = None,
    readers: Sequence[NodeKey] | None = None,
    exclude: Sequence[str] = (),
    allowed: Allowed = BY_DEFAULT,
    is_live: bool = False,
    hashed: Mapping[str, EncodedManifest] | None = None,
    signer: Signer | None = None,
) -> PublishedLink:
    """Runs `publish_path` and `link_of`, and logs the warnings."""
    if signer is not None and name is not None:
        signer.check(store, name)
    entry = publish_path(
        store,
        path,
        profile=profile,
        progress=progress,
        at=at,
        readers=readers,
        exclude=exclude,
        allowed=allowed,
        name=name,
        live=name if is_live else None,
        hashed=hashed,
    )
    for note in entry.notes:
        log.warning("%s", note)
    return PublishedLink.of(entry, link_of(store, entry, name=name, peers=peers, signer=signer))


def _publish_directory(
    store: Store,
    scanned: Scan,
    served: Scan,
    profile: Profile | None,
    progress: Callable[[int], None] | None,
    at: Callable[[str], None] | None,
    why: Why,
    confirm: Callable[[], None],
    elsewhere: Sequence[TreeEntry],
) -> PublishedPath:
    """Publishes the files of `served`, which is `scanned` or its snapshot."""
    from megalfs.engine.publish.publish_tree import publish_tree

    directory = scanned.directory
    found = publish_tree(
        store,
        served.directory,
        is_signed=True,
        profile=profile,
        progress=progress,
        on_file=None if at is None else lambda file: at(file.name.rpartition("/")[2]),
        below=served.files,
        confirm=confirm,
        elsewhere=elsewhere,
        why=why,
    )
    names = [file.path for file in found.files]
    size = sum(file.size for file in found.files)
    left_out = scanned.count_left_out()
    notes = (*_hidden_notes(directory, names), *scanned.warnings())
    if left_out:
        notes += (left_out_note(scanned, left_out), *_still_served_notes(store, scanned))
    return PublishedPath(directory, found.tree, "tree", len(names), size, notes, left_out=left_out)


def left_out_note(found: Scan, count: int) -> str:
    """The message about skipped files. Files that the user did not exclude come first."""
    items = sorted(found.left_out.items(), key=lambda item: item[1] == EXCLUDED)
    names = [name if why == EXCLUDED else f"{name} ({why})" for name, why in items]
    how = "; --exclude '!PATH' takes one" if LOGIN in found.left_out.values() else ""
    return f"left out {count} file{'s' if count != 1 else ''}: {some_names(names)}{how}"


def _still_served_notes(store: Store, found: Scan) -> Iterator[str]:
    top = found.directory.resolve()
    served = [name for name in found.left_out if store.at(top / name) or store.index.below(top / name)]
    if served:
        yield f"published earlier and still served: {some_names(served)}; megalfs unpublish PATH stops that"


def some_names(names: Sequence[str]) -> str:
    """The first names of a list, for a message."""
    more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
    return ", ".join(map(escape_for_terminal, names[:NAMES_SHOWN_MAX])) + more


def _hidden_notes(directory: Path, names: Sequence[str]) -> Iterator[str]:
    """Warns about dot files. They often hold passwords and keys, and `ls` does not show them."""
    hidden = dict.fromkeys(
        found[0] for name in names if (found := _HIDDEN.match(name)) and found[1] not in HARMLESS
    )
    if hidden:
        yield f"the hidden files of {directory.absolute().name} are published too: {some_names(list(hidden))}"


def link_of(
    store: Store,
    entry: PublishedPath,
    *,
    name: str | None,
    peers: tuple[HostPort, ...],
    signer: Signer | None = None,
) -> Link:
    """The link of an entry; a name is signed and stored first. Members now find it by its file name."""
    from megalfs.engine.protocol.pathrules import name_fault

    key = _sign_name(store, entry, name, signer) if name is not None else None
    if name is not None and on_disk.exists(directory_of(store.root, name)):
        from megalfs.engine.publish.live import prune

        prune(store, name)
    else:  # a snapshot is found only by its name
        mark_published(store.root, entry.path, entry.oid, entry.kind)
    # Use the name as typed: in a model cache, the symlink's target is named by its hash.
    shown = (name or Path(os.path.abspath(entry.path)).name).rpartition("/")[2]  # noqa: PTH100 - resolve() follows links
    return Link(
        oid=entry.oid,
        name=shown if name_fault(shown) is None else None,
        size=entry.blob.size,
        manifest=entry.manifest_id,
        kind=entry.kind,
        key=key,
        peers=peers,
    )


def _sign_name(store: Store, entry: PublishedPath, name: str, signer: Signer | None) -> NodeKey:
    """Signs and stores the next record of a name; returns the key that signed."""
    from megalfs.engine.protocol.names import NameRecord
    from megalfs.engine.store.naming import Signer

    meaning = NameRecord(
        name=name,
        oid=entry.oid,
        size=entry.blob.size,
        manifest=entry.manifest_id,
        kind=entry.kind,
        seq=0,
        expires=0,
        is_part=entry.is_part,
    )
    return (signer or Signer()).sign(store, meaning).key
