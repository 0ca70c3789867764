"""The rounds of a growing blob. A round that ends with the wrong SHA-256 is repeated without the node that lied."""

import logging
from collections.abc import Iterable

from megalfs.engine.chunk.growing import ROUNDS, Growing
from megalfs.engine.chunk.growing import SIZE_MAX as GROWING_BYTES_MAX
from megalfs.engine.chunk.growing import SIZE_MIN as GROWING_BYTES_MIN
from megalfs.engine.net.web.http import shown_url
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.blob.sources import BlobSources
from megalfs.engine.pull.core.ranking import Candidate
from megalfs.engine.pull.request import PullRequest
from megalfs.errors import (
    IntegrityError,
)
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)


class Rounds:
    """The current round of one pull, and the keys whose claims it rejects."""

    def __init__(self, key: SigningKey, request: PullRequest, sources: BlobSources) -> None:
        self._key = key
        self._request = request
        self._sources = sources
        self._failed: Growing | None = None
        self._current: Growing | None = None
        self._liars: frozenset[NodeKey] = frozenset()

    def current(self) -> Growing | None:
        """The round to join. None without an origin, for an unsuitable size, or after the last round."""
        size, number = self._sources.size or 0, 0 if self._failed is None else self._failed.round + 1
        if (
            not self._sources.origins
            or number >= ROUNDS
            or not GROWING_BYTES_MIN <= size <= GROWING_BYTES_MAX
        ):
            return None
        if self._current is None:
            new = Growing.of(self._request.oid, size, self._key, round=number, liars=self._liars)
            known = self._sources.manifests.setdefault(new.id, new)
            self._current = known if isinstance(known, Growing) else None
        return self._current

    def offered(self, candidate: Candidate) -> Growing | None:
        """The round that a peer offers. None if the offer is an ordinary manifest."""
        oid = self._request.oid
        return Growing.named(candidate.manifest_id, oid, candidate.size, self._key, liars=self._liars)

    def failed(self, growing: Growing, tally: Tally) -> None:
        """Starts the next round.

        If one node signed all pieces, that node lied. If several signed, the next round finds the liar.

        Raises:
            IntegrityError: two nodes read the same wrong bytes, so the origin has them.
        """
        signers, origins = growing.signers(), self._sources.origins
        liars = frozenset(signers if len(signers) == 1 else ()) - {self._key.public}
        self._blame(liars)
        is_resumed = (
            self._failed is None and tally.bytes_reused > 0
        )  # the wrong bytes may be another origin's
        senders = [url for url in origins if tally.by_peer.get(shown_url(url))]
        if signers == {self._key.public} and not is_resumed and len(senders) == 1:
            tally.refused(shown_url(senders[0]))
            del origins[senders[0]]
        if self._failed is not None and self._failed.is_confirmed_by(growing) and origins:
            names = ", ".join(map(shown_url, origins))
            raise IntegrityError(
                f"the bytes from {names} do not match {self._request.oid}: two nodes read the same wrong bytes"
            )
        self._failed, self._current, self._liars = growing, None, self._liars | liars

    def proven(self, growing: Growing) -> None:
        """Logs the nodes whose claims in the failed round differ from the proven ones."""
        if self._failed is not None:
            self._blame(self._failed.contradicted_by(growing))

    def _blame(self, keys: Iterable[NodeKey]) -> None:
        for key in keys:
            log.warning("wrong bytes of %s were signed by %s", self._request.name, key)
