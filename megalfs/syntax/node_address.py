"""A node that is named together with its address."""

from msgspec import Struct

from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey


class NodeAddress(Struct, frozen=True):
    """A node and where it listens: `did:key:...@HOST:PORT`."""

    key: NodeKey
    address: HostPort

    @classmethod
    def parse(cls, text: str) -> NodeAddress:
        """Reads `KEY@HOST:PORT`.

        Raises:
            UsageError: anything else.
        """
        key, _, address = text.rpartition("@")
        return cls(NodeKey.parse(key), HostPort.parse(address))

    def __str__(self) -> str:
        return f"{self.key}@{self.address}"
