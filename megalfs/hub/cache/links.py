"""Finds the symlinks that lead to a blob in the Hub's cache.

A blob and its links must be removed together. `hf cache ls` and `hf cache rm` skip a whole repository that has one
broken link, and do not count a blob that has no link.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.paths import real_path


def links_to(blob: Path, folder: Path) -> Iterator[Path]:
    """The symlinks to a blob in all snapshots of a repository. The blob need not exist."""
    for directory, _, names in os.walk(folder / "snapshots"):
        for name in names:
            link = f"{directory}/{name}"  # pathlib is slow, and data sets have many files
            with suppress(OSError):
                if os.readlink(link).endswith(blob.name) and real_path(link) == real_path(blob):  # noqa: PTH115
                    yield Path(link)


def drop_broken_links(blob: Path) -> None:
    """Removes the links to a blob that is gone."""
    for link in links_to(blob, blob.parents[1]):
        with suppress(OSError):
            if not on_disk.exists(link):
                link.unlink()
