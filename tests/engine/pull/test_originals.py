"""A pull never destroys what it did not bring. The nodes run in this process."""

import asyncio
import hashlib
import os
import random
import shutil
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from tempfile import mkdtemp

import pytest
from helpers_store import make_store
from nodes import place, running, until, url

from megalfs.config import Settings
from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.lookup import Names
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.pull.command import PullSet
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.older_paths import import_paths
from megalfs.engine.store.path_table import TABLE_NAME, VERSIONS, PathTable
from megalfs.engine.store.pulled import PulledFiles
from megalfs.engine.writing.gc import collect
from megalfs.errors import IntegrityError, MegalfsError, PartialError, PolicyError, UsageError
from megalfs.keep.core.keep import Version
from megalfs.keep.versions import remove_version
from megalfs.send.receiver import receive
from megalfs.send.sender import SendingNode
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

LARGE = 1_100_000  # more than a bulk request takes
RANKS = [{"config.json": "{}", f"rank_{number}.pt": f"shard {number}"} for number in range(2)]


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


def state(directory):
    files = (Path(folder, name) for folder, _, names in os.walk(directory) for name in names)
    return {str(path.relative_to(directory)): path.read_text() for path in files}


def everything(directory):
    return {path: (path.lstat().st_ino, path.lstat().st_mtime_ns) for path in directory.rglob("*")}


def oid_of(text):
    return Oid(hashlib.sha256(text.encode()).digest())


def aside(name, text):
    return f"{name}.before-{str(oid_of(text))[:12]}"


class Machine:
    """A node, and the directory in which its user works."""

    def __init__(self, site, name, **settings):
        self.site, self.home = site, site.top / name / "work"
        self.home.mkdir(parents=True)
        self.node = site.start(running(site.top / name / "root", **settings))
        self.store = self.node.store

    def publish(self, path, files=None, **more):
        return str(publish_link(self.store, write(self.home / path, files or {}), **more).link)

    def pull(self, *targets, dest=None, **options):
        peers = Sources(peers=tuple(place(each.node) for each in self.site.machines if each is not self))
        options = PullOptions(dest=dest and Path(dest), sources=peers, wait_lost_s=0, **options)

        async def run():
            pulls = PullSet(self.node, options, self.home, uses_lan=False)
            pulls._runner._has_waited_in_vain = True  # a small file fails once all peers have answered
            await pulls.run(targets, Names(self.node.naming, peers))
            return pulls.summary(0)

        return self.site.run(run())


class Site:
    """Machines that know each other."""

    def __init__(self, top, runner, stack):
        self.top, self.run, self.machines = top, runner.run, []
        self.start = lambda context: runner.run(stack.enter_async_context(context))

    def add(self, name, **settings):
        self.machines.append(Machine(self, name, durable=False, **settings))
        return self.machines[-1]

    def hand_over(self, path, dest, *attempts):
        """Sends a path once, and receives it with each value of `force`. Returns the errors."""

        async def run():
            async with running(Path(mkdtemp(dir=self.top)), is_tracker=True) as tracker:
                settings, errors = Settings(discover=False, durable=False, trackers=(url(tracker),)), []
                with make_store(Path(mkdtemp(dir=self.top))) as store:
                    sender = SendingNode(store, settings, publish_link(store, path), lambda _: None)
                    try:
                        await sender.open(HostPort("127.0.0.1", 0))
                        await until(lambda: bool(tracker.announcer.peers_of(sender.code.topic)))
                        errors = [await attempt(sender.code, settings, force) for force in attempts]
                    finally:
                        await sender.close()
            return errors

        async def attempt(code, settings, force):
            before, options = everything(dest.parent), PullOptions(dest=dest, force=force, wait_peers_s=60)
            with make_store(Path(mkdtemp(dir=self.top))) as store:
                try:
                    await receive(code, options, store=store, settings=settings, on_progress=lambda _: None)
                except PolicyError as error:
                    assert everything(dest.parent) == before
                    return error
            return None

        return self.run(run())


@pytest.fixture
def site(tmp_path):
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        try:
            yield Site(tmp_path, runner, stack)
        finally:
            runner.run(stack.aclose())


