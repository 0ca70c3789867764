"""`megalfs persona`: separate identities, and which of them a command runs as."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.cli.arguments import add_command, add_group
from megalfs.errors import ConfigError, NotFoundError, StoreError

if TYPE_CHECKING:
    from megalfs.cli.arguments import Commands
    from megalfs.cli.context import Context
    from megalfs.forge.personas import Persona


def add_commands(commands: Commands) -> None:
    """Adds the commands of this family."""
    actions = add_group(commands, "persona", "separate identities, each with its own key and settings")
    new = add_command(actions, "new", _new, "make a persona; prints its key")
    new.add_argument("name", metavar="NAME", help="the author name in its commits and issues")
    new.add_argument("--socks", metavar="HOST:PORT", help="its SOCKS5 server (the setting socks)")
    add_command(actions, "list", _list, "list your personas")


def as_persona(context: Context, argv: Sequence[str]) -> Context:
    """The context of the persona that `--persona`, `--root`, a URL, a path or the repository here chooses, if any."""
    from megalfs.config import PERSONA_FILE
    from megalfs.git.lfs_settings import PERSONA_COPIES

    args = context.args
    try:
        home = context.root_path
    except NotFoundError:  # this user has no home
        if args.persona is None:
            return context
        raise
    copies = os.path.expanduser(PERSONA_COPIES)  # noqa: PTH111 - never raises
    signs: tuple[Path | str, ...] = (home / "personas", home / PERSONA_FILE, copies)
    if args.persona is None and not any(map(os.path.exists, signs)):
        return context
    from megalfs.forge.personas import Persona, choose_persona, persona_named

    if args.persona is not None:
        persona: Persona | None = persona_named(home, args.persona)
    else:
        persona = Persona.at(home) if args.root else choose_persona(home, argv, _named_paths(context))
    if persona is None:
        return context
    with suppress(
        ConfigError, StoreError
    ):  # commands that need the settings report it; `node stop` must work
        persona.update_proxy()
    args.root, args.persona = persona.path, persona.name
    variable = {"MEGALFS_ROOT": str(persona.path)}
    os.environ.update(variable)  # noqa: TID251 - for git and its helpers, and for `engine/net/socks.py`
    return type(context)(args, {**context.environ, **variable}, context.ui)


def _named_paths(context: Context) -> list[Path]:
    """The existing paths whose repository the command will use."""
    args = context.args
    match args.parser.prog.split()[1:]:
        case ["pull"]:
            named = args.targets
        case ["repo", "add"]:
            named = [args.directory or args.path]
        case _:
            named = []
    return [Path(each) for each in named if each and os.path.exists(each)]  # noqa: PTH110 - never raises


def _new(context: Context) -> int:
    from megalfs.config import KEYS
    from megalfs.forge.personas import create_persona

    server = KEYS["socks"].read(context.args.socks or "", where="--socks") or context.settings().socks
    persona = create_persona(context.root_path, context.args.name, server)
    context.ui.answer(_fields(persona), persona.key.peer_id)
    context.ui.note(f"to clone as {persona.name}: git clone p2p://{persona.key.peer_id}@KEY/REPO")
    if server is None:
        context.ui.warn("without --socks this persona has the same IP address as you and your other personas")
    return 0


def _list(context: Context) -> int:
    from megalfs.forge.personas import all_personas

    personas = all_personas(context.root_path)
    rows = []
    for fields in map(_fields, personas):
        way = f"through {fields['socks']}" if fields["socks"] else "direct"
        cells = str(fields["name"]), str(fields["peer_id"]), way
        rows.append((fields, " ".join(cells), cells))
    context.ui.rows(("NAME", "KEY", "CONNECTS"), rows)
    if not personas:
        context.ui.note("there are no personas; megalfs persona new NAME makes one")
    return 0


def _fields(persona: Persona) -> dict[str, object]:
    from megalfs.config import load

    key, server = persona.key, load(flags={}, environ={"MEGALFS_ROOT": str(persona.path)}).socks
    return {
        "name": persona.name,
        "key": key.did,
        "peer_id": key.peer_id,
        "root": str(persona.path),
        "socks": str(server or ""),
    }
