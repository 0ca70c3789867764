"""Gives files the readers that the Hub's answers allow: everyone, or the keys of `allow_keys`."""

from typing import TYPE_CHECKING

from megalfs.engine.store.reasons import HUB, Reasons, gated

if TYPE_CHECKING:
    from collections.abc import Iterable

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.access import NodeAccess
    from megalfs.engine.swarm.announcer import Announcer
    from megalfs.hub.cache.found import FoundModels
    from megalfs.hub.core.values import Commit


def reasons_of(commit: Commit) -> Reasons:
    """The reasons of a commit's files. While the Hub is away, a commit counts as private unless it is known."""
    return gated(is_certain=commit.is_current) if commit.is_restricted else HUB


class HubReaders:
    """Opens and closes the blobs of one node."""

    def __init__(self, access: NodeAccess, found: FoundModels, announcer: Announcer) -> None:
        self._access = access
        self._found = found
        self._announcer = announcer

    def follow(self, oids: Iterable[Oid | None], answer: Reasons) -> None:
        """Applies an answer of the configured Hub to the blobs that are here: found, recorded or arriving. Blocks."""
        if answer != gated(is_certain=False):
            blobs = set(filter(None, oids))
            is_news = self._found.note_answer(blobs, is_public=answer == HUB)
            if self._access.follow_hub(blobs, answer) or is_news:
                self._announcer.wake()
