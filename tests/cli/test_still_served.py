"""`seed` and `unpublish` name what else is served, and `gc` removes the input of a killed `publish -`."""

import io
import os
import subprocess
import sys
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from hub_nodes import fill_cache, oid_of
from stand_in_hub import StandInHub

from megalfs.cli.context import Context
from megalfs.cli.main import main
from megalfs.cli.pipes import STDIN, with_stdin_saved
from megalfs.cli.seed import show_others
from megalfs.cli.ui import Ui
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.publish.unpublishing import unpublish
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.writing.gc import collect
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.table import Repo, Repos
from megalfs.hub.cache.found import FoundModels
from megalfs.hub.cache.search import Places
from megalfs.hub.core.values import HfRepo


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store(Root.open(tmp_path / "root", create=True)) as made:
        yield made


def context_of(store: Store, **environ: str) -> Context:
    home = {"HOME": str(store.root.path.parent), "HF_HOME": str(store.root.path.parent)}
    return Context(Namespace(root=store.root.path), home | environ, Ui(err=io.StringIO()))


def also_served(store: Store, **environ: str) -> str:
    context = context_of(store, **environ)
    show_others(context, store, [store.root.path.parent / "seeded"])
    assert isinstance(context.ui.err, io.StringIO)
    return context.ui.err.getvalue()


def test_seed_names_shared_repositories(store: Store, tmp_path: Path) -> None:
    key, repos = store.root.identity.load_or_create_key().public, Repos(store.root)
    repos.add(Repo(id=RepoId.of("a" * 40, key), name="plans", creator=key, path=str(tmp_path)))
    repos.add(Repo(id=RepoId.of("b" * 40, key), name="announced", creator=key, is_external=True))
    repos.close()
    assert "also shared: the repository plans\n" in also_served(store)


def test_seed_names_the_found_models_that_other_machines_get(store: Store, tmp_path: Path) -> None:
    weights = {name: name.encode() * 50_000 for name in ("acme/loaded", "acme/found")}
    for name, content in weights.items():
        fill_cache(tmp_path / "hub", name, StandInHub().add(name, {"model.safetensors": content}))
    assert also_served(store) == ""
    found = FoundModels(store, Places([tmp_path / "hub"]))
    found.note_answer([oid_of(weights["acme/loaded"])], is_public=True)
    assert "also served: hf://acme/loaded\n" in also_served(store)
    assert found.take_up(oid_of(weights["acme/loaded"]))
    assert "acme/found" not in also_served(store, MEGALFS_CLUSTER_SECRET=str(tmp_path / "secret"))
    found.note_wanted(HfRepo.parse("acme/found"))
    shown = also_served(store, MEGALFS_CLUSTER_SECRET=str(tmp_path / "secret"))
    assert "also served to the cluster: hf://acme/found\n" in shown
    assert "blobs" not in shown


def linked(store: Store, directory: Path, *targets: Path) -> Path:
    """Publishes a directory of symlinks."""
    directory.mkdir()
    for target in targets:
        target.write_text(target.name)
        (directory / target.name).symlink_to(target)
    publish_path(store, directory)
    return directory


def test_unpublish_keeps_the_link_targets_of_another_directory(
    store: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shared, alone = tmp_path / "shared", tmp_path / "alone"
    one, two = linked(store, tmp_path / "one", shared, alone), linked(store, tmp_path / "two", shared)
    assert main(["--root", str(store.root.path), "unpublish", str(one)], {"HOME": str(tmp_path)}) == 0
    assert (store.holds(oid_of(b"shared")), store.holds(oid_of(b"alone"))) == (True, False)
    said = capsys.readouterr().err
    assert f"still served from {two / 'shared'}\n" in said
    assert f"targets of symlinks: {alone}\n" in said
    unpublish(store, two)
    assert store.blobs() == []


def test_an_unpublished_subdirectory_keeps_no_link_target(store: Store, tmp_path: Path) -> None:
    (tmp_path / "top").mkdir()
    sub = linked(store, tmp_path / "top" / "sub", tmp_path / "shared")
    publish_path(store, sub.parent)
    other = linked(store, tmp_path / "other", tmp_path / "shared")
    unpublish(store, sub)
    unpublish(store, other)
    assert not store.holds(oid_of(b"shared"))


def test_unpublish_of_a_file_names_the_directories_that_link_to_it(store: Store, tmp_path: Path) -> None:
    one = linked(store, tmp_path / "one", tmp_path / "secret")
    assert unpublish(store, tmp_path / "secret").parents == (one,)
    assert not store.holds(oid_of(b"secret"))


def test_gc_removes_stdin_only_after_its_reader_is_killed(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    piped = store.root.path / "piped"

    def read(_size: int) -> bytes:
        for path in piped.iterdir():
            os.utime(path, (0, 0))  # the pipe has been silent for years
        collect(store)
        return b""

    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=bool, buffer=SimpleNamespace(read=read)))
    [saved] = with_stdin_saved(context_of(store), [STDIN])
    script = f"""
import os, pathlib, sys, types
from megalfs.cli.pipes import save_stdin
sys.stdin = types.SimpleNamespace(isatty=bool, buffer=types.SimpleNamespace(read=lambda _: os._exit(9)))
save_stdin(None, pathlib.Path({str(piped)!r}))
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 9
    assert len(collect(store, is_dry=True).partials) == 1
    collect(store)
    assert list(piped.iterdir()) == [saved.parent]
