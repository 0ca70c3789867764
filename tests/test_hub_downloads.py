"""Tests of the model functions that mirror the Hub's own."""

import asyncio
import io
import itertools
import os
import pickle
import re
import shutil
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from adversaries import MIB, model_bytes
from hub_nodes import fill_cache
from processes import REPOSITORY, environment
from stand_in_hub import READER, StandInHub, example
from tqdm import tqdm

import megalfs
from megalfs.engine.net.retries import NONE
from megalfs.errors import SpaceError
from megalfs.hub.cache.cache import HfCache
from megalfs.hub.client import Hub

WEIGHTS = model_bytes(3 * MIB)
FILES = {"config.json": b"{}", "a/model.safetensors": WEIGHTS, "README.md": b"x"}


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    """A Hub, for a user whose environment names it."""
    with StandInHub().running() as stand_in:
        stand_in.add("acme/minilm", FILES)
        stand_in.add("datasets/acme/rows", {"rows.bin": b"1"}, is_gated=True)
        more = {"HF_ENDPOINT": stand_in.url, "HF_HOME": str(tmp_path / "hf"), "MEGALFS_DISCOVER": "no"}
        for name, value in environment(tmp_path, more).items():
            monkeypatch.setenv(name, value)
        monkeypatch.chdir(tmp_path)
        yield stand_in


def test_calls_written_for_huggingface_hub_work_unchanged(hub: StandInHub, tmp_path: Path) -> None:
    place = megalfs.snapshot_download("acme/minilm", allow_patterns=["*.json"], max_workers=4, etag_timeout=5)
    assert [path.name for path in Path(place).iterdir()] == ["config.json"]
    file = megalfs.hf_hub_download(repo_id="acme/minilm", filename="model.safetensors", subfolder="a")
    assert Path(file).read_bytes() == WEIGHTS
    assert Path(file) == Path(place) / "a/model.safetensors"
    rows = megalfs.snapshot_download("acme/rows", repo_type="dataset", token=READER, local_dir="rows")
    assert (rows, Path(rows, "rows.bin").read_bytes()) == (str(tmp_path / "rows"), b"1")
    with pytest.raises(TypeError, match="allow_pattern"):
        megalfs.snapshot_download("acme/minilm", allow_pattern="*")  # type: ignore[call-arg]


@pytest.mark.parametrize("refusal", [403, 404, 503])
def test_single_files_need_no_api(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusal: int
) -> None:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    monkeypatch.setattr("megalfs.hub.outage.BRIEF_S", 0.0)
    monkeypatch.setenv("MEGALFS_HUB_UPSTREAM", hub.url)
    hub.refuses, hub.refusal, hub.refuses_below, hub.limit_headers = 10**6, refusal, "/api/models/", {}
    for name, content in FILES.items():
        path = Path(megalfs.hf_hub_download("acme/minilm", name))
        assert path.read_bytes() == content
        assert megalfs.hf_hub_download("acme/minilm", name, local_files_only=True) == str(path)
    assert Path(megalfs.hf_hub_download("acme/minilm", "config.json", local_dir="here")).read_bytes() == b"{}"
    with pytest.raises(megalfs.NotFoundError, match="Entry not found"):
        megalfs.hf_hub_download("acme/minilm", "optional.json")
    hub.add("acme/minilm", {"new [1]?.json": b"1"})
    path = Path(megalfs.hf_hub_download("acme/minilm", "new [1]?.json"))
    assert megalfs.hf_hub_download("acme/minilm", "new [1]?.json", local_files_only=True) == str(path)
    assert not list(tmp_path.rglob("trees/*")), "single files are not the list of their commit"


def test_a_pull_finds_a_file_whose_name_looks_like_a_pattern(hub: StandInHub) -> None:
    hub.add("acme/lora", {"style [v2].bin": b"1", "style [v3].bin": b"2"})
    pulled = megalfs.pull("hf://acme/lora/style [v2].bin")
    assert [file.path.read_bytes() for file in pulled.files] == [b"1"]


