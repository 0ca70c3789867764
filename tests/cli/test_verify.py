"""`verify`, `info` and `ls` on changed files, and on Hub models in every layout."""

import os
import shlex
import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hub_nodes import fill_cache, fill_directory, oid_of, state_of
from msgspec.structs import replace
from processes import Megalfs
from stand_in_hub import StandInHub

from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root

MODEL, WEIGHTS = "hf://acme/minilm", Random(5).randbytes(100_000)
SMALL, LARGE = "config.json", "u net/model[0].safetensors"
FILES = {SMALL: b'{"a": 1}\n', LARGE: WEIGHTS}


@pytest.fixture
def hub():
    with StandInHub().running() as made:
        yield made


@pytest.fixture
def ann(tmp_path, hub):
    environ = {
        "HF_HOME": str(tmp_path / "hf"),
        "HF_ENDPOINT": hub.url,
        "MEGALFS_HUB_UPSTREAM": hub.url,
        "MEGALFS_HUB_CACHES": str(tmp_path / "srv"),
    }
    with closing(Megalfs(tmp_path / "ann", environ=environ)) as made:
        yield made


@pytest.fixture
def download(tmp_path, hub, ann):
    """Writes the model in a layout, and returns the directory that shows its files."""

    def run(layout):
        repository, folder = hub.add("acme/minilm", FILES), tmp_path / "hf/hub/models--acme--minilm"
        shown = folder / "snapshots" / repository.commit
        if layout == "local dir":
            fill_directory(shown := tmp_path / "srv/minilm", repository)
        elif layout.startswith("pulled"):
            ann.ok("pull", MODEL)
        else:
            cache = tmp_path / "srv" if layout == "another cache" else folder.parent
            shown = fill_cache(cache, "acme/minilm", repository, is_shared=layout == "shared blobs")
        for name in FILES if layout.endswith("no symlinks") else ():
            (shown / name).resolve().replace(shown / name)
        if layout.endswith("moved"):
            folder.symlink_to(folder.rename(tmp_path / "disk"))
        return shown

    return run


def damage(path):
    path.chmod(0o644)
    path.write_bytes(path.read_bytes()[::-1])


def results(done):
    return done.code, {Path(row["path"]): row["ok"] for row in done.records if "ok" in row}


def follow_hint(ann, done):
    command = done.err.partition("type: ")[2].replace("ORG/NAME@REVISION", "acme/minilm")
    variables, _, arguments = command.partition("megalfs ")
    ann.environ |= dict(each.split("=", 1) for each in shlex.split(variables))
    ann.ok(*shlex.split(arguments))


@pytest.mark.parametrize(
    ("change", "code"),
    [(Path.touch, 0), (damage, 4), (lambda path: os.truncate(path, 5), 4), (Path.unlink, 4)],
)
def test_a_changed_file_is_found_by_its_path(ann, change, code):
    (path := ann.directory / "model.bin").write_bytes(WEIGHTS)
    (ann.directory / "link").symlink_to(path)
    ann.ok("publish", path)
    change(path)
    assert ann.ok("info", "link", "--json").records[0]["oid"] == str(oid_of(WEIGHTS))
    assert ann.ok("pin", path, "--json").records[0]["pinned"]
    assert results(ann.run("verify", "model.bin", "--json")) == (code, {path: not code})


@pytest.mark.parametrize(
    "layout",
    [
        "blobs",
        "shared blobs",
        "moved",
        "another cache",
        "local dir",
        "pulled",
        "pulled, moved",
        "pulled, no symlinks",
    ],
)
def test_damage_is_found_and_the_hint_repairs_it(ann, download, layout):
    shown = download(layout)
    for name in FILES:
        damage(shown / name)
    for name in FILES:
        done = ann.run("verify", shown)
        assert (done.code, f"{str(shown / name)!r} differs" in done.err) == (4, True)
        follow_hint(ann, done)
    assert results(ann.run("verify", shown, "--json")) == (0, {shown / name: True for name in FILES})


@pytest.mark.parametrize("layout", ["shared blobs", "another cache", "local dir"])
def test_large_files_of_models_are_checked_by_default(tmp_path, hub, ann, download, layout):
    shown = download(layout)
    for name in FILES:
        damage(shown / name)
    before = state_of(tmp_path)
    assert results(ann.run("verify", "--json")) == (4, {shown / LARGE: False})
    assert (state_of(tmp_path), hub.requests) == (before, [])


def test_a_pulled_model_is_checked_once_and_listed_by_name(ann, download):
    download("pulled")
    assert len(ann.ok("verify", "--json").records) == len(FILES)
    assert {row["oid"]: row["names"] for row in ann.ok("ls", "--json").records}[str(oid_of(WEIGHTS))] == [
        MODEL
    ]


@pytest.mark.parametrize("layout", ["pulled", "pulled, moved"])
def test_damage_that_leaves_the_dates_is_recorded(ann, download, layout):
    shown = download(layout)
    with Store(Root.open(ann.root, create=False)) as store, store.index.change():
        for name, content in FILES.items():
            damage(shown / name)
            (place,) = store.find(oid_of(content)).places
            store.index.put_place(oid_of(content), replace(place, stamp=Stamp.of(place.path.stat())))
    assert " here " in ann.ok("ls").out
    assert ann.run("verify", MODEL).code == 4
    assert " changed " in ann.ok("ls").out
    ann.ok("pull", MODEL, *["--force"] * layout.endswith("moved"))
    assert {name: (shown / name).read_bytes() for name in FILES} == FILES
    assert " changed " not in ann.ok("ls").out


