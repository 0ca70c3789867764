"""Recognises the files that the clients of the Hugging Face Hub own, by their paths and notes alone.

Publishing, pulls and `rm` must spare these files, whatever code is loaded. So these tests belong to the engine.

    models--ORG--NAME/blobs/<etag>                    a blob in a cache; snapshots/ has symlinks to it
    .cache/huggingface/download/<path>.metadata       the note of a file that `hf download --local-dir` wrote
    .huggingface/download/<path>.metadata             the same, from huggingface_hub 0.23
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.paths import is_folder, real_path

SHARED_MARKER = ".huggingface-shared-blobs"  # see huggingface_hub/utils/_shared_blobs.py
REPO_FOLDER = re.compile(r"(models|datasets|spaces|kernels)--(.+)\Z")
NOTE_FOLDERS = (".cache/huggingface/download", ".huggingface/download")
_SNAPSHOT = re.compile(r"/(models|datasets|spaces|kernels)--[^/]+/snapshots/")
# The variables in which libraries name a cache of their own.
_OTHER_CACHES = (
    "TRANSFORMERS_CACHE",  # transformers 4, which also reads the next two
    "PYTORCH_TRANSFORMERS_CACHE",
    "PYTORCH_PRETRAINED_BERT_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "KERNELS_CACHE",
    "HF_KERNELS_CACHE",
    "FASTEMBED_CACHE_PATH",
    "LLAMA_CACHE",
)
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)\})", re.ASCII)


def own_cache(environ: Mapping[str, str]) -> Path:
    """The cache that clients with this environment download to."""
    named = environ.get("HF_HUB_CACHE") or environ.get("HUGGINGFACE_HUB_CACHE")
    return expanded(named, environ) if named else hf_home(environ) / "hub"


def other_caches(environ: Mapping[str, str]) -> tuple[Path, ...]:
    """The caches that this environment names for single libraries."""
    return tuple(expanded(environ[name], environ) for name in _OTHER_CACHES if environ.get(name))


def hf_home(environ: Mapping[str, str]) -> Path:
    """The `HF_HOME` of clients with this environment."""
    if named := environ.get("HF_HOME"):
        return expanded(named, environ)
    base = environ.get("XDG_CACHE_HOME") or str(Path(environ.get("HOME", "~"), ".cache"))
    return expanded(base, environ) / "huggingface"


def expanded(path: str, environ: Mapping[str, str]) -> Path:
    """Expands variables and `~` as clients do. Without a home, `~` stays as it is."""
    known = _VARIABLE.sub(lambda found: environ.get(found[1] or found[2], found[0]), path)
    if known == "~" or known.startswith("~/"):
        known = environ.get("HOME", "~") + known[1:]
    return Path(os.path.expanduser(known))  # noqa: PTH111 - that of Path raises instead


def is_in_cache(path: Path) -> bool:
    """Whether a file is a blob in a cache. Clients replace such files, and never write into them."""
    folder = path.parent
    if folder.name == "blobs":
        return REPO_FOLDER.match(folder.parent.name) is not None
    return folder.parent.name == "blobs" and on_disk.exists(folder.parent / SHARED_MARKER)


def repo_folder(path: Path) -> Path | None:
    """The repository's directory that has this path below its `blobs` or `snapshots`."""
    for folder in (each.parent for each in (path, *path.parents) if each.name in {"blobs", "snapshots"}):
        # A directory that was moved and linked back may have any name.
        if REPO_FOLDER.match(folder.name) or all(
            is_folder(folder / name) for name in ("blobs", "snapshots", "refs")
        ):
            return folder
    return None


def is_cached(path: Path) -> bool:
    """Whether a path is among the blobs or snapshots of a cache. It need not exist."""
    return is_in_cache(path) or repo_folder(path) is not None


def has_notes(directory: Path | str) -> bool:
    """Whether a client has downloaded into a directory."""
    return any(os.path.isdir(f"{directory}/{each}") for each in NOTE_FOLDERS)  # noqa: PTH112 - it must not raise


def is_client_folder(directory: str, path: str) -> bool:
    """Whether a path in a directory holds notes and locks. A project may have a `.huggingface` of its own."""
    if (below := f"/{path}").endswith("/.huggingface"):
        return os.path.isdir(f"{directory}{below}/download")  # noqa: PTH112
    return below.endswith("/.cache/huggingface")


def notes_of(path: str) -> Iterator[str]:
    """The notes of an absolute path. Avoids pathlib, since this runs for each of many files."""
    starts = (at for at, letter in enumerate(path) if letter == "/")
    notes = (f"{path[:at]}/{each}{path[at:]}.metadata" for at in starts for each in NOTE_FOLDERS)
    return (note for note in notes if os.access(note, os.F_OK))


def is_of_client(path: Path) -> bool:
    """Whether a file is in a cache, or has the note of a `--local-dir` download."""
    real = real_path(path)
    return _SNAPSHOT.search(str(real)) is not None or is_in_cache(real) or any(notes_of(str(real)))


def is_unedited_download(path: Path) -> bool:
    """Whether a client has written a file's note since the file's last change."""
    with suppress(OSError):
        return any(Path(note).stat().st_mtime_ns >= path.stat().st_mtime_ns for note in notes_of(str(path)))
    return False
