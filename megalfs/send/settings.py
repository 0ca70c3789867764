"""The settings of both ends of a transfer by code."""

from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.errors import UsageError


def check_can_meet(settings: Settings) -> None:
    """Raises UsageError if the two ends have no way to find each other."""
    if not settings.trackers and not settings.discover:
        raise UsageError(
            "no relay is configured, and discovery on the local network is off",
            hint="both sides add --tracker URL",
        )


def isolated(settings: Settings) -> Settings:
    """No tracker, peer, origin or DHT learns of the file. The code replaces `allow_keys`."""
    return replace(
        settings,
        trackers=(),
        peers=(),
        origins=(),
        dht=(),
        allow_keys=frozenset(),
        plain_networks=(),
        advertise=None,  # it leads to the machine's own node
        relay=False,
        share=False,
    )
