"""Takes over an abandoned partial: its owner is dead, or runs on another machine and was silent for 30 s.

A process takes a partial by renaming the sidecar (the ticket) to a unique name. Only one of several processes
succeeds. Until the winner has written itself into the sidecar as owner, another process may read the dead owner and
rename the sidecar again. Two checks close this race. After the rename, a process rereads the sidecar and renames it
back if the owner is alive. After writing itself as owner, a process checks that it still has the sidecar.
"""

import hashlib
import os
import stat
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.files import nonce
from megalfs.engine.disk.nfs import is_deleted
from megalfs.engine.disk.owner import Owner
from megalfs.engine.disk.partial_state import PartialState, overwrite, read_state
from megalfs.engine.formats.ids import Oid

PART_SUFFIX = ".megalfs-part"
STATE_SUFFIX = ".megalfs-state"
LINK_SUFFIX = ".megalfs-link"
STAGED_SUFFIX = ".megalfs-staged"  # see `Stage` in engine/pull/options.py
NEXT_SUFFIX = ".megalfs-next"  # see engine/pull/update.py
MANIFEST_SUFFIX = ".megalfs-manifest"  # see keep/manifests.py
OWN_FILES = ".*.megalfs-*"  # matches all these suffixes
NAME_BYTES_MAX = 160  # taken from the target's name; ids need the rest of the 255 bytes
WAITING_NAME_BYTES_MAX = 128  # a partial of the waiting file still has all of that name
HEARTBEAT_S_MAX = 30.0  # a puller flushes five times a second; a machine under load may stall for seconds
GIVE_BACK_S_MAX = 0.05  # how long another process may keep a sidecar that it renamed by mistake
LISTING_ENTRIES_MIN = 500  # a smaller directory is listed for each file
LISTING_S = 1e-4  # a listing is reused this long for each entry that it has


class OwnedPartial(Struct, frozen=True):
    """A partial that this process owns: its open files and its new sidecar state."""

    fd: int
    state_fd: int
    state: PartialState


class _Listing(Struct, frozen=True):
    """A recent listing of a large directory. It saves listing the directory again for each file."""

    until: float  # a `time.monotonic` value
    stems: set[str]  # targets that had a sidecar then, or that this process has begun since


_listings: dict[tuple[int, int], _Listing] = {}  # by device and inode


def is_own_file(name: str) -> bool:
    """Whether a file name belongs to a partial, its sidecar, a temporary link, or a file that waits for its name."""
    return name.startswith(".") and name.endswith(
        (PART_SUFFIX, STATE_SUFFIX, LINK_SUFFIX, STAGED_SUFFIX, NEXT_SUFFIX)
    )


def is_temporary(name: str) -> bool:
    """Whether a file is no part of its directory's content: it is our own, or is deleted but still open."""
    return name.startswith(".") and (is_own_file(name) or name.endswith(MANIFEST_SUFFIX) or is_deleted(name))


@lru_cache(maxsize=1024)
def hide_from_git(directory: Path) -> None:
    """Adds our temporary files to `info/exclude`, if the directory is in a git work tree."""
    git = next(
        (path for each in (directory, *directory.parents) if on_disk.exists(path := each / ".git")), None
    )
    if git is None or ".git" in directory.parts:
        return
    if on_disk.is_file(git):  # a submodule or a linked work tree: `gitdir: PATH`
        git = git.parent / git.read_text().removeprefix("gitdir:").strip()
        common = git / "commondir"
        git = git / common.read_text().strip() if on_disk.exists(common) else git
    exclude = git / "info" / "exclude"
    known = exclude.read_text(errors="replace") if on_disk.exists(exclude) else ""
    if OWN_FILES not in known.splitlines():
        exclude.parent.mkdir(exist_ok=True)
        with exclude.open("a") as file:
            file.write(("" if not known or known.endswith("\n") else "\n") + OWN_FILES + "\n")


def part_names(target: Path, oid: Oid) -> tuple[str, str]:
    """Names of a new partial and its sidecar; the nonce makes them this process's own."""
    part = _stem(target, oid) + nonce() + PART_SUFFIX
    return part, state_name_of(part)


