"""Tells whether an id, a cache's folder or a request belongs to one of the owners in `hub_owners`."""

import re
from collections.abc import Collection, Iterable
from itertools import dropwhile

# Each `hub_token` begins so. No node sends such a token upstream, whatever its own settings are.
TOKEN_PREFIX = "hf_megalfs"  # noqa: S105 - no secret
_WORD = re.compile(r"[\w.-]+")
# The parts of the Hub's paths that come before an owner.
_BEFORE_OWNER = frozenset(
    {"", "api", "v2", "resolve-cache", "models", "datasets", "spaces", "kernels", "buckets", "collections"}
    | {"organizations", "users", "jobs", "scheduled-jobs"}
)


def is_reserved(owners: Collection[str], name: str) -> bool:
    """Whether `OWNER` or `OWNER/NAME` has a reserved owner."""
    return name.partition("/")[0].lower() in map(str.lower, owners)


def is_reserved_folder(owners: Collection[str], folder: str) -> bool:
    """As `is_reserved`, for a folder such as `models--OWNER--NAME`."""
    return is_reserved(owners, folder.partition("--")[2].replace("--", "/"))


def names_reserved(owners: Collection[str], path: str, query: Iterable[str]) -> bool:
    """Whether a request is about a reserved owner, by its decoded path or by a value of its query."""
    owner = next(dropwhile(_BEFORE_OWNER.__contains__, path.split("/")), "")
    words = (word for value in query for word in _WORD.findall(value))
    return any(is_reserved(owners, each) for each in (owner, *words))
