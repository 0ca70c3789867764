"""Answers `referrals`: tells a leecher which other leechers have asked for the same small blobs."""

from collections.abc import Callable, Sequence, Set

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.peer.session import Session
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.referrals import ReferralTable
from megalfs.engine.protocol.topology import Labels, Tier, tier_between
from megalfs.engine.swarm.calls import Asker
from megalfs.engine.swarm.peers import Peers
from megalfs.engine.swarm.questions import REFERRALS, Referrals, WantedReferrals
from megalfs.errors import NotFoundError
from megalfs.syntax.node_key import NodeKey


class Referrer:
    """One for each node. Owned by the event loop. A leecher counts while it has a session."""

    def __init__(
        self,
        peers: Peers,
        labels: Labels,
        *,
        is_on: Callable[[], bool],
        known: Callable[[Sequence[Oid]], tuple[Set[Oid], Set[Oid]]],
        readable: Callable[[NodeKey, Sequence[Oid]], list[Oid]],
        readers_of: Callable[..., Set[NodeKey] | None],
    ) -> None:
        """
        Args:
            is_on: whether the settings let this node introduce peers to each other.
            known: splits blobs into those that are recorded and those that are only found in a cache.
            readable, readers_of: see these methods of `NodeAccess`.
        """
        self._peers = peers
        self._labels = labels
        self._is_on = is_on
        self._known = known
        self._readable = readable
        self._readers_of = readers_of
        self._table: ReferralTable[int] = ReferralTable()  # leechers are session ids
        peers.calls.serve(REFERRALS, self._answer)

    async def _answer(self, asker: Asker, wanted: WantedReferrals) -> Referrals:
        oids, is_public = await for_asker(self._offered, asker.key, list(map(Oid, wanted.oids)))
        sessions, identity = self._peers.sessions, (asker.key, asker.instance)
        own = next((each for each in sessions.values() if (each.key, each.hello.instance) == identity), None)
        if own is None or not self._is_on():
            raise NotFoundError("no referrals here")
        raw, sources = [oid.raw for oid in oids], self._sources(own, set(wanted.avoided))
        found = self._table.refer(own.id, raw, sources, shares=wanted.shares, direct_max=wanted.direct_max)
        addresses = {each: _address_of(sessions[each]) for each in set(found) if each is not None}
        by_oid = {oid: addresses[each] for oid, each in zip(raw, found, strict=False) if each is not None}
        return Referrals([by_oid.get(oid, "") for oid in wanted.oids], is_public and bool(by_oid))

    def _offered(self, key: NodeKey, oids: Sequence[Oid]) -> tuple[list[Oid], bool]:
        """The blobs that this node would send to a key, and whether they are all public. Blocks."""
        recorded, found = self._known(oids)
        known = [oid for oid in oids if oid in recorded or oid in found]
        return self._readable(key, known), self._readers_of(*known) is None

    def _sources(self, asker: Session, avoided: Set[str]) -> dict[int, Tier]:
        """The peers that the asker can dial, and that are no further from it than this node."""
        labels = asker.hello.labels
        tier_max = tier_between(labels, self._labels)
        return {
            each.id: tier
            for each in self._peers.sessions.values()
            if each.addresses
            and (tier := tier_between(labels, each.hello.labels)) <= tier_max
            and not (avoided and _address_of(each) in avoided)
        }


def _address_of(session: Session) -> str:
    return str(session.addresses[0])
