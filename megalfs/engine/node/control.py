"""Requests that `seed`, `unpublish` and `node reload` send to the running node. `http/control_routes.py` answers."""

from typing import TYPE_CHECKING

from msgspec import Struct, convert, to_builtins
from msgspec.structs import replace

from megalfs.engine.node.local_node import post_machine, post_node
from megalfs.errors import BusyError, ConfigError, TemporaryError

if TYPE_CHECKING:
    from collections.abc import Collection

    from megalfs.config import Settings
    from megalfs.engine.store.processes import RunningNode
    from megalfs.engine.store.root import Root

OPTIONS_PATH = "/v1/local/options"
RELOAD_PATH = "/v1/local/reload"
UNPUBLISHED_PATH = "/v1/local/unpublished"


class SeedOptions(Struct, frozen=True):
    """The options of one `seed` command. None means that the option was not given."""

    trackers: tuple[str, ...] | None = None
    limit_up: int | None = None
    limit_down: int | None = None
    advertise: str | None = None
    discover: bool | None = None

    @classmethod
    def of(cls, settings: Settings, given: Collection[str]) -> SeedOptions:
        """Takes the settings whose names are in `given`."""
        values = {name: getattr(settings, name) for name in cls.__struct_fields__ if name in given}
        if values.get("advertise") is not None:
            values["advertise"] = str(values["advertise"])
        return cls(**values)

    def conflicts(self, settings: Settings) -> list[str]:
        """The options that a node with these settings can obey only after a restart."""
        differs = {
            "--advertise": self.advertise not in {None, str(settings.advertise)},
            "--no-discover": self.discover is False and settings.discover,
        }
        return [flag for flag, is_different in differs.items() if is_different]

    def over(self, settings: Settings) -> Settings:
        """The settings with these trackers added and these limits set."""
        return replace(
            settings,
            trackers=tuple(dict.fromkeys([*settings.trackers, *(self.trackers or ())])),
            limit_up=settings.limit_up if self.limit_up is None else self.limit_up,
            limit_down=settings.limit_down if self.limit_down is None else self.limit_down,
        )


def hand_over(root: Root, running: RunningNode, options: SeedOptions) -> list[str]:
    """Applies the options to the running node until it stops. Returns the node's warnings.

    Raises:
        BusyError: the node cannot apply all options, and has changed nothing.
    """
    if options == SeedOptions():
        return []
    node = f"the node that runs here (pid {running.owner.pid})"
    hint = "megalfs node stop ends it; then type this command again"
    try:
        answer = post_node(root, running, OPTIONS_PATH, body=to_builtins(options), timeout_s=30.0)
    except TemporaryError as error:
        raise BusyError(f"{node} did not accept the options: {error}", hint=hint) from error
    if answer.get("conflicts"):
        raise BusyError(f"{node} needs a restart for {answer['conflicts']}", hint=hint)
    warnings = answer.get("warnings")
    return list(map(str, warnings)) if isinstance(warnings, list) else []


class Reloaded(Struct, frozen=True):
    """The settings that a reload has changed and those that need a restart, or why it has changed nothing."""

    changed: tuple[str, ...] = ()
    need_restart: tuple[str, ...] = ()
    error: str = ""
    hint: str | None = None


def reload_node(root: Root, running: RunningNode) -> Reloaded:
    """Makes a root's node or tracker read its settings again.

    Raises:
        ConfigError: the node finds them invalid, and has changed nothing.
    """
    return _reloaded(post_node(root, running, RELOAD_PATH))


def reload_machine(settings: Settings) -> Reloaded:
    """As `reload_node`, for the machine-wide node of another user."""
    return _reloaded(post_machine(settings, RELOAD_PATH))


def _reloaded(answer: dict[str, object]) -> Reloaded:
    reloaded = convert(answer, Reloaded)
    if reloaded.error:
        raise ConfigError(f"the node keeps its settings: {reloaded.error}", hint=reloaded.hint)
    return reloaded


def close_unpublished(root: Root) -> None:
    """Asks a root's node and pulls to close the open files that they may no longer serve.

    Raises:
        TemporaryError: one of them still runs and did not confirm it.
    """
    for running in [*root.processes.read_nodes(), *root.processes.read_pulls()]:
        try:
            post_node(root, running, UNPUBLISHED_PATH)
        except TemporaryError as error:
            if running in [*root.processes.read_nodes(), *root.processes.read_pulls()]:
                raise TemporaryError(
                    f"unpublished, but process {running.owner.pid} may still serve files that it has open: {error}",
                    hint="restart that process",
                ) from error
