"""Writes the weights of a trainer's step. The files are written side by side, and another thread hashes each."""

import os
import shutil
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from megalfs.cpus import Progress, side_by_side
from megalfs.engine.disk.files import write_all
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.net.threads import start_daemon
from megalfs.engine.publish.arriving import ArrivingFile
from megalfs.engine.store.snapshots import NEXT, locked

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from concurrent.futures import Future
    from pathlib import Path

    from megalfs.engine.formats.manifest_fields import EncodedManifest
    from megalfs.engine.formats.state_dict import StepFile

WRITE_BYTES = 4 << 20  # the hashing thread then finds them in the processor's cache


@contextmanager
def staging(folder: Path) -> Iterator[None]:
    """Makes a name's directory for its next step, and removes it afterwards. Other trainers wait meanwhile."""
    with locked(folder.parent, NEXT):
        shutil.rmtree(folder, ignore_errors=True)  # left by a killed trainer
        try:
            with map_os_errors(f"cannot write the step in {str(folder)!r}"):
                folder.mkdir()
            yield
        finally:
            shutil.rmtree(folder, ignore_errors=True)


class StagedStep:
    """The files of one step that one process writes, in a directory of `staging`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._arriving: list[ArrivingFile] = []
        self._hashing: dict[str, Future[EncodedManifest]] = {}

    def write(self, files: Iterable[StepFile], *, is_ordered: bool = False) -> None:
        """Returns when the files are written. With `is_ordered`, their parts are read one file after another."""
        # Only files above a size get a thread.
        works = [(0 if is_ordered else file.size, partial(self._write, file)) for file in files]
        with map_os_errors(f"cannot write the step in {str(self._folder)!r}"):
            list(side_by_side(works))

    def _write(self, file: StepFile, progress: Progress) -> None:
        path, arriving, offset = self._folder / file.name, ArrivingFile(file.size), 0
        with path.open("xb", buffering=0) as opened:
            self._arriving.append(arriving)
            self._hashing[file.name] = start_daemon(partial(_hash, arriving, path))
            for part in file.parts:
                for at in range(0, len(part), WRITE_BYTES):
                    write_all(opened.fileno(), block := part[at : at + WRITE_BYTES], offset)
                    offset += len(block)
                    arriving.advance(offset)
                progress(len(part))  # it raises after another file has failed

    def manifests(self) -> dict[str, EncodedManifest]:
        """Waits for the manifest of each file, by its name."""
        with map_os_errors(f"cannot read the step in {str(self._folder)!r}"):
            return {name: each.result() for name, each in self._hashing.items()}

    def stop(self) -> None:
        """Ends the threads that still hash."""
        for arriving in self._arriving:
            arriving.fail(InterruptedError("the step is given up"))


def _hash(arriving: ArrivingFile, path: Path) -> EncodedManifest:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return arriving.hash(fd)
    finally:
        os.close(fd)
