"""Writes the pages on commands, settings and metrics in docs/reference from the code.

It lays the options out itself, since argparse's help depends on the version of Python and the terminal's width.
"""

import argparse
import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from megalfs.cli.examples import examples_of
from megalfs.cli.help import commands_of, listed_commands, shown_actions
from megalfs.cli.main import make_parser
from megalfs.config.settings import KEYS, PARTS
from megalfs.config.writing import HEADER, toml_value

REPOSITORY = Path(__file__).resolve().parent.parent
DIRECTORY = REPOSITORY / "docs" / "reference"
NOTICE = "<!-- Generated from the code by `make reference`. Do not edit. -->"


def pages() -> dict[str, str]:
    """The text of each page, by its name."""
    made = {"commands": commands(), "settings": settings(), "metrics": metrics()}
    return {
        name: "\n\n".join([f"# {name.capitalize()}", NOTICE, *blocks]) + "\n" for name, blocks in made.items()
    }


def commands() -> Iterator[str]:
    """An overview, the common options, and a section for each command."""
    main = make_parser()
    yield "[Which command](../concepts.md) helps to choose one, and [Scripts](../scripts.md) has the exit codes."
    yield table(
        ("Command", "Purpose"),
        ((f"[`{name}`](#megalfs-{name})", plain(each.description)) for name, each in subcommands(main)),
    )
    yield "These options go with every command:"
    yield options(main)
    for name, parser in subcommands(main):
        yield from command(["megalfs", name], parser)


def command(words: list[str], parser: argparse.ArgumentParser) -> Iterator[str]:
    """The section of one command, followed by those of its subcommands."""
    yield f"{'#' * min(len(words), 3)} {' '.join(words)}"
    yield plain(parser.description)
    if examples := examples_of(parser.prog):
        yield "\n".join(f"    {each}" for each in examples)
    if listed := options(parser):
        yield listed
    for name, each in subcommands(parser):
        yield from command([*words, name], each)


def subcommands(parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """The subcommands that the help lists, without aliases and internal commands."""
    return ((name, commands_of(parser)[name]) for name in listed_commands(parser))


def options(parser: argparse.ArgumentParser) -> str:
    """The table of a command's own arguments. Empty if it has none."""
    rows = [
        (f"`{usage(action)}`", plain((action.help or "") % vars(action)))
        for action in shown_actions(parser)
        if action.dest != "help" and not isinstance(action.choices, dict)
    ]
    return table(("Argument", "Meaning"), rows) if rows else ""


def usage(action: argparse.Action) -> str:
    """An argument as it is typed, such as `-o, --output DEST`."""
    value = str(action.metavar or "|".join(map(str, action.choices or ())) or action.dest.upper())
    forms: dict[object, str] = {0: "", "?": f"[{value}]", "*": f"[{value}...]", "+": f"{value}..."}
    return f"{', '.join(action.option_strings)} {forms.get(action.nargs, value)}".strip()


def settings() -> Iterator[str]:
    """A table for each group of settings."""
    yield "`megalfs config show` prints the values in use. [node.toml](../../configs/node.toml) is a file to copy."
    yield from map(plain, HEADER.split("\n\n"))
    for part in PARTS:
        yield f"## {part.title[0].upper()}{part.title[1:]}"
        yield table(
            ("Setting", "Default", "Meaning"),
            (
                (f"`{name}`", f"`{toml_value(name, KEYS[name].default)}`", plain(KEYS[name].about))
                for name in part.__struct_fields__
            ),
        )


def metrics() -> Iterator[str]:
    """A table of every `Metric(...)` in the source. A running node would leave out those without a value."""
    rows = []
    for path in (REPOSITORY / "megalfs").rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        for call in ast.walk(ast.parse(source)) if "Metric(" in source else ():
            if isinstance(call, ast.Call) and ast.unparse(call.func).rpartition(".")[2] == "Metric":
                name, kind, text = map(ast.literal_eval, call.args[:3])
                keys = (key for each in ast.walk(call) if isinstance(each, ast.Dict) for key in each.keys)
                labels = sorted({f"`{key.value!s}`" for key in keys if isinstance(key, ast.Constant)})
                rows.append((f"`megalfs_{name}`", kind, ", ".join(labels), plain(text)))
    yield "A node answers `/metrics` for Prometheus. [Watching a cluster](../monitoring.md) says who may ask."
    yield table(("Metric", "Type", "Labels", "Meaning"), sorted(rows))


def table(heads: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """A Markdown table."""
    lines = [" | ".join(cell.replace("|", r"\|") for cell in row) for row in (heads, *rows)]
    lines.insert(1, " | ".join("---" for _ in heads))
    return "\n".join(f"| {line} |" for line in lines)


def plain(text: str | None) -> str:
    """One line of Markdown that shows the text as it is, apart from its code spans."""
    parts = " ".join((text or "").split()).split("`")
    parts[::2] = [re.sub(r"([<*~$\\])", r"\\\1", part) for part in parts[::2]]
    return "`".join(parts)


if __name__ == "__main__":
    for page, content in pages().items():
        (DIRECTORY / f"{page}.md").write_text(content, encoding="utf-8")
