"""Says from a model's files whether it is whole. A loader often accepts a part, and then gives wrong answers.

A *series* is the weight files that are named `-N-of-M`. An *index* is a file such as `model.safetensors.index.json`,
whose `weight_map` names the files that a loader opens.
"""

import json
import posixpath
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice

from msgspec import Struct

from megalfs.engine.formats.pointer import Pointer
from megalfs.errors import PolicyError

WEIGHT_SUFFIXES = (
    ".safetensors",
    ".gguf",
    ".bin",
    ".pt",
    ".pth",
    ".ckpt",
    ".h5",
    ".msgpack",
    ".onnx",
    ".distcp",
)
INDEX_BYTES_MAX = 64 << 20  # the largest models have 100,000 tensors and an index of about 10 MB
POINTER_SIZES = range(120, 150)  # a data set has too many small files to read them all
REWRITE_S = 1800.0  # a half-rewritten series in a bucket counts as unfinished for this long
SHOWN_MAX = 3
ON_PURPOSE = "--allow-incomplete takes a part on purpose"
_SHARD = re.compile(r"(.*-)([0-9]{1,6})(-of-([0-9]{1,6})(?![0-9])[^/]*)\Z")
_INDEX = re.compile(r"\.index(?:\.[\w-]+)?\.json\Z")  # a variant such as `fp16` may stand in between


class IncompleteError(PolicyError):
    """A model is not whole."""


class Verdict(Struct, frozen=True):
    """What `judge` has found, as sentences.

    Attributes:
        faults: why the model is not whole.
        left_overs: the indexes of other builds, which converters copy along.
    """

    faults: tuple[str, ...] = ()
    left_overs: tuple[str, ...] = ()

    def warnings(self, name: str) -> list[str]:
        """All findings, for a model that is taken as it is."""
        return [*(f"{name} is not whole: {each}" for each in self.faults[:SHOWN_MAX]), *self.left_overs]

    def check(self, name: str, hint: str = ON_PURPOSE) -> None:
        """Raises IncompleteError unless the model is whole."""
        if self.faults:
            raise IncompleteError(f"{name} is not whole: {'; '.join(self.faults[:SHOWN_MAX])}", hint=hint)


def judge(
    sizes: Mapping[str, int],
    read: Callable[[str], bytes | None] = lambda _: None,
    selects: Callable[[str], bool] | None = None,
) -> Verdict:
    """Whether a model is whole.

    Args:
        sizes: all its files by their relative paths, also those that are not selected.
        read: the content of a small file; None if that is unknown.
        selects: whether the user wants a path. The others do not count, whether they exist or not.
    """
    is_wanted = selects or (lambda _: True)
    weights = list(filter(is_weights, sizes))
    faults, left_overs = list(_gaps(weights, is_wanted)), []
    for index in (path for path in sizes if is_index(path) and is_wanted(path)):
        content = b"" if not sizes[index] else read(index) if sizes[index] <= INDEX_BYTES_MAX else None
        if content is None:
            continue
        if not (named := _named_by(index, content)) and is_weights(_INDEX.sub("", index)):
            faults.append(f"{index!r} is empty, or is no valid JSON with a weight_map")
        if missing := _some(path for path in named if path not in sizes and is_wanted(path)):
            if weights and not any(path in sizes for path in named):
                left_overs.append(f"{index!r} is a left-over: none of the files that it names is there")
            else:
                faults.append(f"{index!r} names files that are not there: {missing}")
    tiny = (path for path in weights if sizes[path] in POINTER_SIZES and is_wanted(path))
    pointers = (path for path in tiny if Pointer.parse(read(path) or b"") is not None)
    faults += (f"{path!r} is a git-lfs pointer in place of the weights" for path in pointers)
    return Verdict(tuple(faults), tuple(left_overs))


def half_rewritten(paths: Iterable[str], is_new: Callable[[str], bool]) -> str | None:
    """Describes a series that has both new and old files. Its writer may have paused between two of them."""
    for name, members in series_among(paths).items():
        if 0 < (count := sum(map(is_new, members))) < len(members):
            old = _some(sorted(path for path in members if not is_new(path)))
            return f"only {count} of the {len(members)} files {name!r} were rewritten; still old: {old}"
    return None


def lacking_parts(paths: Iterable[str], exists: Callable[[str], bool]) -> Iterator[str]:
    """Says which other parts the series of some pulled files need, and how to get them."""
    for name, members in series_among(paths).items():
        if missing := _some(posixpath.basename(each) for each in _absent(members) if not exists(each)):
            pattern = posixpath.basename(name)
            yield (
                f"the series {pattern!r} is not whole: it lacks {missing};"
                f" to get all parts, pull their directory with --include {shlex.quote(pattern)}"
            )


def is_weights(path: str) -> bool:
    """Whether a file's name is that of weights."""
    return path.endswith(WEIGHT_SUFFIXES)


def is_index(path: str) -> bool:
    """Whether a file's name is that of an index."""
    return ".index." in path and _INDEX.search(path) is not None


def series_among(paths: Iterable[str]) -> dict[str, list[str]]:
    """The files of each series, by a name such as `model-*-of-00008.safetensors`."""
    series: dict[str, list[str]] = {}
    for path in paths:
        if "-of-" in path and is_weights(path) and (found := _SHARD.match(path)):
            series.setdefault(f"{found[1]}*{found[3]}", []).append(path)
    return series


def _gaps(weights: Collection[str], is_wanted: Callable[[str], bool]) -> Iterator[str]:
    for name, members in series_among(weights).items():
        if any(map(is_wanted, members)) and (missing := _some(filter(is_wanted, _absent(members)))):
            yield f"the series {name!r} lacks {missing}"


def _absent(members: Collection[str]) -> Iterator[str]:
    """The files that a series lacks. One that counts from 0 may end at M, or just before it."""
    shards = list(filter(None, map(_SHARD.match, members)))
    numbers, digits = {int(each[2]) for each in shards}, min(len(each[2]) for each in shards)
    start, _, end, total = shards[0].groups()
    for number in range(int(total)) if 0 in numbers else range(1, int(total) + 1):
        if number not in numbers:
            yield f"{start}{number:0{digits}}{end}"


def _named_by(index: str, content: bytes) -> list[str]:
    """The paths that an index names. Loaders join them to its directory unchecked, so one may lead outside."""
    try:
        document = json.loads(content)
    except ValueError, RecursionError:
        return []
    weights = document.get("weight_map") if isinstance(document, dict) else None
    names = {each for each in weights.values() if isinstance(each, str)} if isinstance(weights, dict) else ()
    return sorted(posixpath.normpath(posixpath.join(posixpath.dirname(index), name)) for name in names)


def _some(paths: Iterable[str]) -> str:
    first = [repr(path[:200]) for path in islice(paths, SHOWN_MAX + 1)]
    return ", ".join(first[:SHOWN_MAX] + (["..."] if len(first) > SHOWN_MAX else []))
