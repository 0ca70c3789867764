"""Roots that the releases made are converted: whole, once, and never with more readers."""

import os
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from textwrap import dedent

import pytest
from askers import BOB, CAT, EVERYONE, NOBODY, flags, readers
from helpers_lfs import Person, requires_git_lfs
from helpers_store import end, start
from hub_nodes import fill_cache
from last_version import FIRST, SECOND, release, root_2
from processes import REPOSITORY, Megalfs, wait_until
from stand_in_hub import READER, StandInHub

from megalfs.engine.store.blobs import Store
from megalfs.engine.store.path_marks import begun_versions, is_found, pulled_at
from megalfs.engine.store.pulled import PulledFiles
from megalfs.engine.store.root import Root

__all__ = ["release", "root_2"]

NODE = ("node", "start", "--addr", "127.0.0.1:0")
PATHS = {
    "open/small": EVERYONE,
    "open/large": EVERYONE,
    "vault/small": BOB,
    "vault/large": BOB,
    "single": CAT,
}
of_format_1 = pytest.mark.parametrize("release", [FIRST, SECOND], ids=["first", "second"], indirect=True)


def blobs(*labels: str) -> dict[str, bytes]:
    return {label: Random(label).randbytes(100 if "small" in label else 1_200_000) for label in labels}


def write(directory: Path, *labels: str) -> None:
    for label, content in blobs(*labels).items():
        (directory / label).parent.mkdir(parents=True, exist_ok=True)
        (directory / label).write_bytes(content)


class Host:
    """One root, with the commands of a release and of this version."""

    def __init__(self, directory: Path, release: Path) -> None:
        self.old = Person(directory / "ann", {"PYTHONPATH": str(release)})
        self.new = Person(directory / "ann")
        self.new.started = self.old.started

    def on(self, machine: str, version: Path) -> Person:
        """One of the hosts that share this root."""
        made, local = Person(self.new.directory), self.new.directory.with_name(machine)
        made.prefix = [sys.executable, "-c", dedent(SHARED), machine, str(local), str(version)]
        made.started = self.old.started
        return made

    def publish_paths(self) -> None:
        write(self.old.directory, *PATHS)
        self.old.ok("publish", "open")
        self.old.ok("publish", "vault", *flags("bob"))
        self.old.ok("publish", "single", *flags("cat"))

    def readers(self, version: Megalfs, *labels: str) -> dict[str, frozenset[str]]:
        node = version.serve(*NODE)
        try:
            return readers(node.address, blobs(*labels))
        finally:
            node.stop()


@pytest.fixture
def host(release: Path, tmp_path: Path) -> Iterator[Host]:
    made = Host(tmp_path, release)
    yield made
    made.old.close()


@requires_git_lfs
def test_every_kind_of_file_keeps_its_readers(host: Host, release: Path, tmp_path: Path) -> None:
    old, new = host.old, host.new
    host.publish_paths()
    with StandInHub().running() as hub:
        for name in ("gated", "free"):
            hub.add(f"acme/{name}", blobs(f"{name}.bin"), is_gated=name == "gated")
            old.environ |= {"MEGALFS_HUB_UPSTREAM": hub.url, "HF_TOKEN": READER}
            old.ok("pull", f"hf://acme/{name}")
    old.environ["MEGALFS_HUB_UPSTREAM"] = ""

    source = Person(tmp_path / "source", {"PYTHONPATH": str(release)})
    source.environ["PATH"] = f"{release / 'bin'}:{source.environ['PATH']}"
    source.ok("lfs", "install")
    source.started = old.started
    write(source.directory, "copy")
    key = old.ok("auth", "show", "-q").out.strip()
    link = source.ok("publish", "copy", "--reader", key, *flags("cat")).out.strip()
    old.ok("pull", link, "--peer", source.serve(*NODE).address)

    old.git("init", "-q", work := old.directory / "work")
    (work / ".gitattributes").write_text("*.bin filter=lfs diff=lfs merge=lfs -text\n")
    old.commit(work, blobs("repo.bin"))
    old.ok(
        "repo",
        "add",
        "--path",
        work,
        "--reader",
        source.ok("auth", "show", "-q").out.strip(),
        *flags("bob"),
    )
    node = old.serve(*NODE)
    source.git(
        "clone", f"p2p://{key}/work.git?addr=127.0.0.1:{node.ready['link_port']}"
    )  # it takes the file in
    expected = PATHS | {"gated.bin": NOBODY, "free.bin": EVERYONE, "copy": CAT, "repo.bin": BOB}
    assert readers(node.address, blobs(*expected)) == expected
    node.stop()

    assert "was public" not in new.ok("ls").err
    assert host.readers(new, *expected) == expected
    (new.root / "index.sqlite").unlink()
    assert host.readers(new, *expected) == expected, "the reasons are in the records, not only in the index"


