"""`-` as a path: stdin for `publish`, `seed` and `send`, stdout for `pull` and `receive`.

Both pass through a file. Peers fetch pieces in any order, and stdout gets only bytes that are verified.
"""

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.errors import UsageError

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.pull.request import PullSummary
    from megalfs.engine.store.blobs import Store

STDIN = Path("-")
BLOCK_BYTES = 1 << 20
TARGETS_BYTES_MAX = 16 << 20


def source_path(text: str) -> Path:
    """A PATH argument. `./-` is the file of that name."""
    return Path(text).absolute() if Path(text) == STDIN and text != "-" else Path(text)


def save_stdin(context: Context, directory: Path) -> Path:
    """Copies stdin to a file below the directory. Equal input gets the same path."""
    import hashlib

    from megalfs.engine.disk.files import nonce
    from megalfs.engine.disk.json_files import write_json
    from megalfs.engine.disk.machine import machine_id
    from megalfs.engine.disk.os_errors import map_os_errors
    from megalfs.engine.disk.owner import Owner

    if sys.stdin.isatty():
        context.ui.note("reading stdin; ctrl-d ends it")
    digest, temporary = hashlib.sha256(), directory / f".stdin.{nonce()}.part"
    owner = temporary.with_suffix(".owner")  # tells `gc` that an idle pipe is still being read
    with map_os_errors(f"cannot save stdin in {str(directory)!r}"):
        directory.mkdir(mode=0o700, exist_ok=True)
        try:
            write_json(owner, Owner.here(machine_id()).to_json())
            with temporary.open("xb") as file:
                while block := sys.stdin.buffer.read(BLOCK_BYTES):
                    digest.update(block)
                    file.write(block)
            path = directory / digest.hexdigest()[:16] / "stdin"
            path.parent.mkdir(exist_ok=True)
            return temporary.replace(path)
        finally:
            temporary.unlink(missing_ok=True)
            owner.unlink(missing_ok=True)


def with_stdin_saved(context: Context, paths: Sequence[Path]) -> list[Path]:
    """Replaces `-` by a copy of stdin that stays in the root."""
    if STDIN not in paths:
        return list(paths)
    from megalfs.engine.publish.scan import PIPED

    saved = save_stdin(context, context.root(create=True).path / PIPED)
    return [saved if path == STDIN else path for path in dict.fromkeys(paths)]


def with_stdin_lines(targets: Sequence[str]) -> list[str]:
    """Replaces the TARGET `-` by the lines of stdin."""
    if "-" not in targets:
        return list(targets)
    from megalfs.syntax.text import decode_text

    content = sys.stdin.buffer.read(TARGETS_BYTES_MAX + 1)
    if len(content) > TARGETS_BYTES_MAX:
        raise UsageError("stdin has more than 16 MiB of TARGETs")
    lines = [line.strip() for line in decode_text(content, name="stdin").splitlines() if line.strip()]
    if not lines:
        raise UsageError("stdin is empty; it should have one TARGET a line")
    return [each for target in targets for each in (lines if target == "-" else [target])]


@contextmanager
def for_output(context: Context, store: Store, options: PullOptions) -> Iterator[PullOptions]:
    """With `-o -`, directs the pull to a temporary file, and forgets that file afterwards."""
    if context.args.output != "-":
        yield options
        return
    import tempfile

    from msgspec.structs import replace

    from megalfs.engine.publish.unpublishing import forget_files

    async def admit(files: Mapping[Oid, int]) -> None:
        check_one_file(len(files))

    if context.ui.is_json:
        raise UsageError("-o - and --json both need stdout")
    with tempfile.TemporaryDirectory(prefix="megalfs-") as name:
        dest = Path(name).resolve() / "stdout"
        try:
            yield replace(options, dest=dest, admit=admit)
        finally:
            forget_files(store, dict(store.index.below(dest.parent)))
            if (tree := store.index.directory_at(dest)) is not None:
                store.records.drop_directory(tree, dest)


def check_one_file(count: int) -> None:
    """Raises UsageError unless there is exactly one file for stdout."""
    if count != 1:
        raise UsageError(
            f"-o - writes one file to stdout, but there are {count}", hint="-o DIR takes them all"
        )


def write_stdout(summary: PullSummary) -> None:
    """Copies the pulled file to stdout."""

    from megalfs.engine.disk.os_errors import map_os_errors

    check_one_file(len(summary.files))
    try:
        # A thread that is blocked in `sys.stdout` itself would keep the process from exiting.
        with summary.files[0].path.open("rb") as file:
            while block := memoryview(file.read(BLOCK_BYTES)):
                while block:
                    block = block[os.write(sys.stdout.fileno(), block) :]
    except BrokenPipeError:
        raise
    except OSError:
        with map_os_errors("cannot write to stdout"):
            raise
