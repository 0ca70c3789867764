"""Says from a model's files whether it is whole. A loader often accepts a part, and then gives wrong answers.

A *series* is the weight files that are named `-N-of-M`. An *index* is a file such as `model.safetensors.index.json`,
whose `weight_map` names the files that a loader opens. A *defect* is a fault that no further file mends.
"""

import json
import posixpath
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain, islice

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.formats import gguf, safetensors
from megalfs.engine.formats.layout import NeedMore, Refused
from megalfs.engine.formats.pointer import POINTER_BYTES_MAX, Pointer, pointer_damage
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
POINTER_SIZES = range(100, POINTER_BYTES_MAX + 1)  # a data set has too many small files to read them all
REWRITE_S = 1800.0  # a half-rewritten series in a bucket counts as unfinished for this long
SHOWN_MAX = 3
ON_PURPOSE = "--allow-incomplete takes a part on purpose"
_CONFIGS = frozenset({"config.json", "adapter_config.json", "model_index.json", "params.json"})
_HEADED = (".safetensors", ".gguf")
_FIRST_BYTES = 24  # the magic, the version and the counts of GGUF
_CUT_OFF = frozenset({"header-beyond-end", "tensors-beyond-end"})
_UNKNOWN_TO_US = frozenset({"unknown-dtype", "too-many-tensors", "too-many-keys", "header-too-large"})
_SHARD = re.compile(r"(.*-)([0-9]{1,6})(-of-([0-9]{1,6})(?![0-9])[^/]*)\Z")
_INDEX = re.compile(r"\.index(?:\.[\w-]+)?\.json\Z")  # a variant such as `fp16` may stand in between


class IncompleteError(PolicyError):
    """A model is not whole."""


class Verdict(Struct, frozen=True):
    """What `judge` has found, as sentences.

    Attributes:
        faults: why the model is not whole.
        left_overs: the indexes of other builds, which converters copy along.
        defects: those of the faults that are defects, by the path of their file.
        doubts: what is wrong or may be, and refuses nothing.
    """

    faults: tuple[str, ...] = ()
    left_overs: tuple[str, ...] = ()
    defects: Mapping[str, str] = {}
    doubts: tuple[str, ...] = ()

    def as_published(self, new: Collection[str] = ()) -> Verdict:
        """The verdict on a version that has a name already. Its defects only warn, except in `new` files."""
        old = [fault for path, fault in self.defects.items() if path not in new]
        return replace(
            self,
            faults=tuple(each for each in self.faults if each not in old),
            defects={path: fault for path, fault in self.defects.items() if path in new},
            doubts=(*old, *self.doubts),
        )

    def warnings(self, name: str) -> list[str]:
        """All findings, for a model that is taken as it is."""
        faults = [f"{name} is not whole: {each}" for each in self.faults[:SHOWN_MAX]]
        return [*faults, *self.left_overs, *self.doubts[:SHOWN_MAX]]

    def check(self, name: str, hint: str = ON_PURPOSE) -> None:
        """Raises IncompleteError unless the model is whole."""
        if self.faults:
            raise IncompleteError(f"{name} is not whole: {'; '.join(self.faults[:SHOWN_MAX])}", hint=hint)


