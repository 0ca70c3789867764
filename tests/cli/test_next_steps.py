"""A message leads to the next step. tests/real/test_first_day.py types them in a cluster."""

import argparse

import pytest

from megalfs.cli.context import Context
from megalfs.cli.main import make_parser
from megalfs.cli.next_steps import hint_after
from megalfs.cli.ui import Ui, share_text
from megalfs.errors import NotFoundError, TemporaryError
from megalfs.syntax.spelling import close_words


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("lama", ["llama", "acme/llama"]), ("Qwen", ["qwen"]), ("llama", ["acme/llama"]), ("bert", [])],
)
def test_the_nearest_names(typed: str, meant: list[str]) -> None:
    assert sorted(close_words(typed, ["llama", "acme/llama", "qwen"])) == sorted(meant)


def test_no_share_exceeds_the_whole() -> None:
    assert share_text(2350, 100) == "100%"


def test_a_machine_without_internet_hears_of_hub_upstream() -> None:
    args: argparse.Namespace = make_parser("pull").parse_args(["pull", "hf://acme/llama"])
    context = Context(args, {}, Ui())
    assert "set hub_upstream" in str(hint_after(TemporaryError("cannot reach huggingface.co"), context))
    assert hint_after(TemporaryError("cannot reach login:7427"), context) is None


def test_a_listed_name_that_no_machine_serves_leads_to_its_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.cli.next_steps.known_names", lambda *_, **__: {"acme/llama"})
    context = Context(make_parser("pull").parse_args(["pull", "acme/llama"]), {}, Ui())
    error = NotFoundError("none of the sources asked knows the name 'acme/llama'", hint="try the Hub")
    assert str(hint_after(error, context)).endswith("megalfs versions acme/llama")
    assert hint_after(NotFoundError("no peer has acme/llama", hint="wait"), context) == "wait"
