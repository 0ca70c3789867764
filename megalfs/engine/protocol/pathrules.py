"""Rules for creating files at untrusted paths.

A path is relative, with `/` between its components. The rules are the same on every system, so a published tree can be
pulled anywhere. The functions return the reason for refusing a path, or None; the caller knows which side is at fault.
The rules that need the file system (symbolic links, devices) are in `store`.
"""

import re
import unicodedata
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import pairwise

NAME_BYTES_MAX = 255  # ext4, XFS, APFS, Lustre
PATH_BYTES_MAX = 4096  # PATH_MAX of Linux
DEPTH_MAX = 256  # directories; Python creates, walks and removes them by recursion

# Most paths look like this, and no rule refuses one that does.
_ORDINARY = re.compile(r"(?:[\w-][\w .,=+@()-]{0,254}/)*[\w-][\w .,=+@()-]{0,254}\Z", re.ASCII)
_DRIVE = re.compile(r"[A-Za-z]:")
# Control, bidi and zero-width characters, surrogates, and line and paragraph separators.
_HIDDEN_CATEGORIES = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
# Exceptions that languages and emoji need: joiners (Persian, family emoji), Arabic number signs, and flag tags.
_WRITTEN = frozenset(
    map(
        chr,
        (0x200C, 0x200D, *range(0x600, 0x606), 0x6DD, 0x70F, 0x890, 0x891, 0x8E2, *range(0xE0020, 0xE0080)),
    )
)
# Git reads these files from a work tree and acts on them. NTFS and FAT also open them by their short names.
_GIT_READS = frozenset({".gitattributes", ".gitmodules", ".lfsconfig", ".megalfs.toml"})
_SHORT_NAMES = re.compile(
    r"(?:gitatt|gi[0-9a-f]{4}|gitmod|lfscon|lf[0-9a-f]{4}|megalf|me[0-9a-f]{4})~[1-9]\Z"
)
# A repository's own directory may name programs, which the next `git status` there runs.
_GIT_DIRECTORY = re.compile(r"(?:\.git|git~[1-9])\Z")
_SET_ASIDE = re.compile(r"\.before-[0-9a-f]{12}(?:-[0-9]+)?\Z")


def name_fault(name: str) -> str | None:
    """Why one part of a path is refused."""
    if name in ("", ".", ".."):
        return "it is empty, . or .."
    if "/" in name or "\\" in name:
        return "it holds a slash or backslash"
    if _DRIVE.match(name):
        return "it starts with a drive letter"
    if any(unicodedata.category(char) in _HIDDEN_CATEGORIES and char not in _WRITTEN for char in name):
        return "it is not UTF-8, or holds a control, direction or invisible character"
    if _GIT_DIRECTORY.match(_as_git_folds(name)):
        return "it is a git directory, and git would run programs configured there"
    is_long = len(name.encode("utf-8")) > NAME_BYTES_MAX
    return f"it is longer than {NAME_BYTES_MAX} bytes" if is_long else None


def path_fault(path: str) -> str | None:
    """Why a relative path is refused."""
    if len(path) > PATH_BYTES_MAX or len(path.encode("utf-8", "replace")) > PATH_BYTES_MAX:
        return f"it is longer than {PATH_BYTES_MAX} bytes"
    if path.count("/") > DEPTH_MAX:
        return f"it is more than {DEPTH_MAX} directories deep"
    if _ORDINARY.match(path):
        return None
    if path.startswith("/"):
        return "it is absolute"
    return next((fault for name in path.split("/") if (fault := name_fault(name)) is not None), None)


def work_tree_fault(path: str) -> str | None:
    """Why a path is refused under a git work tree: git, git-lfs or we would obey the file."""
    if _ORDINARY.match(path):
        return None
    for name in path.split("/"):
        plain = _as_git_folds(name)
        if plain in _GIT_READS or _SHORT_NAMES.match(plain) or _GIT_DIRECTORY.match(plain):
            return "git would read it as configuration"
    return None


def paths_fault(paths: Iterable[str]) -> str | None:
    """Why these paths are refused together: they collide on some file system, or form a git repository."""
    return next(paths_faults(paths), None)


def paths_faults(paths: Iterable[str]) -> Iterator[str]:
    """Like `paths_fault`, but yields every reason."""
    # A directory's contents sort right after it. Listing all parents of deep paths would exhaust memory.
    ordered = sorted((f"{fold(path)}/", path) for path in paths)
    for (above, upper), (below, lower) in pairwise(ordered):
        if below.startswith(above):
            yield _describe_clash(upper, lower)
    names = [name for name, _ in ordered]
    files = set(names)

    def is_directory(name: str) -> bool:
        at = bisect_right(names, name)
        return at < len(names) and names[at].startswith(name)

    for name, path in ordered:
        inside = name.removesuffix("head/")
        if inside == name or (inside and not inside.endswith("/")):
            continue
        has_objects = is_directory(f"{inside}objects/") and is_directory(f"{inside}refs/")
        if has_objects or f"{inside}commondir/" in files:  # git treats this as a bare repository
            yield f"git would run programs configured in the bare repository of {escape_for_terminal(path)}"


def _describe_clash(file: str, other: str) -> str:
    """Names the cause when `other`, or one of its directories, folds to the same path as `file`."""
    first, second = escape_for_terminal(file), escape_for_terminal(other)
    if other == file:
        return f"{first} is listed twice"
    if other.startswith(f"{file}/"):
        return f"{first} is both a file and the directory of {second}"
    if other.count("/") > file.count("/"):
        second = f"a directory of {second}"
    return f"{second} and {first} collide on some file systems, which ignore case or Unicode form"


def set_aside_name(name: str, oid: str, number: int = 1) -> str:
    """The name that a file gets when it is in a pull's way. A higher number gives another one."""
    suffix = f".before-{oid[:12]}" + (f"-{number}" if number > 1 else "")
    while len(name.encode("utf-8", "surrogateescape")) + len(suffix) > NAME_BYTES_MAX:
        name = name[:-1]
    return name + suffix


def is_set_aside(name: str) -> bool:
    """Whether a name has the form of `set_aside_name`."""
    return ".before-" in name and _SET_ASIDE.search(name) is not None


def escape_for_terminal(text: str) -> str:
    """Backslash-escapes every character that a terminal or a log could interpret."""
    return "".join(char if char.isprintable() and char != "\\" else _escape(char) for char in text)


def unbroken(link: str) -> str:
    """A link without the line ends, spaces and invisible characters that e-mail and chat programs put into it."""
    return "".join(char for char in link if char.isprintable() and not char.isspace())


def _escape(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


def fold(path: str) -> str:
    """The same text for all paths that some file system takes for one."""
    if path.isascii():
        return path.lower()
    seen = "".join(char for char in path if char not in _WRITTEN)  # HFS+ skips them
    folded = unicodedata.normalize("NFC", seen).casefold()
    return unicodedata.normalize("NFC", folded)


def parents_of(path: str) -> list[str]:
    """The directories above a path, the outermost first."""
    parts = path.split("/")
    return ["/".join(parts[:count]) for count in range(1, len(parts))]


def _as_git_folds(name: str) -> str:
    """Folds a name as file systems may: HFS+ ignores invisible characters, NTFS final dots and streams."""
    visible = "".join(char for char in name if unicodedata.category(char) not in _HIDDEN_CATEGORIES)
    return unicodedata.normalize("NFKC", visible).casefold().partition(":")[0].rstrip(". ")