def test_a_private_directory_that_was_moved_keeps_its_readers(host: Host) -> None:
    write(host.old.directory, "vault/small", "vault/large")
    host.old.ok("publish", "vault", *flags("bob"))
    (host.old.directory / "vault").rename(host.old.directory / "moved")
    host.old.ok("publish", "moved")
    before = host.readers(host.old, "vault/small", "vault/large")
    assert EVERYONE not in before.values()
    assert host.readers(host.new, *before) == before


@of_format_1
def test_a_public_file_below_a_private_path_is_closed_and_named(host: Host) -> None:
    write(host.old.directory, "open/moved", "vault/small")
    host.old.ok("publish", "open")
    (host.old.directory / "open/moved").rename(host.old.directory / "vault/moved")
    host.old.ok("publish", "vault", *flags("bob"))
    assert host.readers(host.old, "open/moved") == {"open/moved": EVERYONE}
    assert "vault/moved was public" in host.new.ok("ls").err
    assert "was public" not in host.new.ok("ls").err
    assert host.readers(host.new, "open/moved") == {"open/moved": BOB}


def test_the_two_versions_never_use_a_root_together(host: Host) -> None:
    old, new = host.old, host.new
    host.publish_paths()
    node = old.serve(*NODE)
    for command in (("ls",), ("publish", "open"), ("repo", "list"), (*NODE, "--listen", "127.0.0.1:0")):
        assert new.run(*command).code == 8, command
    assert readers(node.address, blobs(*PATHS)) == PATHS
    old.ok("ls")
    new.ok("node", "stop")
    node.wait()

    new.ok("ls")
    for command in (("ls",), ("publish", "vault"), ("repair",), (*NODE, "--listen", "127.0.0.1:0")):
        refused = old.run(*command)
        assert (refused.code != 0, "version 3" in refused.err) == (True, True), refused.err
    node = new.serve(*NODE)
    assert readers(node.address, blobs(*PATHS)) == PATHS


def test_a_pull_of_a_release_delays_the_migration(host: Host, release: Path, tmp_path: Path) -> None:
    source = Megalfs(tmp_path / "source", environ={"PYTHONPATH": str(release)})
    source.started = host.old.started
    write(source.directory, "large")
    seeder = source.seed("large")
    pull = host.old.start("pull", seeder.link, "--peer", seeder.address, "--limit-down", "10K", "--json")
    wait_until(lambda: bool(pull.records), "the pull runs")
    assert host.new.run("ls").code == 8
    pull.kill()
    seeder.stop()
    source.environ = Megalfs(source.directory).environ
    seeder = source.seed("large")
    host.new.ok("pull", seeder.link, "--peer", seeder.address)
    assert host.readers(host.new, "large") == {"large": EVERYONE}


@of_format_1
def test_a_damaged_list_stops_the_migration_until_it_is_restored(host: Host) -> None:
    host.publish_paths()
    lists = host.old.root / "repos.sqlite"
    whole = lists.read_bytes()
    lists.write_bytes(b"\xff" * len(whole))
    refused = host.new.run(*NODE, "--listen", "127.0.0.1:0")
    assert (refused.code != 0, "repos.sqlite" in refused.err) == (True, True), refused.err
    lists.write_bytes(whole)
    assert host.readers(host.new, *PATHS) == PATHS