def test_cached_files_are_used_offline_and_while_the_hub_is_down(
    hub: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(megalfs.NotFoundError, match="not on this disk"):
        megalfs.snapshot_download("acme/minilm", local_files_only=True)
    place = asyncio.run(megalfs.snapshot_download_async("acme/minilm"))
    asked = len(hub.requests)
    assert megalfs.snapshot_download("acme/minilm", local_files_only=True) == place
    with monkeypatch.context() as changed:
        changed.setenv("HF_HUB_OFFLINE", "1")
        assert megalfs.hf_hub_download("acme/minilm", "config.json") == f"{place}/config.json"
    assert len(hub.requests) == asked
    monkeypatch.setattr("megalfs.hub.outage.BRIEF_S", 0.0)
    hub.is_down = True
    assert megalfs.snapshot_download("acme/minilm") == place
    with pytest.raises(megalfs.TemporaryError):
        megalfs.snapshot_download("acme/other")


def test_the_result_is_the_commit_that_was_pulled(hub: StandInHub, monkeypatch: pytest.MonkeyPatch) -> None:
    megalfs.snapshot_download("acme/minilm")
    hub.add("acme/minilm", {"config.json": b"[]"})
    place = megalfs.snapshot_download("acme/minilm", local_dir="new")
    assert megalfs.snapshot_download("acme/minilm", local_dir="new", local_files_only=True) == place

    def refuse(*_: object) -> None:
        raise megalfs.NotAuthorisedError("the ref belongs to another user")

    monkeypatch.setattr(HfCache, "set_ref", refuse)
    assert Path(megalfs.hf_hub_download("acme/minilm", "config.json")).read_bytes() == b"[]"


@pytest.mark.parametrize("is_listed", [False, True])
def test_a_directory_that_lacks_the_model_is_no_result(
    hub: StandInHub, monkeypatch: pytest.MonkeyPatch, is_listed: bool
) -> None:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    monkeypatch.setattr("megalfs.hub.outage.BRIEF_S", 0.0)

    def fail(*_: object) -> bytes:
        raise megalfs.TemporaryError("the Hub has gone")

    if is_listed:
        megalfs.hf_hub_download("acme/minilm", "README.md", local_dir="model")
        monkeypatch.setattr(Hub, "read_small", fail)
    hub.is_down = not is_listed
    with pytest.raises(megalfs.TemporaryError):
        megalfs.snapshot_download("acme/minilm", local_dir="model")


def test_a_cached_model_needs_no_token(hub: StandInHub) -> None:
    """The Hub's own functions use the cache after a refusal."""
    place = megalfs.snapshot_download("acme/rows", repo_type="dataset", token=READER)
    assert megalfs.snapshot_download("acme/rows", repo_type="dataset") == place
    with pytest.raises(megalfs.NotAuthorisedError):
        megalfs.snapshot_download("acme/rows", repo_type="dataset", force_download=True)
    with pytest.raises(megalfs.NotAuthorisedError):
        megalfs.snapshot_download("acme/rows", repo_type="dataset", cache_dir="empty")


@pytest.mark.parametrize("patterns", [[], "*.gguf"])
def test_patterns_may_select_no_file(hub: StandInHub, patterns: list[str] | str) -> None:
    place = megalfs.snapshot_download("acme/minilm", allow_patterns=patterns)
    assert (Path(place).name, hub.bytes_sent) == (hub.repositories["models/acme/minilm"].commit, 0)
    assert megalfs.snapshot_download("acme/minilm", allow_patterns=patterns, dry_run=True) == []
    assert not Path(place).parents[1].exists()


def test_a_ref_moves_only_to_a_commit_with_a_snapshot(hub: StandInHub) -> None:
    """Otherwise `hf cache ls` skips the repository, and offline programs lose the earlier commit."""
    place = Path(megalfs.snapshot_download("acme/minilm"))
    hub.add("acme/minilm", FILES | {"config.json": b"[]"})
    assert megalfs.snapshot_download("acme/minilm", allow_patterns="*.gguf") != str(place)
    assert (place.parents[1] / "refs/main").read_text() == place.name


def test_arguments_mean_what_they_mean_to_the_hubs_functions(hub: StandInHub, tmp_path: Path) -> None:
    class Resolved(str):
        __slots__ = ()
        resolved = hub.repositories["models/acme/minilm"].commit

    path = megalfs.hf_hub_download(
        "acme/minilm", "config.json", revision=Resolved("a-branch"), cache_dir="cache", proxies=None
    )
    assert Path(path) == tmp_path / "cache/models--acme--minilm/snapshots" / Resolved.resolved / "config.json"


def test_a_cache_dir_is_filled_from_the_default_cache(hub: StandInHub, tmp_path: Path) -> None:
    fill_cache(tmp_path / "hf/hub", "acme/minilm", hub.repositories["models/acme/minilm"])
    path = Path(megalfs.hf_hub_download("acme/minilm", "a/model.safetensors", cache_dir="other"))
    assert (path.is_relative_to(tmp_path / "other"), path.read_bytes(), hub.bytes_sent) == (True, WEIGHTS, 0)


def test_a_dry_run_sees_that_a_directory_has_another_commit(hub: StandInHub) -> None:
    megalfs.snapshot_download("acme/minilm", local_dir="model")
    changed = {"config.json": b"[]", "a/model.safetensors": WEIGHTS[::-1]}
    hub.add("acme/minilm", FILES | changed)
    planned = megalfs.snapshot_download("acme/minilm", local_dir="model", dry_run=True)
    assert {each.filename for each in planned if each.will_download} == changed.keys()


def test_the_examples_of_the_page_work(hub: StandInHub, tmp_path: Path) -> None:
    hub.add("acme/minilm", example())
    text = (REPOSITORY / "docs/reference/hub.md").read_text(encoding="utf-8")
    program = tmp_path / "page.py"
    program.write_text("".join(re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)))
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, check=True)
    place, shape = done.stdout.splitlines()
    assert ([path.name for path in Path(place).iterdir()], shape) == (["config.json"], "(500, 500)")