@pytest.fixture
def ann(site):
    return site.add("ann")


@pytest.fixture
def bob(site):
    return site.add("bob")


# What a newer version removes.


def test_machines_that_gather_shards_keep_their_own(ann, bob):
    links = [each.publish("checkpoint-2", files) for each, files in zip((ann, bob), RANKS, strict=True)]
    assert [ann.pull(link).removed for link in links] == [[], []]
    assert bob.pull(*links).removed == []
    assert state(ann.home / "checkpoint-2") == state(bob.home / "checkpoint-2") == RANKS[0] | RANKS[1]


@pytest.mark.parametrize("size", [1, LARGE])
def test_a_file_that_was_there_already_stays_the_users(ann, bob, size):
    old = {"mine": "a" * size, "changes": "b" * size, "pulled": "c" * size}
    data = write(bob.home / "data", {name: old[name] for name in ("mine", "changes")})
    bob.pull(ann.publish("1/data", old))
    done = bob.pull(ann.publish("2/data", {"changes": "d" * size}))
    assert done.removed == [data / "pulled"]
    assert state(data) == {
        "mine": old["mine"],
        "changes": "d" * size,
        aside("changes", "b" * size): "b" * size,
    }


@pytest.mark.parametrize("how", ["moved there", "published anew", "after gc", "after a failed pull"])
def test_an_equal_file_in_the_place_of_a_pulled_one_is_an_original(ann, bob, how):
    data, old = bob.home / "data", ann.publish("1/data", {"a": "a", "b": "b"})
    write(bob.home, {"a": "a"})
    if how == "after a failed pull":
        (ann.home / "1/data/a").unlink()
        with pytest.raises(PartialError):
            bob.pull(old)
    else:
        bob.pull(old)
        (data / "a").unlink()
    if how == "after gc":
        collect(bob.store)
    (bob.home / "a").rename(data / "a") if how == "moved there" else write(data, {"a": "a"})
    if how == "published anew":
        bob.publish("data")
    bob.pull(old)
    assert bob.pull(ann.publish("2/data", {"c": "c"})).removed == [data / "b"]


def test_a_pulled_file_goes_although_it_was_published_since_or_moved(ann, bob):
    bob.pull(ann.publish("1/data", {"a": "a", "b": "b"}))
    bob.publish("data")
    (bob.home / "data").symlink_to((bob.home / "data").rename(bob.home / "disk"))
    bob.pull(ann.publish("2/data", {"b": "c"}))
    assert state(bob.home / "disk") == {"b": "c"}


def test_no_delete_removes_nothing_until_a_later_pull_does(ann, bob):
    bob.pull(ann.publish("1/data", {"a": "a", "b": "b"}))
    new = ann.publish("2/data", {"b/c": "c"})
    done = bob.pull(new, delete=False)
    assert (done.removed, state(bob.home / "data")) == ([], {"a": "a", aside("b", "b"): "b", "b/c": "c"})
    assert bob.pull(new).removed == [bob.home / "data/a"]


def test_the_records_of_an_earlier_release_spare_what_may_be_published(ann, bob):
    bob.publish("data", {"mine": "m", "changes": "1"})
    bob.pull(ann.publish("1/data", {"mine": "m", "changes": "1", "pulled": "p", "pulled too": "2"}))
    versions = (table := PathTable(bob.store.root)).cells(VERSIONS)
    table.path.unlink()
    import_paths(bob.store.root, bob.store.index)
    table.put_all(VERSIONS, versions.items())
    for name in ("pulled", "pulled too"):
        with suppress(OSError):
            os.removexattr(bob.home / "data" / name, "user.megalfs")
    bob.pull(ann.publish("2/data", {"changes": "3", "pulled too": "4"}))
    assert state(bob.home / "data") == {
        "mine": "m",
        "changes": "3",
        aside("changes", "1"): "1",
        "pulled too": "4",
    }


