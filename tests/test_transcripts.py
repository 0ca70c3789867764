"""The pages for users show recorded output. This file types those that need no other server, and checks their form."""

import re
from pathlib import Path

import pytest
from machines import Lan, lan
from pages import Step, parse, rewritten, type_page
from processes import REPOSITORY
from recorded import Examples

__all__ = ["lan"]

DOCS = REPOSITORY / "docs"
PAGES = {
    path: path.read_text(encoding="utf-8") for path in (REPOSITORY / "README.md", *sorted(DOCS.rglob("*.md")))
}
TYPED = [
    path for path, text in PAGES.items() if "```console" in text and "<!-- typed by tests/real" not in text
]


@pytest.mark.parametrize("page", TYPED, ids=lambda path: str(path.relative_to(REPOSITORY)))
def test_transcript(page: Path, lan: Lan) -> None:
    type_page(lan, page)


def test_pages_show_no_wildcard() -> None:
    for path, text in PAGES.items():
        assert "[..]" not in text, path
        assert not re.search(r"(?<!\S)(\.\.\.|…)(?![\w\]])", text), path


def test_the_index_has_every_page() -> None:
    linked = {
        (index.parent / name).resolve()
        for index in (DOCS / "README.md", DOCS / "git" / "README.md")
        for name in re.findall(r"\]\(([^)#]+)", PAGES[index])
    }
    assert set(DOCS.rglob("*.md")) - linked == {DOCS / "README.md"}


def test_the_guides_are_short() -> None:
    words = {path.name: len(PAGES[path].split()) for path in (DOCS / "guides").glob("*.md")}
    assert len(words) == 8
    assert max(words.values()) <= 1000, words


def test_the_readme_begins_with_three_commands_on_one_machine() -> None:
    first, second = (
        [
            step.machine
            for step in parse(f"```console{block}")
            if isinstance(step, Step) and not step.is_hidden
        ]
        for block in PAGES[REPOSITORY / "README.md"].split("```console")[1:]
    )
    assert first == ["ann"] * 3
    assert second[-1] == "bob"


PULLED = "megalfs: pulled 2 files, 6.7 MiB in 2.19s (3.0 MiB/s): 3 sources, 0% origin, 0% reused"


def test_measures_may_differ() -> None:
    again = "megalfs: pulled 2 files, 6.7 MiB in 1m02s (110 KiB/s): 1 source, 0% origin, 0% reused"
    assert Examples().matches([PULLED], [again])
    assert Examples().matches(["a  now  2027-01-08 22:06"], ["a  12m   2031-12-24 04:11"])


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("2 files", "3 files"),
        ("6.7 MiB", "6.8 MiB"),
        ("3 sources", "0 sources"),
        ("0% origin", "50% origin"),
        ("2.19s", "never"),
    ],
)
def test_facts_may_not_differ(right: str, wrong: str) -> None:
    assert not Examples().matches([PULLED], [PULLED.replace(right, wrong)])


def test_no_line_may_be_added_or_missing() -> None:
    matches = Examples().matches
    assert matches(["a"], ["a", "b"], is_prefix=True)
    assert not matches(["a"], ["a", "b"])
    assert not matches(["a", "b"], ["a"], is_prefix=True)
    assert not matches(["a" * 64], ["b" * 64]), "a SHA-256 is no example"


ANN, BOB, SEEN = (f"did:key:z{letter * 47}" for letter in "xyz")


def test_examples_stand_for_what_appeared() -> None:
    examples = Examples()
    assert examples.matches([f"key {ANN}"], [f"key {SEEN}"])
    assert examples.fill_in(f"pull --key {ANN} --key {BOB}") == f"pull --key {SEEN} --key {BOB}"
    assert not examples.matches([f"key {ANN}"], [f"key {BOB}"])
    assert not examples.matches([f"key {BOB}"], [f"key {SEEN}"])


def test_a_recording_replaces_the_output_and_keeps_the_examples() -> None:
    text = f"```console\nann$ show\nthe key is {ANN}\nann$ pull {ANN}\n```\n"
    show, _ = parse(text)
    output = Examples().record(show.expected, [f"key {SEEN}", "done"])
    assert (
        rewritten(text, [(show, output)]) == f"```console\nann$ show\nkey {ANN}\ndone\nann$ pull {ANN}\n```\n"
    )
