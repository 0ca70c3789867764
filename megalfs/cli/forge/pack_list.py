"""`megalfs repo pack`: checks a git pack and lists its entries. It needs no index and no repository."""

import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command
from megalfs.cli.ui import count_text

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context


def add_commands(commands: Commands) -> None:
    """Adds `pack` to the commands of `repo`."""
    text = "check a git pack; list kind, size, packed size, offset and base of its objects"
    add_command(commands, "pack", _list, text).add_argument(
        "file", type=Path, metavar="FILE", help="a .pack file"
    )


def _list(context: Context) -> int:
    from msgspec.structs import asdict

    from megalfs.engine.disk.paths import check_regular
    from megalfs.forge.repos.core.pack import PackReader

    path: Path = context.args.file
    size = check_regular(path).st_size
    with path.open("rb") as file:
        pack = PackReader(partial(os.pread, file.fileno()), size)
        for entry in pack.entries():
            line = f"{entry.kind:9} {entry.size} {entry.packed_size} {entry.offset} {entry.base or ''}"
            context.ui.answer(asdict(entry), line.rstrip())
    objects = count_text(pack.count, "object")
    context.ui.note(
        f"the pack is intact: version {pack.version}, {objects}, {pack.object_format} {pack.checksum}"
    )
    return 0