def test_targets_select_commits_and_files(tmp_path, hub, ann, download):
    old = download("blobs")
    new = fill_cache(old.parents[2], "acme/minilm", hub.add("acme/minilm", {SMALL: b"{}", LARGE: WEIGHTS}))
    every = [snapshot / name for snapshot in (old, new) for name in FILES]
    for target, paths in {
        MODEL: every,
        old.parents[1] / "blobs": every,
        tmp_path / "hf": every,
        f"{MODEL}@main": every[2:],
        f"{MODEL}@{old.name}/*.json": every[:1],
        f"{MODEL}/u net": every[1::2],
        str(oid_of(WEIGHTS))[:8]: every[1::2],
        (old / LARGE).resolve(): every[1::2],
        old / LARGE: [old / LARGE],
    }.items():
        assert results(ann.run("verify", target, "--json")) == (0, dict.fromkeys(paths, True)), target
    assert [ann.run("verify", f"{MODEL}{tail}").code for tail in ("x", "@v2", "/nothing")] == [3, 3, 3]
    assert ann.ok("info", MODEL, "--json").records == [
        {
            "names": [MODEL],
            "size": 100_011,
            "files": 3,
            "commits": sorted([old.name, new.name]),
            "directories": [str(old.parents[1])],
        }
    ]


def test_names_are_taken_as_ls_shows_them(tmp_path, hub, ann, download):
    local, gpt2 = download("local dir"), fill_cache(tmp_path / "srv", "gpt2", hub.add("gpt2", FILES))
    done = ann.run("verify", "minilm", f"hf://gpt2/{SMALL}", "--json")
    assert results(done) == (0, {local / SMALL: True, local / LARGE: True, gpt2 / SMALL: True})


def test_a_broken_link_is_bad_but_a_partial_download_is_not(ann, download):
    shown = download("pulled")
    (shown / LARGE).resolve().unlink()
    done = ann.run("verify")
    assert (done.code, "is missing" in done.err) == (4, True)
    follow_hint(ann, done)
    ann.ok("rm", shown / LARGE)
    (shown / "notes.txt").write_text("mine")
    assert results(ann.run("verify", MODEL, "--json")) == (0, {shown / SMALL: True})


def test_a_kept_model_is_checked_by_name_and_by_path(ann, download):
    shown = download("pulled")
    node = ann.serve("node", "start", "--addr", "127.0.0.1:0")
    link = Path(ann.ok("keep", MODEL).out.strip())
    node.stop()
    kept = link.resolve()
    code, checked = results(ann.run("verify", MODEL, "--json"))
    assert (code, checked.keys() >= {top / name for top in (shown, kept) for name in FILES}) == (0, True)
    blob = (shown / LARGE).resolve()
    shutil.rmtree(shown.parents[1])  # as `hf cache rm` does
    assert ann.run("verify", blob).code == 4
    for target in ([], [link], [link / LARGE]):
        assert str(kept / LARGE) in ann.ok("verify", *target).out
    assert ann.ok("info", MODEL, "--json").records[0]["directories"] == [str(kept)]
    damage(kept / LARGE)
    assert ann.run("verify", MODEL).code == 4


def test_a_removed_cache_file_is_bad_if_it_was_published_or_is_named(ann, download):
    shown = download("pulled")
    ann.ok("publish", shown / LARGE)
    published = (shown / LARGE).resolve()
    shutil.rmtree(shown.parents[1])
    assert results(ann.run("verify", "--json")) == (4, {published: False})
    assert ann.run("verify", oid_of(FILES[SMALL])).code == 4


def test_another_root_checks_a_pulled_directory(tmp_path, hub, ann):
    hub.add("acme/minilm", FILES)
    ann.ok("pull", MODEL, "-o", out := tmp_path / "out")
    damage(out / LARGE)
    with closing(Megalfs(tmp_path / "bob")) as bob:
        done = bob.run("verify", out, "--json")
        assert results(done) == (4, {out / SMALL: True, out / LARGE: False})
        ann.ok("pull", MODEL, "-o", out, "--force")
        bob.ok("verify", out)
        with (out / "layers.safetensors").open("wb") as file:
            file.truncate(20_000_000)
        done = bob.run("verify", out)
        assert (done.code, "layers.safetensors' is not checked" in done.err) == (3, True)


def test_a_file_without_a_known_hash_is_not_called_good(ann, download):
    shown = download("no symlinks")
    (shown / ".DS_Store").touch()
    done = ann.run("verify", MODEL)
    assert (done.code, done.out, "no hash of it (2 files in all)" in done.err) == (3, "", True)


@pytest.mark.parametrize("is_same_tree", [False, True])
def test_a_path_is_not_blamed_for_a_lost_copy_elsewhere(ann, is_same_tree):
    for name in ("old", "new"):
        (ann.directory / name / "sub").mkdir(parents=True)
        (ann.directory / name / "sub/equal").write_bytes(WEIGHTS)
        (ann.directory / name / "own").write_text("same" if is_same_tree else name)
        ann.ok("publish", name)
    (ann.directory / "old/sub/equal").unlink()
    for target, count in {"new": 2, "new/sub": 1, "new/sub/equal": 1}.items():
        assert len(ann.ok("verify", target, "--json").records) == count
    for targets in ([], ["old"], ["new", "old"], ["old/sub/equal"], [oid_of(WEIGHTS)]):
        assert ann.run("verify", *targets).code == 4