def test_a_compacted_log_still_knows_the_pulled_files(ann, bob):
    bob.publish("twins", {"1": "1", "2": "2"})
    for text in "12":
        bob.pull(ann.publish(f"{text}/data", {"a": text}))
    before = (log := bob.store.root.host / TABLE_NAME).stat().st_size
    PulledFiles(bob.store).compact()
    assert log.stat().st_size < before
    assert bob.pull(ann.publish("3/data", {"b": "b"})).removed == [bob.home / "data/a"]


def test_keep_saves_what_was_changed_in_a_version(ann, bob):
    link = ann.publish("m", {"same": "1", "edited": "2"})
    version = Version(name="m", directory=str(bob.home), oid=link[8:72], kind="tree", key="", seq=1)
    bob.pull(link, dest=version.path)
    write(Path(version.path), {"edited": "3", "added": "4"})
    remove_version(bob.store, version)
    assert {Path(name).name: text for name, text in state(bob.home).items()} == {"edited": "3", "added": "4"}


# Originals in the way.


@pytest.mark.parametrize("size", [1, LARGE])
@pytest.mark.parametrize("source", ["peer", "this disk"])
@pytest.mark.parametrize("kind", ["file", "tree"])
def test_a_published_original_is_set_aside(ann, bob, kind, source, size, caplog):
    mine, theirs = {"a": "m" * size, "b": "n"}, {"a": "t" * size, "b": "u"}
    bob.publish("data", mine)
    (other := ann if source == "peer" else bob).publish("new/data", theirs)
    link = other.publish("new/data" if kind == "tree" else "new/data/a")
    done = bob.pull(link, dest="data")
    names = "ab" if kind == "tree" else "a"
    moved = {aside(name, mine[name]): mine[name] for name in names}
    assert state(bob.home / "data") == mine | {name: theirs[name] for name in names} | moved
    assert sorted(path.name for path in done.set_aside.values()) == sorted(moved)
    assert all(name in caplog.text for name in moved)


def test_force_replaces_a_published_original_and_a_failed_pull_leaves_it(ann, bob):
    bob.publish("data", {"a": "mine"})
    with pytest.raises(MegalfsError):
        bob.pull(f"megalfs:{oid_of('lost')},name=a,size=4", dest="data")
    assert state(bob.home / "data") == {"a": "mine"}
    bob.pull(ann.publish("data", {"a": "theirs"}), force=True)
    assert state(bob.home / "data") == {"a": "theirs"}


def test_a_file_that_is_set_aside_is_safe_and_keeps_its_readers(ann, bob):
    link, name = ann.publish("data", {"a": "theirs"}), aside("a", "mine")
    for _ in range(2):
        bob.publish("data", {"a": "mine"})
        bob.publish("data/a", readers=[bob.node.key.public])
        bob.pull(link)
    assert state(bob.home / "data") == {"a": "theirs", name: "mine", f"{name}-2": "mine"}
    assert publish_link(bob.store, bob.home / "data", readers=[]).files == 1
    assert not bob.node.may_read(ann.node.key.public, oid_of("mine"))
    with pytest.raises(PolicyError, match="never overwritten"):
        bob.pull(ann.publish("data/a"), dest=f"data/{name}", force=True)
    assert bob.pull(link, dest="data", delete=True, force=True).removed == []
    assert publish_link(bob.store, bob.home / "data" / name).oid == oid_of("mine")


def test_a_name_of_the_greatest_length_is_set_aside(ann, bob):
    bob.publish("data", {"é" * 127: "mine"})
    bob.pull(ann.publish("data", {"é" * 127: "theirs"}))
    assert sorted(state(bob.home / "data").values()) == ["mine", "theirs"]


@pytest.mark.parametrize("path", ["data", "top/data"])
def test_a_pulled_file_becomes_a_directory_and_a_file_again(ann, bob, path):
    for number, files in enumerate([{path: "1"}, {f"{path}/part/0": "2"}, {path: "3"}]):
        write(ann.home / str(number), files)
        bob.pull(ann.publish(f"{number}/{path.partition('/')[0]}"))
        assert state(bob.home) == files


