"""A node's memory of the leechers that have asked it for small blobs. It refers later leechers to earlier ones.

Small blobs have no swarm, so each leecher would take its own copy. With referrals, the leechers of one blob form a
binary tree in their order of arrival. The node sends the blob to the first one, and each passes it on to two others.
Other blobs have other trees, so the uploads even out. A leecher that is first for many blobs passes each on only once,
since two copies would exceed its uplink.
"""

from collections import Counter, deque
from collections.abc import Hashable, Mapping, Sequence, Set

from megalfs.engine.protocol.topology import Tier

BLOBS_MAX = 1 << 16  # usually 7 MB; a leecher that lags by half of this may get no referrals
LEECHERS_MAX = 128  # for one blob; the oldest are forgotten
# A leecher is busy if it is the first for more than this share of the recent blobs, and more than BUSY_MIN.
BUSY_SHARE, BUSY_MIN, RECENT_BLOBS = 1 / 4, 4, 2048


class ReferralTable[Leecher: Hashable]:
    """The recent leechers of each blob, by raw oid."""

    def __init__(self) -> None:
        self._newer: dict[bytes, tuple[Leecher, ...]] = {}
        self._older: dict[bytes, tuple[Leecher, ...]] = {}
        self._firsts: deque[Leecher] = deque(maxlen=RECENT_BLOBS)

    def refer(
        self,
        asker: Leecher,
        oids: Sequence[bytes],
        sources: Mapping[Leecher, Tier],
        *,
        shares: bool,
        direct_max: int,
    ) -> list[Leecher | None]:
        """The leecher that should send each blob to the asker, or None for this node.

        Args:
            sources: the leechers that the asker may use, and how far each is from it.
            shares: later leechers may be referred to the asker.
            direct_max: the result ends after this many blobs from this node.
        """
        # The blobs of one request mostly have the same leechers, and share one tuple.
        known: dict[tuple[Leecher, ...], tuple[Leecher | None, tuple[Leecher, ...]]] = {}
        found = []
        count_max = max(BUSY_MIN, BUSY_SHARE * len(self._firsts))
        busy = {each for each, count in Counter(self._firsts).items() if count > count_max}
        for oid in oids:
            earlier = self._newer.get(oid) or self._older.get(oid, ())
            if earlier not in known:
                is_new = shares and asker not in earlier
                known[earlier] = (
                    _parent(asker, earlier, sources, busy),
                    (*earlier, asker)[-LEECHERS_MAX:] if is_new else earlier,
                )
            parent, self._newer[oid] = known[earlier]
            found.append(parent)
            if shares and not earlier:
                self._firsts.append(asker)
            direct_max -= parent is None
            if not direct_max:
                break
        if len(self._newer) >= BLOBS_MAX // 2:
            self._newer, self._older = {}, self._newer
        return found


def _parent[Leecher: Hashable](
    asker: Leecher, earlier: Sequence[Leecher], sources: Mapping[Leecher, Tier], busy: Set[Leecher]
) -> Leecher | None:
    """The asker's parent in the tree of its nearest leechers. So a blob enters each rack about once."""
    if asker in earlier:  # the later ones may wait for the asker
        earlier = earlier[: earlier.index(asker)]
    usable = [each for each in earlier if each in sources]
    nearest = min(map(sources.__getitem__, usable), default=None)
    near = [each for each in usable if sources[each] == nearest]
    if len(near) > 1 and near[0] in busy:
        del near[0]
    return near[(len(near) - 1) // 2] if near else None
