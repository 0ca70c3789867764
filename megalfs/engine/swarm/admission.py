"""Decides which nodes get a session: by their keys, by bans, and by the limit on sessions."""

import asyncio
import logging
from collections.abc import Callable, Collection

from megalfs.engine.net.peer.cluster import Cluster
from megalfs.engine.net.peer.session import Session
from megalfs.engine.protocol.endpoints import crowd_of, is_loopback, network_of
from megalfs.engine.protocol.messages import (
    Hello,
)
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.engine.swarm.troubles import Troubles
from megalfs.errors import (
    NotAuthorisedError,
    TemporaryError,
)
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

# A node that sent wrong bytes is banned for this long; after a restart of either side it may try again.
BAN_S = 600.0
KEYS_MET_MAX = 10_000


class Admission:
    """The bans and limits of one node. Use it on the event loop.

    Attributes:
        dropped: the names of the last banned peers, each with the reason.
    """

    def __init__(
        self,
        key: NodeKey,
        instance: bytes,
        *,
        cluster: Cluster,
        is_allowed: Callable[[NodeKey], bool],
        sessions_max: int,
        askers_max: int,
    ) -> None:
        """`key` and `instance` are our own, and the limits are those of `PeersOptions`."""
        self.is_allowed = is_allowed
        self.sessions_max = sessions_max
        self.ban_count = 0
        self.dropped: list[tuple[str, str]] = []
        self._key = key
        self._instance = instance
        self._cluster = cluster
        self._askers_max = askers_max
        self._loop = asyncio.get_running_loop()
        self._banned: dict[tuple[NodeKey, bytes] | NodeKey | str, float] = {}
        self._met: dict[NodeKey, None] = {}  # in order of arrival
        self._troubles = Troubles(self._loop.time)

    def is_welcome(self, peer: NodeKey) -> bool:
        """Whether a key is accepted whatever its hello proves."""
        return peer != self._key and not self._banned and self.is_allowed(peer)

    def check(self, peer: NodeKey, hello: Hello, *, host: str | None = None) -> None:
        """Raises an error unless we accept a session with this node.

        Args:
            host: the source address of an incoming connection; None if we dialled.
        """
        if (peer, hello.instance) == (self._key, self._instance):
            raise OwnNodeError("this is our own node")
        now = self._loop.time()
        self._banned = {banned: until for banned, until in self._banned.items() if until > now}
        if peer in self._banned or (peer, hello.instance) in self._banned:
            raise TemporaryError("that node is banned for now")
        if host in self._banned and peer not in self._met:
            raise TemporaryError("strangers from that address are banned for now")
        if not self.admits(peer, hello.cluster):
            raise NotAuthorisedError(f"this node answers only keys it lists, and not {peer}")

    def admits(self, peer: NodeKey, proof: bytes) -> bool:
        """Checks a key's proof of cluster membership, and returns whether the key may connect."""
        self._cluster.hear(peer, proof)
        return self.is_allowed(peer)

    def meet(self, peer: NodeKey) -> None:
        """Notes a key that has had a session. A ban of its address does not apply to it."""
        self._met.pop(peer, None)
        self._met[peer] = None
        if len(self._met) > KEYS_MET_MAX:
            del self._met[next(iter(self._met))]

    def make_room(
        self, host: str, sessions: Collection[Session], is_busy: Callable[[Session], bool]
    ) -> Session | None:
        """At the session limit, closes and returns an idle session, or else one from the busiest network.

        Raises:
            TemporaryError: the caller's own network is the busiest.
        """
        count = len(sessions)
        if count < self.sessions_max:
            return None
        if count < self._askers_max:
            peers = sum(bool(session.joined or session.joins_sent) for session in sessions)
            if peers < self.sessions_max:
                return None
        for session in sessions:
            if not (session.joined or session.joins_sent or is_busy(session)):
                session.close("evicted: it was idle")
                return session
        text = f"all {count} connection slots are taken: raise connections_max in the settings"
        self._troubles.say(text, topic="full")
        hosts = {session: session.host for session in sessions}
        if (crowd := crowd_of(hosts.values(), host)) is None:
            raise TemporaryError(f"{count} sessions are open already")
        most = [session for session, its_host in hosts.items() if network_of(its_host) == crowd]
        idlest = min(most, key=lambda session: (len(session.joined), -session.id))
        idlest.close("evicted: too many sessions from its address")
        return idlest

    def ban(self, session: Session, reason: str, *, for_s: float | None = None) -> None:
        """Ends a session and bans its node for a while. Also bans unknown keys from the same address.

        Keys are free to create, so a malicious peer would otherwise return at once. Processes with our own key are
        banned individually.
        """
        until, host = self._loop.time() + (BAN_S if for_s is None else for_s), session.host
        is_ours = session.key == self._key
        self._banned[(session.key, session.hello.instance) if is_ours else session.key] = until
        if host and not is_loopback(host):
            self._banned[host] = until
        self.ban_count += 1
        self.dropped.append((session.name, reason))
        del self.dropped[:-100]
        log.warning("peer %s is dropped: %s", session.name, reason)
        session.close(reason)
