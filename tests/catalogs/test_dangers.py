"""Sources that list hostile paths, false sizes or archives, that change during a pull, or whose ETags mislead."""

import hashlib
import itertools
import json
import signal
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from processes import REPOSITORY, ask, wait_until
from stand_in_catalogs import BLOCK_BYTES, NOW, StandIn, digest, files_in
from stand_in_hub import StandInHub

from megalfs.catalogs.aliases import AliasLogs
from megalfs.catalogs.catalog import User
from megalfs.catalogs.core.addresses import Address
from megalfs.catalogs.logins import Login
from megalfs.catalogs.opening import open_catalog
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.pointer import Pointer
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError

SIZE = 5 << 20
OLD, NEW = (Random(n).randbytes(SIZE) for n in (1, 2))
TITLE, PLAIN = "org.opencontainers.image.title", "application/octet-stream"


def only(*schemes: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("source", schemes, indirect=True)


def refused(node, *targets: str, code: int = 10) -> str:
    """The message of a pull that has written nothing."""
    (here := node.directory / "here").mkdir(exist_ok=True)
    done = node.run("pull", *targets, "--wait-peers", "100ms", cwd=here)
    assert done.code == code, done.err
    assert not list(here.iterdir())
    return done.err


@only("s3", "oci")
def test_hostile_paths_are_skipped_or_refused_before_any_write(source, ann):
    for paths in (["../../x.bin"], ["A.bin", "a.bin"], ["a\x1b[2J.gguf"]):
        said = refused(ann, *source.put({"fine": b"1"} | dict.fromkeys(paths, b"2")).targets)
        assert "is refused" in said
        assert "\x1b" not in said
    assert source.server.bytes_sent < 10_000
    files = {"fine/m.bin": b"1", "fine": b"", ".git/config": b"2", ".git/HEAD": b"3", "../../x": b"4"}
    said = ann.ok("pull", *source.put(files).targets).err
    assert said.count("is skipped") == 2
    assert files_in(ann.directory / "llama") == {"fine/m.bin": b"1"}


@only("oci")
def test_archives_images_and_false_sizes_are_refused_before_any_write(source, ann):
    def layer(kind: str = PLAIN, notes: dict[str, str] | None = None, content: bytes = b"12345") -> dict:
        return source.layer(content, kind, {TITLE: "a"} | (notes or {}))

    image = source.layer(b"{}", "application/vnd.oci.image.config.v1+json")
    for fields, code, text in [
        ({"layers": [layer(notes={"io.deis.oras.content.unpack": "true"})]}, 10, "unpacks none"),
        ({"layers": [layer("application/vnd.cncf.model.weight.v1.tar+zstd")]}, 10, "unpacks none"),
        ({"layers": [source.layer(b"1", "tar+gzip")], "config": image}, 10, "container image"),
        ({"layers": [source.layer(b"1", "application/vnd.ollama.image.model")]}, 10, "ollama://"),
        ({"manifests": []}, 10, "is an index"),
        ({"layers": [layer() | {"digest": "sha512:00"}]}, 10, "no SHA-256"),
        ({"layers": [layer() | {"size": -1}]}, 10, "its size is false"),
        ({"layers": [layer() | {"size": 1 << 45}]}, 5, "a size other than"),
        ({"layers": [layer() | {"size": 4}]}, 5, "5 bytes instead of 4"),
        ({"layers": [layer(content=OLD) | {"size": SIZE - 1}]}, 5, ""),
        ({"layers": [layer(), layer(notes={TITLE: "b"}) | {"size": 6}]}, 10, "two sizes"),
    ]:
        source.tag(**fields)
        assert text in refused(ann, f"{source.prefix}/llama:v1", code=code), fields


@only("oci")
def test_a_manifest_must_have_the_digest_of_its_address(source, ann):
    source.put({"a": b"1"})
    manifests = "/v2/team/llama/manifests"
    manifest = source.server.files[f"{manifests}/v1"].content
    source.server.put(f"{manifests}/{digest(b'other')}", manifest)
    assert "another manifest" in refused(ann, f"{source.prefix}/llama@{digest(b'other')}", code=4)
    ann.ok("pull", f"{source.prefix}/llama@{digest(manifest)}")


@only("oci")
@pytest.mark.parametrize("secret", [b"a small secret", OLD], ids=["small", "large"])
def test_a_manifest_cannot_name_a_file_that_only_this_machine_has(source, ann, secret):
    (ann.directory / "secret").write_bytes(secret)
    ann.ok("publish", "secret")
    targets, blob = source.put({"a": secret}).targets, f"/v2/team/llama/blobs/{digest(secret)}"
    del source.server.files[blob]
    refused(ann, *targets, code=3)
    source.server.put(blob, bytes(len(secret)))
    assert "other bytes" in refused(ann, *targets, code=4)


@only("s3")
def test_keys_and_prefixes_mean_what_they_do_for_other_tools(source, ann):
    files = {"a b+c%20?.txt": b"1", "sub/é.bin": b"2", "sub2/x": b"3", "folder/": b"", "sub": b""}
    source.put(files)
    ann.ok("pull", "s3://models/llama")
    assert files_in(ann.directory / "llama") == {path: each for path, each in files.items() if each}
    ann.ok("pull", "s3://models/llama/sub", "-o", "part")
    assert files_in(ann.directory / "part") == {"é.bin": b"2"}
    assert ann.ok("pull", "s3://models/llama/sub2/x").out == f"{ann.directory}/x\n"
    assert ann.ok("pull", "s3://models/llama/a b+c%20?.txt", "-o", "-").out == "1"
    assert "has no files" in refused(ann, "s3://models/other/", code=3)


@only("s3")
def test_files_that_would_configure_git_are_skipped_in_a_work_tree(source, ann):
    (ann.directory / ".git").mkdir()
    assert "skipped" in ann.ok("pull", *source.put({"a": b"1", ".gitattributes": b"2"}).targets).err
    assert files_in(ann.directory / "llama") == {"a": b"1"}


@only("s3")
def test_a_pull_ends_with_the_shards_of_one_listing(source, ann):
    """The second shard is read whole before the upload replaces it, so only a new listing shows the change."""
    model, once = source.put({"1.bin": OLD, "2.bin": b"old"}), threading.Lock()
    source.server.before_block = lambda _: (
        once.acquire(blocking=False) and source.put({"1.bin": OLD, "2.bin": b"new"})
    )
    ann.ok("pull", *model.targets)
    assert files_in(ann.directory / "llama") == {"1.bin": OLD, "2.bin": b"new"}
    assert source.server.bytes_sent < SIZE + 200_000


@only("https")
def test_a_server_that_ignores_if_match_gives_no_mixture(source, ann):
    model, once = source.put({"m.bin": OLD * 3}), threading.Lock()

    def overwrite(offset: int) -> None:
        if offset > SIZE and once.acquire(blocking=False):
            source.put({"m.bin": NEW * 3})
            raise OSError("the connection breaks")

    source.server.obeys_if_match, source.server.before_block = False, overwrite
    ann.ok("pull", *model.targets)
    assert (ann.directory / "m.bin").read_bytes() == NEW * 3


@only("https")
@pytest.mark.parametrize("etag", ["", 'W/"weak"', '"strong"'])
def test_a_server_without_ranges_is_read_in_one_stream(source, machine, etag):
    [url], server = source.put({"m.bin": OLD}).targets, source.server
    server.has_ranges, server.files["/llama/m.bin"] = False, replace(server.files["/llama/m.bin"], etag=etag)
    ann = machine("ann", catalogs=source.prefix)
    ann.ok("pull", url)
    ann.ok("pull", f"{url}#{digest(OLD).replace(':', '=')}", "-o", "again", "--root", "other")
    assert (ann.directory / "m.bin").read_bytes() == (ann.directory / "again").read_bytes() == OLD
    if not etag:
        ann.serve("node", "start")
        assert "names no version" in ann.run("keep", url).err


@only("s3")
def test_an_object_that_is_unpacked_while_it_is_sent_arrives(source, ann):
    model, files = source.put({"tokenizer.json": b"packed"}), source.server.files
    for path, file in files.items():
        files[path] = replace(file, unpacked=OLD)
    ann.ok("pull", *model.targets)
    assert files_in(ann.directory / "llama") == {"tokenizer.json": OLD}


@only("s3")
def test_a_reader_pays_only_for_the_buckets_of_the_setting(source, machine):
    targets = source.put({"a": b"1"}).targets
    source.server.refuse = lambda url, headers: (
        None if "x-amz-request-payer" in f"{url}{headers}" else (403, b"")
    )
    assert "requester_pays" in refused(machine("ann", requester_pays="s3://other"), *targets, code=7)
    machine("bob", requester_pays="s3://models").ok("pull", *targets)


@only("https")
def test_a_server_names_its_file_but_replaces_no_other_download(source, ann):
    urls, files = source.put({"1/": b"one", "2": b"two"}).targets, source.server.files
    for path, file in files.items():
        files[path] = replace(file, headers={"Content-Disposition": 'attachment; filename="m.bin"'})
    ann.ok("pull", urls[0])
    done = ann.run("pull", urls[1])
    assert (done.code, "came from another source" in done.err) == (10, True)
    assert (ann.directory / "m.bin").read_bytes() == b"one"
    files["/llama/1/"] = replace(files["/llama/1/"], content=b"newer", etag='"2"')
    ann.ok("pull", urls[0])
    assert (ann.directory / "m.bin").read_bytes() == b"newer"


@only("https")
def test_keep_reads_a_file_with_varying_etags_only_when_it_changes(source, machine, tmp_path):
    [url], numbers = source.put({"m.bin": OLD}).targets, itertools.count()
    source.server.vary = lambda _: f'"{next(numbers)}"'
    (tmp_path / "sitecustomize.py").write_text(
        "from megalfs.keep import kept_catalogs\nkept_catalogs.LOOK_S = 0\n"
    )
    ann = machine("ann", catalogs=source.prefix)
    ann.environ["PYTHONPATH"] = f"{REPOSITORY}:{tmp_path}"
    ann.serve("node", "start")
    path = Path(ann.ok("keep", url).out.strip())
    asked = next(numbers)
    ann.ok("keep", url)
    assert next(numbers) > asked + 1
    assert source.server.bytes_sent < 1.5 * SIZE
    source.put({"m.bin": NEW})
    wait_until(lambda: ann.ok("keep", url) and files_in(path) == {"m.bin": NEW}, "the new version")


@only("https")
def test_members_take_the_new_version_of_a_file_that_they_were_sharing(source, machine):
    """Its only holder loses it. They would wait for each other's pieces for longer than a test may take."""
    [url], ann = source.put({"m.bin": OLD * 2}).targets, machine("ann")
    ann.ok("pull", url)
    holder = ann.serve("node", "start", "--limit-up", "1M").address
    members = [machine(name, peers=holder) for name in ("bob", "cy")]
    pulls = [each.start("pull", url, "--json") for each in members]
    wait_until(
        lambda: all(any(each.get("bytes_fetched") for each in pull.records) for pull in pulls), "they fetch"
    )
    source.put({"m.bin": NEW})
    (ann.directory / "m.bin").unlink()
    for member, pull in zip(members, pulls, strict=True):
        assert pull.wait().code == 0, pull.err
        assert (member.directory / "m.bin").read_bytes() == NEW


@only("oci")
@pytest.mark.parametrize("status", [400, 403])
def test_an_expired_login_is_renewed_whichever_status_says_so(source, monkeypatch, status):
    monkeypatch.setattr("megalfs.catalogs.registries.FRESH_S", 0.0)
    [target], environ, valid = source.put({"a": b"1"}).targets, {"HOME": str(source.directory)}, []

    def log_in(word: str) -> None:
        login = {"username": "ann", "password": word}
        environ["DOCKER_AUTH_CONFIG"] = json.dumps({"auths": {f"{source.server.host}/team": login}})
        valid[:] = [Login("ann", word).basic]

    def refuse(_: str, headers: dict[str, str]) -> tuple[int, bytes] | None:
        proof = headers.get("Authorization")
        return None if proof in valid else (status if proof else 401, b'{"errors": [{"message": "expired"}]}')

    source.server.refuse, catalog = refuse, open_catalog(Address.parse(target), User(environ, {}))
    for word in ("morning", "evening"):
        log_in(word)
        assert [each.path for each in catalog.list().entries] == ["a"]
    valid.clear()
    with pytest.raises(MegalfsError, match=": expired"):
        catalog.list()


@only("https")
def test_a_web_page_is_not_taken_for_a_model(source, ann):
    [url], files = source.put({"m.gguf": b"<html>"}).targets, source.server.files
    files["/llama/m.gguf"] = replace(files["/llama/m.gguf"], kind="text/html; charset=utf-8")
    assert "is a web page" in refused(ann, url)


@only("https")
def test_a_repeated_etag_does_not_bring_back_the_old_file(source, machine):
    [url], files = source.put({"m.bin": OLD}).targets, source.server.files
    ann = machine("ann")
    ann.ok("pull", url)
    files["/llama/m.bin"] = replace(files["/llama/m.bin"], content=NEW)
    bob = machine("bob", peers=ann.serve("node", "start").address)
    for node in (bob, ann):
        node.ok("pull", url)
        assert (node.directory / "m.bin").read_bytes() == NEW


@only("s3")
def test_members_copy_a_file_while_it_is_read_and_verify_it_afterwards(source, machine):
    content, half, resumes = OLD * 8, 4 * SIZE, threading.Event()
    targets = source.put({"m.bin": content}).targets

    def early(node) -> list[Path]:
        return [each for each in node.directory.rglob(".*.e*.megalfs-staged") if each.stat().st_size > SIZE]

    source.server.before_block = lambda offset: (offset < half or resumes.wait(60)) and None
    tracker = machine("tracker").serve("tracker").address
    ann, bob, cy = (machine(name, trackers=tracker) for name in ("ann", "bob", "cy"))
    pulls = [ann.start("pull", *targets, "-o", "out/")]
    wait_until(lambda: source.server.bytes_sent > half // 2, "the reader")
    pulls += [each.start("pull", *targets, "-o", "out/") for each in (bob, cy)]
    wait_until(lambda: early(bob) and early(cy), "early bytes")
    with early(bob)[0].open("r+b") as file:
        file.write(b"wrong")
    resumes.set()
    assert [each.process.wait(60) for each in pulls] == [0, 0, 0], [each.err for each in pulls]
    assert all(files_in(each.directory / "out") == {"m.bin": content} for each in (ann, bob, cy))
    assert not any(map(early, (bob, cy)))
    assert source.server.bytes_sent < 1.1 * len(content)


@only("s3", "oci")
def test_a_repeated_pull_takes_one_sample_which_checks_the_login(source, ann):
    targets = source.put({f"f{n}": Random(n).randbytes(20_000) for n in range(20)}).targets
    ann.ok("pull", *targets, "-o", "out/")
    source.server.bytes_sent = 0
    ann.ok("pull", *targets, "-o", "out/")
    assert 0 < source.server.bytes_sent < 40_000
    source.server.refuse = lambda url, _: (403, b"") if "/f" in url or "/blobs/" in url else None
    assert "refused (403)" in ann.run("pull", *targets, "-o", "out/").err


@only("https")
def test_only_members_are_believed_and_only_with_aliases(source, machine):
    """A sample would hardly find the one wrong byte."""
    [url], false = source.put({"m.bin": OLD}).targets, bytes([OLD[0] ^ 1]) + OLD[1:]
    liar = machine("liar")
    liar.ok("pull", url)
    (liar.directory / "false").write_bytes(false)
    liar.ok("publish", "false")
    root = Root.open(liar.root, create=False)
    [foreign_id] = (root.host / "reads-1.log").read_text().split()[:1]
    AliasLogs(root).put_own([(bytes.fromhex(foreign_id), hashlib.sha256(false).hexdigest())])
    peer = liar.serve("node", "start").address
    for name, settings, expected in (
        ("member", {}, false),
        ("careful", {"aliases": "false"}, OLD),
        ("stranger", {"cluster_secret": ""}, OLD),
    ):
        (node := machine(name, peers=peer, **settings)).ok("pull", url)
        assert (node.directory / "m.bin").read_bytes() == expected, name


@only("s3")
def test_keep_lends_the_login_only_below_the_allowed_prefixes(source, machine):
    source.put({"a": b"1", "sub/b": b"2"})
    ann = machine("ann", catalogs="s3://models/lla s3://model s3://models/llama/sub")
    ann.serve("node", "start")
    for target in ("s3://models/llama/", "s3/models/llama@latest", "s3://models/llama/sub/../a"):
        assert ann.run("keep", target).code in {2, 10}
    assert source.server.bytes_sent == 0
    assert "setting catalogs" in ann.run("keep", "s3://models/llama").err
    assert files_in(Path(ann.ok("keep", "s3://models/llama/sub/").out.strip())) == {"b": b"2"}


@only("s3")
def test_keep_waits_for_an_upload_and_survives_a_restart(source, machine, quick_rest):
    first, second = (f"model-0000{n}-of-00002.safetensors" for n in (1, 2))
    index = {
        "model.safetensors.index.json": b'{"weight_map": {"a": "extra.safetensors", "b": "%s"}}'
        % first.encode()
    }
    [address], source.server.modified = source.put({first: OLD}).targets, NOW
    ann = machine("ann", keep=address)
    ann.environ |= quick_rest
    node, path = ann.serve("node", "start"), ann.root / "models/s3/models/llama@latest"
    wait_until(lambda: f"lacks {second!r}" in ann.ok("keep").out, "it waits")
    source.put({first: OLD, second: NEW} | index)
    wait_until(lambda: "that are not there" in ann.ok("keep").out, "it waits for the index's files")
    assert not path.exists()
    model = source.put({first: OLD, second: NEW, "extra.safetensors": b"1"} | index)
    assert files_in(Path(ann.ok("keep", address).out.strip())) == model.files

    node.stop()
    del ann.environ["PYTHONPATH"]  # a known version needs no rest of a minute
    source.server.bytes_sent = 0
    ann.serve("node", "start")
    assert ann.ok("keep", address).err == ""
    assert source.server.bytes_sent < 200_000


SHARDS = [f"model-0000{n}-of-00002.safetensors" for n in (1, 2)]
STALE_INDEX = {"model.safetensors.index.json": b'{"weight_map": {"a": "model-00001-of-00005.safetensors"}}'}


@only("s3")
def test_keep_waits_for_the_rest_of_a_rewritten_series(source, machine, quick_rest):
    old = dict.fromkeys(SHARDS, b"old") | STALE_INDEX
    [address] = source.put(old).targets
    ann = machine("ann", keep=address)
    ann.environ |= quick_rest
    ann.serve("node", "start")
    path = Path(ann.ok("keep", address).out.strip())
    source.server.modified = NOW
    source.put(old | {SHARDS[0]: b"new"})
    ann.run("keep", address, "--wait", "0")
    wait_until(lambda: "only 1 of the 2 files" in ann.ok("keep").out, "it waits")
    assert files_in(path) == old
    new = source.put(old | dict.fromkeys(SHARDS, b"new")).files
    wait_until(lambda: ann.ok("keep", address) and files_in(path) == new, "it switches")


@only("s3")
def test_an_old_prefix_that_lacks_a_shard_is_refused(source, machine):
    [address] = source.put({SHARDS[0]: OLD}).targets
    ann = machine("ann", catalogs=source.prefix)
    assert (ann.run("pull", address).code, source.server.bytes_sent) == (10, 0)
    ann.ok("pull", address, "--exclude", SHARDS[1], "-o", "filtered")
    ann.ok("pull", address, "--allow-incomplete")
    ann.serve("node", "start")
    assert ann.run("keep", address).code == 10


@only("s3")
def test_only_the_same_address_removes_files_unasked(source, ann):
    source.put({"old.bin": b"old", "same.bin": b"1"})
    ann.ok("pull", "s3://models/llama/")
    source.server.put("/models/other/llama/other.bin", b"other")
    assert ann.run("pull", "s3://models/other/llama/").code == 10
    new = source.put({"new.bin": b"new", "same.bin": b"2"})
    ann.ok("pull", "s3://models/llama", "--in-place")
    assert {each.name: each.read_bytes() for each in ann.directory.glob("llama/*.bin")} == new.files
    source.server.put("/models/other/llama/other.bin", b"other")
    ann.ok("pull", "s3://models/other/llama/", "--delete", "-o", "llama")
    assert files_in(ann.directory / "llama") == {"other.bin": b"other"}


@only("s3")
def test_a_pointer_does_not_replace_weights(source, ann):
    source.put({"model.onnx": OLD})
    ann.ok("pull", address := "s3://models/llama/model.onnx")
    source.put({"model.onnx": Pointer(Oid(bytes(32)), len(NEW)).encode()})
    done = ann.run("pull", address)
    assert (done.code, "is a git-lfs pointer" in done.err) == (10, True)
    assert [each.read_bytes() for each in ann.directory.glob("*.onnx")] == [OLD]
    assert not list(ann.directory.glob(".*.megalfs-*"))


@only("oci")
def test_keep_fetches_nothing_beyond_its_quota(source, machine):
    ann = machine("ann", catalogs=source.prefix, keep_quota="8M")
    ann.serve("node", "start")
    done = ann.run("keep", *source.put({"1": OLD, "2": NEW}).targets)
    assert (done.code, "keep_quota" in done.err) == (6, True)
    assert source.server.bytes_sent < 10_000


@only("oci")
def test_a_kept_address_is_hidden_from_strangers_and_counted_as_from_its_origin(source, machine):
    tracker = machine("stranger", cluster_secret="")
    ann = machine("ann", catalogs=source.prefix, trackers=tracker.serve("tracker").address)
    node = ann.serve("node", "start")
    ann.ok("keep", *source.put({"1": OLD}).targets)
    wait_until(lambda: "(private)" in tracker.run("fleet").out, "the tracker has a report")
    assert "llama" not in tracker.run("fleet", "--json").out + ask(node.address, "/v1/names").body.decode()
    assert '"reused": 0.0, "origin": 1.0' in node.err


@only("https")
def test_ctrl_c_says_how_much_is_kept(source, ann):
    pull = ann.start("pull", *source.put({"m.bin": OLD * 4}).targets, "--limit-down", "2M", "--json")

    def has_the_start():
        """Only bytes without a gap are kept, and the other ranges may arrive first."""
        return any(path.read_bytes().startswith(OLD[: 2 << 20]) for path in ann.directory.glob(".*.r*"))

    wait_until(has_the_start, "it reads")
    done = pull.stop(signal.SIGINT)
    assert (done.code, "MiB are kept" in done.out + done.err) == (130, True)


@only("ollama")
def test_the_blobs_of_ollama_are_verified_reused_and_stay_the_users(source, machine):
    model, ann = source.put({"good": OLD, "bad": NEW}), machine("ann")
    (blobs := ann.directory / ".ollama/models/blobs").mkdir(parents=True)
    (good := blobs / digest(OLD).replace(":", "-")).write_bytes(OLD)
    (blobs / digest(NEW).replace(":", "-")).write_bytes(bytes(SIZE))
    before = good.stat()
    ann.ok("pull", *model.targets)
    assert files_in(blobs.parent).items() >= model.files.items()
    assert source.server.bytes_sent < SIZE + 200_000
    machine("bob").ok("pull", digest(OLD), "--peer", (node := ann.serve("node", "start")).address)
    node.stop()
    ann.run("rm", digest(OLD))
    ann.ok("gc")
    assert (good.stat().st_ino, good.stat().st_mode, good.read_bytes()) == (
        before.st_ino,
        before.st_mode,
        OLD,
    )


@only("https")
def test_a_pull_imports_only_its_own_scheme(source, ann):
    def imported(target: str) -> str:
        command = [
            sys.executable,
            "-X",
            "importtime",
            "-m",
            "megalfs",
            "pull",
            target,
            "--wait-peers",
            "10ms",
        ]
        return subprocess.run(
            command, cwd=ann.directory, env=ann.environ, capture_output=True, text=True, check=False
        ).stderr

    assert "megalfs.catalogs" not in imported("0" * 64)
    modules = imported(*source.put({"a": b"1"}).targets)
    assert "megalfs.catalogs.urls" in modules
    assert not any(each in modules for each in ("boto", "catalogs.registries", "catalogs.ollama"))


def test_a_tag_of_llama_cpp_pulls_one_quantisation(new_node):
    files = {"m-Q4_K_M.gguf": b"four", "m-Q8_0.gguf": b"eight", "mmproj-F16.gguf": b"eyes"}
    with StandInHub().running() as hub:
        hub.add("acme/m", files)
        (ann := new_node("ann")).environ |= {"HF_ENDPOINT": hub.url}
        ann.ok("pull", "hf://acme/m:q4_k_m", "-o", "out/")
    assert files_in(ann.directory / "out").keys() == {"m-Q4_K_M.gguf", "mmproj-F16.gguf"}


def test_a_peers_file_says_that_it_replaces_a_download(new_node):
    ann, bob = new_node("ann"), new_node("bob")
    (bob.directory / "m.bin").write_bytes(b"other")
    peer = bob.serve("seed", "m.bin").address
    with StandIn(needs_login=False).running() as server:
        server.put("/m.bin", b"first")
        ann.ok("pull", f"http://{server.host}/m.bin#{digest(b'first')}")
    done = ann.ok("pull", digest(b"other").removeprefix("sha256:"), "--peer", peer, "-o", "m.bin")
    assert "came from another source" in done.err


@only("https")
def test_several_urls_arrive_side_by_side_and_one_that_fails_stops_no_other(source, ann):
    model, ends = source.put({"1.bin": OLD, "2.bin": NEW}), threading.Barrier(2)
    source.server.has_ranges = False
    source.server.before_block = lambda offset: offset == SIZE - BLOCK_BYTES and ends.wait(30)
    done = ann.run("pull", model.targets[0], f"{source.prefix}/absent", model.targets[1])
    assert ("404" in done.err, ends.broken) == (True, False)
    assert [(ann.directory / name).read_bytes() for name in model.files] == [OLD, NEW]


@only("https")
@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_url_may_be_given_twice(source, ann, is_pinned):
    [url] = source.put({"1.bin": OLD}).targets
    url += f"#sha256={hashlib.sha256(OLD).hexdigest()}" if is_pinned else ""
    ann.ok("pull", url, url)
    assert (ann.directory / "1.bin").read_bytes() == OLD