def waiting_path(target: Path, content: object) -> Path:
    """The hidden path at which a target's next content waits. `content` is any id of it."""
    name = os.fsencode(target.name)
    tag = hashlib.sha256(name + repr(content).encode()).hexdigest()[:12]
    return target.with_name(f".{name[:WAITING_NAME_BYTES_MAX].decode(errors='ignore')}.{tag}{NEXT_SUFFIX}")


def named_after(path: Path) -> Path:
    """The target of a waiting file, with a long name cut short. Any other path is its own target."""
    return (
        path.with_name(path.name[1:].rsplit(".", 2)[0] or path.name)
        if path.name.endswith(NEXT_SUFFIX)
        else path
    )


def state_name_of(part: str) -> str:
    """The name of a partial's sidecar."""
    return part.removesuffix(PART_SUFFIX) + STATE_SUFFIX


def _stem(target: Path, oid: Oid) -> str:
    name = target.name
    name = name[:NAME_BYTES_MAX] if name.isascii() else os.fsdecode(os.fsencode(name)[:NAME_BYTES_MAX])
    return f".{name}.{str(oid)[:8]}."


def _stem_of(state_name: str) -> str:
    return f"{state_name.removesuffix(STATE_SUFFIX).rpartition('.')[0]}."


def _sidecars(directory: Path) -> tuple[list[str], int]:
    """The sorted names of a directory's sidecars, and the number of all its entries."""
    try:
        names = os.listdir(directory)  # noqa: PTH208 - it may have 100,000 files
    except FileNotFoundError, NotADirectoryError:
        return [], 0
    return sorted(name for name in names if name.endswith(STATE_SUFFIX)), len(names)


def _sidecars_of(stem: str, directory: Path, directory_fd: int) -> list[str]:
    """The sidecars of one target. In a large directory, the newest ones of other processes may be missing."""
    found, now = os.fstat(directory_fd), time.monotonic()
    listing = _listings.get(key := (found.st_dev, found.st_ino))
    if listing is not None and now < listing.until and stem not in listing.stems:
        listing.stems.add(stem)
        return []
    names, count = _sidecars(directory)
    if count >= LISTING_ENTRIES_MIN:
        for old in [old for old, each in _listings.copy().items() if each.until < now]:
            _listings.pop(old, None)
        _listings[key] = _Listing(now + count * LISTING_S, {stem, *map(_stem_of, names)})
    return [name for name in names if name.startswith(stem)]


def has_partial(target: Path, oid: Oid) -> bool:
    """Whether a download of this blob to this target has begun."""
    with suppress(OSError):
        return _stem(target, oid) in map(_stem_of, _sidecars(target.parent)[0])
    return False


def take_abandoned(target: Path, directory_fd: int, wanted: PartialState) -> OwnedPartial | None:
    """Takes over the fullest abandoned partial of this target and blob."""
    for path, found in _abandoned(target, directory_fd, wanted):
        part, state_name = part_names(target, wanted.oid)
        noted, records = _noted_in(found, wanted)
        state = replace(wanted, part=part, noted=noted, records=records)
        state_fd = _take_state(path, target.parent / state_name, state)
        if state_fd is None:
            continue
        old_part = path.name.removesuffix(STATE_SUFFIX) + PART_SUFFIX
        fd = _take_part(directory_fd, [old_part, *([found.part] if found else [])], part)
        if fd is not None:
            return OwnedPartial(fd, state_fd, state)
        (target.parent / state_name).unlink(missing_ok=True)
        os.close(state_fd)
    return None


def _abandoned(
    target: Path, directory_fd: int, wanted: PartialState
) -> list[tuple[Path, PartialState | None]]:
    """The abandoned sidecars of this target and blob, the most complete first."""
    stem, found = _stem(target, wanted.oid), []
    for name in _sidecars_of(stem, target.parent, directory_fd):
        entry = target.parent / name
        state = read_state(entry)
        if wanted.manifest is None and (state is None or state.manifest is not None):
            continue  # its holes cannot be located without a manifest
        if (state is None or state.oid == wanted.oid) and is_abandoned(entry, state, wanted.owner):
            found.append((entry, state))
    return sorted(found, key=lambda pair: -(pair[1].bits().count if pair[1] else 0))


