"""Compares a step with the model that its training began from. Servers load it with that model's settings."""

from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.formats import safetensors
from megalfs.engine.formats.layout import Layout, NeedMore, Refused

if TYPE_CHECKING:
    from collections.abc import Set
    from pathlib import Path


def other_names_warning(directory: Path, names: Set[str]) -> str:
    """A warning if the directory's model names its tensors differently, or "".

    Only a name on each side that the other lacks counts, since files leave tied tensors out and keep old buffers.
    """
    expected: set[str] = set()
    for path in on_disk.glob(directory, "*.safetensors"):
        with suppress(OSError, Refused), path.open("rb") as file:
            prefix, size = b"", path.stat().st_size
            while isinstance(found := safetensors.read(prefix, size, is_for_chunks=False), NeedMore):
                if not (more := file.read(found.prefix_bytes - len(prefix))):
                    break
                prefix += more
            expected.update(tensor.name for tensor in (found.tensors if isinstance(found, Layout) else ()))
    if not ((missing := expected - names) and (others := names - expected)):
        return ""
    return (
        f"the step lacks {len(missing)} of the {len(expected)} tensors of {str(directory)!r}, such as "
        f"{min(missing)!r}, and has others, such as {min(others)!r}; a server may load random weights"
    )
