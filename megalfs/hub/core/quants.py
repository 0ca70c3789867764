"""`org/model:Q4_K_M`: chooses the files of one quantisation, as `-hf` of llama.cpp does (its common/download.cpp).

A target spells the tag as the pattern `gguf=Q4_K_M`, since a kept name has no colon.
"""

import re
from collections.abc import Sequence

PATTERN = "gguf="
DEFAULTS = ("Q4_K_M", "Q4_0", "")  # for the tag `latest`; the last one takes any model
_TAGGED = re.compile(r"([\w.-]+/[\w.-]+)(?::([\w.-]+)(@[^:]+)?|(@[^:]+):([\w.-]+))\Z", re.ASCII)
_PART = re.compile(r"-([0-9]{5})(-of-[0-9]{5}\.gguf)\Z")
_BITS = re.compile(r"[-.][A-Z_]*([0-9]+)\w*\.gguf\Z", re.IGNORECASE | re.ASCII)


def without_tag(text: str) -> str:
    """Turns the tag of a target without its scheme into a pattern."""
    if (found := _TAGGED.match(text)) is None:
        return text
    return f"{found[1]}{found[3] or found[4] or '@main'}/{PATTERN}{found[2] or found[5]}"


def may_belong(tag: str, path: str) -> bool:
    """Whether some version of a repository could have this file in `quantised`."""
    return _is_projector(path) or _is_model(path, "" if tag == "latest" else tag)


def quantised(tag: str, paths: Sequence[str]) -> set[str]:
    """All parts of the first model with the tag, and the projector that fits it best. Empty without a model."""
    tags = DEFAULTS if tag == "latest" else (tag,)
    firsts = [path for path in paths if (part := _PART.search(path)) is None or int(part[1]) == 1]
    if (model := next((path for each in tags for path in firsts if _is_model(path, each)), None)) is None:
        return set()
    above = [path for path in paths if _is_projector(path) and model.startswith(path[: path.rfind("/") + 1])]
    above.sort(key=lambda path: (-path.count("/"), abs(_bits(path) - _bits(model))))
    return {*above[:1], *(path for path in paths if _PART.sub(r"\2", path) == _PART.sub(r"\2", model))}


def _is_projector(path: str) -> bool:
    return path.endswith(".gguf") and "mmproj" in path


def _is_model(path: str, tag: str) -> bool:
    is_aid = re.search("mmproj|imatrix", path.rpartition("/")[2])
    return (
        path.endswith(".gguf")
        and not is_aid
        and bool(re.search(f"{re.escape(tag)}[.-]", path, re.IGNORECASE))
    )


def _bits(path: str) -> int:
    return int(found[1]) if (found := _BITS.search(_PART.sub(".gguf", path))) else 0
