"""Which namespaces may use which names. The operator's file is JSON; a namespace that it lacks may use none.

A rule for a published name also allows each `NAME@REV`.

{"serving": ["llama-*", "hf://openai-community/*"], "team-*": ["embedder"]}
"""

from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import product
from typing import TYPE_CHECKING

import msgspec

from megalfs.errors import ConfigError, NotAuthorisedError, UsageError
from megalfs.keep.core.keep import has_publisher, parse_kept_name, typed_name, without_channel
from megalfs.syntax.text import decode_text

if TYPE_CHECKING:
    from pathlib import Path


def read_rules(path: Path) -> dict[str, list[str]]:
    """The patterns of names, by pattern of namespace. Raises ConfigError."""
    try:
        return msgspec.json.decode(
            decode_text(path.read_bytes(), name=repr(str(path))), type=dict[str, list[str]]
        )
    except (OSError, msgspec.MsgspecError, RecursionError) as error:
        raise ConfigError(
            f"cannot read the rules in {str(path)!r}: {error}",
            hint='{"NAMESPACE": ["NAME", ...]} is expected',
        ) from error


def check_rules(path: Path, namespace: str, name: str) -> None:
    """Raises NotAuthorisedError unless a namespace may use a kept name. Reads the file each time."""
    names = {name, without_channel(name)} if has_publisher(name) else {name}
    for namespaces, patterns in read_rules(path).items():
        if fnmatchcase(namespace, namespaces) and any(_matches(*each) for each in product(names, patterns)):
            return
    raise NotAuthorisedError(
        f"the namespace {namespace!r} may not use {typed_name(name)!r}",
        hint="the operator allows it in the chart's value `namespaces`",
    )


def _matches(name: str, pattern: str) -> bool:
    with suppress(UsageError):  # one address has several spellings, and the operator may use any
        if parse_kept_name(pattern) == name:
            return True
    return fnmatchcase(typed_name(name), pattern)
