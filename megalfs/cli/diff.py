"""`megalfs diff`: what differs between two versions, down to their tensors."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_many, http_url, node_key, peer
from megalfs.cli.ui import count_text, size_text

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.engine.chunk.differences import Difference, Form, TensorChange

TENSORS_MAX = 20  # more are summed up by layer
_LAYER = re.compile(r"(?:.*?\.)??[0-9]+(?=\.)")


def add_commands(commands: Commands) -> None:
    """Adds `diff`."""
    parser = add_command(
        commands, "diff", _diff, "compare two versions by their files and tensors; fetches no weights"
    )
    parser.add_argument("old", metavar="A", help="NAME, NAME@REV, a link, a directory or a file")
    parser.add_argument("new", metavar="B", help="the version that an update from A would bring")
    add_many(parser, "--peer", peer, "HOST:PORT", "a node to ask")
    add_many(parser, "--tracker", http_url, "URL", "a tracker to ask")
    add_many(parser, "--key", node_key, "KEY", "the key whose names count")


def _diff(context: Context) -> int:
    from msgspec import to_builtins

    from megalfs.cli.cluster_calls import check_names
    from megalfs.engine.cluster.errands import run_errand
    from megalfs.engine.protocol.pathrules import escape_for_terminal
    from megalfs.engine.pull.comparing import Comparison
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.store.blobs import store_for_pull
    from megalfs.syntax.sources import Sources

    args, ui = context.args, context.ui
    check_names([args.old, args.new])
    sources = Sources(peers=tuple(args.peer), trackers=tuple(args.tracker), keys=frozenset(args.key))
    options = PullOptions(sources=sources, is_dry=True)
    settings = context.settings()
    sources |= settings.sources
    uses_lan = settings.discover and not (sources.peers or sources.trackers)
    with store_for_pull(lambda: context.root_path, ui.note) as store:
        found = run_errand(
            store,
            settings,
            lambda node: Comparison(node, sources, options, Path.cwd(), uses_lan=uses_lan).run(
                args.old, args.new
            ),
        )
    if ui.is_json:
        ui.record(to_builtins(found))
    else:
        ui.result(*map(escape_for_terminal, _lines(found)))
    return 0


def _lines(found: Difference) -> Iterator[str]:
    for file in found.files:
        sizes = dict.fromkeys(size_text(each) for each in (file.old_size, file.size) if each is not None)
        yield f"{file.change:8} {file.path}  {' -> '.join(sizes)}"
    yield from (
        map(_tensor_line, found.tensors) if len(found.tensors) <= TENSORS_MAX else _layer_lines(found.tensors)
    )
    counts = f"{count_text(len(found.files), 'file')} and {count_text(len(found.tensors), 'tensor')} differ"
    fetched = f"an update fetches about {size_text(found.bytes_to_fetch)} of {size_text(found.bytes_total)}"
    yield f"{counts}; {fetched}" if found.files else "no difference"


def _tensor_line(tensor: TensorChange) -> str:
    forms = dict.fromkeys(_form(each) for each in (tensor.old, tensor.new) if each)
    return f"{tensor.change:8} tensor {tensor.name}  {' -> '.join(forms)}"


def _form(form: Form) -> str:
    return f"{form.dtype} {list(form.shape)}"


def _layer_lines(tensors: Sequence[TensorChange]) -> Iterator[str]:
    """A layer is a tensor's name up to its first number, such as `model.layers.7`."""
    layers: dict[str, list[TensorChange]] = {}
    for each in tensors:
        layers.setdefault(found[0] if (found := _LAYER.match(each.name)) else each.name, []).append(each)
    for layer in sorted(layers, key=lambda name: re.sub(r"[0-9]+", lambda number: number[0].zfill(9), name)):
        if len(members := layers[layer]) == 1:
            yield _tensor_line(members[0])
            continue
        counts = Counter(each.change for each in members)
        types = {
            " -> ".join(dict.fromkeys(form.dtype for form in (each.old, each.new) if form))
            for each in members
        }
        size = sum(form.size for each in members if (form := each.new or each.old))
        what = ", ".join(f"{count_text(count, 'tensor')} {change}" for change, count in counts.items())
        yield f"layer    {layer}  {what}  {', '.join(sorted(types))}  {size_text(size)}"
