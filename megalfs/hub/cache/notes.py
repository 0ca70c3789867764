"""Reads the notes that `hf download --local-dir` leaves in its directory.

    .cache/huggingface/download/<path>.metadata       a file's commit, ETag and date, one on each line
    .huggingface/download/<path>.metadata             the same, from huggingface_hub 0.23

Earlier clients leave no notes. Later ones ignore those of 0.23, so a file may have two.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from megalfs.engine.disk.foreign import NOTE_FOLDERS, notes_of

NOTE_BYTES_MAX = 4096


def note_folders(directory: Path) -> list[Path]:
    """The directories that hold a download's notes."""
    return [Path(folder) for each in NOTE_FOLDERS for folder, _, _ in os.walk(directory / each)]


def noted_files(directory: Path) -> Iterator[tuple[str, Path]]:
    """The ETag and path of each file of a download."""
    notes: dict[str, list[str]] = {}
    for top in (f"{directory}/{each}/" for each in NOTE_FOLDERS):
        for folder, _, names in os.walk(top):
            for note in (f"{folder.rstrip('/')}/{name}" for name in names if name.endswith(".metadata")):
                notes.setdefault(note.removeprefix(top).removesuffix(".metadata"), []).append(note)
    for path, each in notes.items():
        if (etag := _newest_etag(each)) is not None:
            yield etag, directory / path


def is_local_download(directory: Path, path: str) -> bool:
    """Whether a client has written this file of a directory."""
    return any(os.path.lexists(f"{directory}/{each}/{path}.metadata") for each in NOTE_FOLDERS)


def noted_etag(path: Path) -> str | None:
    """The ETag of the last download to a path."""
    return _newest_etag(notes_of(str(path)))


def _newest_etag(notes: Iterable[str]) -> str | None:
    return max(filter(None, map(_read, notes)), default=(0.0, None))[1]


def _read(note: str) -> tuple[float, str] | None:
    """A note's date and ETag."""
    with suppress(OSError, ValueError), open(note, encoding="utf-8") as file:  # noqa: PTH123
        _, etag, *date = file.read(NOTE_BYTES_MAX).splitlines()
        with suppress(ValueError, IndexError):
            return float(date[0]), etag.strip()
        return 0.0, etag.strip()
    return None
