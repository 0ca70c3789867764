"""The settings of all parts as one flat value."""

from typing import TYPE_CHECKING

from msgspec import defstruct

from megalfs.config.keys import Key, Mark
from megalfs.config.parts.access import Access
from megalfs.config.parts.git import Chains, Repositories
from megalfs.config.parts.keep import Subscriptions
from megalfs.config.parts.machine import Disk, Logging
from megalfs.config.parts.network import Addresses, Limits, Location

if TYPE_CHECKING:
    from megalfs.syntax.node_key import NodeKey
    from megalfs.syntax.sources import Sources

PARTS = (
    Addresses,
    Repositories,
    Chains,
    Access,
    Location,
    Limits,
    Subscriptions,
    Logging,
    Disk,
)  # as they are shown
KEYS = {
    name: Key(part.__annotations__[name], default)
    for part in PARTS
    for name, default in zip(part.__struct_fields__, part.__struct_defaults__, strict=True)
}
CHANGEABLE = frozenset(name for name, key in KEYS.items() if key.has(Mark.CHANGEABLE))
CLOSING = tuple(name for name, key in KEYS.items() if key.has(Mark.CLOSING))

if TYPE_CHECKING:

    class _Fields(
        Addresses, Repositories, Chains, Access, Location, Limits, Subscriptions, Logging, Disk, frozen=True
    ): ...

else:  # a Struct cannot inherit fields from two bases
    _Fields = defstruct(
        "_Fields", [(name, object, key.default) for name, key in KEYS.items()], frozen=True, kw_only=True
    )


class Settings(_Fields, frozen=True):
    """All settings. Rates are bytes per second, durations seconds. None means not set."""

    @property
    def follows_members(self) -> bool:
        """Whether the names of the cluster's members are followed."""
        return self.follow_cluster and bool(self.cluster_secret) and not self.trusted_keys

    @property
    def followed_operator(self) -> NodeKey | None:
        """The key that is followed for every name, beside the name's owner."""
        return self.operator_key if self.follows_members else None

    @property
    def sources(self) -> Sources:
        """The sources that every pull asks."""
        from megalfs.syntax.sources import Sources

        return Sources(peers=self.peers, trackers=self.trackers, origins=self.origins, keys=self.trusted_keys)
