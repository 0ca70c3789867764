"""Serves llama.cpp: finds the file that `-hf org/model:Q4_K_M` means, and keeps wrong bytes out of its downloads.

The node cuts a connection when the SHA-256 of the bytes that it has sent is wrong. The Hub's Python clients then drop
those bytes. llama.cpp keeps them, and checks no hash. So do wget and aria2.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from megalfs.errors import NotFoundError

if TYPE_CHECKING:
    from aiohttp import web

    from megalfs.core.hf import HfFile

# Tried when no tag is given, in the order of llama.cpp's common/arg.cpp.
PREFERRED = ("Q4_K_M", "Q4_0")
_LATER_SHARD = re.compile(r"-(?!00001)[0-9]{5}-of-[0-9]{5}\.gguf\Z")
USER_AGENT = "llama-cpp"  # builds since 2026 add their number
_DOWNLOADERS = ("Wget/", "aria2/")


def accepted_ranges(request: web.Request) -> str:
    """The `Accept-Ranges` for a client. With `none`, llama.cpp starts each try anew; the node's download goes on."""
    return "none" if request.headers.get("User-Agent", "").startswith(USER_AGENT) else "bytes"


def keeps_all_bytes(request: web.Request) -> bool:
    """Whether no answer makes the client drop bytes that it has, so that it may get only proven ones.

    A build before 2026 appends every body to its file, even that of an error. wget skips the start of a whole file,
    and aria2 asks again for the missing ranges only.
    """
    agent = request.headers.get("User-Agent", "")
    return (agent == USER_AGENT or agent.startswith(_DOWNLOADERS)) and "/resolve/" in request.path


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
    found = [file for each in wanted for file in _tagged(models, each)]
    if tag == "latest":
        found += models
    if not found:
        raise NotFoundError(f"no GGUF file for {tag[:80]!r} there")
    chosen = {"ggufFile": found[:1], "mmprojFile": projectors[:1]}
    return {
        name: {"rfilename": file.path, "size": file.size} for name, each in chosen.items() for file in each
    }


def _tagged(files: Sequence[HfFile], tag: str) -> list[HfFile]:
    """The files with a tag in their path. The exact tag comes first, since `F16` is also a part of `BF16`."""
    exact = re.compile(rf"(?<![a-z0-9]){re.escape(tag.lower())}(?!\w)")
    found = [file for file in files if tag.lower() in file.path.lower()]
    return sorted(found, key=lambda file: exact.search(file.path.lower()) is None)
