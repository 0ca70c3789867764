"""The library accepts its own results as arguments."""

import asyncio
import os
from pathlib import Path

import pytest

import megalfs
from megalfs.api.arguments import listed, settings_with


@pytest.fixture(autouse=True)
def own_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("MEGALFS_ROOT", str(tmp_path / "root"))
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "w").write_text("w")


def test_the_parts_of_a_link_are_arguments(tmp_path: Path) -> None:
    published = megalfs.publish(tmp_path / "run", name="run")
    link = published.link
    assert listed(link.key) + listed(link.peers) + listed(Path("logs")) == (
        str(link.key),
        *map(str, link.peers),
        "logs",
    )
    assert megalfs.unpublish(published) == [tmp_path / "run" / "w"]


def test_an_unpublished_path_does_not_refuse_its_directory(tmp_path: Path) -> None:
    megalfs.publish(tmp_path / "run")
    (tmp_path / "run" / "sockets").mkdir()
    os.mkfifo(tmp_path / "run" / "sockets" / "fifo")
    megalfs.unpublish(tmp_path / "run" / "sockets")
    assert megalfs.publish(tmp_path / "run").files == 1


def test_none_is_an_option_that_was_not_given(tmp_path: Path) -> None:
    (tmp_path / "run" / "None").write_text("n")
    published = megalfs.publish(tmp_path / "run", exclude=None)
    megalfs.pull(published, tmp_path / "copy", peer=None, tracker=None, origin=None, discover=False)
    assert (tmp_path / "copy" / "None").read_text() == "n"


def test_a_reader_of_none_publishes_nothing(tmp_path: Path) -> None:
    """`reader=os.environ.get("KEY")` must not make a file public."""
    with pytest.raises(megalfs.UsageError):
        megalfs.publish(tmp_path / "run", reader=None)
    with pytest.raises(megalfs.UsageError):
        asyncio.run(megalfs.publish_async(tmp_path / "run", reader=None))


def test_exclude_may_be_a_generator(tmp_path: Path) -> None:
    (tmp_path / "run" / "private.log").write_text("p")
    published = megalfs.publish(tmp_path / "run", exclude=(f"*.{end}" for end in ["log"]))
    assert (published.files, published.left_out) == (1, 1)


def test_a_result_is_unpublished_from_another_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path / "run")
    first = megalfs.publish("w")
    assert first.path == Path("w")
    monkeypatch.chdir(tmp_path)
    Path("w").write_text("another")
    megalfs.publish("w")
    assert megalfs.unpublish(first) == [tmp_path / "run" / "w"]


def test_the_oid_of_a_result_is_pulled(tmp_path: Path) -> None:
    published = megalfs.publish(tmp_path / "run" / "w")
    megalfs.pull(published.oid, tmp_path / "got", share=False, discover=False)
    assert (tmp_path / "got").read_text() == "w"


def test_a_tilde_is_the_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    published = megalfs.publish(tmp_path / "run" / "w", root="~/r")
    megalfs.pull(published.oid, "~/got", root="~/r", share=False, discover=False)
    assert not Path("~").exists()
    assert (tmp_path / "got").exists()
    assert megalfs.publish("~/run").path == tmp_path / "run"
    assert megalfs.unpublish("~/run") == [tmp_path / "run" / "w"]
    Path("~").write_text("a file of this name")
    assert megalfs.publish("~").absolute_path == tmp_path / "~"


def test_patterns_are_obeyed_for_a_tree_and_reported_for_a_bare_oid(tmp_path, caplog):
    (tmp_path / "run" / "other").write_text("other")
    tree, file = (megalfs.publish(tmp_path / path).oid for path in ("run", "run/w"))
    megalfs.pull(tree, tmp_path / "got", exclude="w", share=False, discover=False)
    assert [path.name for path in (tmp_path / "got").iterdir()] == ["other"]
    megalfs.pull(file, tmp_path / "file", exclude="w", share=False, discover=False)
    assert f"--include and --exclude apply to {file} only if it is a directory" in caplog.text


def test_wrong_arguments_raise_a_megalfs_error(tmp_path):
    with pytest.raises(megalfs.MegalfsError, match="not a size such as"):
        megalfs.publish(tmp_path / "run", chunk_size=1 << 20)
    with pytest.raises(megalfs.MegalfsError, match="name too long"):
        megalfs.pull("x" * 400, share=False, discover=False)


def test_an_oid_prints_as_its_digits(tmp_path: Path) -> None:
    published = megalfs.publish(tmp_path / "run")
    assert f"oid=Oid('{published.oid}')" in repr(published)


def test_a_wrong_argument_names_the_function_that_was_called() -> None:
    with pytest.raises(TypeError, match=r"^pull\(\) got an unexpected keyword argument 'output'"):
        megalfs.pull("x", output="y")
    with pytest.raises(TypeError, match=r"^hf_hub_download\(\) missing"):
        megalfs.hf_hub_download("org/model")


def test_a_rate_may_be_a_float() -> None:
    assert settings_with(limit_down=200e6).limit_down == 200_000_000
    for rate in (0.0, -1.0, float("inf"), float("nan")):
        with pytest.raises(megalfs.ConfigError, match="limit_down"):
            settings_with(limit_down=rate)


def test_a_node_takes_readers(tmp_path: Path) -> None:
    bob = {"root": tmp_path / "bob", "discover": False}
    key = megalfs.publish(tmp_path / "run/w", name="w", root=bob["root"]).link.key
    (tmp_path / "plan").write_text("plan")
    with megalfs.Node(tmp_path / "plan", reader=key, listen="127.0.0.1:0", discover=False) as node:
        with pytest.raises(megalfs.NotFoundError):
            megalfs.pull(node.links[0], tmp_path / "got", root=tmp_path / "cy", discover=False, wait_peers=1)
        megalfs.pull(node.links[0], tmp_path / "got", **bob)