@pytest.mark.parametrize("path", ["data", "top/data"])
def test_an_original_in_the_place_of_a_directory(ann, bob, path):
    write(ann.home, {f"{path}/part": "theirs"})
    write(bob.home, {path: "mine"})
    link = ann.publish(path.partition("/")[0])
    with pytest.raises(UsageError if path == "data" else PolicyError, match="never published"):
        bob.pull(link, delete=False)
    bob.publish(path)
    bob.pull(link, delete=False)
    assert state(bob.home) == {f"{path}/part": "theirs", aside(path, "mine"): "mine"}


# Conflicts.


@pytest.mark.parametrize(
    "mine", [{"data/z": "edited"}, {"data/z": "Z"}, {"data/z/deep": "1"}, {"data/sub": "1"}, {"single": "1"}]
)
def test_a_refusal_changes_nothing_for_the_whole_command(ann, bob, mine):
    links = [ann.publish("first", {"a": "a"}), ann.publish("data", {"a": "a", "sub/b": "b", "z": "z"})]
    write(ann.home, {"single": "single"})
    before = everything(write(bob.home, mine))
    with pytest.raises(PolicyError):
        bob.pull(*links, ann.publish("single"), delete=False)
    assert everything(bob.home) == before


@pytest.mark.parametrize("other", [{"data/a": "2"}, {"data/a/b": "2"}, {"data/A": "2"}, {"data": "2"}])
def test_a_path_with_two_contents_is_refused(ann, bob, other):
    write(ann.home / "2", other)
    with pytest.raises(PolicyError):
        bob.pull(ann.publish("1/data", {"a": "1"}), ann.publish("2/data"), force=True)
    assert everything(bob.home) == {}


@pytest.mark.parametrize("dest", [None, "merged"])
def test_trees_with_one_target_are_merged(ann, bob, dest):
    links = [ann.publish(f"{number}/checkpoint-2", files) for number, files in enumerate(RANKS)]
    for _ in range(2):
        assert len(bob.pull(*links, dest=dest).files) == 3
        assert state(bob.home / (dest or "checkpoint-2")) == RANKS[0] | RANKS[1]


def test_a_refusal_leaves_the_code_of_receive_valid(site, ann, bob):
    write(bob.home / "copy", {"config": "1", "weights": "w"})
    new = {"adapter": "a" * LARGE, "config": "22", "weights": "w"}
    refusal, second = site.hand_over(write(ann.home / "model", new), bob.home / "copy", False, True)
    assert (type(refusal), second, state(bob.home / "copy")) == (PolicyError, None, new)


@pytest.mark.parametrize("size", [3, LARGE])
@pytest.mark.parametrize("dest", ["copy", "data"])
def test_a_false_size_in_a_tree_is_refused_also_for_a_file_on_this_disk(bob, dest, size):
    bob.publish("data", {"a": "a" * size, "b": "b"})
    tree = Tree.of(
        [TreeEntry("a", False, oid_of("a" * size), size + 1), TreeEntry("b", False, oid_of("b"), 1)]
    )
    with pytest.raises((IntegrityError, PartialError), match=f"has {size + 1} bytes, but it has {size}"):
        bob.pull(f"megalfs:{publish_bytes(bob.store, tree.encode()).oid},name=data,kind=tree", dest=dest)
    assert not (bob.home / "copy/a").exists()


# Pointers.


@pytest.mark.parametrize("target", ["model", "models"])
def test_a_former_pointer_is_not_looked_up_as_a_name(ann, bob, target):
    write(ann.home, {"right": "right", "other": "other"})
    ann.publish("right")
    ann.publish("other", name=target, readers=())
    path = "model" if target == "model" else "models/model"
    write(
        bob.home,
        {path: f"version https://git-lfs.github.com/spec/v1\noid sha256:{oid_of('right')}\nsize 5\n"},
    )
    for _ in range(3):
        bob.pull(target)
        assert state(bob.home) == {path: "right"}
        (bob.home / path).touch()
    shutil.move(bob.home / target, bob.home.parent)
    for text in ("other", "newer"):
        write(ann.home, {"other": text})
        ann.publish("other", name=target, readers=())
        bob.pull(target)
        assert state(bob.home) == {target: text}


