"""Caches that real clients of the Hub wrote: megalfs finds the models there, and the clients keep working."""

import shlex
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hf_clients import hf_client
from hub_nodes import state_of
from processes import Megalfs, wait_until
from stand_in_hub import StandInHub

WEIGHTS = Random(3).randbytes(2 << 20)
FILES = {"config.json": b"{}", "model.safetensors": WEIGHTS}


@pytest.fixture
def upstream() -> Iterator[StandInHub]:
    with StandInHub().running() as hub:
        hub.add("acme/minilm", FILES)
        yield hub


@pytest.mark.parametrize("version", ["2.x", "0.36"])
def test_models_that_clients_downloaded_are_found(tmp_path: Path, upstream: StandInHub, version: str) -> None:
    """Version 2 takes large files by Xet, which this node speaks, and shares them between models behind symlinks."""
    home, made = tmp_path / "ann", []
    settings = {"MEGALFS_HUB_UPSTREAM": upstream.url, "HF_ENDPOINT": upstream.url}

    def machine(name: str, **environ: str) -> Megalfs:
        made.append(Megalfs(home, root=tmp_path / name, environ={**settings, **environ}))
        return made[-1]

    try:
        client = hf_client(home, upstream.url, version)
        client.ok("hf", "download", "acme/minilm", "--include", "config.json")
        before = machine("before").serve("node", "start")
        client.ok("hf", "download", "acme/minilm", HF_ENDPOINT=f"http://{before.address}")
        before.stop()
        blobs = client.cache / "models--acme--minilm" / "blobs"
        assert any(path.is_symlink() for path in blobs.iterdir()) == (version == "2.x")
        sent, state = upstream.bytes_sent, state_of(client.cache)

        # From now on a user who has just installed megalfs.
        node = machine("after").serve("node", "start")
        assert "hf://acme/minilm" in made[-1].ok("ls").out
        assert "hf://acme/minilm" in made[-1].ok("status").out
        assert made[-1].ok("pull", "hf://acme/minilm", "--no-discover").err.count("100% reused") == 1
        refused = made[-1].run("rm", str(blobs.parent))
        assert (refused.code, "hf cache rm model/acme/minilm" in refused.err) == (10, True)
        made[-1].ok("gc")
        other = Megalfs(tmp_path / "bob", environ=settings)
        made.append(other)
        other.ok("pull", "hf://acme/minilm", "--peer", node.address)
        assert upstream.bytes_sent - sent < 1000, "the weights came from the neighbour"
        same = {path: each for path, each in state_of(client.cache).items() if path in state}
        assert same == state

        assert len(made[1].ok("verify", "hf://acme/minilm", "--json").records) == len(FILES)
        newest = hf_client(home, upstream.url)
        assert "2 file(s)" in newest.ok("hf", "cache", "verify", "acme/minilm")
        assert "acme/minilm" in newest.ok("hf", "cache", "ls")
        newest.ok("hf", "cache", "rm", "model/acme/minilm", "--yes")
        assert not list(client.cache.rglob("model.safetensors"))
        large = [path for path in client.cache.rglob("*") if path.is_file() and path.stat().st_size > 1000]
        assert not large
        assert made[1].ok("verify").out == ""
        bobs = hf_client(tmp_path / "bob", upstream.url)  # whose files megalfs wrote
        assert "2 file(s)" in bobs.ok("hf", "cache", "verify", "acme/minilm")
        assert "acme/minilm" in bobs.ok("hf", "cache", "ls")
    finally:
        for each in made:
            each.close()


def test_a_cache_of_an_old_client_is_used_and_stays_usable(tmp_path: Path, upstream: StandInHub) -> None:
    client = hf_client(tmp_path / "ann", upstream.url, "0.20")
    client.ok("hf", "download", "acme/minilm")
    sent, state = upstream.bytes_sent, state_of(client.cache)
    settings = {"MEGALFS_HUB_UPSTREAM": upstream.url, "HF_ENDPOINT": upstream.url}
    with closing(Megalfs(client.home, environ=settings)) as ann:
        assert "hf://acme/minilm" in ann.ok("ls").out
        assert "100% reused" in ann.ok("pull", "hf://acme/minilm", "--no-discover").err
        ann.ok("gc")
    assert {path: each for path, each in state_of(client.cache).items() if path in state} == state
    client.ok("hf", "download", "acme/minilm")
    assert upstream.bytes_sent == sent
    assert "acme/minilm" in client.ok("hf", "scan-cache")


