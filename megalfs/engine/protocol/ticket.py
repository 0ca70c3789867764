"""The ticket with which a machine joins a cluster: one line with the secret, the trackers and the operator.

megalfs-cluster:<64 hex digits>,tracker=http://head:7427,operator=did:key:z6Mk...

An operator's ticket ends with `operator_secret=<64 hex digits>`. After a new secret, `former=` gives the
fingerprint of each earlier one, so a member that joins late knows its cluster. `hub_owner=` gives each of `hub_owners`.
"""

import re
from contextlib import suppress

from msgspec import Struct

from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import UsageError
from megalfs.syntax.node_key import KEY_BYTES, NodeKey

TICKET_SCHEME = "megalfs-cluster:"
TICKET_BYTES_MAX = 16 << 10
_TICKET = re.compile(rf"{TICKET_SCHEME}([0-9a-fA-F]{{64}})((?:,[a-z_]+=[^,\s]+)+)\Z")


class ClusterTicket(Struct, frozen=True):
    """What a new member needs. The caller checks the trackers' URLs, and the owners."""

    secret: bytes
    trackers: tuple[str, ...]
    operator: NodeKey | None = None
    operator_secret: SigningKey | None = None
    former: tuple[str, ...] = ()
    hub_owners: tuple[str, ...] = ()

    def encode(self) -> str:
        """The line. It is not `str`, so that no log shows the secret by accident."""
        words = [self.secret.hex(), *(f"tracker={url}" for url in self.trackers)]
        words += [f"former={each}" for each in self.former]
        words += [f"hub_owner={each}" for each in self.hub_owners]
        words += [f"operator={self.operator}"] if self.operator else []
        words += [f"operator_secret={self.operator_secret.seed.hex()}"] if self.operator_secret else []
        return TICKET_SCHEME + ",".join(words)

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
        former = tuple(value for name, _, value in pairs if name == "former")
        owners = tuple(value for name, _, value in pairs if name == "hub_owner")
        values = {name: value for name, _, value in pairs}
        with suppress(UsageError, ValueError):
            operator = NodeKey.parse(values["operator"]) if "operator" in values else None
            seed = bytes.fromhex(values.get("operator_secret", ""))
            private = SigningKey(seed) if len(seed) == KEY_BYTES else None
            if found and trackers and (not seed or (private and private.public == operator)):
                return cls(bytes.fromhex(found[1]), trackers, operator, private, former, owners)
        raise UsageError("its ticket is cut off or damaged", hint=hint)
