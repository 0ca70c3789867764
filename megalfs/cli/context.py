"""The context of a command: its arguments, the printer, and the resulting root and settings."""

import argparse
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from megalfs.errors import ConfigError, MegalfsError, NotFoundError

if TYPE_CHECKING:
    from megalfs.cli.ui import Ui
    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root
    from megalfs.hub.cache.search import Places
    from megalfs.syntax.node_key import NodeKey


class Context(Struct, frozen=True):
    """One invocation of megalfs."""

    args: argparse.Namespace
    environ: Mapping[str, str]
    ui: Ui
    _warned: set[str] = field(default_factory=set)

    @property
    def root_path(self) -> Path:
        """`--root`, else `$MEGALFS_ROOT`, else `$MEGAENGINE_ROOT`, else `~/.megalfs`."""
        from megalfs.config import root_path

        given: Path | None = self.args.root
        return root_path(self.environ) if given is None else given

    def root(self, *, create: bool) -> Root:
        """Opens the root.

        Raises:
            NotFoundError: there is none and `create` is false.
        """
        from megalfs.engine.store.root import Root

        root = Root.open(self.root_path, create=create)
        self._warn_if_removed(root)
        return root

    def _warn_if_removed(self, root: Root) -> None:
        from megalfs.engine.store.membership import Membership

        with suppress(MegalfsError):  # each command that needs the settings or the secret reports that
            if (ended := Membership(root).ended()) and not self.args.parser.prog.endswith(
                (" join", " leave")
            ):
                from megalfs.engine.net.peer.cluster import has_ended, read_secrets, secret_ended_error

                if has_ended(read_secrets(self.settings().cluster_secret), ended):
                    self._warn_once(secret_ended_error().line)

    def store(self, *, create: bool) -> Store:
        """Opens the store of the root."""
        from megalfs.engine.store.blobs import Store
        from megalfs.engine.store.joining import follow_settings

        self.show_warnings()
        store = Store(self.root(create=create))
        with suppress(ConfigError):  # each command that needs the settings reports that
            settings, sources = self.settings_with_sources()
            follow_settings(store, settings, sources["cluster_secret"])
        with suppress(OSError):
            if any(store.root.switches.iterdir()):
                from megalfs.engine.writing.switches import finish_switches

                finish_switches(store)
        return store

    def show_warnings(self) -> None:
        """Prints the warnings of lower layers as messages, such as that of a skipped disk."""
        from megalfs.cli.messages import send_logs_to

        send_logs_to(self.ui)

    def ask_node(self, path: str) -> dict[str, object]:
        """Queries the node of this root. Falls back to the machine-wide node that another user runs.

        Raises:
            NotFoundError: neither node runs.
        """
        from megalfs.engine.node.local_node import ask_machine, ask_node, running_node

        try:
            root = self.root(create=False)
            return ask_node(root, running_node(root), path)
        except NotFoundError:
            if self.args.root is not None:
                raise
            return ask_machine(self.settings(), path)

    def proxies(self) -> dict[str, str]:
        """`HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`, in upper or lower case; for origins only."""
        from megalfs.config import proxies

        return proxies(self.environ)

    def hub_caches(self) -> Places:
        """This user's directories of Hub models: the caches of the Hub's clients, and the setting `hub_caches`."""
        from megalfs.hub.cache.cache import HfCache
        from megalfs.hub.cache.search import Places

        self.show_warnings()
        return Places.of(HfCache.of(self.environ), self.settings().hub_caches)

    def settings(self) -> Settings:
        """Flag, else `MEGALFS_*`, else the user's file, else the system's."""
        return self.settings_with_sources()[0]

    def warn_of_unanswered(self, keys: Iterable[NodeKey]) -> None:
        """Warns of keys that `allow_keys` shuts out, even if they have the right to read or push."""
        allowed = self.settings().allow_keys
        for key in keys if allowed else ():
            if key not in allowed:
                self.ui.warn(
                    f"the node answers only the keys in the setting allow_keys, and not {key}: add it"
                )

    def settings_with_sources(self) -> tuple[Settings, dict[str, str]]:
        """The settings, and where each value came from."""
        from megalfs.config import load_with_sources

        given = vars(self.args)
        flags: dict[str, object] = {
            name: given.get(name)
            for name in ("listen", "advertise", "limit_up", "limit_down", "addr", "alias", "link")
        }
        flags["trackers"] = tuple(given["tracker"]) if given.get("tracker") else None
        flags["bootstrap_nodes"] = tuple(given["bootstrap_node"]) if given.get("bootstrap_node") else None
        flags["discover"] = False if given.get("no_discover") else None
        flags["share"] = False if given.get("no_share") else None
        settings, sources = load_with_sources(flags=flags, environ=self.environ, warn=self._warn_once)
        if settings.socks is not None:
            from megalfs.engine.net import socks

            socks.enforce()
        return settings, sources

    def _warn_once(self, line: str) -> None:
        if line not in self._warned:
            self._warned.add(line)
            self.ui.warn(line)
