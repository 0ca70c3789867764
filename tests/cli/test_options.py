"""Each option of `pull` is obeyed for each kind of target, and what people paste is understood."""

import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from processes import Megalfs
from stand_in_catalogs import open_source
from stand_in_hub import StandInHub

from megalfs.hub.core.pages import target_of_page

FILES = {"a.json": b"{}", "b.txt": b"b", "sub/c.safetensors": Random(1).randbytes(200_000)}
KINDS = ["link", "name", "model", "page", "registry"]
# The options, the files that arrive in `out`, and a part of stderr.
OPTIONS = {
    "": (set(FILES), ""),
    "--include *.json": ({"a.json"}, ""),
    "--include *.json,*.txt": ({"a.json", "b.txt"}, ""),
    "--exclude *.json --exclude sub/": ({"b.txt"}, ""),
    "--exclude nothing": (set(FILES), "'nothing' matches no file"),
}


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The same files as each kind of target, and the Hub's URL."""
    with (
        closing(Megalfs(tmp_path_factory.mktemp("ann"))) as ann,
        StandInHub().running() as hub,
        open_source("oci", ann.directory / "registry") as registry,
    ):
        registry.server.needs_login = False
        hub.add("acme/m", FILES)
        for name, content in FILES.items():
            (ann.directory / "m" / name).parent.mkdir(parents=True, exist_ok=True)
            (ann.directory / "m" / name).write_bytes(content)
        node = ann.serve("seed", "m", "--name", "m", "--reader", "all")
        yield {
            "hub": hub.url,
            "link": node.link,
            "name": f"m --peer {node.address}",
            "registry": registry.put(FILES).targets[0],
            "model": "hf://acme/m",
            "page": "https://huggingface.co/acme/m/tree/main",
        }


def files_in(top: Path) -> dict[str, bytes]:
    found = {str(path.relative_to(top)): path for path in top.rglob("*") if path.is_file()}
    return {name: path.read_bytes() for name, path in found.items() if not name.startswith(".")}


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("kind", KINDS)
def test_each_option_is_obeyed(megalfs: Megalfs, sources: dict[str, str], kind: str, options: str) -> None:
    megalfs.environ["MEGALFS_HUB_UPSTREAM"] = sources["hub"]
    done = megalfs.ok("pull", *shlex.split(f"{sources[kind]} -o out {options}"))
    names, said = OPTIONS[options]
    assert files_in(megalfs.directory / "out") == {name: FILES[name] for name in names}
    assert said in done.err


@pytest.mark.parametrize("kind", KINDS)
def test_a_dry_run_lists_the_chosen_files(megalfs: Megalfs, sources: dict[str, str], kind: str) -> None:
    megalfs.environ["MEGALFS_HUB_UPSTREAM"] = sources["hub"]
    done = megalfs.ok("pull", *shlex.split(f"{sources[kind]} -o out/ -n --exclude *.txt --wait-peers 30"))
    first, *files = done.out.splitlines()
    assert "2 files, 195 KiB" in first
    assert [line.rpartition("/")[2].split()[-1] for line in files] == ["a.json", "c.safetensors"]
    assert not (megalfs.directory / "out").exists()
    assert not megalfs.ok("--json", "pull", "-n", *sources[kind].split()).records[0].get("held")
    assert not megalfs.ok("ls").out


@pytest.mark.parametrize("options", ["--layers 0-1", "--experts 0-1 -n", "--delete -n"])
@pytest.mark.parametrize("kind", ["link", "name"])
def test_an_option_that_does_not_fit_is_refused(
    megalfs: Megalfs, sources: dict[str, str], kind: str, options: str
) -> None:
    done = megalfs.run("pull", *f"{sources[kind]} {options}".split())
    assert (done.code, options.split(maxsplit=1)[0] in done.err) == (2, True)


def test_a_dry_run_without_a_source_ends_well(megalfs: Megalfs) -> None:
    link = f"megalfs:{'0' * 64},name=m,size=200,kind=tree"
    done = megalfs.ok("pull", "-n", link, "--no-discover")
    assert done.out.endswith(": a link\n"), "200 bytes are the size of the list"
    assert "the pull would fail now" in done.err
    (found,) = megalfs.ok("--json", "pull", "-n", link, "--no-discover").records
    assert found["held"] is False


