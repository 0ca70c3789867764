"""The ticket with which a machine joins a cluster: one line with the secret and the trackers.

megalfs-cluster:<64 hex digits>,tracker=http://head:7427
"""

from __future__ import annotations

import re

from msgspec import Struct

from megalfs.errors import UsageError

TICKET_SCHEME = "megalfs-cluster:"
TICKET_BYTES_MAX = 16 << 10
_TICKET = re.compile(rf"{TICKET_SCHEME}([0-9a-fA-F]{{64}})((?:,[a-z_]+=[^,\s]+)+)\Z")


class ClusterTicket(Struct, frozen=True):
    """What a new member needs. The caller checks the trackers' URLs."""

    secret: bytes
    trackers: tuple[str, ...]

    def encode(self) -> str:
        """The line. It is not `str`, so that no log shows the secret by accident."""
        return TICKET_SCHEME + ",".join([self.secret.hex(), *(f"tracker={url}" for url in self.trackers)])

    @classmethod
    def parse(cls, text: str) -> ClusterTicket:
        """Reads a ticket among other lines, and skips unknown parameters.

        Raises:
            UsageError: there is not exactly one whole ticket. The message never quotes the text.
        """
        words = {word for word in text.split() if word.startswith(TICKET_SCHEME)}
        hint = "megalfs cluster init prints the ticket again on the cluster's first machine"
        if len(words) != 1:
            raise UsageError(f"it has {'several tickets' if words else 'no ticket'}", hint=hint)
        found = _TICKET.match(words.pop())
        pairs = [pair.partition("=") for pair in found[2].split(",")] if found else []
        trackers = tuple(url for name, _, url in pairs if name == "tracker")
        if found is None or not trackers:
            raise UsageError("its ticket is cut off or damaged", hint=hint)
        return cls(bytes.fromhex(found[1]), trackers)
