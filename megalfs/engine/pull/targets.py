"""Interprets a TARGET locally: as a link, pointer files, an oid, a file, or a published name.

`pull`, `pull -n` and the commands that inspect one blob all parse their TARGET here. This module does not use the
network. `name_targets.py` resolves names.
"""

import logging
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal
from urllib.parse import urlsplit

from msgspec import Struct, field

from megalfs import on_disk
from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.disk.stamp import Stamp, stamp_of
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.formats.pointer import POINTER_BYTES_MAX, Pointer, pointer_damage
from megalfs.engine.protocol.link import HF_SCHEME, LINK_SCHEME, Kind, Link
from megalfs.engine.protocol.names import parse_name
from megalfs.engine.protocol.pathrules import escape_for_terminal, name_fault, unbroken
from megalfs.engine.protocol.revisions import without_main
from megalfs.engine.publish.moves import files_behind_symlinks, trees_at
from megalfs.engine.pull.request import Located
from megalfs.engine.store.reasons import Reasons
from megalfs.engine.writing.gc import half_done
from megalfs.errors import NotFoundError, UsageError
from megalfs.syntax.sources import Sources
from megalfs.syntax.urls import parse_http_url

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Blob

log = logging.getLogger(__name__)

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")
_OID = re.compile(r"(?:sha256:)?[0-9a-fA-F]{64}\Z")
_SHORT = re.compile(r"[0-9a-fA-F]{6,63}\Z")
_CODE = re.compile(r"\W*([0-9]{4})[\W_]*([a-z]+)[\W_]+([a-z]+)[\W_]+([a-z]+)\W*")
_ADDRESS = re.compile(r"[^/:\s]+:[0-9]{1,5}\Z")
_CATALOG = re.compile(
    r"(?:s3|gs|az|oci|ollama)://|https?://(?!(?:www\.)?(?:huggingface|hf)\.co/|[^?#]*/(?:sha256:)?[0-9a-f]{64}(?:\?[^#]*)?\Z)",
    re.IGNORECASE,
)
_PATH = re.compile(r"~?\.{0,2}/|\.{1,2}\Z")  # never a name: `/x`, `./x`, `../x`, `~/x`, `.`


class Wanted(Struct, frozen=True, kw_only=True):
    """One blob to pull. `target` is set if the TARGET implies a destination, as a pointer file does."""

    oid: Oid
    name: str
    in_tree: str = ""  # the file's path in its tree
    size: int | None = None
    manifest: ManifestId | None = None
    kind: Kind = "blob"
    reasons: Reasons | None = None  # instead of those of the command
    target: Path | None = None
    sources: Sources = field(default_factory=Sources)
    located: Located | None = None
    is_secret: bool = False  # of a gated or private model
    source: str = (
        ""  # how it was requested; see `BY_NAME`. Only a tree with the same source is its next version
    )
    note: str | None = None
    stamp: Stamp | None = None  # of the pointer file, when it was read


class Target(Struct, frozen=True):
    """A parsed TARGET.

    Attributes:
        kind: `directory` is a directory of pointer files. `file` is a file that is not a pointer. `name` is a
            published name, even if `path` exists.
        path: the text as a path, which may not exist.
        wanted: the blobs that the text itself identifies. Empty for a name or a file.
    """

    text: str
    kind: Literal["link", "pointer", "directory", "oid", "file", "name"]
    path: Path
    wanted: tuple[Wanted, ...] = ()


