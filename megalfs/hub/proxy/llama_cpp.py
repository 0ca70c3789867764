"""Finds the file that llama.cpp's `-hf org/model:Q4_K_M` means."""

import re
from collections.abc import Sequence

from megalfs.errors import NotFoundError
from megalfs.hub.core.values import HfFile, is_provisional

# Tried when no tag is given, in the order of llama.cpp's common/arg.cpp.
PREFERRED = ("Q4_K_M", "Q4_0")
_LATER_SHARD = re.compile(r"-(?!00001)[0-9]{5}-of-[0-9]{5}\.gguf\Z")


def chosen_gguf(files: Sequence[HfFile], tag: str) -> dict[str, dict[str, object]]:
    """The answer for a tag while the Hub gives none: a GGUF file, and a projector where there is one.

    Raises:
        NotFoundError: there is none with this tag.
    """
    named = [
        file for file in files if file.path.lower().endswith(".gguf") and not _LATER_SHARD.search(file.path)
    ]
    projectors = [file for file in named if "mmproj" in file.path.lower()]
    models = [file for file in named if file not in projectors]
    wanted = PREFERRED if tag == "latest" else (tag,)
    found = [file for each in wanted for file in _tagged(models, each, is_exact=is_provisional(files))]
    if tag == "latest":
        found += models
    if not found:
        raise NotFoundError(f"no GGUF file for {tag[:80]!r} there")
    chosen = {"ggufFile": found[:1], "mmprojFile": projectors[:1]}
    return {
        name: {"rfilename": file.path, "size": file.size} for name, each in chosen.items() for file in each
    }


def _tagged(files: Sequence[HfFile], tag: str, *, is_exact: bool) -> list[HfFile]:
    """The files with a tag in their path. The exact tag comes first, since `F16` is also a part of `BF16`."""
    # A short suffix makes another tag, as in `Q6_K_L`. A word does not, as in `Q6_K_imat`.
    exact = re.compile(rf"(?<![a-z0-9]){re.escape(tag.lower())}(?=\W|$|_[a-z]{{4}})")
    found = [file for file in files if tag.lower() in file.path.lower()]
    if is_exact:  # the list may lack the right file
        return [file for file in found if exact.search(file.path.lower())]
    return sorted(found, key=lambda file: exact.search(file.path.lower()) is None)