def test_a_lost_mark_does_not_repeat_the_migration(host: Host) -> None:
    """A second migration would find no private blob, and make every file public."""
    host.publish_paths()
    host.new.ok("ls")
    (host.new.root / "format-3").unlink()
    assert host.readers(host.new, *PATHS) == PATHS
    for name in ("format-3", "repos.sqlite", "index.sqlite"):
        (host.new.root / name).unlink()
    closed = {label: EVERYONE if names == EVERYONE else NOBODY for label, names in PATHS.items()}
    assert host.readers(host.new, *PATHS) == closed


KILLED = """
    import os, signal, sys
    from pathlib import Path
    from megalfs.engine.store import older_access, upgrade
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.index import Index
    from megalfs.engine.store.repo_db import RepoDb
    from megalfs.engine.store.root import Root
    owner, name = sys.argv[2].split(".")
    whole, calls = getattr(globals()[owner], name), []
    def killed(*args, **more):
        calls.append(whole(*args, **more))
        if len(calls) == int(sys.argv[3]):
            os.kill(os.getpid(), signal.SIGKILL)
        return calls[-1]
    setattr(globals()[owner], name, killed)
    Store(Root.open(Path(sys.argv[1]), create=False))
"""
STEPS = [
    ("Root.set_version", 1),
    ("upgrade._shut_out", 1),
    ("upgrade._convert", 1),
    ("upgrade._import_notes", 1),
    ("upgrade.import_paths", 1),
]
STEPS_OF_FORMAT_1 = [
    ("Index.set_reasons", 3),
    ("older_access._import_unrecorded", 1),
    ("RepoDb.upgrade", 2),
]


def test_a_kill_after_any_step_changes_no_readers(host: Host, tmp_path: Path) -> None:
    host.publish_paths()
    shutil.copytree(host.old.root, tmp_path / "backup", symlinks=True)
    for step, count in STEPS + STEPS_OF_FORMAT_1 * (not (host.old.root / "format-2").exists()):
        assert end(start(KILLED, host.old.root, step, count)) == -signal.SIGKILL, step
        assert host.old.run("ls").code != 0, step
        assert host.readers(host.new, *PATHS) == PATHS, step
        shutil.rmtree(host.old.root)
        shutil.copytree(tmp_path / "backup", host.old.root, symlinks=True)


SHARED = """
    import runpy, sys
    from contextlib import suppress
    from pathlib import Path
    machine, local, version = sys.argv[1:4]
    sys.path.insert(0, version)
    if Path(version, "megalfs/engine").exists():
        from megalfs.engine.store.root import Root
    else:
        from megalfs.store.root import Root
    with suppress(ImportError):
        from megalfs.engine.store import path_table
        path_table.is_network_file_system = lambda _: True
    whole = Root.open
    Root.open = lambda path, create, **_: whole(
        path, create=create, machine=machine * 32, is_network=True, local_base=Path(local)
    )
    sys.argv[1:] = sys.argv[7:]  # after `python -m megalfs`
    runpy.run_module("megalfs", run_name="__main__")
"""


def test_each_host_of_a_shared_root_migrates_alone(host: Host, release: Path) -> None:
    on = host.on
    for machine in "ba":
        host.old = on(machine, release)
        if machine == "b":
            host.publish_paths()
            other = host.old.serve(*NODE)
    host.old.ok("publish", "vault", *flags("cat"))
    assert host.readers(on("a", REPOSITORY), "vault/large", "single") == {
        "vault/large": CAT,
        "single": NOBODY,
    }
    assert on("a", release).run("ls").code != 0
    assert on("b", REPOSITORY).run("ls").code == 8
    write(host.old.directory, "later")
    on("b", release).ok("publish", "later")
    assert readers(other.address, blobs(*PATHS, "later")) == PATHS | {"later": EVERYONE}
    other.stop()
    assert host.readers(on("b", REPOSITORY), *PATHS) == PATHS