@pytest.mark.parametrize("variable", ["TRANSFORMERS_CACHE", "PYTORCH_TRANSFORMERS_CACHE"])
def test_the_cache_of_transformers_4_is_found(tmp_path: Path, upstream: StandInHub, variable: str) -> None:
    own = {variable: str(tmp_path / "scratch")}
    client = hf_client(tmp_path / "ann", upstream.url, "transformers 4", environ=own)
    load = "from transformers.utils import cached_file; cached_file('acme/minilm', 'model.safetensors')"
    client.ok("python", "-c", load, HF_HUB_DISABLE_XET="1")
    sent, state = upstream.bytes_sent, state_of(tmp_path / "scratch")
    with closing(Megalfs(client.home, environ=own | {"MEGALFS_HUB_UPSTREAM": upstream.url})) as ann:
        assert f"hf://acme/minilm ({tmp_path}/scratch/" in ann.ok("ls").out
        node = f"http://{ann.serve('node', 'start').address}"
        hf_client(tmp_path / "bob", node).ok("hf", "download", "acme/minilm")
        assert (upstream.bytes_sent - sent < 1000, state_of(tmp_path / "scratch")) == (True, state)
        (folder,) = tmp_path.glob("scratch/models--*")
        hint = ann.run("rm", folder).err.partition("hint: ")[2].removesuffix(" removes it\n")
    hf_client(client.home, upstream.url).ok(*shlex.split(hint), "--yes")
    assert not folder.exists()


def test_rm_refuses_a_local_dir_of_an_old_client(tmp_path: Path, upstream: StandInHub) -> None:
    client = hf_client(tmp_path / "ann", upstream.url, "0.20")
    client.ok("hf", "download", "acme/minilm", "--local-dir", "minilm")
    settings = {"MEGALFS_HUB_UPSTREAM": upstream.url, "HF_ENDPOINT": upstream.url}
    with closing(Megalfs(client.home, environ=settings)) as ann:
        assert "100% reused" in ann.ok("pull", "hf://acme/minilm", "-o", "minilm").err
        assert [ann.run("rm", f"minilm/{name}").code for name in FILES] == [10, 10]


@pytest.mark.parametrize("by", ["link", "blob"])
def test_clients_manage_a_model_after_rm_of_a_file(tmp_path: Path, upstream: StandInHub, by: str) -> None:
    client = hf_client(tmp_path / "ann", upstream.url)
    settings = {"MEGALFS_HUB_UPSTREAM": upstream.url, "HF_ENDPOINT": upstream.url}
    with closing(Megalfs(client.home, environ=settings)) as ann:
        ann.ok("pull", "hf://acme/minilm", "--no-discover")
        (link,) = client.cache.rglob("model.safetensors")
        assert "freed 2.0 MiB" in ann.ok("rm", link if by == "link" else link.resolve()).err
    assert "acme/minilm" in client.ok("hf", "cache", "ls")
    client.ok("hf", "cache", "rm", "model/acme/minilm", "--yes")
    assert not list(client.cache.glob("models--*"))


def test_a_kept_model_survives_the_cache(tmp_path: Path, upstream: StandInHub) -> None:
    """One copy on the disk. A hard link makes it read-only."""
    home, models = tmp_path / "ann", tmp_path / "models"
    client = hf_client(home, upstream.url, "0.36")
    client.ok("hf", "download", "acme/minilm")
    (blob,) = (path for path in client.cache.rglob("blobs/*") if path.stat().st_size == len(WEIGHTS))
    mode, sent = blob.stat().st_mode, upstream.bytes_sent
    settings = {"HUB_UPSTREAM": upstream.url, "KEEP_DIR": str(models), "KEEP_GRACE": "0s"}
    machine = Megalfs(home, environ={f"MEGALFS_{name}": value for name, value in settings.items()})
    try:
        machine.serve("node", "start", "--addr", "127.0.0.1:0")
        place = Path(machine.ok("keep", "hf://acme/minilm").out.strip())
        assert (place / "model.safetensors").read_bytes() == WEIGHTS
        kept = (place / "model.safetensors").stat()
        assert upstream.bytes_sent - sent < 1000
        has_reflinks = subprocess.run(["cp", "--reflink=always", blob, home], check=False).returncode == 0
        assert (kept.st_ino == blob.stat().st_ino) is not has_reflinks
        assert blob.stat().st_mode == (mode if has_reflinks else mode & ~0o222)
        hf_client(home, upstream.url).ok("hf", "cache", "rm", "model/acme/minilm", "--yes")
        assert (place / "model.safetensors").read_bytes() == WEIGHTS
        machine.ok("drop", "hf://acme/minilm")
        wait_until(lambda: not place.exists(), "it is gone")
    finally:
        machine.close()