def test_a_remote_file_lists_its_tensors_as_safetensors_does(hub: StandInHub, tmp_path: Path) -> None:
    arrays = {
        "b": np.arange(3, dtype=np.float64),
        "a": np.arange(2, dtype=np.int8),
        "c": np.ones(1, np.float32),
    }
    safetensors.numpy.save_file(arrays, tmp_path / "m.safetensors")
    hub.add("acme/mixed", {"model.safetensors": (tmp_path / "m.safetensors").read_bytes()})
    with (
        megalfs.safe_open("hf://acme/mixed") as ours,
        safetensors.safe_open(tmp_path / "m.safetensors", "np") as theirs,
    ):
        assert ours.keys() == theirs.keys() != theirs.offset_keys() == ours.offset_keys()
        np.testing.assert_equal(ours.get_tensors(), arrays)


def test_slices_of_a_cached_file(hub: StandInHub) -> None:
    arrays = {"a": np.arange(3, dtype=np.int8), "w": np.arange(60, dtype=np.float32).reshape(10, 6)}
    hub.add("acme/rows", {"model.safetensors": safetensors.numpy.save(arrays)})
    megalfs.hf_hub_download("acme/rows", "model.safetensors")
    with megalfs.safe_open("hf://acme/rows") as model:
        part = model.get_slice("w")
    for index in (np.s_[3:7], np.s_[-1], np.s_[2::3, 1:], np.s_[5:5], np.s_[:]):
        np.testing.assert_array_equal(part[index], arrays["w"][index], strict=True)


def test_only_requested_tensors_are_fetched(hub: StandInHub, tmp_path: Path) -> None:
    arrays = {f"h.{number}.w": np.full((500, 500), number, np.float32) for number in range(8)}
    files = {"a.safetensors": dict(list(arrays.items())[:5]), "b.safetensors": dict(list(arrays.items())[5:])}
    hub.add("acme/two", {name: safetensors.numpy.save(own, {"format": "pt"}) for name, own in files.items()})
    with megalfs.safe_open("hf://acme/two", framework="np") as model:
        assert sorted(model.keys()) == sorted(arrays)
        assert model.metadata() == {"format": "pt"}
        for name in ("h.6.w", "h.1.w"):
            assert (model.get_tensor(name) == arrays[name]).all()
        with pytest.raises(KeyError):
            model.get_tensor("h.9.w")
    assert hub.bytes_sent < 2 * arrays["h.0.w"].nbytes + 2 * (64 << 10) + 1000
    place = megalfs.hf_hub_download("acme/two", "b.safetensors")
    with megalfs.safe_open(place) as model:
        assert (model.get_tensor("h.7.w") == 7).all()
    sent = hub.bytes_sent
    with megalfs.safe_open("hf://acme/two/b.safetensors") as model:  # which is on this disk now
        assert (model.get_tensor("h.7.w") == 7).all()
        assert os.path.realpath(place) in Path("/proc/self/maps").read_text()
    assert hub.bytes_sent == sent
    with pytest.raises(megalfs.UsageError, match="framework"):
        megalfs.safe_open(place, framework="no")