def judge(
    sizes: Mapping[str, int],
    read: Callable[[str], bytes | None] = lambda _: None,
    selects: Callable[[str], bool] | None = None,
    read_start: Callable[[str, int], bytes | None] = lambda _path, _count: None,
) -> Verdict:
    """Whether a model is whole.

    Args:
        sizes: all its files by their relative paths, also those that are not selected.
        read: the content of a small file; None if that is unknown.
        selects: whether the user wants a path. The others do not count, whether they exist or not.
        read_start: so many of a file's first bytes; None if they are unknown.
    """
    is_wanted = selects or (lambda _: True)
    weights = list(filter(is_weights, sizes))
    faults, left_overs = list(_gaps(weights, is_wanted)), []
    defects, doubts = dict[str, str](), []
    for index in (path for path in sizes if is_index(path) and is_wanted(path)):
        content = b"" if not sizes[index] else read(index) if sizes[index] <= INDEX_BYTES_MAX else None
        if content is None:
            continue
        if not (named := _named_by(index, content)) and is_weights(_INDEX.sub("", index)):
            faults.append(f"{index!r} is empty, or is no valid JSON with a weight_map")
        single = _single_beside(index, named, sizes)
        if single and is_wanted(single) and any(map(is_wanted, named)):
            defects[single] = (
                f"{single!r} lies beside {index!r} and its shards, and loaders disagree on which to take"
            )
        if missing := _some(path for path in named if path not in sizes and is_wanted(path)):
            if weights and not any(path in sizes for path in named):
                left_overs.append(f"{index!r} is a left-over: none of the files that it names is there")
            else:
                faults.append(f"{index!r} names files that are not there: {missing}")
    for path in filter(is_wanted, weights):
        content = (read(path) or b"") if sizes[path] in POINTER_SIZES else b""
        if Pointer.parse(content) is not None:
            faults.append(f"{path!r} is a git-lfs pointer in place of the weights")
        elif pointer_damage(content):
            defects[path] = f"{path!r} is a damaged git-lfs pointer in place of the weights"
        elif path.endswith(_HEADED) and not sizes[path]:
            defects[path] = f"{path!r} is empty"
        elif path.endswith(_HEADED) and (why := _header_fault(path, sizes[path], read_start)):
            if why in _CUT_OFF:
                defects[path] = f"{path!r} is cut off: its header promises more than its {sizes[path]} bytes"
            else:
                doubts.append(f"{path!r} may not load: its header does not parse ({why})")
    return Verdict((*faults, *defects.values()), tuple(left_overs), defects, tuple(doubts))


def replaced_layouts(
    sizes: Mapping[str, int], read: Callable[[str], bytes | None], new: Collection[str]
) -> set[str]:
    """The old files that hold the same weights as some `new` ones, in one file or in other shards."""
    old: set[str] = set()
    for index in (path for path in sizes if is_index(path) and sizes[path] <= INDEX_BYTES_MAX):
        named = _named_by(index, read(index) or b"")
        single, shards = _single_beside(index, named, sizes), {index, *named}.intersection(sizes)
        if shards.isdisjoint(new):
            old |= shards if single in new else set()
        elif len(shards) > 1:
            stems = {_stem(name) for name in series_among(named)}
            series = (members for name, members in series_among(sizes).items() if _stem(name) in stems)
            old |= {single, *chain.from_iterable(series)} - shards
    return old.intersection(sizes).difference(new)


def _stem(series: str) -> str:
    """A name of `series_among` without its count of shards."""
    return re.sub(r"\*-of-[0-9]+", "*", series)


def _single_beside(index: str, named: Collection[str], sizes: Mapping[str, int]) -> str:
    """The file that has in one piece what an index has in shards; "" unless both are there."""
    start, _, end = index.removesuffix(".json").rpartition(".index")
    stem, suffix = posixpath.splitext(start)
    single = f"{stem}{end}{suffix}"  # `model.safetensors.index.fp16.json` stands for `model.fp16.safetensors`
    is_rival = single in sizes and is_weights(single) and single not in named
    return single if is_rival and any(path in sizes for path in named) else ""


def _header_fault(path: str, size: int, read_start: Callable[[str, int], bytes | None]) -> str:
    """The reason why a safetensors or GGUF file does not fit its header; "" if it does, or if that is unknown."""
    count = min(size, _FIRST_BYTES)
    while (start := read_start(path, count)) is not None and len(start) == count:
        is_gguf = start.startswith(gguf.MAGIC)
        is_known = size >= _FIRST_BYTES if is_gguf else safetensors.is_safetensors(start)
        if not is_known:
            return "unknown-format"
        try:
            reading = (
                gguf.read(start, size) if is_gguf else safetensors.read(start, size, is_for_chunks=False)
            )
        except Refused as refusal:
            return "" if is_gguf and str(refusal) in _UNKNOWN_TO_US else str(refusal)
        if not isinstance(reading, NeedMore):
            break
        count = reading.prefix_bytes
    return ""


def lacks_as_model(paths: Collection[str], selects: Callable[[str], bool]) -> str:
    """What a loader would miss among the files of a cache that has no list of its model; "" if nothing tells."""
    weights = list(filter(is_weights, paths))
    if not weights and selects("model.safetensors"):
        return "weights"
    needs_config = selects("config.json") and not any(each.endswith(".gguf") for each in weights)
    return "config.json" if needs_config and _CONFIGS.isdisjoint(map(posixpath.basename, paths)) else ""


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
