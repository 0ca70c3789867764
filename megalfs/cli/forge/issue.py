"""`megalfs issue`: the issues of a shared repository. It also works offline."""

from pathlib import Path
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.cli.arguments import add_command, add_many
from megalfs.cli.forge.board import (
    Workspace,
    add_family,
    add_message,
    add_repo,
    add_verbs,
    list_items,
    message_of,
)
from megalfs.cli.ui import count_text

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_family(commands, "issue", "the issues of a repository", _list, "issues")
    new = add_command(actions, "new", _new, "open an issue; prints its id")
    add_message(new)
    add_many(new, "--label", str, "WORD", "such as bug")
    add_repo(new)
    add_verbs(actions)
    export = add_command(actions, "export", _export, "all issues, patches and comments, each as a file")
    export.add_argument(
        "directory", type=Path, metavar="DIR", help="created if missing; git can merge two exports"
    )
    add_repo(export)
    import_ = add_command(actions, "import", _import, "read the files that `export` wrote, on any machine")
    import_.add_argument(
        "directory", type=Path, metavar="DIR", help="notes that are already known are skipped"
    )
    add_repo(import_)


def _list(context: Context) -> int:
    return list_items(context, is_patch=False)


def _new(context: Context) -> int:
    from megalfs.forge.board.core.drafts import issue

    with Workspace.opened(context) as workspace:
        note = workspace.write(issue(message_of(context), context.args.label))
        short = workspace.board.find(note.id).short
        context.ui.answer({"id": note.id, "repo": str(workspace.repo.id)}, short)
    return 0


def _export(context: Context) -> int:
    """Writes each note once, to a file named by its id. So two exports never conflict."""
    from megalfs.engine.disk.files import write_atomic
    from megalfs.engine.disk.os_errors import map_os_errors

    directory: Path = context.args.directory
    with Workspace.opened(context) as workspace, map_os_errors(f"cannot write to {str(directory)!r}"):
        directory.mkdir(parents=True, exist_ok=True)
        notes = workspace.notes.all()
        for note in notes:
            path = directory / f"{note.id}.json"
            if not on_disk.exists(path):
                write_atomic(path, note.encode() + b"\n", mode=0o644)
    context.ui.answer(
        {"notes": len(notes), "path": str(directory)}, f"{directory}: {count_text(len(notes), 'note')}"
    )
    return 0


def _import(context: Context) -> int:
    from megalfs.engine.disk.os_errors import map_os_errors
    from megalfs.forge.board.core.broadcasts import as_nostr

    directory: Path = context.args.directory
    with Workspace.opened(context) as workspace:
        with map_os_errors(f"cannot read {str(directory)!r}"):
            texts = [
                as_nostr(path.read_bytes().strip())
                for path in sorted(directory.iterdir())
                if path.suffix == ".json"
            ]
        count = workspace.notes.take(texts)
        if count:
            workspace.wake()
    context.ui.answer({"notes": count}, f"{count_text(count, 'new note')} of {len(texts)}")
    return 0