WORKERS = """
import multiprocessing, megalfs

def is_right(number):
    return bool((model.get_tensor(f"h.{number}.w") == number).all())

def end(_):
    model.close()
    return bool((megalfs.safe_open("hf://acme/many").get_tensor("h.1.w") == 1).all())

with megalfs.safe_open("hf://acme/many") as model:
    for work in (is_right, end):
        assert is_right(5)
        with multiprocessing.get_context("fork").Pool(4) as workers:
            results = workers.map_async(work, range(32), 1)
            assert all(map(is_right, range(32)))
            assert all(results.get(60))
"""


def test_forked_workers_read_from_a_model_that_their_parent_opened(hub: StandInHub) -> None:
    arrays = {f"h.{number}.w": np.full((100, 100), number, np.float32) for number in range(32)}
    hub.add("acme/many", {"model.safetensors": safetensors.numpy.save(arrays)})
    done = subprocess.run([sys.executable, "-c", WORKERS], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def test_a_model_without_an_owner(hub: StandInHub) -> None:
    hub.add("gpt2", FILES)
    path = Path(megalfs.hf_hub_download("gpt2", "config.json", resume_download=True))
    assert (path.read_bytes(), path.parents[2].name) == (b"{}", "models--gpt2")
    assert [file.path for file in megalfs.pull("hf://gpt2/config.json").files] == [path]


def test_progress_and_dry_run(hub: StandInHub) -> None:
    counted, shown = [], io.StringIO()

    class Bar(tqdm):  # type: ignore[type-arg]
        def __init__(self, **options: Any) -> None:
            super().__init__(file=shown, **options)
            counted.append(self)

    planned = megalfs.snapshot_download("acme/minilm", dry_run=True)
    assert {each.filename: each.file_size for each in planned if each.will_download} == {
        path: len(content) for path, content in FILES.items()
    }
    assert hub.bytes_sent == 0
    megalfs.snapshot_download("acme/minilm", tqdm_class=Bar)
    assert [bar.n for bar in counted] == [sum(map(len, FILES.values()))]
    assert "acme/minilm: 100%" in shown.getvalue()
    assert megalfs.hf_hub_download("acme/minilm", "config.json", dry_run=True).is_cached


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize(
    ("name", "token", "said"),
    [
        ("acme/minilm", None, "'vocab.txt'"),
        ("acme/minlim", None, "hint: check the name"),
        ("acme/minlim", READER, "hint: check the name"),
    ],
)
def test_pickled_errors_keep_their_message_and_hint(name: str, token: str | None, said: str) -> None:
    with pytest.raises(megalfs.MegalfsError) as caught:
        megalfs.hf_hub_download(name, "vocab.txt", token=token)
    copy = pickle.loads(pickle.dumps(caught.value))
    assert type(copy) is caught.type
    assert said in "".join(traceback.format_exception(copy))


def test_a_new_hint_keeps_other_notes() -> None:
    error = megalfs.CancelledByUserError("stopped", exit_code=130)
    error.add_note("rank 3")
    for hint in ("first", "second"):
        error.hint = hint
    copy = pickle.loads(pickle.dumps(error))
    assert (copy.exit_code, copy.__notes__) == (130, ["hint: second", "rank 3"])


def test_slices_fetch_only_their_rows(hub: StandInHub) -> None:
    array = np.arange(500_000, dtype=np.float32).reshape(1000, 500)
    hub.add("acme/one", {"model.safetensors": safetensors.numpy.save({"w": array})})
    with megalfs.safe_open("hf://acme/one") as model:
        part = model.get_slice("w")
        assert (part.get_shape(), part.get_dtype()) == ([1000, 500], "F32")
        assert np.array_equal(part[900:], array[900:])
        assert hub.bytes_sent < array.nbytes / 4
        for index in np.s_[-1, 5:5, 9:2, ::7, ..., 990:2000]:
            assert np.array_equal(part[index, 3:9], array[index, 3:9])
        with pytest.raises(KeyError, match=r"'v' in model\.safetensors"):
            model.get_slice("v")


def test_tensors_come_from_the_clients_cache(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = {"model.safetensors.index.json": b'{"weight_map": {"w": "model.safetensors"}}'}
    fill_cache(tmp_path / "hf/hub", "acme/old", hub.add("acme/old", example() | index), is_shared=True)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with megalfs.safe_open("hf://acme/old") as model:
        assert model.get_tensor("model.norm.weight").shape == (500, 500)
    assert not hub.requests


def test_environment_variables_are_read_as_by_the_hubs_clients(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = {
        "SCRATCH": str(tmp_path / "disk"),
        "HF_HOME": "$SCRATCH/hf",
        "HF_TOKEN": READER,
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(megalfs.NotAuthorisedError):
        megalfs.snapshot_download("acme/rows", repo_type="dataset")
    assert not any(token for *_, token in hub.requests)
    assert megalfs.snapshot_download("acme/rows", repo_type="dataset", token=True).startswith(
        f"{tmp_path}/disk/hf/hub/"
    )


def test_a_refused_name_is_reported_and_the_rest_arrives(hub: StandInHub, tmp_path: Path) -> None:
    hub.add("acme/odd", {"a\u200cb.txt": b"1", "x/.git/config": b"2"})
    with pytest.raises(megalfs.PartialError, match=r"\.git/config"):
        megalfs.snapshot_download("acme/odd", local_dir="odd")
    assert (tmp_path / "odd/a\u200cb.txt").read_bytes() == b"1"


@pytest.mark.parametrize("patterns", [None, ["*.safetensors"]], ids=["small files", "large file"])
def test_an_interrupted_pull_leaves_a_snapshot_for_hf_cache_rm(hub, tmp_path, patterns) -> None:
    def stop(now: megalfs.Snapshot) -> None:
        if now.bytes_total:
            raise InterruptedError

    is_over, blocks = threading.Event(), itertools.count()
    hub.before_block = lambda _: next(blocks) and is_over.wait(30)  # only the first block arrives
    with pytest.raises(InterruptedError):
        megalfs.snapshot_download("acme/minilm", allow_patterns=patterns, on_progress=stop)
    is_over.set()
    commit = hub.repositories["models/acme/minilm"].commit
    assert (tmp_path / "hf/hub/models--acme--minilm/snapshots" / commit).is_dir()
    assert (tmp_path / "hf/hub/models--acme--minilm/trees" / f"{commit}.json").is_file()


def test_a_local_dir_keeps_dropped_files_as_with_the_hubs_function(hub: StandInHub, tmp_path: Path) -> None:
    for name in ("old.json", "new.json"):
        hub.add("acme/moving", {name: b"{}"})
        megalfs.snapshot_download("acme/moving", local_dir="model")
    assert {path.name for path in tmp_path.glob("model/*.json")} == {"old.json", "new.json"}


@pytest.mark.parametrize("is_of_commit", [False, True])
def test_a_local_dir_loses_its_old_weights(hub, tmp_path, is_of_commit):
    """transformers prefers `model.safetensors` to the shards beside it."""
    old = hub.add("acme/moving", {"model.safetensors": b"old", "notes.json": b"{}"})
    megalfs.snapshot_download("acme/moving", local_dir="model", revision=old.commit if is_of_commit else None)
    (tmp_path / "model/mine.safetensors").write_bytes(b"mine")
    hub.add("acme/moving", new := {f"model-{each}-of-2.safetensors": b"%d" % each for each in (1, 2)})
    megalfs.snapshot_download("acme/moving", local_dir="model")
    assert {path.name for path in tmp_path.glob("model/[!.]*")} == {*new, "notes.json", "mine.safetensors"}


@pytest.mark.parametrize("name", ["config.json", "a/model.safetensors"])
@pytest.mark.parametrize("was", ["pulled", "absent", "downloaded"])
def test_a_local_dir_sets_the_users_work_aside(hub: StandInHub, tmp_path: Path, name: str, was: str) -> None:
    ((folder := tmp_path / "model") / "a").mkdir(parents=True)
    if was == "pulled":
        megalfs.snapshot_download("acme/minilm", local_dir=folder)
    if was == "downloaded":
        (note := folder / f".cache/huggingface/download/{name}.metadata").parent.mkdir(parents=True)
        note.write_text(f"{'0' * 40}\n{'1' * 40}\n1.0\n")
        os.utime(note, (1, 1))
    (folder / name).unlink(missing_ok=True)
    (folder / name).write_bytes(b"a week of work")
    for _ in range(2):
        megalfs.snapshot_download("acme/minilm", local_dir=folder)
    assert (folder / name).read_bytes() == FILES[name]
    assert [each.read_bytes() for each in folder.rglob("*.before-*")] == [b"a week of work"]
    (folder / name).unlink()
    (folder / name).write_bytes(b"a mistake")
    megalfs.snapshot_download("acme/minilm", local_dir=folder, force_download=True)
    assert len(list(folder.rglob("*.before-*"))) == 1


def test_a_local_dir_updates_an_unedited_download_of_a_client(hub: StandInHub, tmp_path: Path) -> None:
    (note := tmp_path / "model/.cache/huggingface/download/config.json.metadata").parent.mkdir(parents=True)
    (tmp_path / "model/config.json").write_bytes(b"older")
    note.write_text(f"{'0' * 40}\n{'1' * 40}\n1.0\n")
    megalfs.snapshot_download("acme/minilm", local_dir="model")
    assert (tmp_path / "model/config.json").read_bytes() == FILES["config.json"]
    assert not list(tmp_path.glob("model/*.before-*"))


def test_a_local_dir_of_a_client_is_pulled_offline(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`hf download --local-dir` stores the ref in the cache, and the list in the directory."""
    folder = Path(megalfs.snapshot_download("acme/minilm")).parents[1]
    megalfs.snapshot_download("acme/minilm", local_dir="model")
    (tmp_path / "model/.cache/huggingface").mkdir(parents=True, exist_ok=True)
    (folder / "trees").rename(tmp_path / "model/.cache/huggingface/trees")
    for name in ("blobs", "snapshots"):
        shutil.rmtree(folder / name)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert len(megalfs.pull("hf://acme/minilm", "model").files) == len(FILES)
    (tmp_path / "model/config.json").unlink()
    with pytest.raises(megalfs.NotFoundError, match=r"config\.json"):
        megalfs.snapshot_download("acme/minilm", local_dir="model")


def test_an_endpoint_without_a_node_is_named_in_the_hint(
    hub: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("megalfs.hub.client.BRIEF", NONE)
    monkeypatch.setattr("megalfs.hub.outage.BRIEF_S", 0.0)
    hub.is_down = True
    with pytest.raises(megalfs.TemporaryError) as raised:
        megalfs.pull("hf://acme/minilm")
    assert "unset HF_ENDPOINT" in (raised.value.hint or "")


def test_a_cached_model_loads_while_the_disk_of_the_root_is_full(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = fill_cache(tmp_path / "hf/hub", "acme/minilm", hub.repositories["models/acme/minilm"])

    async def fail(*_: object, **__: object) -> None:
        raise SpaceError("no space left on device")

    monkeypatch.setattr("megalfs.api.hub_downloads.pull_here", fail)
    assert megalfs.snapshot_download("acme/minilm") == str(snapshot)
    assert megalfs.hf_hub_download("acme/minilm", "config.json") == str(snapshot / "config.json")
    hub.add("acme/minilm", FILES | {"config.json": b"[]"})
    with pytest.raises(SpaceError):  # an older commit does not stand in for the newest
        megalfs.snapshot_download("acme/minilm")


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("path", ["config.json", "a/model.safetensors"])
def test_a_cached_file_shows_no_progress_bar(monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    first, second = io.StringIO(), io.StringIO()
    for shown in (first, second):
        monkeypatch.setattr(
            "megalfs.api.hub_downloads._own_bar", lambda shown=shown: partial(tqdm, file=shown)
        )
        megalfs.hf_hub_download("acme/minilm", path)
    assert f"{path}: 100%" in first.getvalue()
    assert not second.getvalue()


def test_a_name_stands_for_one_repository_and_one_file(hub: StandInHub) -> None:
    """On the command line, a path may name a directory, and `gpt2/onnx` a part of `gpt2`."""
    hub.add("gpt2", {"onnx/model.bin": b"1"})
    for options in ({}, {"dry_run": True}):
        for name in ("a", "a/", ""):
            with pytest.raises(megalfs.NotFoundError):
                megalfs.hf_hub_download("acme/minilm", name, **options)
        with pytest.raises(megalfs.MegalfsError, match="gpt2/onnx"):
            megalfs.hf_hub_download("gpt2/onnx", "model.bin", **options)
        with pytest.raises(megalfs.MegalfsError, match="gpt2/private"):
            megalfs.snapshot_download("gpt2/private", **options)
    assert hub.bytes_sent == 0
    assert Path(megalfs.hf_hub_download("acme/minilm", "config.json", subfolder=".")).read_bytes() == b"{}"
    megalfs.hf_hub_download("acme/minilm", "./a/model.safetensors")
    with pytest.raises(megalfs.NotFoundError):
        megalfs.hf_hub_download("acme/minilm", "a", local_files_only=True)


def test_a_file_that_is_left_out_of_a_work_tree_is_named(
    hub: StandInHub, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    hub.add("acme/git", {".gitattributes": b"* text", "config.json": b"{}"})
    (tmp_path / ".git").mkdir()
    megalfs.snapshot_download("acme/git", local_dir="model")
    assert "'.gitattributes' is skipped" in caplog.text
    with pytest.raises(megalfs.PolicyError, match="gitattributes"):
        megalfs.hf_hub_download("acme/git", ".gitattributes", local_dir="model")


def test_a_dry_run_counts_on_the_cache(hub: StandInHub, tmp_path: Path) -> None:
    with pytest.raises(megalfs.NotFoundError):
        megalfs.snapshot_download("acme/minilm", dry_run=True, local_files_only=True)
    assert not hub.requests
    fill_cache(tmp_path / "hf/hub", "acme/minilm", hub.repositories["models/acme/minilm"])
    planned = megalfs.snapshot_download("acme/minilm", dry_run=True, local_dir="model")
    assert [(each.is_cached, each.will_download) for each in planned] == [(True, False)] * len(FILES)


def test_variants_of_the_weights_do_not_replace_the_plain_ones(
    hub: StandInHub, caplog: pytest.LogCaptureFixture
) -> None:
    names = ["model.fp16.safetensors", "model.safetensors", "model.v2.safetensors"]
    files = {name: safetensors.numpy.save({"w": np.array([number])}) for number, name in enumerate(names)}
    hub.add("acme/variants", files)
    with megalfs.safe_open("hf://acme/variants") as model:
        assert model.get_tensor("w") == [1]
    assert "model.v2.safetensors" in caplog.text


def test_a_file_with_null_metadata_is_read(hub: StandInHub) -> None:
    """MLX 0.32 writes this header."""
    header = b'{"__metadata__":null,"a":{"data_offsets":[0,8],"dtype":"F32","shape":[2]}}'
    content = len(header).to_bytes(8, "little") + header + np.ones(2, np.float32).tobytes()
    hub.add("acme/mlx", {"model.safetensors": content})
    with megalfs.safe_open("hf://acme/mlx") as model:
        assert model.get_tensor("a").tolist() == [1, 1]
        assert not model.metadata()


def test_calls_written_for_safetensors_work_unchanged(hub: StandInHub, tmp_path: Path) -> None:
    """`safetensors.numpy.save` writes wrong numbers for an array that is not contiguous."""
    array = np.arange(12, dtype=np.float32).reshape(4, 3)
    safetensors.numpy.save_file({"w": array}, tmp_path / "m.safetensors")
    hub.add("acme/one", {"model.safetensors": (tmp_path / "m.safetensors").read_bytes()})
    for name in ("hf://acme/one", "m.safetensors"):
        with megalfs.safe_open(name, "numpy", device=None, backend="pread") as model:
            for index in np.s_[:, 1:], np.s_[..., 1], np.s_[::2], np.s_[1, 2]:
                part = model.get_slice("w")[index]
                assert isinstance(part, np.ndarray)
                assert part.flags.c_contiguous
                assert np.array_equal(part, array[index])


@pytest.mark.parametrize(("named", "pulled"), [("a[1].txt", b"1"), ("a[12].txt", b"2"), ("d[1]", b"3")])
def test_a_pull_prefers_a_name_to_the_same_pattern(hub, named, pulled):
    hub.add("acme/m", {"a[1].txt": b"1", "a1.txt": b"2", "d[1]/x": b"3", "d1": b"4"})
    assert [file.path.read_bytes() for file in megalfs.pull(f"hf://acme/m/{named}").files] == [pulled]


@pytest.mark.parametrize("link", ["hf", "hf/hub", "hf/hub/models--acme--minilm"])
def test_a_dangling_cache_names_its_goal(hub, tmp_path, link):
    (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / link).symlink_to(tmp_path / "unmounted/cache")
    with pytest.raises(megalfs.MegalfsError, match="unmounted"):
        megalfs.snapshot_download("acme/minilm")


def test_an_outage_returns_the_newer_commit_of_a_plain_client(hub, tmp_path, monkeypatch):
    monkeypatch.setattr("megalfs.hub.outage.BRIEF_S", 0.0)
    monkeypatch.setenv("MEGALFS_HUB_UPSTREAM", hub.url)
    megalfs.snapshot_download("acme/minilm")
    new = fill_cache(tmp_path / "hf/hub", "acme/minilm", hub.add("acme/minilm", FILES | {"new": b"1"}))
    hub.is_down = True
    place = megalfs.snapshot_download("acme/minilm")
    assert (Path(place).name, (new.parents[1] / "refs/main").read_text()) == (new.name, new.name)


def test_the_files_of_a_file_manager_are_no_part_of_a_model(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = FILES | {"a/.DS_Store": b"committed"}
    snapshot = fill_cache(tmp_path / "hf/hub", "acme/mac", hub.add("acme/mac", files))
    for name in (".DS_Store", "a/._model.safetensors", "Thumbs.db", "../.DS_Store", "../../refs/._main"):
        (snapshot / name).write_bytes(b"\0\5\x16\7\xff")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    pulled = megalfs.pull("hf://acme/mac")
    assert sorted(file.path.read_bytes() for file in pulled.files) == sorted(files.values())


def test_a_bucket_is_not_taken_for_a_model(hub: StandInHub) -> None:
    with pytest.raises(megalfs.MegalfsError, match="bucket's files"):
        megalfs.pull("hf://buckets/acme/minilm")
    assert not hub.requests


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("pattern", ["a\\*.safetensors", "a\\"])
def test_a_backslash_in_a_pattern_is_a_separator(pattern: str) -> None:
    plan = partial(megalfs.snapshot_download, "acme/minilm", dry_run=True)
    assert {each.filename for each in plan(allow_patterns=pattern)} == {"a/model.safetensors"}
    assert {each.filename for each in plan(ignore_patterns=[pattern])} == {"config.json", "README.md"}


@pytest.mark.usefixtures("hub")
def test_a_bar_gets_the_name_of_a_path_as_text() -> None:
    names = []

    class Bar(tqdm):  # type: ignore[type-arg]
        def __init__(self, **options: Any) -> None:
            super().__init__(disable=True)
            names.append(options["desc"])

    megalfs.hf_hub_download("acme/minilm", Path("config.json"), tqdm_class=Bar)
    assert names == ["config.json"]


def test_numpy_integers_and_steps_fetch_only_their_rows(hub: StandInHub) -> None:
    array = np.arange(500_000, dtype=np.float32).reshape(1000, 500)
    hub.add("acme/one", {"model.safetensors": safetensors.numpy.save({"w": array})})
    with megalfs.safe_open("hf://acme/one") as model:
        part = model.get_slice("w")
        for index in np.int64(5), np.int8(-1), np.array(7), np.s_[3:10:2], np.s_[9:2:3]:
            assert np.array_equal(part[index], array[index])
        assert hub.bytes_sent < array.nbytes / 4
        for other in np.True_, np.array([7]), np.s_[9:2:-2]:
            assert np.array_equal(part[other], array[other])


def test_a_slice_reads_the_cache_after_its_model_is_closed(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_cache(tmp_path / "hf/hub", "acme/old", hub.add("acme/old", example()), is_shared=True)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    with megalfs.safe_open("hf://acme/old") as model:
        part = model.get_slice("model.norm.weight")
        rows = part[:2]
    assert part[:2].tobytes() == rows.tobytes()
    assert not hub.requests


@pytest.mark.parametrize(
    ("framework", "module", "package"), [("pt", "torch", "torch"), ("paddle", "paddle", "paddlepaddle")]
)
def test_the_hint_names_a_missing_framework(
    monkeypatch: pytest.MonkeyPatch, framework: str, module: str, package: str
) -> None:
    monkeypatch.delitem(sys.modules, f"safetensors.{module}", raising=False)
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(megalfs.ConfigError) as caught:
        megalfs.safe_open("model.safetensors", framework)
    assert caught.value.hint == f"pip install {package}"