def remove_overtaken(targets: Iterable[tuple[Path, Oid]], here: Owner) -> None:
    """Removes the partials that dead processes left of finished or dropped targets. No pull would resume them.

    Those of other machines stay: a silent process may still run there.
    """
    stems: dict[Path, set[str]] = {}
    for target, oid in targets:
        stems.setdefault(target.parent, set()).add(_stem(target, oid))
    for directory, finished in stems.items():
        with suppress(OSError):
            for name in _sidecars(directory)[0]:
                own = name.removesuffix(STATE_SUFFIX)
                state = read_state(directory / name) if _stem_of(name) in finished else None
                if state is not None and state.owner.is_alive(here, wrote=directory) is False:
                    with suppress(OSError):  # another process has taken or removed it
                        (directory / name).unlink()
                        (directory / f"{own}{PART_SUFFIX}").unlink()


def is_abandoned(path: Path, state: PartialState | None, here: Owner) -> bool:
    """Whether the partial with this sidecar has no live owner. `here` is this process."""
    is_alive = None if state is None else state.owner.is_alive(here, wrote=path.parent)
    return silence_s(path) > HEARTBEAT_S_MAX if is_alive is None else not is_alive


def silence_s(path: Path) -> float:
    """Seconds since the last heartbeat by the file system's own clock; 0 when the sidecar is gone."""
    probe = path.parent / f".{nonce()}{STATE_SUFFIX}-clock"
    try:
        with probe.open("xb"):
            pass
        return probe.stat().st_mtime - path.stat().st_mtime
    except FileNotFoundError:
        return 0.0
    finally:
        probe.unlink(missing_ok=True)


def _noted_in(found: PartialState | None, wanted: PartialState) -> tuple[bytes, bytes]:
    """The bits and records to recheck. With another manifest or a damaged sidecar, that is every chunk."""
    if found is not None and (found.manifest, found.chunks) == (wanted.manifest, wanted.chunks):
        return found.bits().to_bytes(), found.records
    from megalfs.engine.protocol.bitfield import Bitfield  # imports numpy, which publish does not need

    return Bitfield.full(wanted.chunks).to_bytes(), b""


def _take_state(path: Path, new: Path, state: PartialState) -> int | None:
    """Renames a sidecar and writes this process into it as owner. None if another process was faster."""
    try:
        path.rename(new)
        fd = os.open(new, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        found = read_state(new)
        if found is not None and not is_abandoned(new, found, state.owner):
            # Another process became the owner after our first read. Restore the file name that it chose.
            with suppress(FileNotFoundError):
                new.rename(path.with_name(state_name_of(found.part)))
        else:
            overwrite(fd, state)
            if _has_ticket(new, fd):
                return fd
    except BaseException:
        os.close(fd)
        raise
    os.close(fd)
    return None


def _has_ticket(path: Path, fd: int) -> bool:
    """Whether the sidecar still has our file name. Waits briefly, in case it was renamed by mistake."""
    deadline = time.monotonic() + GIVE_BACK_S_MAX
    while True:
        with suppress(FileNotFoundError):
            if path.lstat().st_ino == os.fstat(fd).st_ino:
                return True
        if time.monotonic() > deadline:
            return False
        time.sleep(GIVE_BACK_S_MAX / 10)


def _take_part(directory_fd: int, names: list[str], new: str) -> int | None:
    """Renames the data of a taken partial and opens it; None when it is gone or not ours to write."""
    for name in names:
        try:
            os.rename(name, new, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
        except OSError:
            continue
        try:
            fd = os.open(new, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK, dir_fd=directory_fd)
        except OSError:
            return None
        found = os.fstat(fd)
        if stat.S_ISREG(found.st_mode) and found.st_nlink == 1:
            return fd
        os.close(fd)
        return None
    return None
