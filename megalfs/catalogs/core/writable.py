"""Decides about the entries of a listing that cannot be written. Only one with weights refuses the whole listing."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Protocol

from megalfs.engine.protocol.pathrules import escape_for_terminal, fold, path_fault, paths_fault

WEIGHTS_BYTES_MIN = 16 << 20  # a file of this size may hold weights, whatever its name
_WEIGHTS = (
    ".safetensors", ".gguf", ".bin", ".pt", ".pth", ".ckpt", ".onnx", ".h5", ".keras", ".msgpack", ".npy", ".npz",
    ".pb", ".pkl", ".tflite", ".distcp",
)  # fmt: skip


class _File(Protocol):
    @property
    def path(self) -> str: ...

    @property
    def size(self) -> int | None: ...


def without_folders[File: _File](files: Sequence[File]) -> list[File]:
    """Leaves out each empty file that has others below it. Some tools mark a folder that way."""
    paths = sorted(each.path for each in files)

    def is_folder(path: str) -> bool:
        at = bisect_right(paths, inside := f"{path}/")
        return at < len(paths) and paths[at].startswith(inside)

    return [each for each in files if each.size != 0 or not is_folder(each.path)]


def case_fault(paths: Iterable[str]) -> str | None:
    """Names two directories that some file systems take for one."""
    for one, other in pairwise(sorted(paths, key=fold)):
        parts = zip(one.split("/")[:-1], other.split("/")[:-1], strict=False)
        first = next((pair for pair in parts if pair[0] != pair[1]), None)
        if first and fold(first[0]) == fold(first[1]):
            both = f"{escape_for_terminal(one)} and {escape_for_terminal(other)}"
            return (
                f"the directories of {both} collide on some file systems, which ignore case or Unicode form"
            )
    return None


def holds_weights(file: _File) -> bool:
    """Whether a model may be useless without a file. The large files of `.git` are only copies."""
    if ".git" in file.path.split("/"):
        return False
    return file.path.lower().endswith(_WEIGHTS) or (file.size or 0) >= WEIGHTS_BYTES_MIN


def harmless_faults[File: _File](files: Sequence[File]) -> Iterator[tuple[File, str]]:
    """Yields the files without weights that cannot be written, each with the reason."""
    kept: list[tuple[str, File]] = []
    for name, file in sorted(
        ((f"{fold(each.path)}/", each) for each in files),
        key=lambda pair: (pair[0], not holds_weights(pair[1])),
    ):
        if (fault := path_fault(file.path)) is not None:
            if not holds_weights(file):
                yield file, fault
            continue
        if kept and file.path == kept[-1][1].path and not holds_weights(file):
            yield file, "another file has its name"
            continue
        if kept and file.path.startswith(f"{kept[-1][1].path}/") and not holds_weights(kept[-1][1]):
            yield kept.pop()[1], "a directory has its name"
        kept.append((name, file))
    heads = [file for name, file in kept if f"/{name}".endswith("/head/") and not holds_weights(file)]
    if heads and paths_fault(file.path for _, file in kept):
        yield from ((file, "git would take its directory for a repository") for file in heads)
