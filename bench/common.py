"""What the benchmarks share: a synthetic model, a free port, a table, and a line about the machine."""

import json
import mmap
import os
import platform
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np

__all__ = ["free_port", "machine", "make_model", "resident_memory", "table", "touch_free_memory", "tuned"]


REAL_WEIGHTS = os.environ.get("BENCH_WEIGHTS", "")  # a safetensors file in bf16


def make_model(
    path: Path, size_mib: int, *, seed: int = 1, tensors: int = 64, deviation: float = 0.02, skip_mib: int = 0
) -> Path:
    """Writes a safetensors file of about `size_mib` MiB in bf16: noise, which is the same for the same seed.

    With BENCH_WEIGHTS, it has the numbers of that file from `skip_mib` on.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    each = (size_mib * 2**20 - 2**16) // tensors // 2 * 2
    header: dict[str, object] = {}
    for index in range(tensors):
        header[f"layers.{index}.weight"] = {
            "dtype": "BF16",
            "shape": [each // 2],
            "data_offsets": [index * each, (index + 1) * each],
        }
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    rng = np.random.default_rng(seed)
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(encoded)) + encoded)
        if REAL_WEIGHTS:
            file.write(_real_weights(skip_mib << 20, tensors * each))
        for _ in range(0 if REAL_WEIGHTS else tensors):
            weights = rng.normal(0, deviation, each // 2).astype(np.float32)
            file.write((weights.view(np.uint32) >> 16).astype(np.uint16).tobytes())
    return path


def _real_weights(skip: int, size: int) -> bytes:
    with Path(REAL_WEIGHTS).open("rb") as file:
        file.seek(8 + int.from_bytes(file.read(8), "little") + skip)
        if len(numbers := file.read(size)) < size:
            raise SystemExit("BENCH_WEIGHTS is too short for this benchmark")
    return numbers


def tuned(path: Path, before: Path, noise: float) -> Path:
    """Rewrites a model from `make_model` with noise of the given deviation, to imitate fine-tuning."""
    content = bytearray(before.read_bytes())
    start = 8 + int.from_bytes(content[:8], "little")
    weights = np.frombuffer(content, "<u2", offset=start)
    rng = np.random.default_rng(5)
    for at in range(0, len(weights), 1 << 20):
        part = weights[at : at + (1 << 20)]
        noisy = (part.astype("<u4") << 16).view("<f4") + rng.normal(0, noise, len(part)).astype("<f4")
        part[:] = noisy.view("<u4") + 0x8000 >> 16
    path.write_bytes(content)
    return path


def free_port() -> int:
    """A TCP port of loopback that was free a moment ago."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def touch_free_memory(directory: Path, size: int) -> None:
    """Writes and frees `size` bytes of page cache, so that the next writer gets resident memory.

    A virtual machine that reports free pages to its host causes a host page fault for each page that it takes back. A
    GiB of `pwrite` then takes 0.6 to 1.4 s instead of 0.2 s, so results would depend on the order of contenders.
    """
    path = directory / "touched"
    block = bytes(1 << 20)
    with path.open("wb", buffering=0) as file:
        for _ in range(0, size, len(block)):
            file.write(block)
    path.unlink()


@contextmanager
def resident_memory(size: int) -> Iterator[None]:
    """As `touch_free_memory`, for a slow writer: holds `size` bytes, and frees them as the page cache grows.

    Linux reports free pages to the host after two seconds, so memory that is freed in advance is gone too soon.
    """
    step, ahead, ended = 2 << 20, 128 << 20, threading.Event()

    def cached() -> int:
        return int(Path("/proc/meminfo").read_text().partition("\nCached:")[2].split()[0]) << 10

    def release(held: mmap.mmap, cached_before: int) -> None:
        for offset in range(0, size, step):
            while offset > cached() - cached_before + ahead:
                if ended.wait(0.05):
                    return
            held.madvise(mmap.MADV_DONTNEED, offset, step)

    with mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)
        np.frombuffer(memory, np.uint8)[:: mmap.PAGESIZE] = 1
        thread = threading.Thread(target=release, args=(memory, cached()))
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()


class PeakMemory:
    """Samples a process's VmHWM: ru_maxrss would show the memory of this bench, which the child inherits."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._mib = 0.0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.wait(0.02):
            self._mib = max(self._mib, peak_mib(self._pid))

    def stop(self) -> float:
        """The peak in MiB."""
        self._stop.set()
        self._thread.join()
        return self._mib


def peak_mib(pid: int) -> float:
    """The largest resident set that a process has had; 0 if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except FileNotFoundError, ProcessLookupError:
        return 0.0
    return next((int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM")), 0.0)


def machine() -> str:
    """One line that says where a table was made."""
    model = "unknown CPU"
    info = Path("/proc/cpuinfo")
    if info.exists():
        lines = [line for line in info.read_text().splitlines() if line.startswith("model name")]
        model = lines[0].partition(":")[2].strip() if lines else model
    congestion = Path("/proc/sys/net/ipv4/tcp_congestion_control")
    control = congestion.read_text().strip() if congestion.exists() else "?"
    return (
        f"{os.cpu_count()} x {model}, {platform.system()} {platform.release()}, Python {platform.python_version()}, "
        f"{'real weights, ' if REAL_WEIGHTS else ''}TCP {control}"
    )


def table(head: list[str], rows: list[list[str]]) -> str:
    """A markdown table."""
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    lines += ["| " + " | ".join(row) + " |" for row in rows]
    return "\n".join(lines)


def cpu_of(pid: int) -> float:
    """User and system seconds of a live process and its threads."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
