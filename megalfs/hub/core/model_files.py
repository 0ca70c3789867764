"""Tells from the names of a model's files which ones hold its weights, and which ones only repeat them.

Many repositories have the same weights in several formats. Others mix formats: the main weights are safetensors, and
a text encoder or a projection is a `.pth` file. Leaving out such a part breaks the model, whereas a needless copy only
costs space. So a file counts as a copy only if it has a name that a known exporter writes.
"""

import json
import posixpath
import re
from collections import Counter
from collections.abc import Collection, Sequence

from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import NotFoundError, UsageError
from megalfs.hub.core.values import HfFile, is_provisional

WEIGHTS = ".safetensors"
INDEX = ".safetensors.index.json"
NAMED_MAX = 3  # files in one message
_OTHER_FORMAT = re.compile(r"(.*)\.(bin|bin\.index\.json|ckpt|gguf|h5|msgpack|onnx|onnx_data|ot|pth?)\Z")
_FRAMEWORK = re.compile(r"(?:diffusion_)?(?:pytorch|tf|flax|rust|openvino)_(?=model)")
_SHARD = re.compile(r"-+[0-9]+-of-[0-9]+|(?<=^consolidated)\.[0-9]+")
# A folder with exports or earlier states of the model in its parent.
_SIDE_FOLDER = re.compile(
    r"(?:^|/)(?:original|onnx|openvino|coreml|metal|checkpoint-[0-9]+|global_step[0-9]+)/"
)
_TRAINING_STATE = re.compile(r"(?:optimizer|scheduler|scaler|training_args|rng_state(?:_[0-9]+)?)\Z")


def without_copies(files: Sequence[HfFile]) -> list[HfFile]:
    """Leaves out other formats of the safetensors files, and the state of their training."""
    stems = {_stem(file.path.removesuffix(WEIGHTS)) for file in files if file.path.endswith(WEIGHTS)}
    folders = {folder for folder, _ in stems}

    def is_copy(file: HfFile) -> bool:
        if (other := _OTHER_FORMAT.match(file.path)) is None:
            return False
        folder, name = _stem(other[1])
        if _TRAINING_STATE.match(name) and folder in folders:
            return True
        is_whole_model = other[2] == "gguf" or name == "consolidated"
        if is_whole_model and (folder, "model") in stems:
            return True
        return (folder, name) in stems or _is_beside(file, folders)

    return [file for file in files if not is_copy(file)]


def main_weights(files: Sequence[HfFile]) -> tuple[HfFile | None, list[HfFile]]:
    """The index and the safetensors files of the folder with most weights. Others hold parts such as a text encoder.

    Raises:
        UsageError: there are no safetensors files.
    """
    weights = [file for file in files if file.path.endswith(WEIGHTS)]
    if not weights:
        raise UsageError("there are no safetensors files, and other formats cannot be pulled in parts")
    folders, sizes = set(map(folder_of, weights)), Counter[str]()
    for file in weights:
        if not _is_beside(file, folders):
            sizes[folder_of(file)] += file.size
    [(folder, _)] = sizes.most_common(1)
    indexes = (file for file in files if file.path.endswith(INDEX) and folder_of(file) == folder)
    return next(indexes, None), [file for file in weights if folder_of(file) == folder]


def indexed(index: HfFile, content: bytes, files: Sequence[HfFile]) -> list[HfFile]:
    """The files that an index names. There may be none, since converters copy the index of their source.

    Raises:
        UsageError: the index is invalid.
        NotFoundError: the list is that of a cache, which lacks some of them.
    """
    try:
        names = set(json.loads(content)["weight_map"].values())
        paths = {posixpath.normpath(posixpath.join(folder_of(index), name)) for name in names}
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise UsageError(f"{named([index])} is not JSON with a weight_map of file names") from error
    found = [file for file in files if file.path in paths]
    if is_provisional(found) and (missing := paths - {file.path for file in found}):
        raise NotFoundError(
            f"{named([index])} names '{escape_for_terminal(min(missing))}', which no cache lists",
            hint="try again when the Hub answers",
        )
    return found


def other_parts(files: Sequence[HfFile], main: Collection[HfFile]) -> list[HfFile]:
    """The files that a program needs beside the main weights and their index."""
    folders = set(map(folder_of, main))

    def is_main_or_copy(file: HfFile) -> bool:
        is_weights = file.path.endswith(WEIGHTS) or f"{WEIGHTS}.index." in file.path
        return file in main or (is_weights and (folder_of(file) in folders or _is_beside(file, folders)))

    return [file for file in without_copies(files) if not is_main_or_copy(file)]


def named(files: Collection[HfFile]) -> str:
    """The largest files by name and the number of the others, for a message."""
    largest = sorted(files, key=lambda file: (-file.size, file.path))[:NAMED_MAX]
    more = f" and {len(files) - NAMED_MAX} more" if len(files) > NAMED_MAX else ""
    return ", ".join(f"'{escape_for_terminal(file.path)}'" for file in largest) + more


def folder_of(file: HfFile) -> str:
    """The directory that a file is in."""
    return posixpath.dirname(file.path)


def _stem(path: str) -> tuple[str, str]:
    """The folder and the name of weights, without framework and shard number."""
    folder, name = posixpath.split(path)
    return folder, _SHARD.sub("", _FRAMEWORK.sub("", name)).removesuffix(WEIGHTS)


def _is_beside(file: HfFile, folders: Collection[str]) -> bool:
    """Whether a file is in a side folder of one of these folders."""
    side = _SIDE_FOLDER.search(file.path)
    return side is not None and file.path[: side.start()] in folders