@pytest.mark.parametrize("version", ["2.x", "0.36", "0.23", "0.20"])
def test_a_local_dir_is_kept_without_a_download(tmp_path: Path, upstream: StandInHub, version: str) -> None:
    home, copied = tmp_path / "ann", tmp_path / "disk" / "minilm"
    has_notes = version != "0.20"
    options = [] if has_notes else ["--local-dir-use-symlinks", "False"]
    hf_client(home, upstream.url, version).ok(
        "hf", "download", "acme/minilm", "--local-dir", copied, *options, HF_HUB_DISABLE_XET="1"
    )
    sent, state = upstream.bytes_sent, state_of(copied)
    settings = {"HUB_UPSTREAM": upstream.url, "KEEP_DIR": tmp_path / "models", "HUB_CACHES": copied.parent}
    with closing(
        Megalfs(home, environ={f"MEGALFS_{name}": str(value) for name, value in settings.items()})
    ) as machine:
        machine.serve("node", "start", "--addr", "127.0.0.1:0")
        assert (f"minilm ({copied}, private" in machine.ok("ls").out) == has_notes
        place = Path(machine.ok("keep", "hf://acme/minilm").out.strip())
        assert (place / "model.safetensors").read_bytes() == WEIGHTS
        assert machine.run("rm", copied / "model.safetensors").code == 10
    assert upstream.bytes_sent - sent < 1000
    assert state_of(copied) == state


@pytest.mark.parametrize("versions", [("0.23", "2.x"), ("2.x", "0.23")])
def test_the_later_of_two_notes_counts(
    tmp_path: Path, upstream: StandInHub, versions: tuple[str, str]
) -> None:
    for version, weights in zip(versions, (WEIGHTS, WEIGHTS[::-1]), strict=True):
        upstream.add("acme/minilm", FILES | {"model.safetensors": weights})
        client = hf_client(tmp_path / "ann", upstream.url, version)
        client.ok("hf", "download", "acme/minilm", "--local-dir", "out", HF_HUB_DISABLE_XET="1")
    assert len(list(client.home.glob("out/**/model.safetensors.metadata"))) == 2
    sent = upstream.bytes_sent
    settings = {"HF_ENDPOINT": upstream.url, "MEGALFS_HUB_CACHES": str(client.home / "out")}
    with closing(Megalfs(client.home, environ=settings)) as ann:
        assert len(ann.ok("verify", "out", "--json").records) == len(FILES)
        assert "damaged" not in ann.ok("pull", "hf://acme/minilm").err
    assert upstream.bytes_sent - sent < 1000


@pytest.mark.parametrize("version", ["2.x", "0.23"])
def test_a_published_local_dir_lacks_the_notes(tmp_path: Path, upstream: StandInHub, version: str) -> None:
    client = hf_client(tmp_path / "ann", upstream.url, version)
    client.ok("hf", "download", "acme/minilm", "--local-dir", "out", HF_HUB_DISABLE_XET="1")
    (own := client.home / "out/docs/.huggingface/README.md").parent.mkdir(parents=True)
    own.write_text("a project's own file")
    with closing(Megalfs(client.home)) as ann:
        ann.ok("pull", str(ann.ok("publish", "out", "--json").records[0]["oid"]), "-o", "copy")
        assert ann.run("rm", "out/model.safetensors").code == 10
    copied = {path.name for path in (client.home / "copy").rglob("*") if path.is_file()}
    assert copied == {*FILES, own.name}


@pytest.mark.parametrize(
    ("version", "target"),
    [
        *((each, "hf://acme/minilm") for each in ("2.x", "0.36", "0.20")),
        *((each, "out") for each in ("2.x", "0.36", "0.23")),
    ],
)
def test_verify_checks_what_clients_wrote(
    tmp_path: Path, upstream: StandInHub, version: str, target: str
) -> None:
    client = hf_client(tmp_path / "ann", upstream.url, version)
    client.ok(
        "hf", "download", "acme/minilm", *["--local-dir", target] * (target == "out"), HF_HUB_DISABLE_XET="1"
    )
    with closing(Megalfs(client.home)) as ann:
        rows = ann.ok("verify", target, "--json").records
        assert [Path(row["path"]).name for row in rows] == list(FILES)
        for row in rows:
            Path(row["path"]).chmod(0o644)
            Path(row["path"]).write_bytes(Path(row["path"]).read_bytes()[::-1])
        done = ann.run("verify", target)
        assert (done.code, "2 files are bad" in done.err) == (4, True)
