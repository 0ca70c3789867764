"""git-lfs pointer files: the few lines that git stores instead of a blob. Pure.

The format is https://github.com/git-lfs/git-lfs/blob/main/docs/spec.md. `Pointer.parse` accepts the same files as
`git lfs pointer --check`, which also allows CR LF, empty lines, and white space around the text.
"""

import re

from msgspec import Struct

from megalfs.engine.formats.ids import Oid

POINTER_BYTES_MAX = 1024
SIZE_MAX = (1 << 63) - 1
_VERSIONS = (
    "https://git-lfs.github.com/spec/v1",
    "https://hawser.github.com/spec/v1",
    "http://git-media.io/v/2",
)
_VERSION = f"version (?:{'|'.join(map(re.escape, _VERSIONS))})"
_POINTER = re.compile(_VERSION + r"\noid sha256:([0-9a-f]{64})\nsize (\+?[0-9]+|-0+)")
_EXTENSION = re.compile(r"ext-([0-9])-(\w[^ ]*) sha256:[0-9a-f]{64}", re.ASCII)


class Pointer(Struct, frozen=True):
    """The blob that a pointer file stands for, and its size in bytes.

    Attributes:
        extensions: programs that git-lfs runs to turn the blob into the file, such as a decryption.
    """

    oid: Oid
    size: int
    extensions: tuple[str, ...] = ()

    @classmethod
    def parse(cls, content: bytes) -> Pointer | None:
        """Reads a pointer file; None for any other content, which is the ordinary case."""
        if len(content) > POINTER_BYTES_MAX or b"version " not in content:
            return None
        text = content.decode("utf-8", "replace").strip()
        if (found := _POINTER.fullmatch(text)) and int(found[2]) <= SIZE_MAX:  # the usual form, read faster
            return cls(Oid(bytes.fromhex(found[1])), int(found[2]))
        *lines, last = re.split(r"(?:\r?\n)+", text)
        extensions = sorted({each.groups() for each in map(_EXTENSION.fullmatch, lines) if each})
        found = _POINTER.fullmatch(
            "\n".join([*(line for line in lines if not _EXTENSION.fullmatch(line)), last])
        )
        if (
            found is None
            or int(found[2]) > SIZE_MAX
            or len({order for order, _ in extensions}) < len(extensions)
        ):
            return None
        return cls(Oid.parse(found[1]), int(found[2]), tuple(name for _, name in extensions))

    def encode(self) -> bytes:
        """The canonical pointer file of the blob itself, without extensions."""
        return (
            f"version https://git-lfs.github.com/spec/v1\noid sha256:{self.oid}\nsize {self.size}\n".encode()
        )


def pointer_damage(content: bytes) -> str:
    """Why git-lfs rejects a file that starts like a pointer. Empty for a valid pointer and for any other file."""
    text = content.replace(b"\0", b"").decode("ascii", "ignore").lstrip()
    if not re.match(f"(?:<{{7}}.*\n)?{_VERSION}", text) or Pointer.parse(content) is not None:
        return ""
    if b"\0" in content:
        return "it is saved as UTF-16"
    if content.startswith(b"\xef\xbb\xbf"):
        return "it starts with a byte order mark"
    if "<<<<<<<" in text:
        return "it has a merge conflict"
    if re.search(r"[ \t]\r?\n.", text):
        return "a line ends with a space"
    return "its lines are not version, oid and size"
