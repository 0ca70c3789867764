"""`megalfs.load` and `megalfs.tensors`. Only their calls import torch, so `help(megalfs)` needs none."""

import os
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, overload

from megalfs.api.arguments import Texts, listed, path_of
from megalfs.engine.formats.layout import Tensor
from megalfs.errors import NotFoundError, UsageError
from megalfs.loading.files import Opener, ProvenFile, StrPath
from megalfs.loading.named import version_of
from megalfs.loading.ring import moved

type Include = Texts | Callable[[str], bool] | None


@overload
def load(
    source: StrPath, *, device: Any = None, include: Include = None, into: None = None, **options: Any
) -> dict[str, Any]: ...


@overload
def load[Model](source: StrPath, *, into: Model, include: Include = None, **options: Any) -> Model: ...


def load(  # type: ignore[misc]  # the overloads leave the options of the source open
    source: StrPath,
    *,
    device: Any = None,
    into: Any = None,
    include: Include = None,
    peer: Texts = (),
    tracker: Texts = (),
    key: Texts = (),
    root: StrPath | None = None,
) -> Any:
    """Loads a safetensors model as tensors of torch, and verifies every byte on its way.

    Args:
        source: a directory or a file that megalfs has kept, pulled or published; or else a name, as for `megalfs keep`.
        device: where the new tensors are made, such as "cuda:1". The default is the CPU.
        into: a module, or a dict of tensors, to fill in place. Numbers are cast to its types.
        include: patterns such as "model.layers.3.*", or a function of a name. Only those tensors are read.
        peer, tracker, key: for a name, as for `follow`.

    Returns:
        The tensors by name, or `into`. Their copies have ended.

    Raises:
        UsageError: megalfs has no manifests of the files, or `into` has other names or shapes. Nothing was written.
        IntegrityError: a file is damaged, and this machine's node has found no good copy.
    """
    if into is None:
        return dict(
            tensors(source, device=device, include=include, peer=peer, tracker=tracker, key=key, root=root)
        )
    from megalfs.loading.live import fill

    if device is not None:
        raise UsageError("into= leaves each tensor on its device, so leave out device=")
    with ExitStack() as stack:
        opener, path = Opener(stack, root), _path_of(source, stack, peer, tracker, key, root)
        fill(into, *_chosen(opener, path, include))
    return into


def tensors(
    source: StrPath,
    *,
    device: Any = None,
    include: Include = None,
    peer: Texts = (),
    tracker: Texts = (),
    key: Texts = (),
    root: StrPath | None = None,
) -> Generator[tuple[str, Any]]:
    """As `load`, but yields each name with its tensor. It reads at most 256 MiB ahead of the caller."""
    with ExitStack() as stack:
        opener, path = Opener(stack, root), _path_of(source, stack, peer, tracker, key, root)
        chosen, _ = _chosen(opener, path, include)
        # `into=` checks the model's own names instead, since an index may list both of two tied weights.
        for name in sorted(opener.listed.keys() - {each.name for _, some in chosen for each in some}):
            text = f"the index lists {name!r}, but {opener.listed[name]} lacks it"
            raise NotFoundError(text, hint="leave it out with include=, or load into= a model")
        yield from new_tensors(chosen, device)


def new_tensors(
    chosen: Sequence[tuple[ProvenFile, Sequence[Tensor]]], device: Any
) -> Generator[tuple[str, Any]]:
    """Yields tensors of open files, in their order. Those without numbers come first."""
    from megalfs.devices.device import queue_of
    from megalfs.loading.places import NewTensor

    queue = queue_of("cpu" if device is None else device)
    files = [(file, [NewTensor(each, queue) for each in some]) for file, some in chosen]
    for place in (each for _, places in files for each in places if not each.span.length):
        place.prepare()
        yield place.name, place.take()
    with closing(
        moved([(file, [each for each in some if each.span.length]) for file, some in files])
    ) as ended:
        for place in ended:
            yield place.name, place.take()


def _path_of(
    source: StrPath, stack: ExitStack, peer: Texts, tracker: Texts, key: Texts, root: StrPath | None
) -> Path:
    """A name's version is fetched first, and stays until `stack` is closed."""
    if not isinstance(source, str) or source.startswith(("/", ".", "~")) or os.path.lexists(source):
        if not os.path.lexists(path := path_of(source)):
            raise NotFoundError(f"{str(path)!r} does not exist")
        return path
    return stack.enter_context(version_of(source, peer=peer, tracker=tracker, key=key, root=root))


def _selection(include: Include) -> Callable[[str], bool]:
    if callable(include):
        return include
    patterns = listed(include)
    return lambda name: include is None or any(name == each or fnmatchcase(name, each) for each in patterns)


def _chosen(
    opener: Opener, path: Path, include: Include
) -> tuple[list[tuple[ProvenFile, list[Tensor]]], Callable[[str], bool]]:
    """The wanted tensors of each file, and their test. Refuses a name in two files, and a pattern without a match."""
    if not (include is None or callable(include)):
        include = listed(include)  # a generator can be read only once
    is_wanted = _selection(include)
    files = opener.model_at(path, is_wanted)
    chosen = [(file, [each for each in file.tensors if is_wanted(each.name)]) for file in files]
    owners: dict[str, ProvenFile] = {}
    for file, some in chosen:
        for tensor in some:
            if (other := owners.setdefault(tensor.name, file)) is not file:
                text = f"both {other.path.name} and {file.path.name} have {tensor.name!r}"
                raise UsageError(text, hint="load one of these files")
    if not callable(include):
        for pattern in listed(include):
            if not any(map(_selection(pattern), owners)):
                raise NotFoundError(f"no tensor matches {pattern!r}")
    return chosen, is_wanted