# --delete.

TREE = {"same": "1", "differs": "2", "was a file/part": "3", "was a directory": "4", "was a link/part": "5"}
STRAYS = {
    "same": "1",
    "differs": "x",
    "was a file": "x",
    "was a directory/x": "x",
    "old/deep/x": "x",
    "x.log": "x",
}


def test_delete_makes_an_unknown_directory_equal_to_the_tree(ann, bob):
    dest, outside = write(bob.home / "dest", STRAYS), write(bob.home / "outside", {"part": "mine"})
    for name in ("was a link", "link"):
        (dest / name).symlink_to(outside)
    (dest / "empty").mkdir()
    link, before = ann.publish("data", TREE), everything(bob.home)
    options = {"dest": "dest", "delete": True, "selects": lambda path: not path.endswith(".log")}
    planned = bob.pull(link, is_dry=True, **options)
    assert (everything(bob.home), planned.replaced) == (before, [dest / "differs"])
    done = bob.pull(link, **options)
    gone = ["was a file", "was a directory/x", "old/deep/x", "was a link", "link"]
    assert sorted(planned.removed) == sorted(done.removed) == sorted(map(dest.joinpath, gone))
    assert (state(dest), state(outside), done.set_aside) == (TREE | {"x.log": "x"}, {"part": "mine"}, {})
    assert {path.name for path in dest.iterdir()} == {path.partition("/")[0] for path in TREE} | {"x.log"}


def test_delete_removes_nothing_unless_everything_has_arrived(ann, bob):
    dest, link = write(bob.home / "dest", STRAYS), ann.publish("data", TREE)
    (ann.home / "data/differs").unlink()
    with pytest.raises(PartialError):
        bob.pull(link, dest="dest", delete=True)
    assert list(state(dest).values()).count("x") == list(STRAYS.values()).count("x")


def test_delete_needs_force_for_a_published_original(ann, bob):
    bob.publish("dest", {"mine": "mine"})
    link, before = ann.publish("data", {"a": "a"}), everything(bob.home)
    with pytest.raises(PolicyError, match="published here"):
        bob.pull(link, dest="dest", delete=True)
    assert everything(bob.home) == before
    bob.pull(link, dest="dest", delete=True, force=True)
    assert state(bob.home / "dest") == {"a": "a"}


def test_delete_needs_a_tree_and_a_destination(ann, bob):
    tree = ann.publish("data", {"a": "a"})
    for targets, dest in (
        ([tree], None),
        ([ann.publish("data/a")], "x"),
        ([tree, ann.publish("2", {"b": "b"})], "."),
    ):
        with pytest.raises(UsageError, match="--delete needs"):
            bob.pull(*targets, dest=dest, delete=True)


def test_delete_stays_on_one_device(ann, bob):
    (mount := bob.home / "dest/mount").mkdir(parents=True)
    if os.system(f"mount -t tmpfs none {mount} 2> /dev/null"):
        pytest.skip("only root can mount")
    try:
        write(mount, {"mine": "mine"})
        bob.pull(ann.publish("data", {"a": "a"}), dest="dest", delete=True)
        assert state(bob.home / "dest") == {"a": "a", "mount/mine": "mine"}
    finally:
        os.system(f"umount {mount}")


# The walk.

PATHS = ["a", "b", "c", "c/d", "e/f"]
FLAGS = (
    [{}] * 5 + [{"delete": False}] * 2 + [{"force": True}, {"delete": True}, {"delete": True, "is_dry": True}]
)


