"""Begins and ends a root's membership of a cluster. Only `leave_cluster` ends it; absent settings never do.

A secret that changes in its file is the same cluster's. A ticket of another cluster gets a new file, with the cluster's
id beside it. So every root that uses those settings notices the move, also that of a service or of another host.
"""

import logging
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.config import load
from megalfs.engine.store.membership import Joined, repository_mark
from megalfs.engine.store.name_owners import NameOwners
from megalfs.engine.store.own_secrets import note_secret_files
from megalfs.engine.store.reasons import EVERYONE, NOBODY
from megalfs.errors import ConfigError

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)


def id_file(secret_file: str) -> Path:
    """The file with the id of a secret's cluster."""
    return Path(f"{secret_file}.id")


def cluster_id(settings: Settings) -> str:
    """The id of the settings' cluster; "" if the secret was written by hand."""
    with suppress(OSError):
        return id_file(settings.cluster_secret).read_text(errors="replace").strip()[:64]
    return ""


def follow_settings(store: Store, settings: Settings, source: str = "") -> None:
    """Makes a root a member of the cluster that the settings name, if any. Blocks.

    Args:
        source: where `cluster_secret` is set.

    Raises:
        ConfigError: other settings than the root's own name another cluster.
    """
    note_secret_files(store.root, settings)
    if not settings.cluster_secret:
        return
    membership = store.access.membership
    before, now = membership.joined(), cluster_id(settings)
    if membership.is_member and now not in {"", before.cluster}:
        _require_own_move(store, settings)
        log.warning("%s", closed_text(_close_former(store)))
    membership.join(Joined(now or before.cluster, source or before.source))


def _require_own_move(store: Store, settings: Settings) -> None:
    """A ticket's secret lies beside the settings file that has got it."""
    before = store.access.membership.joined()
    is_elsewhere = (
        before.source.startswith("/") and Path(before.source).parent != Path(settings.cluster_secret).parent
    )
    if is_elsewhere and cluster_id(settings) not in {"", before.cluster}:
        raise not_its_settings(store, f"{settings.cluster_secret} is another cluster's secret")


def not_its_settings(store: Store, why: str) -> ConfigError:
    """The refusal of a command that would end a root's membership as a side effect."""
    source = store.access.membership.joined().source or "the cluster's settings"
    return ConfigError(
        f"{store.root.path} is a cluster member's, but {why}; it was last used with {source}",
        hint="use those settings, or end the membership: megalfs cluster leave",
    )


def require_settings(store: Store, settings: Settings) -> None:
    """Raises ConfigError if a member's root would start a node, or publish without one, as if it had no cluster."""
    membership = store.access.membership
    if membership.is_member and settings.cluster_secret:
        _require_own_move(store, settings)
    elif membership.is_member and store.root.processes.read_node() is None:
        raise not_its_settings(store, "cluster_secret is not set")


def with_cluster_of_node(store: Store, settings: Settings) -> Settings:
    """Gives settings that name no cluster that of the root's running node, if this process can read its file."""
    source = store.access.membership.joined().source
    if settings.cluster_secret or not source.startswith("/") or store.root.processes.read_node() is None:
        return settings
    with suppress(ConfigError):
        if (own := load(flags={}, environ={}, files=[Path(source)])).cluster_secret:
            return replace(
                settings,
                cluster_secret=own.cluster_secret,
                follow_cluster=own.follow_cluster,
                operator_key=own.operator_key,
                trusted_keys=settings.trusted_keys or own.trusted_keys,
                **{
                    name: tuple(dict.fromkeys([*getattr(own, name), *getattr(settings, name)]))
                    for name in ("trackers", "peers", "hub_owners")
                },
            )
    log.warning(
        "cannot read the cluster's settings in %s; megalfs keep NAME fetches through the node", source
    )
    return settings


def leave_cluster(store: Store) -> int:
    """Ends the membership. Returns the number of files that stay closed. Blocks."""
    count = _close_former(store)
    store.access.leave_cluster(each.record.oid for each in store.names.all())
    return count


def closed_text(count: int) -> str:
    """Tells what became of a former cluster's files."""
    files = f"{count:,} file{' stays' if count == 1 else 's stay'}"
    return f"{files} closed, also to another cluster; megalfs publish PATH offers a file again"


def _close_former(store: Store) -> int:
    """Withholds what is not public, and forgets the owners that membership has chosen."""
    blobs = store.index.blobs()
    oids = {each.oid for each in blobs} | {each.record.oid for each in store.names.all()}
    readers = store.access.audiences(oids)
    closed = {oid for oid in oids if readers.get(oid, NOBODY) is not EVERYONE}
    store.access.membership.withhold(
        {*closed, *map(repository_mark, store.access.rules.closed_repositories())}
    )
    store.access.membership.note_departure()
    owners = NameOwners(store.root)
    for each in owners.all():
        if each.is_member:
            owners.forget(each.name)
    return sum(each.oid in closed and not each.directories for each in blobs)
