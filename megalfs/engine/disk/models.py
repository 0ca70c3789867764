"""Applies `engine/formats/whole.py` to files on this disk."""

from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.engine.formats.whole import Verdict, judge

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path


def judge_files(
    sizes: Mapping[str, int],
    place_of: Callable[[str], Path | None],
    selects: Callable[[str], bool] | None = None,
) -> Verdict:
    """As `judge`. `place_of` says where a file lies, if it has arrived. Blocks."""

    def read(path: str) -> bytes | None:
        with suppress(OSError):
            return None if (place := place_of(path)) is None else place.read_bytes()
        return None

    def read_start(path: str, count: int) -> bytes | None:
        if (place := place_of(path)) is None:
            return None
        with suppress(OSError), place.open("rb") as file:
            return file.read(count)
        return None

    return judge(sizes, read, selects, read_start)