class Walk:
    """Two users with three directories each, all named `data`. It follows their originals by inode."""

    def __init__(self, site, seed):
        self.site, self.rng = site, random.Random(seed)
        self.machines = [site.add("ann"), site.add("bob", link=self.rng.choice(["auto", "auto", "copy"]))]
        self.links, self.originals, self.pulled = [], {}, set()
        self.outcomes = set()

    def files(self):
        return [path for each in self.machines for path in sorted(each.home.rglob("*")) if path.is_file()]

    def present(self):
        found = {path.stat().st_ino: path.read_text() for path in self.files()}
        return {inode: text for inode, text in self.originals.items() if found.get(inode) == text}

    def step(self):
        machine = self.rng.choice(self.machines)
        directory = machine.home / self.rng.choice("123") / "data"
        steps = [self.edit] * 6 + [self.publish] * 5 + [self.pull] * 10 + [self.move, self.move, self.collect]
        self.rng.choice([*steps, self.receive])(machine, directory)

    def put(self, path, text, make):
        """A user's change. Bytes that a pull once wrote at this path may count as a copy of the pulled file."""
        with suppress(OSError):  # a file is in the place of a directory, or the other way round
            path.parent.mkdir(parents=True, exist_ok=True)
            make()
            if (path, text) in self.pulled:
                self.originals.pop(path.stat().st_ino, None)
        self.originals = self.present()

    def edit(self, _, directory):
        path, text = directory / self.rng.choice(PATHS), self.rng.choice("1234") * self.rng.choice([1, 1, 2])

        def make():
            if not (path.is_file() and path.read_text() == text):
                path.write_text(text)
                self.originals[path.stat().st_ino] = text

        self.put(path, text, make)

    def move(self, machine, directory):
        if files := [path for path in self.files() if path.is_relative_to(machine.home)]:
            old, new = self.rng.choice(files), directory / self.rng.choice(PATHS)
            self.put(new, old.read_text(), lambda: old.rename(new))

    def publish(self, machine, directory):
        path = self.rng.choice([directory] * 4 + [directory / "a"])
        with suppress(MegalfsError):  # there is no file
            self.links.append(str(publish_link(machine.store, path).link))

    def collect(self, machine, _):
        forgotten = set(map(str, collect(machine.store).forgotten))
        self.links = [link for link in self.links if link[8:72] not in forgotten]
        assert self.present() == self.originals

    def pull(self, machine, directory):
        links, flags = (
            self.rng.sample(self.links[-6:], min(len(self.links), self.rng.choice([1, 1, 2]))),
            self.rng.choice(FLAGS),
        )
        is_tree = len(links) == 1 and "kind=tree" in links[0]
        dest, before = directory if is_tree else directory.parent, everything(machine.home)
        try:
            done = machine.pull(*links, dest=dest, is_dest_directory=not is_tree, **flags) if links else None
        except PolicyError, UsageError:
            assert everything(machine.home) == before
            self.outcomes.add("refused")
        except MegalfsError:  # the publisher has changed a file since
            pass
        else:
            assert done is None or flags.get("is_dry") or all(file.path.exists() for file in done.files)
            self.outcomes.update(name for name in ("removed", "set_aside") if done and getattr(done, name))
        if flags.get("is_dry"):
            assert everything(machine.home) == before
        self.check(is_asked=flags.get("force") or flags.get("delete"))

    def receive(self, machine, directory):
        source, force = self.rng.choice(self.machines).home / "1/data", self.rng.random() < 0.3
        if source.is_dir() and source != directory and any(".before-" not in each for each in state(source)):
            self.site.hand_over(source, directory, force)
            self.check(is_asked=force)

    def check(self, *, is_asked):
        if is_asked:
            self.originals = self.present()
        assert self.present() == self.originals
        self.pulled |= {
            (path, path.read_text()) for path in self.files() if path.stat().st_ino not in self.originals
        }


@pytest.mark.parametrize("seed", range(int(os.environ.get("WALKS", "3"))))
def test_a_random_walk_loses_no_original(site, seed):
    walk = Walk(site, seed)
    for _ in range(120):
        walk.step()
    assert len(walk.outcomes) >= 2


def test_a_pull_that_writes_nothing_leaves_the_note_of_the_file_that_is_there(ann, bob):
    """Without the note, no later repair may replace that file."""
    bob.pull(ann.publish("data", {"a": "1"}))
    path, oid, pulled = bob.home / "data/a", Oid(hashlib.sha256(b"1").digest()), PulledFiles(bob.store)
    before = list(pulled.writings(path, oid))
    pulled.expect([(path, oid)])
    pulled.end()
    assert list(pulled.writings(path, oid)) == before != []
