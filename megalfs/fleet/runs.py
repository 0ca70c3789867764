"""The cluster's stored versions, as `megalfs fleet` and the page show them."""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from megalfs.fleet.served import UNNAMED

FRESH_S = 10.0  # a count asks every member about every run, so all viewers share one
OTHERS_MAX = 8  # of one name
_SHOWN = ("step", "size", "seq", "copies", "wanted", "pinned", "upload", "current", "cramped", "lacks_bucket")


def worth_showing(versions: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Each name's version, and a few that lack copies or a bucket, or have lost a race. A withdrawn name has none."""
    live = [each for each in versions if not each["withdrawn"]]
    heads = {each["name"]: each for each in reversed(live)} | {
        each["name"]: each for each in live if each["current"]
    }
    shown, counts = [], Counter[str]()
    for each in versions:
        is_lasting = each["pinned"] or each["upload"] or each["withdrawn"]
        is_short = is_lasting and each["copies"] < each["wanted"]
        if heads.get(each["name"]) is each:
            shown.append(each)
        elif (is_short or each["raced"] or each["lacks_bucket"]) and counts[each["name"]] < OTHERS_MAX:
            counts[each["name"]] += 1
            shown.append(each)
    return shown


class Runs:
    """Makes the document of `GET /v1/checkpoints`. A viewer may only watch, so it has no SHA-256 and no bucket."""

    def __init__(self, count: Callable[[], Awaitable[dict[str, Any]]], now: Callable[[], float]) -> None:
        self._count, self._now = count, now
        self._turn = asyncio.Lock()
        self._versions: list[dict[str, Any]] = []
        self._counted_at = -math.inf

    async def document(self, *, with_names: bool) -> dict[str, object]:
        """`with_names` is for those who may list the checkpoints with `megalfs ls`, and for monitoring."""
        async with self._turn:
            if self._now() >= self._counted_at + FRESH_S:
                self._versions = worth_showing((await self._count())["checkpoints"])
                self._counted_at = self._now()
        return {
            "checkpoints": [
                {"name": each["name"] if with_names else UNNAMED, "machines": len(each["machines"])}
                | {key: each[key] for key in _SHOWN}
                for each in self._versions
            ]
        }
