"""Lists the tensors in a state dict of `torch.save`, without torch and without reading their numbers.

The file is a zip archive with a pickle in it or, before torch 1.6, a series of pickles (torch/serialization.py).
Each name in such a pickle gets a stand-in from here, so none of the file's code runs.
"""

import pickle
import zipfile
from collections import OrderedDict
from pathlib import Path
from typing import IO, Any

from msgspec import Struct

_FLOATS = {"DoubleStorage": "F64", "FloatStorage": "F32", "HalfStorage": "F16", "BFloat16Storage": "BF16"}
_PICKLES_BEFORE = 3  # in a series: a magic number, a version, and the sizes of C's types


class SavedTensor(Struct, frozen=True):
    """
    Attributes:
        dtype: its name in safetensors; "" unless `dtype=` casts that type.
        place: equal for tied tensors.
    """

    dtype: str
    shape: tuple[int, ...]
    place: tuple[Path, str, int]


def saved_tensors(path: Path) -> dict[str, SavedTensor]:
    """Empty if the file is no dict of plain tensors."""
    with path.open("rb") as file:
        try:
            found = _unpickled(path, file)
        except OSError:
            raise
        except Exception:  # noqa: BLE001 - a malformed pickle can raise any error
            return {}
    if not isinstance(found, dict):
        return {}
    return {str(name): each for name, each in found.items() if isinstance(each, SavedTensor)}


def _unpickled(path: Path, file: IO[bytes]) -> object:
    is_archive = file.read(4) == b"PK\3\4"
    file.seek(0)
    if is_archive:
        with zipfile.ZipFile(file) as archive:
            [name] = (each for each in archive.namelist() if each.endswith("/data.pkl"))
            with archive.open(name) as member:
                return _StandIns(path, member).load()
    for _ in range(_PICKLES_BEFORE):
        _StandIns(path, file).load()
    return _StandIns(path, file).load()


class _StandIns(pickle.Unpickler):
    def __init__(self, path: Path, file: IO[bytes]) -> None:
        super().__init__(file)
        self._path = path

    def find_class(self, _module: str, name: str) -> Any:
        if name == "OrderedDict":
            return OrderedDict
        if name.startswith("_rebuild_tensor"):
            return lambda storage, offset, shape, *_: SavedTensor(
                _FLOATS.get(storage[1], ""),
                tuple(map(int, shape)),
                (self._path, str(storage[2]), int(offset)),
            )
        if name.startswith("_rebuild_parameter"):
            return lambda tensor, *_: tensor
        return name  # of a type. A pickle that calls it fails

    def persistent_load(self, storage: Any) -> Any:
        """Takes "storage", its type, its key, and more."""
        return storage
