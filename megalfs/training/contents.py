"""Decides what a step contains: the types and the file of its tensors, and the files beside them."""

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence, Set
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.layout import Tensor
from megalfs.engine.publish.start_model import ADAPTER_CONFIG, CONFIG, check_step, is_adapter, start_models
from megalfs.errors import UsageError
from megalfs.training.models import StepWeights

# A loader would prefer the start model's shards, and an optimizer's state is not for servers.
_WEIGHTS = (
    *(".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".gguf", ".h5", ".msgpack", ".onnx", ".distcp"),
    ".index.json",
)


class StepContents:
    """One step's weights beside the paths of `files=`. Call `judge` before `add_files`."""

    def __init__(
        self, weights: StepWeights, files: Sequence[Path], *, dtype: str, checks: bool, root: Path
    ) -> None:
        """
        Args:
            root: is never published, also if it lies in one of the directories.
        """
        self._weights, self._files, self._dtype, self._checks, self._root = (
            weights,
            files,
            dtype,
            checks,
            root,
        )
        self._starts = [each for path in files if on_disk.is_dir(path) for each in start_models(path)]
        self._is_adapter = self._has_new_config = False

    def wide_names(self) -> set[str]:
        """The tensors that `dtype=` leaves as they are."""
        return set(self._weights.wide).union(*(each.wide_names() for each in self._starts))

    def judge(self, step: Mapping[str, Tensor]) -> bool:
        """Returns whether the tensors of all ranks are an adapter. Raises UsageError if no server would load them."""
        if self._weights.is_adapter is not None:
            self._is_adapter = self._weights.is_adapter
            # A model with more tokens, or an adapter of another rank, does not load with the start model's settings.
            self._has_new_config = any(
                each.difference(step) for each in self._starts if each.is_adapter == self._is_adapter
            )
            return self._is_adapter
        starts = self._starts
        self._is_adapter = is_adapter(step.keys(), starts)
        if self._is_adapter and any(name == ADAPTER_CONFIG for name, _ in self._sources()):
            starts = [each for each in starts if each.is_adapter]  # a whole model there is only its base
        if self._checks:
            check_step(step, _twins(self._weights.tensors), starts, is_adapter=self._is_adapter)
        return self._is_adapter

    def add_files(self, folder: Path, taken: Set[str]) -> None:
        """Writes the files beside the weights, whose own files have the names in `taken`."""
        for name, source in self._sources():
            if name in taken or on_disk.exists(folder / name):
                raise UsageError(f"the version would have two files named {name!r}")
            with map_os_errors(f"cannot publish {str(source)!r}"):
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(source, folder / name)
        if self._weights.write_config is None:
            return
        with (
            map_os_errors(f"cannot write the step in {str(folder)!r}"),
            TemporaryDirectory(dir=folder) as own,
        ):
            self._weights.write_config(Path(own), self._dtype)
            for each in Path(own).iterdir():
                is_outdated = self._has_new_config and each.name in {CONFIG, ADAPTER_CONFIG}
                if is_outdated or not on_disk.exists(folder / each.name):
                    each.replace(folder / each.name)

    def _sources(self) -> Iterator[tuple[str, Path]]:
        """Each file with its path in the version. By the other kind's config, transformers would take it for that."""
        unfit = CONFIG if self._is_adapter else ADAPTER_CONFIG
        for path in self._files:
            if not on_disk.is_dir(path):
                yield path.name, path
                continue
            with map_os_errors(f"cannot publish {str(path)!r}"):
                found = [(str(each.relative_to(path)), each) for each in self._below(path, ())]
            yield from ((name, each) for name, each in found if name != unfit or not self._checks)

    def _below(self, directory: Path, above: tuple[str, ...]) -> Iterator[Path]:
        if (real := os.path.realpath(directory)) in above or real == os.path.realpath(self._root):
            return
        for each in sorted(directory.iterdir()):
            if each.name.startswith(".") or each.name == "__pycache__":
                continue
            if on_disk.is_dir(each):
                yield from self._below(each, (*above, real))
            elif on_disk.is_file(each) and not each.name.endswith(_WEIGHTS):
                yield each


def _twins(tensors: Mapping[str, Any]) -> list[set[str]]:
    """The names of tensors that are one in memory."""
    names: dict[object, set[str]] = {}
    for name, value in tensors.items():
        part = value.to_local() if hasattr(value, "to_local") else value
        is_array = isinstance(part, np.ndarray | np.generic)
        if address := part.__array_interface__["data"][0] if is_array else part.data_ptr():
            names.setdefault((str(part.device), address, tuple(part.shape)), set()).add(name)
    return [each for each in names.values() if len(each) > 1]