def read_target(text: str, *, cwd: Path) -> Target:
    """Parses one TARGET.

    Raises:
        UsageError: the text is empty, or is a malformed link.
        NotFoundError: the text is a path that does not exist.
    """
    if not text:
        raise UsageError("TARGET is empty")
    pasted = unbroken(text).strip("<>")
    if pasted.lower().startswith(LINK_SCHEME) or _OID.match(pasted):
        text = pasted
    path = one_spelling(cwd / text)
    if text.lower().startswith(LINK_SCHEME) or _URL.match(text):
        return _read_link(text, path)
    # A directory pulled by a bare oid has that oid as its name. The text still means the oid.
    if on_disk.is_dir(path) and not _OID.match(text):
        pointers = tuple(_pointers_below(path))
        kind: Literal["directory", "name"] = "directory" if pointers or _PATH.match(text) else "name"
        return Target(text, kind, path, pointers)
    if (pointer := pointer_at(path, is_named=True)) is not None:
        return Target(text, "pointer", path, (_wanted_by(pointer, path),))
    if _OID.match(text):
        oid = Oid.parse(text)
        return Target(text, "oid", path, (Wanted(oid=oid, name=str(oid)),))
    if _ADDRESS.match(text) and not on_disk.exists(path):
        raise UsageError(
            f"'{escape_for_terminal(text)}' is a peer address, not a file",
            hint=f"megalfs pull TARGET --peer {text}",
        )
    if _PATH.match(text):
        if not on_disk.exists(path):
            raise NotFoundError(f"no such file: '{escape_for_terminal(text)}'")
        return Target(text, "file", path)
    return Target(text, "name", path)


def check_no_code(texts: Sequence[str]) -> None:
    """Raises UsageError for a code of `send`. As a name, its secret words would be sent to other machines."""
    for text in (*texts, " ".join(texts)):
        found = _CODE.fullmatch(text.lower())
        if found is not None and not os.path.lexists(text) and _are_code_words(found.groups()[1:]):
            hint = f"megalfs receive {'-'.join(found.groups())}"
            raise UsageError("this is a code of megalfs send, not a name", hint=hint)


def _are_code_words(words: Sequence[str]) -> bool:
    """Misspelt words still give the secret away. They count if they are near a code word, and one word is right."""
    from difflib import get_close_matches

    from mnemonic import Mnemonic

    known = Mnemonic("english").wordlist
    wrong = [word for word in words if word not in known]
    return len(wrong) < len(words) and all(get_close_matches(word, known, cutoff=0.75) for word in wrong)


def is_catalog_address(text: str) -> bool:
    """Whether catalogs/ pulls a TARGET. The Hub's pages and URLs that end with an oid are not among them."""
    return _CATALOG.match(text) is not None


def _read_link(text: str, path: Path) -> Target:
    is_link = text.lower().startswith(LINK_SCHEME)
    return Target(text, "link", path, (_from_link(Link.parse(text)) if is_link else _from_url(text),))


def file_there(path: Path, store: Store) -> Wanted:
    """The blob of a file that is not a pointer. Raises UsageError unless the store knows the file."""
    blob = store.at(path)
    if blob is None:
        raise UsageError(
            f"{str(path)!r} is not a pointer file",
            hint="TARGET is a pointer file, a directory of them, a link, an oid or a published name",
        )
    return Wanted(oid=blob.oid, size=blob.size, name=path.name, target=path)


def _from_url(url: str) -> Wanted:
    """The blob and origin of a URL that ends with an oid. Raises UsageError for any other URL."""
    oid = urlsplit(parse_http_url(url)).path.rpartition("/")[2] if url.lower().startswith("http") else ""
    if not _OID.match(oid):
        hint = f"pull takes {HF_SCHEME}, s3://, gs://, az://, https://, oci:// and ollama://; "
        hint += "other commands take the pulled path"
        raise UsageError(f"this command cannot use '{escape_for_terminal(url[:300])}'", hint=hint)
    return Wanted(oid=Oid.parse(oid), name=oid, sources=Sources(origins=(url,)))


def _from_link(link: Link) -> Wanted:
    return Wanted(
        oid=link.oid,
        name=link.name or str(link.oid),
        size=link.size,
        manifest=link.manifest,
        kind=link.kind,
        sources=link.sources,
    )


def pointer_at(path: Path, *, is_named: bool = False) -> Pointer | None:
    """The pointer in a file, or None for anything else. Large files are not read.

    A damaged pointer raises UsageError if the user named the file, and is a warning otherwise.
    """
    try:
        if not on_disk.is_file(path) or path.stat().st_size > POINTER_BYTES_MAX:
            return None
        content = path.read_bytes()
    except OSError:
        return None
    pointer = Pointer.parse(content)
    if pointer is None and (damage := pointer_damage(content)):
        text = f"{str(path)!r} is not a valid pointer file: {damage}"
        if is_named:
            raise UsageError(text)
        log.warning("%s; left as it is", text)
    return pointer


