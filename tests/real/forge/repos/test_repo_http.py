"""Shared repositories over HTTP: objects, lists, packs, and stock git's clone."""

import gzip
import hashlib
import json
import socket
import subprocess
import urllib.error
import urllib.request
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.client import HTTPException
from pathlib import Path
from random import Random

import pytest
from helpers_p2p import P2pNode

from megalfs.forge.repos.core.refs import ObjectFormat, object_name


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[P2pNode]:
    node = P2pNode(tmp_path_factory.mktemp("node")).start()
    try:
        path = node.repository(commits=5)
        (path / "dir").mkdir()
        node.commit(path, "dir/deep.txt", "deep\n")
        node.git("checkout", "-q", "--orphan", "secret", cwd=path)
        node.commit(path, "hidden.txt", "nobody's business\n")
        node.git("update-ref", "refs/hidden/secret", "HEAD", cwd=path)
        node.git("checkout", "-q", "main", cwd=path)
        node.git("branch", "-D", "secret", cwd=path)
        node.share(path)
        yield node
    finally:
        node.close()


def get(node: P2pNode, path: str, **headers: str) -> tuple[int, bytes]:
    request = urllib.request.Request(f"{node.http}{path}", headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def listed(node: P2pNode, path: str) -> dict[str, object]:
    status, body = get(node, path)
    assert status == 200, body
    found: dict[str, object] = json.loads(body)
    return found


def reachable(node: P2pNode) -> list[str]:
    out = node.git("rev-list", "--objects", "--branches", "--tags", cwd=node.directory / "tiny").out
    return sorted({line.split()[0] for line in out.splitlines()})


@pytest.mark.parametrize("names", ["sha1", "sha256"])
def test_object_names_match_git(tmp_path: Path, names: ObjectFormat) -> None:
    subprocess.run(["git", "init", "-q", f"--object-format={names}", tmp_path], check=True)
    for body in (b"Hello, World!\n", b"", b"\0" * 70_000):
        ours = object_name(b"blob %d\0" % len(body) + body, names)
        command = ["git", "hash-object", "--stdin"]
        done = subprocess.run(command, cwd=tmp_path, input=body, capture_output=True, check=True)
        assert done.stdout.decode().strip() == ours
    known = object_name(b"blob 14\0Hello, World!\n", "sha1")
    assert known == "8ab686eafeb1f44702738c8b0f24f2567c36da6d", "as the slides have it"


def test_the_object_list_has_all_reachable_objects_and_is_paged(node: P2pNode) -> None:
    expected = reachable(node)
    whole = listed(node, "/v1/tiny/objects")
    assert (whole["objects"], whole["count"], whole["next"]) == (expected, len(expected), None)
    pages, after = [], ""
    for _ in range(len(expected)):
        page = listed(node, f"/v1/tiny/objects?limit=4&after={after}")
        pages += page["objects"]  # type: ignore[operator]
        after = str(page["next"])
        if page["next"] is None:
            break
    assert pages == expected


def test_a_client_rebuilds_the_repository_from_objects_alone(node: P2pNode) -> None:
    rebuilt = node.directory / "rebuilt.git"
    node.git("init", "-q", "--bare", "--object-format=sha1", rebuilt)
    for name in listed(node, "/v1/tiny/objects")["objects"]:  # type: ignore[attr-defined]
        status, content = get(node, f"/v1/object/{name}")
        assert status == 200
        assert hashlib.sha1(content).hexdigest() == name
        target = rebuilt / "objects" / name[:2] / name[2:]
        target.parent.mkdir(exist_ok=True)
        target.write_bytes(zlib.compress(content))
    head = node.head(node.directory / "tiny")
    node.git("update-ref", "refs/heads/main", head, cwd=rebuilt)
    node.git("fsck", "--strict", "--full", cwd=rebuilt)
    assert node.git("show", "main:dir/deep.txt", cwd=rebuilt).out == "deep\n"


def test_hidden_unknown_and_malformed_objects(node: P2pNode) -> None:
    hidden = node.head(node.directory / "tiny", "refs/hidden/secret")
    assert hidden not in reachable(node)
    assert get(node, f"/v1/object/{hidden}")[0] == 404
    assert get(node, f"/v1/object/{'0' * 40}")[0] == 404
    for bad in ("xyz", "0" * 39, "0" * 41, "%2e%2e", "--all"):
        assert get(node, f"/v1/object/{bad}")[0] == 400, bad
    for bad in ("?limit=0", "?limit=x", "?limit=999999", "?after=x"):
        assert get(node, f"/v1/tiny/objects{bad}")[0] == 400, bad
    assert get(node, "/v1/nothing/objects")[0] == 404
    assert get(node, "/v1/-h/objects")[0] == 400
    assert get(node, "/v1/names/objects")[0] != 200


def test_a_new_commit_is_listed_at_once(node: P2pNode) -> None:
    head = node.commit(node.directory / "tiny", "later.txt", "x")
    assert get(node, f"/v1/object/{head}")[0] == 200
    assert listed(node, "/v1/tiny/objects")["objects"] == reachable(node)


def test_the_pack_passes_index_pack(node: P2pNode) -> None:
    status, pack = get(node, "/v1/tiny/objects", Accept="application/x-git-pack")
    assert status == 200
    target = node.directory / "packed.git"
    node.git("init", "-q", "--bare", "--object-format=sha1", target)
    done = subprocess.run(
        ["git", "--git-dir=.", "index-pack", "--strict", "--stdin"],
        input=pack,
        cwd=target,
        capture_output=True,
        check=True,
    )
    assert done.stdout.startswith(b"pack\t")
    names = node.git("cat-file", "--batch-all-objects", "--batch-check=%(objectname)", cwd=target).out.split()
    assert names == reachable(node)


@pytest.mark.parametrize("version", ["0", "2"])
def test_stock_git_clones_and_fetches_over_http(node: P2pNode, version: str) -> None:
    target = node.directory / f"clone{version}"
    setting = ("-c", f"protocol.version={version}")
    node.git(*setting, "clone", "-q", f"{node.http}/tiny.git", target)
    assert node.head(target) == node.head(node.directory / "tiny")
    assert "hidden" not in node.git("ls-remote", f"{node.http}/tiny.git").out
    head = node.commit(node.directory / "tiny", f"http{version}.txt", "x" * 1000)
    node.git(*setting, "fetch", "-q", cwd=target)
    assert node.head(target, "origin/main") == head
    node.git(*setting, "clone", "-q", "--depth", "1", f"{node.http}/tiny.git", f"{target}-shallow")


def test_http_is_read_only(node: P2pNode) -> None:
    target = node.directory / "pushing"
    node.git("clone", "-q", f"{node.http}/tiny.git", target)
    node.commit(target, "x.txt", "x")
    done = node.git("push", "origin", "main", cwd=target, ok=False)
    assert done.code != 0
    assert "403" in done.err


def test_only_upload_pack_accepts_compressed_requests(node: P2pNode) -> None:
    """A MB of compressed zeros that expands to a GB used to keep a node busy for seconds, on any route."""

    def ask(path: str, body: bytes) -> bytes:
        headers = {"Content-Encoding": "gzip", "Content-Type": "application/x-git-upload-pack-request"}
        request = urllib.request.Request(f"{node.http}{path}", data=gzip.compress(body), headers=headers)
        with urllib.request.urlopen(request, timeout=60) as response:
            return bytes(response.read())

    head = node.head(node.directory / "tiny")
    assert b"PACK" in ask("/tiny.git/git-upload-pack", f"0032want {head}\n00000009done\n".encode())
    with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
        ask("/x.git/info/lfs/objects/batch", b'{"operation": "download", "objects": []}')
    refusal.value.close()


def test_a_hostile_request_does_not_stop_the_node(node: P2pNode) -> None:
    for body in (b"", b"\xff" * 1000, gzip.compress(b"0032want " + b"0" * 40 + b"\n00000009done\n")):
        request = urllib.request.Request(f"{node.http}/tiny.git/git-upload-pack", data=body)
        with suppress(OSError, HTTPException):
            try:
                response = urllib.request.urlopen(request, timeout=60)
            except urllib.error.HTTPError as refusal:
                response = refusal
            with response:
                response.read()
    assert get(node, "/healthz")[0] == 200
    assert node.git("ls-remote", f"{node.http}/tiny.git").out


def packets(*lines: str) -> bytes:
    """Frames lines as git's packets. An empty line ends a section."""
    return b"".join(f"{len(line) + 5:04x}{line}\n".encode() if line else b"0001" for line in lines) + b"0000"


def test_a_client_cannot_confirm_a_guess_of_a_hidden_file(node: P2pNode) -> None:
    """git reveals which of a client's objects it has too, how large they are, and whether a ref exists."""
    path = node.repository("guessed")
    (path / "file0.txt").write_text("password 1")
    node.git("stash", cwd=path)
    node.share(path)
    right, wrong = (
        node.git("hash-object", "--stdin", stdin=f"password {number}", cwd=path).out.strip()
        for number in "12"
    )
    head = node.head(path)

    def ask(*lines: str, command: str = "fetch") -> bytes:
        request = urllib.request.Request(
            f"{node.http}/guessed.git/git-upload-pack",
            packets(f"command={command}", "", *lines),
            {"Content-Type": "application/x-git-upload-pack-request", "Git-Protocol": "version=2"},
        )
        with suppress(HTTPException), urllib.request.urlopen(request, timeout=60) as response:
            return b"".join(response.read().partition(b"packfile")[:2])
        return b""

    for lines in (("want {}",), (f"want {head}", "have {}"), (f"want {head}", "shallow {}")):
        said = [ask(*(line.format(name) for line in lines)) for name in (right, wrong)]
        assert said[0] == said[1], lines
    sizes = [ask("size", f"oid {name}", command="object-info") for name in (right, wrong)]
    assert sizes[0] == sizes[1]
    hidden, nothing = (ask(f"want {head}", f"deepen-not refs/{name}", "done") for name in ("stash", "xtash"))
    assert hidden == nothing
    old = node.head(path, "main~1")
    assert f"ACK {old}".encode() in ask(f"want {head}", f"have {old}")
    node.git("tag", "old", old, cwd=path)
    assert f"shallow {head}".encode() in ask(f"want {head}", "deepen-not old", "done")


@pytest.mark.parametrize("is_asked", [False, True], ids=["asks for nothing", "takes nothing"])
def test_idle_clients_do_not_block_others_at_their_address(node: P2pNode, is_asked: bool) -> None:
    """Users behind one gateway share an address."""
    path = node.directory / "large"
    if not path.exists():
        node.git("config", "core.compression", "0", cwd=node.repository("large"))
        (path / "large.bin").write_bytes(Random(1).randbytes(20_000_000))
        node.commit(path, "more.txt", "x")
        node.share(path)
    host, _, port = node.http.removeprefix("http://").rpartition(":")
    body = f"0032want {node.head(path)}\n00000009done\n"
    head = f"POST /large.git/git-upload-pack HTTP/1.1\r\nHost: {host}\r\nContent-Length: {len(body)}\r\n\r\n"
    with ExitStack() as stack:
        for number in range(24 if is_asked else 100):
            silent = stack.enter_context(socket.create_connection((host, int(port))))
            silent.sendall(f"{head}{body if is_asked else body[: number % 50]}".encode())
        node.git("clone", "-q", f"{node.http}/tiny.git", f"beside{is_asked}")
    assert node.head(node.directory / f"beside{is_asked}") == node.head(node.directory / "tiny")