def pull_first_version(puller: Megalfs, release: Path, directory: Path) -> tuple[Megalfs, str]:
    """A release pulls `data`. Returns its source, upgraded, and the link of a version that lacks the large file."""
    source = Megalfs(directory, environ={"PYTHONPATH": str(release)})
    source.started = puller.started
    write(source.directory / "1/data", "small", "large")
    write(source.directory / "2/data", "small")
    link = source.ok("publish", "2/data").out.strip()
    seeder = source.seed("1/data")
    puller.ok("pull", seeder.link)
    seeder.stop()
    for file in (puller.directory / "data").iterdir():  # only the root shall know who wrote them
        with suppress(OSError):
            os.removexattr(file, "user.megalfs")
    source.environ = Megalfs(source.directory).environ
    return source, link


def update(puller: Megalfs, link: str, source: Megalfs) -> None:
    """A release has not noted its peer. So the pull names the file that it would remove, and needs `--delete`."""
    argv = "pull", link, "--peer", source.seed("2/data").address
    refused = puller.run(*argv)
    assert (refused.code, "data/large', which came by another" in refused.err) == (10, True), refused.err
    puller.ok(*argv, "-o", "data", "--delete", "--exclude", "*user")


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.mark.parametrize("killed_after", [None, "upgrade.import_paths"])
def test_an_update_removes_what_a_release_has_pulled(
    host: Host, release: Path, tmp_path: Path, killed_after: str | None
) -> None:
    source, link = pull_first_version(host.old, release, tmp_path / "source")
    write(host.old.directory / "data", "small of the user")
    if killed_after:
        assert end(start(KILLED, host.old.root, killed_after, 1)) == -signal.SIGKILL
    host.new.ok("ls")
    assert not {"pulled", "pulled-1.log", "trees"} & set(names(host.new.root))
    (host.new.root / "format-3").unlink()  # a second conversion must not empty the table
    update(host.new, link, source)
    assert names(host.new.directory / "data") == ["small", "small of the user"]


def test_the_pulls_of_a_host_count_before_it_is_upgraded(root_2: Path, tmp_path: Path) -> None:
    host = Host(tmp_path, root_2)
    try:
        source, link = pull_first_version(host.on("b", root_2), root_2, tmp_path / "source")
        update(host.on("a", REPOSITORY), link, source)
        assert names(host.new.directory / "data") == ["small"]
        host.on("b", root_2).ok("ls")
    finally:
        host.old.close()


def test_every_note_about_a_path_is_converted(root_2: Path, tmp_path: Path) -> None:
    host = Host(tmp_path, root_2)
    old, new, home = host.old, host.new, host.old.directory
    write(home, "large")
    oid = old.ok("publish", "large", "--json").records[0]["oid"]
    (home / "pointer").write_text(
        f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize 1200000\n"
    )
    try:
        old.ok("pull", "pointer")
        pull_first_version(old, root_2, tmp_path / "source")
        (home / "data").symlink_to((home / "data").rename(home / "moved"))
        old.ok("publish", "data")
        with StandInHub().running() as hub:
            fill_cache(
                home / ".cache/huggingface/hub", "acme/found", hub.add("acme/found", blobs("found.bin"))
            )
            hub.add("acme/listed", blobs("listed.bin", "small.json"))
            old.environ["MEGALFS_HUB_UPSTREAM"] = hub.url
            old.ok("pull", "hf://acme/found")
            old.ok("pull", "hf://acme/listed", "-o", "model")
    finally:
        old.close()
    for cache in (*home.glob(".cache/huggingface/hub/*listed"), *old.root.rglob("models--acme--listed")):
        shutil.rmtree(cache)
    new.environ["HF_HUB_OFFLINE"] = "1"
    new.ok("pull", "hf://acme/listed", "-o", "model")
    assert not (new.root / "hub-directories").exists()
    with Store(Root.open(new.root, create=False)) as store:
        assert PulledFiles(store).was_pointer(home / "pointer")
        [tree] = begun_versions(store.root, home / "moved")
        assert pulled_at(store.root, home / "moved") == tree
        [found] = home.glob(".cache/huggingface/hub/*found/blobs/*")
        assert is_found(store.root, found)