def _wanted_by(pointer: Pointer, path: Path) -> Wanted:
    if pointer.extensions:
        raise UsageError(
            f"{str(path)!r} needs the git-lfs extension {pointer.extensions[0]!r}",
            hint="in its work tree, without -o: megalfs pull .",
        )
    return Wanted(oid=pointer.oid, size=pointer.size, name=path.name, target=path, stamp=stamp_of(path))


def _pointers_below(directory: Path) -> Iterator[Wanted]:
    for path in files_below(directory):
        if not on_disk.is_symlink(path) and (pointer := pointer_at(path)) is not None:
            yield _wanted_by(pointer, path)


def files_below(directory: Path) -> Iterator[Path]:
    """The files below a directory, except those in `.git`."""
    for folder, folders, files in os.walk(directory):
        folders[:] = sorted(name for name in folders if name != ".git")
        yield from (Path(folder) / name for name in sorted(files))


def is_in_work_tree(path: Path) -> bool:
    """Whether a path is a git work tree, or below one. Blocks."""
    return any(map(os.path.exists, (each / ".git" for each in (path.absolute(), *path.absolute().parents))))


# Looking up a TARGET in this root.


def find_blob(store: Store, text: str) -> Blob:
    """The blob of this root that a TARGET means. A changed or missing file means the blob that it held.

    Raises:
        NotFoundError: this root has no such blob.
    """
    _check_not_of_hub(text)
    blob = current_blob(store, text) or _recorded_blob(store, Path(text))
    if blob is None:
        _check_digits(store, text)
        if any(each.record.name == text and not each.record.is_withdrawn for each in store.names.all()):
            raise NotFoundError(
                f"the name {text!r} is published, but its newest version is not on this machine",
                hint=f"megalfs versions {shlex.quote(text)} says where it is, and megalfs pull fetches it",
            )
        raise NotFoundError(f"no such file was published or pulled here: {text!r}", hint=_near(store, text))
    return blob


def current_blob(store: Store, text: str) -> Blob | None:
    """As `find_blob`, but None for a changed or missing file, and for an unknown TARGET."""
    path, real = one_spelling(Path(text)), Path(os.path.realpath(text))
    tree = store.index.directory_at(path) or store.index.directory_at(real)
    tree = tree or next(iter(trees_at(store, real).values()), None)
    blob = (store.at(path) or store.at(real)) if tree is None else store.find(tree)
    if blob is None:
        with suppress(OSError, NotFoundError):  # the text is not a valid file name, or the file is gone
            blob = _blob_of(store, read_target(text, cwd=Path()))
    return blob


def _recorded_blob(store: Store, path: Path) -> Blob | None:
    known = store.index.place_at(one_spelling(path)) or store.index.place_at(Path(os.path.realpath(path)))
    if known is not None:
        return store.find(known[0])
    moved = {} if os.path.isdir(path) else files_behind_symlinks(store, path)  # noqa: PTH112 - never raises
    return next(map(store.find, moved.values()), None)


def _check_not_of_hub(text: str) -> None:
    """Raises NotFoundError for a model's name. `ls` shows such names, but the root knows only the files."""
    if text.startswith(HF_SCHEME):
        raise NotFoundError(
            f"this command takes no hf:// names: {text!r}",
            hint="name the path of a file; megalfs keep holds a whole model, and hf cache rm removes one",
        )


def _check_digits(store: Store, text: str) -> None:
    """Raises NotFoundError for too few digits of a SHA-256, and names the blobs that begin with them."""
    if re.fullmatch(r"[0-9a-fA-F]{1,5}", text) and (found := store.index.oids(text.lower())):
        raise NotFoundError(
            f"{text!r} is too short: type at least 6 digits of a SHA-256",
            hint=f"did you mean {' or '.join(str(oid)[:12] for oid in found[:3])}?",
        )


def _near(store: Store, text: str) -> str:
    """A hint with the most similar name in this root."""
    from megalfs.syntax.spelling import close_words

    names = [signed.record.name for signed in store.names.all() if not signed.record.is_withdrawn]
    paths = [
        path for blob in store.blobs() for path in (*blob.directories, *(each.path for each in blob.places))
    ]
    near = close_words(text, [*names, *(path.name for path in paths)])
    near = [text] if any(path.name == text for path in paths) else near
    if not near:
        return "megalfs ls shows what is here"
    return f"did you mean {next((str(path) for path in paths if path.name == near[0]), near[0])!r}?"


