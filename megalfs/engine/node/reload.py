"""Reloads the settings of a running node.

All parts of a node share one `Settings` object, so it is changed in place. Only values derived from it at startup are
rebuilt here. Settings that cannot change are logged, and keep their values until the next start.
"""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import force_setattr

from megalfs.config import KEYS, Settings
from megalfs.config.settings import CHANGEABLE
from megalfs.engine.net import reach
from megalfs.engine.net.peer.cluster import secrets_in_force
from megalfs.engine.node.http.guard import read_token_file
from megalfs.engine.swarm.events import tell
from megalfs.engine.swarm.last_answers import endpoints_of
from megalfs.errors import MegalfsError, UsageError

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

log = logging.getLogger(__name__)

readers: dict[PeerNode, Callable[[], Settings]] = {}  # how each node of a command reads its settings


def reload(node: PeerNode) -> tuple[list[str], list[str]]:
    """Reads the settings again, and applies them as `apply` does.

    Raises:
        MegalfsError: the settings are invalid. Nothing has changed.
    """
    try:
        if node not in readers:
            raise UsageError("a Python program runs this node, and gives it its settings")
        changed, left = apply(node, readers[node]())
    except MegalfsError as error:
        log.warning("the settings stay as they were: %s", error.line)
        raise
    tell("reloaded", f"settings: {', '.join(changed) or 'nothing'} changed", changed=" ".join(changed))
    if left:
        log.warning("settings that need a restart: %s", ", ".join(left))
    return changed, left


def apply(node: PeerNode, new: Settings) -> tuple[list[str], list[str]]:
    """Returns the settings that changed, and those that need a restart.

    Raises:
        ConfigError: a file named in the settings cannot be read. Nothing has changed.
    """
    settings = node.settings
    differ = [name for name in KEYS if getattr(settings, name) != getattr(new, name)]
    changed = [name for name in differ if name in CHANGEABLE]
    word = read_token_file(new.read_token)
    ended = node.store.access.membership.ended()
    if not node.cluster.is_alone and new.cluster_secret == settings.cluster_secret:
        (node.orders or node.peers).use_secrets(secrets_in_force(settings.cluster_secret, ended))
    for name in changed:
        force_setattr(settings, name, getattr(new, name))
    force_setattr(node.guard, "read_token", word)
    force_setattr(node.guard, "allow_keys", settings.allow_keys)
    force_setattr(node.guard, "host_names", settings.host_names)
    reach.name(settings.sources.endpoints)
    reach.allow_redirects(settings.redirect_networks)
    node.cluster.trust(settings.trusted_keys)
    node.limits.change(settings)
    node.last_answers.follow(endpoints_of(settings))
    if "allow_keys" in changed:
        node.peers.close_unauthorised()
    node.announcer.wake()
    return changed, [name for name in differ if name not in CHANGEABLE]
