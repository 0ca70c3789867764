"""The node that a training program runs in its own process, if none runs on its root."""
# ruff: noqa: TID251 - an entry point: it reads the environment

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.api.arguments import settings_with
from megalfs.api.node import Node
from megalfs.config import proxies
from megalfs.engine.store.root import Root
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.engine.node.node import ServiceFactory


class KeepingNode(Node):
    """A node that also keeps names, as that of `megalfs node start` does."""

    def _services(self) -> list[ServiceFactory]:
        from megalfs.fleet.service import FleetService
        from megalfs.fleet.versions import VersionsService
        from megalfs.hub.pull.target import HfAccess
        from megalfs.keep.keeper import Keeper
        from megalfs.stored.service import CheckpointService

        access = HfAccess.of(os.environ, self._settings.hub_upstream, proxies=proxies(os.environ))
        return [
            *super()._services(),
            lambda node: Keeper(node, access),
            FleetService,
            VersionsService,
            CheckpointService,
        ]

    def add_sources(self, peers: Sequence[str], trackers: Sequence[str], keys: Sequence[str]) -> set[str]:
        """Adds sources to those of the settings. Returns them as a `FollowAnswer` spells them."""
        given = settings_with(peers=peers, trackers=trackers, trusted_keys=keys)
        self._settings = replace(
            self._settings,
            peers=tuple(dict.fromkeys([*given.peers, *self._settings.peers])),
            trusted_keys=given.trusted_keys | self._settings.trusted_keys,
        )
        return set(map(str, (*given.peers, *given.trackers, *given.trusted_keys)))

    def yield_port(self, root: Root) -> None:
        """Lets `start` use the node of another process, if that listens where this one would."""
        if (running := root.processes.read_node()) is not None:
            taken = HostPort.parse(running.listen)
            if self._settings.listen in {taken, HostPort(taken.host, 0)}:
                self._given.discard("listen")

    @property
    def is_own(self) -> bool:
        """Whether it runs in this process."""
        return self._thread is not None
