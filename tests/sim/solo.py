"""One swarm in isolation. Tests draw each peer's pieces as a string, and read the effects."""

from collections.abc import Callable, Sequence
from random import Random

import numpy as np

from megalfs.engine.formats.ids import ManifestId
from megalfs.engine.protocol.bitfield import Bitfield, Run, runs_of
from megalfs.engine.protocol.messages import HaveAll, HaveRuns, SwarmMessage
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.effects import PeerId, Send
from megalfs.engine.swarm.core.params import SwarmParams
from megalfs.engine.swarm.core.peer import PeerKind
from megalfs.engine.swarm.core.swarm import Swarm

MANIFEST = ManifestId(bytes(32))
PIECE_BYTES = 100_000


def bits(drawing: str) -> Bitfield:
    """`"x  x"` holds the first and the last of four pieces."""
    field = Bitfield(len(drawing))
    for run in runs_of(np.array([mark == "x" for mark in drawing], dtype=np.bool_)):
        field.add(*run)
    return field


class Solo:
    """A swarm and its virtual clock."""

    def __init__(
        self,
        have: str,
        *,
        lengths: Sequence[int] | None = None,
        seed: int = 1,
        instance: int = 0,
        **params: float | bool,
    ) -> None:
        lengths = lengths or [PIECE_BYTES] * len(have)
        self.now = 0.0
        self.swarm = Swarm(
            MANIFEST,
            np.array(lengths, dtype=np.uint32),
            instance=instance.to_bytes(16, "big"),
            have=bits(have),
            params=SwarmParams(**params),  # type: ignore[arg-type]
            rng=Random(seed),
            now=0.0,
        )

    def join(
        self,
        number: int,
        holds: str | None = None,
        *,
        tier: Tier = Tier.ZONE,
        origin: bool = False,
        link_rate: float = 0.0,
        link: Meter | None = None,
        pipe: Pipe | None = None,
    ) -> PeerId:
        """Connects a peer; `holds` is its drawing, "all", or None if it has announced nothing yet."""
        peer = PeerId(number)
        kind = PeerKind.ORIGIN if origin else PeerKind.NODE
        self.swarm.connected(
            peer,
            kind=kind,
            tier=Tier.ORIGIN if origin else tier,
            instance=number.to_bytes(16, "big"),
            now=self.now,
            link_rate=link_rate,
            link=link,
            pipe=pipe,
        )
        if holds == "all":
            self.hear(peer, HaveAll(MANIFEST))
        elif holds is not None:
            self.hear(peer, HaveRuns(MANIFEST, tuple(bits(holds).runs())))
        return peer

    def hear(self, peer: PeerId, message: SwarmMessage) -> None:
        self.swarm.received(peer, message, now=self.now)

    def wait(self, seconds: float) -> None:
        """Time passes; timers go off on the way."""
        end = self.now + seconds
        while (due := self.swarm.next_timeout()) is not None and due <= end:
            self.now = max(self.now, due)
            self.swarm.timeout(now=self.now)
        self.now = end

    def deliver(self, peer: PeerId, run: Run) -> None:
        """Delivers a complete, correct run from a peer."""
        assert self.swarm.receiving(peer, *run, now=self.now)
        self.swarm.verified(peer, *run, now=self.now)

    def effects[E](self, kind: Callable[..., E]) -> list[E]:
        """The new effects of one kind; the others are dropped."""
        assert isinstance(kind, type)
        return [effect for effect in self.swarm.effects() if isinstance(effect, kind)]

    def said[E](self, kind: Callable[..., E]) -> list[tuple[PeerId, E]]:
        """The new messages of one kind, with their recipients."""
        assert isinstance(kind, type)
        sends = self.effects(Send)
        return [(send.peer, send.message) for send in sends if isinstance(send.message, kind)]
