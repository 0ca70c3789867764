"""`pull --dry-run`: describes each TARGET, lists its files, and shows what the pull would remove or replace."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megalfs.cli.ui import count_text, size_text
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.pull.options import lister_of
from megalfs.engine.pull.targets import check_no_code, describe, read_target
from megalfs.errors import CancelledByUserError, MegalfsError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from megalfs.cli.context import Context
    from megalfs.engine.pull.options import Scheme
    from megalfs.engine.pull.request import PullSummary

    Rehearse = Callable[[Sequence[str]], PullSummary]

LIST_WAIT_S = 1.0  # for a source of a list of files, if no file of the user depends on it
_KINDS = {
    "link": "a link", "oid": "a SHA-256", "name": "a name", "pointer": "a pointer file", "file": "a file",
    "directory": "a directory",
}  # fmt: skip


def dry_run(context: Context, schemes: Sequence[Scheme], rehearse: Rehearse) -> PullSummary | None:
    """Prints each TARGET. Returns what the pull would change, if a destination exists."""
    args = context.args
    if not args.key:
        check_no_code(args.targets)
    own = [target for target in args.targets if lister_of(target, schemes) is None]
    with context.store(create=True) as store:
        facts = {target: describe(store, target) for target in own}
    is_update = any(_has_destination(target, args.output) for target in own)
    if args.wait_peers is None and not (is_update or args.delete):
        args.wait_peers = LIST_WAIT_S
    rehearsed: dict[tuple[str, ...], PullSummary | None] = {}

    def attempt(*targets: str) -> PullSummary | None:
        if targets not in rehearsed:
            try:
                rehearsed[targets] = rehearse(targets)
            except MegalfsError as error:
                if args.delete or isinstance(error, CancelledByUserError | UsageError):
                    raise
                rehearsed[targets] = None
                context.ui.warn(f"the pull would fail now: {error.line}")
        return rehearsed[targets]

    for target in args.targets:
        lister = lister_of(target, schemes)
        found = facts[target] if lister is None else lister.describe(target)
        may_list = lister is None and _may_be_tree(target)
        if may_list or (lister is None and (args.include or args.exclude or args.layers or args.experts)):
            found = found | _listing(attempt(target))
        if context.ui.is_json:
            context.ui.record({"target": target, **found})
        else:
            lines = [_line(target, found, is_tree=may_list), *_file_lines(found)]
            context.ui.result(*map(escape_for_terminal, lines))
    return attempt(*args.targets) if args.delete else attempt(*own) if is_update else None


def _has_destination(text: str, dest: str | None) -> bool:
    target = read_target(text, cwd=Path.cwd())
    name = target.wanted[0].name if target.wanted else text.rpartition("/")[2]
    return target.kind in {"link", "name", "oid"} and dest != "-" and os.path.lexists(dest or name)


def _may_be_tree(text: str) -> bool:
    target = read_target(text, cwd=Path.cwd())
    return target.kind == "name" or any(each.kind == "tree" for each in target.wanted)


def _listing(summary: PullSummary | None) -> dict[str, object]:
    if summary is None:
        return {}
    here = f"{Path.cwd()}/"
    return {
        "files": [{"path": str(file.path).removeprefix(here), "size": file.size} for file in summary.files]
    }


def _line(target: str, found: Mapping[str, Any], *, is_tree: bool) -> str:
    """`hf://org/model: org/model of the Hub at main, 2 files, 2.9 MiB`."""
    parts = [_KINDS.get(found["kind"], found["kind"])]
    if found["kind"] == "hub":
        parts = [f"{found['repository']} of the Hub at {found['revision']}"]
    if "pointers" in found:
        parts.append(count_text(found["pointers"], "pointer file"))
    if "files" in found:
        sizes = [file["size"] or 0 for file in found["files"]]
        parts += [count_text(len(sizes), "file"), size_text(sum(sizes))]
    elif found.get("size") is not None and not is_tree:  # a tree's size is that of its list
        parts.append(size_text(found["size"]))
    if found.get("oid") and found["oid"] not in target:
        parts.append(f"SHA-256 {found['oid']}")
    if "held" in found and not is_tree:  # filters may have left files of a tree out
        parts.append("on this machine already" if found["held"] else "not on this machine")
    return f"{target}: {', '.join(parts)}"


def _file_lines(found: Mapping[str, Any]) -> list[str]:
    sizes = {file["path"]: file["size"] for file in found.get("files", ())}
    return [f"  {'?' if size is None else size_text(size):>9}  {path}" for path, size in sizes.items()]
