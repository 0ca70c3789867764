"""`megalfs config`: every setting, what it means, and where its value comes from."""

from __future__ import annotations

from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group, add_sharing

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context

# Environment variables that are not settings.
OTHERS = frozenset({"MEGALFS_ROOT", "MEGALFS_PURE"})


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "config", "the settings")
    show = add_command(
        actions, "show", _show, "every setting: what it means, its value, and where that comes from"
    )
    show.add_argument(
        "--defaults", action="store_true", help="print a settings file with every key at its default"
    )
    add_sharing(show, listen_help="this flag and those below apply as in `seed` and `pull`")


def _show(context: Context) -> int:
    import json

    from megalfs.config import KEYS, Settings, written

    if context.args.defaults:
        settings, sources = Settings(), None
    else:
        settings, sources = context.settings_with_sources()
    if context.ui.is_json:
        for name, key in KEYS.items():
            source = "default" if sources is None else sources[name]
            value = json.loads(key.write(getattr(settings, name)))  # our TOML values are also valid JSON
            context.ui.record(
                {"key": name, "value": value, "source": source, "about": " ".join(key.about.split())}
            )
        return 0
    for line in written(settings, sources).splitlines():
        context.ui.result(line)
    for name in context.environ:
        if (
            name.startswith("MEGALFS_")
            and name not in OTHERS
            and name.removeprefix("MEGALFS_").lower() not in KEYS
        ):
            context.ui.warn(f"{name} is not a setting, and has no effect")
    return 0
