"""The declarations of calls and streams between nodes: their names, and who may begin them.

`engine/swarm/calls.py` serves and makes only declared calls, and checks the caller before a handler runs.
`engine/net/peer/stream.py` does the same for streams.

One call has at most 1 MiB, and one peer 64 unanswered calls. Those of all peers share 64 MiB, without calls of up
to 4 KiB. A further call is refused as busy.
"""

from enum import Enum

from msgspec import Struct


class Callers(Enum):
    """Who may make a call. Every caller has proven its key, and has passed `allow_keys`."""

    ANYONE = "every node; the handler still decides which files and names the caller may see"
    MEMBERS = "machines with the same cluster_secret"
    MEMBERS_OR_LOCAL = "this machine and machines with the same cluster_secret"
    MEMBERS_OR_LOCAL_IN_CLUSTER = "as MEMBERS_OR_LOCAL on a member of a cluster, and every node elsewhere"

    def refusal(self, machine: str, *, is_member: bool, is_local: bool, has_cluster: bool) -> str | None:
        """Why the node on `machine` refuses a caller, or None if it is admitted."""
        if self is Callers.ANYONE or is_member:
            return None
        if self is Callers.MEMBERS:
            return "only machines with the same cluster_secret may ask this"
        if is_local or (self is Callers.MEMBERS_OR_LOCAL_IN_CLUSTER and not has_cluster):
            return None
        return f"{machine} shows the cluster only to itself and to machines with the same cluster_secret"


class RemoteCall[Question: Struct, Found: Struct](Struct, frozen=True):
    """One kind of call.

    Attributes:
        is_held: the handler waits for an event. Its session counts as idle meanwhile.
    """

    name: str
    question: type[Question]
    answer: type[Found]
    callers: Callers
    is_held: bool = False


class RemoteStream(Struct, frozen=True):
    """One kind of stream. Its handler reads the frames, and decides what the caller may see."""

    name: str
    callers: Callers
