"""Lists temporary files that no pull can resume, so that a later command removes them after a kill."""

from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.json_files import read_json, write_json
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.owner import Owner
from megalfs.engine.disk.takeover import is_own_file, silence_s
from megalfs.errors import StoreError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from megalfs.engine.store.root import Root

JOURNAL_AGE_S_MAX = 86400.0  # a group of small files takes seconds, and a large copy minutes


def remove_left_behind(root: Root) -> None:
    """Removes the temporary files of processes that have ended."""
    here = root.owner()
    with suppress(OSError, StoreError):  # the root may be read-only, or fail
        for path in list(root.groups.iterdir()):
            document = read_json(path) or {}
            owner, parts = Owner.from_json(document.get("owner")), document.get("parts")
            if owner is None or not isinstance(parts, list):
                continue
            is_alive = owner.is_alive(here, wrote=path)  # None in another container
            if is_alive or (is_alive is None and silence_s(path) < JOURNAL_AGE_S_MAX):
                continue
            for part in (Path(str(name)) for name in parts):
                if is_own_file(part.name):
                    with suppress(OSError):
                        part.unlink()
            path.unlink(missing_ok=True)


@contextmanager
def journal(root: Root, paths: list[str]) -> Iterator[None]:
    """Lists temporary files while they are being written."""
    path = root.groups / f"{nonce()}.json"
    with map_os_errors("cannot record which files are being written"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_json(path, {"owner": root.owner().to_json(), "parts": list(paths)})
    try:
        yield
    finally:
        path.unlink(missing_ok=True)