def find_short(store: Store, text: str) -> Wanted | None:
    """Resolves an oid prefix, as `ls` and `status` print it. Unfinished pulls count too.

    Raises:
        UsageError: several oids have this prefix.
    """
    if _SHORT.match(text) is None:
        return None
    digits = text.lower()
    found = dict.fromkeys(store.index.oids(digits), "")
    found |= {
        each.oid: each.target.name for each in half_done(store.root) if str(each.oid).startswith(digits)
    }
    if len(found) > 1:
        raise UsageError(f"several oids begin with {text}: {', '.join(sorted(map(str, found)))}")
    for oid, name in found.items():
        blob = store.find(oid)
        paths = [*blob.directories, *(place.path for place in blob.places)] if blob is not None else []
        is_tree = blob is not None and bool(blob.directories)
        return Wanted(
            oid=oid, name=name or (paths[0].name if paths else str(oid)), kind="tree" if is_tree else "blob"
        )
    return None


def to_remove(store: Store, text: str) -> Oid | Path:
    """The target of `megalfs rm`: a path that exists or is indexed, else the blob of an oid, link or name."""
    _check_not_of_hub(text)
    path = one_spelling(Path(text))
    if os.path.lexists(path) or store.index.place_at(path) is not None:
        return path
    target = read_target(text, cwd=Path())
    if target.wanted:
        return target.wanted[0].oid
    if target.kind == "name" and (blob := _named(store, text)) is not None:
        return blob.oid
    short = find_short(store, text)
    _check_digits(store, text)
    return path if short is None else short.oid


def _blob_of(store: Store, target: Target) -> Blob | None:
    if target.kind == "name":
        if (blob := _named(store, target.text)) is not None:
            return blob
        short = find_short(store, target.text)
        return None if short is None else store.find(short.oid)
    if target.kind == "file":
        return store.at(target.path)
    return store.find(target.wanted[0].oid) if len(target.wanted) == 1 else None


def _named(store: Store, name: str) -> Blob | None:
    """The blob of the newest record of a name, whichever key signed it."""
    records = [signed.record for signed in store.names.all(name) if not signed.record.is_withdrawn]
    if not records and without_main(name) != name:
        return _named(store, without_main(name))
    return store.find(max(records, key=lambda record: record.seq).oid) if records else None


def describe(store: Store, text: str) -> dict[str, object]:
    """Describes a TARGET: its kind, its oid if known, its size, and whether it is here. Raises like a pull."""
    target = read_target(text, cwd=Path.cwd())
    if target.kind == "directory":
        size = sum(each.size or 0 for each in target.wanted)
        return {"kind": target.kind, "pointers": len(target.wanted), "size": size}
    blob = _blob_of(store, target)
    if target.kind == "name":
        parse_name(text)
        return {"kind": target.kind, "oid": None if blob is None else str(blob.oid), "held": blob is not None}
    wanted = target.wanted[0] if target.wanted else file_there(target.path, store)
    return {
        "kind": target.kind,
        "oid": str(wanted.oid),
        "size": blob.size if blob is not None else wanted.size,
        "held": blob is not None and blob.is_held,
    }


def link_of(store: Store, blob: Blob) -> Link:
    """The link that `publish` printed, without the addresses."""
    names = (each for each in store.names.all() if not each.record.is_withdrawn)
    signed = next((each for each in names if each.record.oid == blob.oid), None)
    file_name = next((path.name for path in (*blob.directories, *(place.path for place in blob.places))), "")
    shown = (signed.record.name if signed is not None else file_name).rpartition("/")[2]
    return Link(
        oid=blob.oid,
        name=shown if name_fault(shown) is None else None,
        size=blob.size,
        manifest=blob.manifests[0] if blob.manifests else None,
        kind=signed.record.kind if signed is not None else "tree" if blob.directories else "blob",
        key=signed.key if signed is not None else None,
    )
