"""`megalfs config`: every setting, what it means, and where its value comes from."""

from __future__ import annotations

from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group, add_sharing

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context

_RPC_KEYS = frozenset({"ethereum", "ipfs", "bitcoin"})  # providers put API keys of any form into these URLs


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

    from msgspec.structs import asdict, replace

    from megalfs.config import KEYS, Settings, unknown_variable_warnings, written

    if context.args.defaults:
        settings, sources = Settings(), None
    else:
        settings, sources = context.settings_with_sources()
        for name, given in asdict(settings).items():
            if (shown := _shown(name, given)) != given:
                settings = replace(settings, **{name: shown})
                context.ui.note(f"{name} is shown without the parts that may be secret")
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
    for line in unknown_variable_warnings(context.environ):
        context.ui.warn(line)
    return 0


def _shown(name: str, value: object) -> object:
    """The value of a setting without its secrets."""
    from megalfs.redact import shown_url, without_secrets

    if isinstance(value, tuple):
        return tuple(_shown(name, each) for each in value)
    if not isinstance(value, str):
        return value
    return shown_url(value, is_strict=True) if name in _RPC_KEYS else without_secrets(value)
