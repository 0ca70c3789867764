"""The type of the kernels' buffers: any contiguous object with the buffer protocol, including numpy arrays.

numpy's stubs declare the buffer protocol only from Python 3.12 on, so the alias names both types. This module does
not import numpy, so hashing can start without it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
    from _typeshed import ReadableBuffer

BufferLike: TypeAlias = "ReadableBuffer | npt.NDArray[np.generic]"


def view_of(buffer: BufferLike) -> memoryview:
    """A memoryview of the buffer, with the buffer's item type."""
    return memoryview(buffer)  # type: ignore[arg-type]  # an ndarray has a buffer, see above
