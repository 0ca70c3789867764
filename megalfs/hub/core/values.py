"""Values for the Hugging Face Hub's repositories, revisions and files.

The Hub names a large file by the SHA-256 of its bytes, which is our oid, and a small one by its git blob id. Either is
the file's ETag, and the name of its blob in the clients' cache.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Literal, Self, get_args
from urllib.parse import quote

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import path_fault
from megalfs.errors import PolicyError, UsageError

Kind = Literal["models", "datasets", "spaces", "kernels"]

MASK = "*" * 64
"""Replaces a hash that the Hub hides from this reader. Clients do not cache a list that has it as a Xet hash."""
_NAME = re.compile(r"[\w.-]{1,96}(?:/[\w.-]{1,96})?\Z", re.ASCII)
GIT_ID = "(?:[0-9a-f]{40}|[0-9a-f]{64})"  # a repository uses SHA-1 or SHA-256
GIT_BYTES_MAX = 10 << 20  # `_MAX_REGULAR_FILE_SIZE` of huggingface_hub
_COMMIT = re.compile(rf"{GIT_ID}\Z")
_SHARD = re.compile(r"(.*)-[0-9]+-of-([0-9]{1,6})\b")
_NO_DATA = re.compile(r"(?:^|/)(?:\.[^/]*|LICENSE|dataset_infos?\.json|[^/]*\.(?:md|py))\Z")


def is_commit(revision: str) -> bool:
    """Whether a revision is a commit id, and so is immutable."""
    return _COMMIT.match(revision) is not None


def is_sha1(name: str) -> bool:
    """Whether an id is a SHA-1. Such an ETag is a git id; a longer one may be a git id or an oid."""
    return len(name) == 40 and is_commit(name)


def may_be_git_sha256(commit: str, size: int) -> bool:
    """Whether only a file's bytes can tell if its ETag of 64 digits is its oid or its git id."""
    return len(commit) == 64 and size <= GIT_BYTES_MAX


class HfRepo(Struct, frozen=True, order=True):
    """A repository of the Hub: `org/name`, or just `name` for the oldest repositories."""

    kind: Kind
    name: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads `org/name`, which is a model, `datasets/org/name`, `spaces/org/name` or `kernels/org/name`.

        Raises:
            UsageError: anything else.
        """
        head, _, rest = text.partition("/")
        kind = next((each for each in get_args(Kind) if each == head and rest), None)
        name = text if kind is None else rest
        if not _NAME.match(name) or any(part in {".", ".."} for part in name.split("/")) or "--" in name:
            raise UsageError(f"not a repository of the Hub: {text[:200]!r}", hint="org/name is expected")
        return cls(kind or "models", name)

    @classmethod
    def leading(cls, text: str) -> tuple[Self, str]:
        """Splits a path into its repository and the rest; raises UsageError."""
        parts = text.split("/")
        depth = 3 if parts[0] in get_args(Kind) else 2
        return cls.parse("/".join(parts[:depth])), "/".join(parts[depth:])

    @property
    def path(self) -> str:
        """The path of its page on the Hub."""
        return self.name if self.kind == "models" else f"{self.kind}/{self.name}"

    @property
    def folder(self) -> str:
        """Its directory in the clients' cache."""
        return "--".join((self.kind, *self.name.split("/")))

    def file_path(self, revision: str, path: str) -> str:
        """The URL path of a file at a revision."""
        return f"/{self.path}/resolve/{quote(revision, safe='')}/{quote(path)}"


class Commit(Struct, frozen=True):
    """A resolved revision.

    Attributes:
        is_restricted: the repository is private or gated, so only some users may read it.
        is_current: the answer came from the Hub. Otherwise it came from a cache, because the Hub is unavailable.
    """

    id: str
    is_restricted: bool
    is_current: bool = True


