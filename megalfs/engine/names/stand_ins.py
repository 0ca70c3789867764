"""Finds the other members on the LAN while no tracker answers. They are then asked instead."""

from typing import TYPE_CHECKING

from megalfs.engine.swarm.asking import ask_all
from megalfs.syntax.sources import endpoint_of

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.net.lan import Neighbours
    from megalfs.engine.swarm.last_answers import LastAnswers
    from megalfs.engine.swarm.peers import Peers
    from megalfs.syntax.hostport import HostPort

STAND_INS_MAX = 64


class StandIns:
    """One for each node. Use it on the event loop."""

    def __init__(
        self, settings: Settings, peers: Peers, neighbours: Neighbours, answers: LastAnswers
    ) -> None:
        self._settings = settings
        self._peers = peers
        self._neighbours = neighbours
        self._answers = answers

    async def members(self, *, is_cut_off: bool = False) -> list[HostPort]:
        """The neighbours that prove their membership; none while a tracker answers. Strangers are asked nothing.

        Args:
            is_cut_off: the caller knows that no tracker answers.
        """
        settings, peers = self._settings, self._peers
        is_cut_off |= bool(settings.trackers) and all(map(self._is_away, settings.trackers))
        if peers.cluster.is_alone or not (settings.discover and is_cut_off):
            return []
        host = peers.host or (settings.listen.host if settings.listen else "")
        if peers.port:
            self._neighbours.announce(host, peers.port)
        await self._neighbours.browse(host)

        async def is_member(endpoint: HostPort) -> bool:
            return peers.cluster.has((await peers.connect(endpoint.host, endpoint.port)).key)

        endpoints = await self._neighbours.wait(is_optional=True)
        answers = await ask_all(peers, endpoints, is_member, is_optional=True)
        return [endpoint for endpoint, answer in answers.items() if answer is True][:STAND_INS_MAX]

    def _is_away(self, tracker: str) -> bool:
        """Whether it has failed or is overdue. A call to a silent one outlasts a pull's wait for peers."""
        endpoint = endpoint_of(tracker)
        return self._answers.have_failed([endpoint]) or not self._peers.dialler.patience_s(endpoint)
