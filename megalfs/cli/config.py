"""`megalfs config`: every setting, what it means, and where its value comes from; changing one."""

from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group, add_sharing, may_be_empty
from megalfs.errors import ConfigError, NotFoundError, UsageError

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.cli.settings_file import SettingsFile

_RPC_KEYS = frozenset({"ethereum", "ipfs", "bitcoin"})  # providers put API keys of any form into these URLs


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "config", "show and change the settings")
    show = add_command(
        actions, "show", _show, "every setting: what it means, its value, and where that comes from"
    )
    show.add_argument(
        "--defaults", action="store_true", help="print a settings file with every key at its default"
    )
    add_sharing(show, listen_help="this flag and those below apply as in `seed` and `pull`")
    put = add_command(actions, "set", _set, "change one setting in your settings file")
    put.add_argument("key", metavar="KEY", help="a key of `megalfs config show`")
    put.add_argument(
        "values", type=may_be_empty, nargs="*", metavar="VALUE", help="a list takes several, or []"
    )
    put.set_defaults(intermixed=("values", str))
    how = put.add_mutually_exclusive_group()
    how.add_argument("--add", action="store_true", help="add the VALUEs to a list")
    how.add_argument("--remove", action="store_true", help="remove the VALUEs from a list")
    unset = add_command(actions, "unset", _unset, "remove one setting from your settings file")
    unset.add_argument("key", metavar="KEY")
    for each in (put, unset):
        each.add_argument("--system", action="store_true", help="change /etc/megalfs/config.toml instead")


def _show(context: Context) -> int:

    from msgspec.structs import asdict, replace

    from megalfs.config import KEYS, Settings
    from megalfs.config.loading import unknown_variable_warnings
    from megalfs.config.writing import written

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
            value = key.plain(getattr(settings, name))
            context.ui.record({"key": name, "value": value, "source": source, "about": key.about})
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


def _set(context: Context) -> int:
    from megalfs.cli.settings_file import editing
    from megalfs.config import KEYS

    args = context.args
    name, equals, value = args.key.partition("=")
    name, values = _known(name), [value, *args.values] if equals else args.values
    is_list = KEYS[name].is_list
    if not values or (len(values) > 1 and not is_list):
        raise UsageError(
            f"{name} takes one value, not {len(values)}", hint=f"megalfs config set {name} VALUE"
        )
    if (args.add or args.remove) and not is_list:
        raise UsageError(f"{name} is not a list", hint=f"megalfs config set {name} VALUE")
    with editing(path := _file(context)) as file:
        file.put(name, _new_entries(context, file, name, values) if is_list else values[0])
    return _report(context, path, name)


def _unset(context: Context) -> int:
    from megalfs.cli.settings_file import change_settings

    name, path = _known(context.args.key), _file(context)
    change_settings(path, {name: None})
    return _report(context, path, name)


def _known(key: str) -> str:
    """The name of a setting. Also takes the spelling of its flag or its variable."""
    from megalfs.config import KEYS
    from megalfs.syntax.spelling import close_words

    name = key.lower().replace("-", "_").removeprefix("megalfs_")
    if name not in KEYS:
        close = " or ".join(close_words(name, KEYS))
        hint = f"did you mean {close}?" if close else "megalfs config show lists every key"
        raise ConfigError(f"unknown key {key!r}", hint=hint)
    return name


def _file(context: Context) -> Path:
    from megalfs.config import config_files
    from megalfs.config.paths import SYSTEM_FILE

    return SYSTEM_FILE if context.args.system else config_files(context.environ)[0]


def _new_entries(context: Context, file: SettingsFile, name: str, values: list[str]) -> list[str]:
    """The list after this command. Entries are compared by meaning, since a key has two spellings."""
    from megalfs.cli.settings_file import read_value
    from megalfs.config import config_files, load
    from megalfs.config.keys import split_entries
    from megalfs.syntax.toml import parse_toml

    if not all(each.strip() for each in values):  # a script's unset variable must not empty allow_keys
        raise UsageError("a VALUE is empty", hint=f"to empty the list: megalfs config set {name} '[]'")
    if len(values) == 1 and values[0].startswith("[") and values[0].endswith("]"):
        given = list(map(str, parse_toml(f"list = {values[0]}", name=name)["list"]))
    else:  # a path may have spaces
        given = [part for each in values for part in ([each] if each[0] in "/~" else split_entries(each))]
    if not (context.args.add or context.args.remove):
        return given
    old = file.entries(name)
    if not file.has(name) and not context.args.system:  # the user's list replaces the system's
        old = list(
            map(str, getattr(load(flags={}, environ={}, files=config_files(context.environ)[1:]), name))
        )
    known, named = ({read_value(name, [each]): each for each in entries} for entries in (old, given))
    if context.args.add:
        return [*old, *(text for entry, text in named.items() if entry not in known)]
    if missing := [text for entry, text in named.items() if entry not in known]:
        raise NotFoundError(f"{name} has no entry {missing[0]!r}")
    return [text for entry, text in known.items() if entry not in named]


def _report(context: Context, path: Path, name: str) -> int:
    """Shows the value that counts now, and how a running node gets it."""
    import json
    from contextlib import suppress

    from megalfs.config import config_files
    from megalfs.config.settings import CHANGEABLE
    from megalfs.config.writing import toml_value

    ui = context.ui
    try:
        settings, sources = context.settings_with_sources()
    except ConfigError as error:
        ui.warn(f"{name} is changed in {path}, but another setting is invalid: {error.line}")
        return 0
    value, source = toml_value(name, _shown(name, getattr(settings, name))), sources[name]
    ui.answer({"key": name, "value": json.loads(value), "source": source}, f"{name} = {value}  # {source}")
    if source not in {str(path), "default", *map(str, config_files(context.environ)[1:])}:
        ui.warn(f"{path} is changed, but {source} overrides it")
    if name == "allow_keys" and not settings.allow_keys:
        ui.warn("allow_keys is empty, so the node answers every machine")
    with suppress(NotFoundError):
        if context.args.system or context.root(create=False).processes.read_node():
            how = "after: megalfs node reload" if name in CHANGEABLE else "after a restart"
            ui.note(f"a running node applies it {how}")
    return 0
