"""A chunking profile: everything two publishers must agree on to cut the same blob alike.

Its id, such as `tensor-fastcdc-64-256-1024/1`, names the method (tensor regions first, FastCDC v2020
inside), the minimum, average and maximum chunk in KiB, and a version. The version fixes the rest:
normalisation 1, the header parsers of this package, and their caps. Change any of those and the version must
change.
"""

import re
from functools import lru_cache
from typing import Self

from msgspec import Struct

from megalfs.errors import PolicyError, UsageError

KIB = 1024
CHUNK_BYTES_MAX = 16 * 1024 * KIB  # fastcdc-rs v2020 MAXIMUM_MAX
AVERAGE_BYTES_MAX = 4 * 1024 * KIB  # fastcdc-rs v2020 AVERAGE_MAX
AVERAGE_BYTES_MIN = 64 * KIB  # with smaller chunks the manifest exceeds 0.1 % of the blob
MINIMUM_BYTES_MAX = 1024 * KIB  # fastcdc-rs v2020 MINIMUM_MAX
FILE_BYTES_MAX = 890 * 10**9  # with the default profile, its manifest has 256 MiB
_ID = re.compile(r"tensor-fastcdc-([1-9][0-9]{0,4})-([1-9][0-9]{0,4})-([1-9][0-9]{0,4})/1\Z")
_SIZE = re.compile(r"([1-9][0-9]{0,6})([KM])\Z")


class Profile(Struct, frozen=True, kw_only=True):
    """Chunk sizes in bytes, each a whole number of KiB, the average a power of two."""

    min: int
    avg: int
    max: int
    normalization: int = 1

    def __post_init__(self) -> None:
        assert 0 < self.min < self.avg < self.max
        assert self.min <= MINIMUM_BYTES_MAX
        assert self.avg <= AVERAGE_BYTES_MAX
        assert self.max <= CHUNK_BYTES_MAX
        assert self.avg & (self.avg - 1) == 0
        assert not any(size % KIB for size in (self.min, self.avg, self.max))
        assert self.normalization == 1

    @property
    def id(self) -> str:
        """The profile's id, as manifests record it."""
        return f"tensor-fastcdc-{self.min // KIB}-{self.avg // KIB}-{self.max // KIB}/1"

    @classmethod
    def around(cls, average: int) -> Self:
        """The profile with chunks of a quarter to four times the average, as the default one has.

        Raises:
            UsageError: not a power of two from 64 KiB to 4 MiB.
        """
        if average & (average - 1) or not AVERAGE_BYTES_MIN <= average <= AVERAGE_BYTES_MAX:
            raise UsageError(f"chunks of {average} bytes on average: not a power of two from 64K to 4M")
        return cls(min=average // 4, avg=average, max=4 * average)

    @classmethod
    def sized(cls, text: str) -> Self:
        """Like `around`, for an average that a user typed, such as `128K` or `1M` (binary units).

        Raises:
            UsageError: the text is not a size, or `around` refuses it.
        """
        found = _SIZE.match(text)
        if found is None:
            raise UsageError(f"{text[:80]!r} is not a size such as 128K or 1M")
        return cls.around(int(found[1]) << (10 if found[2] == "K" else 20))

    @staticmethod
    @lru_cache(maxsize=64)
    def parse(profile_id: str) -> Profile:
        """Reads an id.

        Raises:
            PolicyError: a method, version or size this release does not know.
        """
        found = _ID.match(profile_id)
        if found is not None:
            least, average, most = (int(kib) * KIB for kib in found.groups())
            is_ordered = least < average < most <= CHUNK_BYTES_MAX and average <= AVERAGE_BYTES_MAX
            if is_ordered and least <= MINIMUM_BYTES_MAX and average & (average - 1) == 0:
                return Profile(min=least, avg=average, max=most)
        raise PolicyError(f"unknown chunking profile {profile_id[:80]!r}", hint="upgrade megalfs")


# Smaller chunks would hardly improve deduplication.
DEFAULT_PROFILE = Profile(min=64 * KIB, avg=256 * KIB, max=1024 * KIB)


def check_file_size(name: str, size: int, profile: Profile | None) -> None:
    """Raises UsageError for a file whose manifest would be too large."""
    if size > (size_max := FILE_BYTES_MAX * _cost(DEFAULT_PROFILE) // _cost(profile or DEFAULT_PROFILE)):
        raise UsageError(
            f"{name!r} has {size} bytes; the limit is {size_max}",
            hint="split it, or publish it with a larger --chunk-size",
        )


def _cost(profile: Profile) -> int:
    """The bytes of a manifest for 4 MiB of its file: 68 for each chunk, and 32 for each MiB."""
    return 68 * AVERAGE_BYTES_MAX // profile.avg + 4 * 32
