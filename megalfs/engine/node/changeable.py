"""The settings that a running node applies at a reload. All others need a restart."""

from megalfs.config import KEYS

CHANGEABLE = frozenset(
    {
        "keep", "keep_quota", "keep_grace", "keep_versions", "keep_hook", "trusted_keys", "trackers", "peers",
        "origins", "catalogs", "allow_keys", "host_names", "read_token",
        *(name for name in KEYS if name.startswith("limit_")),
    }
)  # fmt: skip