class HfFile(Struct, frozen=True):
    """A file of a commit.

    Attributes:
        size: in bytes.
        git_id: the id of the git blob, which for a large file is its pointer.
        oid: SHA-256 of its bytes; the Hub lists it for large files only.
        xet_hash: the name of a large file in the Hub's Xet store; "" if it has none, `MASK` in a provisional list.
    """

    path: str
    size: int
    git_id: str
    oid: Oid | None = None
    xet_hash: str = ""

    @property
    def etag(self) -> str:
        """The id of its content, as clients use it."""
        return self.git_id if self.oid is None else str(self.oid)

    @property
    def is_xet_only(self) -> bool:
        """Whether it is a large file of a Xet V2 repository. It has no SHA-256, so megalfs cannot verify it."""
        return self.oid is None and self.xet_hash not in {"", MASK}

    def fault(self) -> str | None:
        """Why its path is refused on a disk."""
        return path_fault(self.path)

    def has_content(self, content: bytes) -> bool:
        """Whether these are its bytes."""
        if self.oid is not None:
            return hashlib.sha256(content).digest() == self.oid.raw
        header = b"blob %d\0" % len(content)
        git_hash = hashlib.sha256 if len(self.git_id) == 64 else hashlib.sha1
        return git_hash(header + content, usedforsecurity=False).hexdigest() == self.git_id


class CachedCommit(Struct, frozen=True):
    """A commit, as a cache lists it.

    Attributes:
        is_closed: the Hub has said that the repository is gated or private.
        absent_bytes: the size of the listed large files that the machine lacks; 0 if it has not counted them.
    """

    id: str
    files: list[HfFile]
    is_closed: bool = False
    absent_bytes: int = 0


def xet_only_error(repo: HfRepo, file: HfFile) -> PolicyError:
    """The refusal to fetch a file that `is_xet_only`."""
    text = f"{file.path!r} of {repo.path} cannot be verified: a Xet V2 repository lists no SHA-256"
    return PolicyError(text, hint="megalfs pull fetches the whole file while the Hub answers")


def is_provisional(files: Iterable[HfFile]) -> bool:
    """Whether a list may lack files or hashes, and so must not be kept as the list of its commit."""
    return any(file.xet_hash == MASK for file in files)


def is_shard(path: str) -> bool:
    """Whether a file has a name such as `model-00002-of-00003`."""
    return _SHARD.match(path) is not None


def series_of(path: str) -> str | None:
    """The path of a shard without its number. All shards of one checkpoint share it. None for other files."""
    found = _SHARD.match(path)
    return None if found is None else f"{found[1]}-of-{found[2]}{path[found.end() :]}"


def may_lack_data(files: Sequence[HfFile]) -> bool:
    """Whether a data set's list is provisional, unless names such as `-00002-of-00003` show that it is whole."""
    if not is_provisional(files):
        return False
    shards = [_SHARD.match(file.path) for file in files if not _NO_DATA.search(file.path)]
    counts = Counter(series for _, series in {(each[0], each.groups()) for each in shards if each})
    return not (shards and all(shards)) or any(count != int(total) for (_, total), count in counts.items())


def merged(listings: Iterable[CachedCommit | None]) -> CachedCommit | None:
    """The commit of the first listing, with the files of all listings of that commit. Earlier ones take precedence.

    A cache without a stored list knows only the files that it has. Listings after a complete one are not read.
    """
    result: CachedCommit | None = None
    for each in filter(None, listings):
        if result is None:
            result = each
        elif each.id == result.id:
            files = {file.path: file for file in (*each.files, *result.files)}
            result = CachedCommit(each.id, list(files.values()), result.is_closed or each.is_closed)
        if each.id == result.id and not is_provisional(each.files):
            break
    return result


def best_of(listings: Sequence[CachedCommit]) -> CachedCommit | None:
    """Merges the listings of several machines. The commit with the most stored bytes is the likeliest to load.

    Its complete list takes precedence, since a snapshot may have edited files. One machine's word makes it closed.
    A list that went through a node lacks the Xet hashes, so any list may supply them.
    """
    by_size = sorted(listings, key=lambda each: each.absent_bytes - sum(file.size for file in each.files))
    same = [each for each in by_size if each.id == by_size[0].id]
    if (found := merged(sorted(same, key=lambda each: is_provisional(each.files)))) is None:
        return None
    hashes = {
        f.oid: f.xet_hash for each in same for f in each.files if f.oid and f.xet_hash not in {"", MASK}
    }
    files = [
        replace(file, xet_hash=hashes[file.oid]) if file.oid in hashes and not file.xet_hash else file
        for file in found.files
    ]
    return replace(found, files=files, is_closed=any(each.is_closed for each in listings))