def test_filters_see_single_files_and_pointer_files(megalfs: Megalfs) -> None:
    links = []
    for name in ("a.json", "b.txt"):
        (megalfs.directory / name).write_bytes(FILES[name])
        (found,) = megalfs.ok("--json", "publish", name).records
        links.append(found["link"])
        pointer = (
            f"version https://git-lfs.github.com/spec/v1\noid sha256:{found['oid']}\nsize {found['size']}\n"
        )
        (megalfs.directory / "tree/sub").mkdir(parents=True, exist_ok=True)
        (megalfs.directory / "tree/sub" / name).write_text(pointer)
    megalfs.ok("pull", *links, "--exclude", "*.txt", "-o", "out/")
    assert files_in(megalfs.directory / "out") == {"a.json": b"{}"}
    assert megalfs.run("pull", links[1], "--exclude", "*.txt", "-o", "out/").code == 3
    megalfs.ok("pull", "tree", "--include", "sub/*.json")
    assert files_in(megalfs.directory / "tree") == {"sub/a.json": b"{}", "sub/b.txt": pointer.encode()}
    (megalfs.directory / "tree/.gitattributes").write_text("*.txt filter=lfs\n")
    for words in ("init -q", "add .gitattributes sub/b.txt"):  # in a work tree, patterns begin at its top
        subprocess.run(
            ["git", *words.split()], cwd=megalfs.directory / "tree", env=megalfs.environ, check=True
        )
    assert "1 B  tree/sub/b.txt" in megalfs.ok("pull", "-n", "tree/sub", "--include", "sub/b.txt").out
    assert (megalfs.directory / "tree/sub/b.txt").read_text() == pointer


@pytest.mark.parametrize(
    ("path", "dest", "written"),
    [
        ("sub/c.safetensors", "my.safetensors", "my.safetensors"),
        ("a.json", "my.json", "my.json"),
        ("a.json", "my.json/", "my.json/a.json"),
        ("a.json", "v1.5", "v1.5/a.json"),
    ],
)
def test_dest_names_a_file_of_the_hub_by_its_suffix(
    megalfs: Megalfs, sources: dict[str, str], path: str, dest: str, written: str
) -> None:
    megalfs.environ["MEGALFS_HUB_UPSTREAM"] = sources["hub"]
    for _ in range(2):
        megalfs.ok("pull", f"hf://acme/m/{path}", "-o", f"out/{dest}")
        assert files_in(megalfs.directory / "out") == {written: FILES[path]}
    (mine := megalfs.directory / f"mine{Path(path).suffix}").write_bytes(b"mine")
    assert megalfs.run("pull", f"hf://acme/m/{path}", "-o", mine).code == 10
    assert mine.read_bytes() == b"mine"


def test_a_dry_run_lists_the_files_of_a_model(megalfs: Megalfs, sources: dict[str, str]) -> None:
    assert "files" not in megalfs.ok("--json", "pull", "-n", "hf://acme/m").records[0]  # no Hub is set
    megalfs.environ["MEGALFS_HUB_UPSTREAM"] = sources["hub"]
    (found,) = megalfs.ok("--json", "pull", "-n", "hf://acme/m", "--exclude", "sub/").records
    assert (found["size"], len(found["files"])) == (3, 2)
    assert megalfs.run("pull", "-n", "hf://acme/typo").code == 7


@pytest.mark.parametrize(
    ("url", "target"),
    [
        ("https://huggingface.co/a/b/", "hf://a/b"),
        ("hf.co/a/b?library=true", "hf://a/b"),
        ("https://huggingface.co/gpt2/blob/main/x.json", "hf://gpt2@main/x.json"),
        (
            "https://huggingface.co/datasets/a/b/resolve/v1/c%20d.bin?download=true",
            "hf://datasets/a/b@v1/c d.bin",
        ),
        ("https://huggingface.co/a/b/tree/refs%2Fpr%2F3/x[1]", "hf://a/b@refs%2Fpr%2F3/x[[]1]"),
        ("https://huggingface.co.example.org/a/b", "https://huggingface.co.example.org/a/b"),
    ],
)
def test_the_url_of_a_page_is_its_target(url: str, target: str) -> None:
    assert target_of_page(url) == target


@pytest.mark.parametrize(
    "typed",
    [
        "pull 2788-north-sadness-blind",
        "pull -n 2788 North sadness blind",
        "pull 2788-north-sadnes-blnd",
        "keep 2788-north-sadness-blind",
        "versions 2788-north-sadness-blind",
    ],
)
def test_a_code_of_send_is_not_looked_up(megalfs: Megalfs, typed: str) -> None:
    done = megalfs.run(*typed.split())
    assert done.code == 2
    assert "hint: megalfs receive 2788-north-sadnes" in done.err


def test_a_name_that_looks_like_a_code_is_pulled_with_its_key(
    megalfs: Megalfs, new_node: Callable[[str], Megalfs]
) -> None:
    (megalfs.directory / "a").write_bytes(b"a")
    node = megalfs.serve("seed", "a", "--name", "2024-final-base-model", "--reader", "all")
    key = megalfs.ok("--json", "node", "info").records[0]["key"]
    bob = new_node("bob")
    bob.ok("pull", "2024-final-base-model", "--peer", node.address, "--key", key, "-o", "a")
    assert (bob.directory / "a").read_bytes() == b"a"
