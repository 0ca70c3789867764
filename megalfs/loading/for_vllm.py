"""`vllm serve MODEL --load-format megalfs`. vLLM calls `register` in each of its processes.

vLLM's default loader still chooses the files, and applies its filters and prefixes. Only its function that reads
safetensors files is replaced, for the length of one call. A vLLM that reads them in another way is refused, so no
tensor arrives unverified.
"""

import copy
import logging
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any

from megalfs.errors import UsageError

log = logging.getLogger(__name__)

FORMAT = "megalfs"
READER = "safetensors_weights_iterator"


def register() -> None:
    """Adds the format. A vLLM that lacks the interface starts as usual, and refuses only this format."""
    try:
        from vllm.model_executor.model_loader import default_loader, register_model_loader

        register_model_loader(FORMAT)(_loader_class(default_loader))
    except Exception as error:  # noqa: BLE001 - vLLM would not start at all
        log.warning("--load-format %s does not work with this vLLM: %s", FORMAT, error)


def _loader_class(default_loader: Any) -> type:
    class MegalfsLoader(default_loader.DefaultModelLoader):  # type: ignore[misc]
        """vLLM's default loader, with verified tensors."""

        def __init__(self, load_config: Any) -> None:
            own = copy.copy(load_config)
            own.load_format, own.model_loader_extra_config = "auto", dict(own.model_loader_extra_config)
            self._device = own.model_loader_extra_config.pop("device", getattr(own, "device", None))
            own.model_loader_extra_config.pop("enable_multithread_load", None)  # ours always has threads
            super().__init__(own)

        def get_all_weights(self, *args: Any, **options: Any) -> Iterator[Any]:
            """Refuses files at once. A reload takes the running model apart before it asks for the first tensor."""
            weights = super().get_all_weights(*args, **options)
            return _chained(list(islice(weights, 1)), weights)

        def _get_weights_iterator(self, source: Any) -> Any:
            calls = []

            def read(files: Sequence[str], *_args: object, **options: Any) -> Iterator[tuple[str, Any]]:
                calls.append(files)
                return _tensors(files, options.get("local_expert_ids"), self._device)

            if getattr(self.load_config, "safetensors_load_strategy", None) == "torchao":
                raise UsageError(f"--load-format {FORMAT} cannot load the tensors of torchao")
            stock = getattr(default_loader, READER, None)
            setattr(default_loader, READER, read)
            try:
                weights = super()._get_weights_iterator(source)
            finally:
                setattr(default_loader, READER, stock)
            if not calls:
                raise UsageError(
                    f"--load-format {FORMAT} cannot verify {source.model_or_path}",
                    hint="it needs safetensors files, and a vLLM that reads them as 0.36 does",
                )
            return weights

    return MegalfsLoader


def _chained(first: list[Any], others: Iterator[Any]) -> Iterator[Any]:
    """Unlike `itertools.chain`, it forgets the first tensor, and closes the others when it is closed."""
    if first:
        yield first.pop()
    yield from others


def _natural_order(path: Path) -> list[int | str]:
    return [int(each) if each.isdecimal() else each for each in re.split(r"(\d+)", path.name)]


def _tensors(files: Sequence[str], experts: set[int] | None, device: str | None) -> Iterator[tuple[str, Any]]:
    """In vLLM's own order. Of equal names the last counts, and a reload holds each layer until it is whole."""
    from vllm.platforms import current_platform

    from megalfs.loading.files import Opener
    from megalfs.loading.load import new_tensors

    def is_wanted(name: str) -> bool:
        if experts is None:
            return True
        from vllm.model_executor.model_loader.ep_weight_filter import should_skip_weight

        return not should_skip_weight(name, experts)

    with ExitStack() as stack:
        opened = Opener(stack, None).files(sorted(map(Path, files), key=_natural_order))
        chosen = [
            (file, sorted((each for each in file.tensors if is_wanted(each.name)), key=attrgetter("name")))
            for file in opened
        ]
        yield from new_tensors(chosen, device or ("cuda" if current_platform.is_cuda_alike() else "cpu"))
