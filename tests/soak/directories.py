"""One user edits and publishes directories, and another one pulls them. Checks the promises of docs/reference/files.md.

python tests/soak/directories.py [--rounds 20] [--steps 60] [--seed N]
"""

import hashlib
import shutil
import sys
from contextlib import closing, suppress
from pathlib import Path
from subprocess import TimeoutExpired

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from processes import Megalfs, ask, free_port, wait_until

from soak.walk import Walk

SIZES = (0, 10, 10, 10, 10, 10_000, 10_000, 10_000, 300_000, 300_000, 1_500_000, 1_500_000)
NAMES = ("a", "b", "c", "d", "c/a", "sub/a", "sub/b", "sub/c/a")  # `c` is a file or a directory


def files_in(directory):
    return sorted(each for each in directory.rglob("*") if not each.is_dir())


def described(path):
    """A file's oid and executable bit. A large file may share that bit with its hard links."""
    content = path.read_bytes()
    return hashlib.sha256(content).hexdigest(), len(content) < 1 << 20 and path.stat().st_mode & 0o100


def clear_way(path):
    if path.is_dir():
        shutil.rmtree(path)
    for each in filter(Path.is_file, path.parents):
        each.unlink()
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


class User(Megalfs):
    def __init__(self, directory):
        super().__init__(directory, environ={"MEGALFS_DURABLE": "false"})
        self.address = f"127.0.0.1:{free_port()}"
        self.recorded = {}  # the oid of each published or pulled path
        self.touched = set()  # those of the paths that were changed since

    def start_node(self):
        self.node = self.serve("node", "start", "--addr", "127.0.0.1:0", listen=self.address)

    def serves(self, oid):
        reply = ask(self.address, f"/v1/file/{oid}")
        assert reply.status != 200 or hashlib.sha256(reply.body).hexdigest() == oid
        return reply.status == 200

    def record(self, files):
        self.recorded |= {each: described(each)[0] for each in files}
        self.touched -= set(files)

    def forget(self, path):
        self.recorded = {each: oid for each, oid in self.recorded.items() if not each.is_relative_to(path)}

    def records(self):
        listed = self.ok("ls", "--json").records
        return {(each["oid"], place["path"]) for each in listed for place in each["paths"]}


class Directories(Walk):
    """Each step takes a user and a directory. Few contents and names exist, so that they often meet."""

    def begin(self, stack):
        public, private = ([self.random.randbytes(size + more) for size in SIZES] for more in (0, 1))
        self.contents = {"one": public, "two": public, "private": private}
        self.unpublished = set()
        self.ann, self.bob = (
            stack.enter_context(closing(User(self.directory / name))) for name in ("ann", "bob")
        )
        for user in (self.ann, self.bob):
            user.start_node()
        for top, contents in self.contents.items():
            for name in ("fixed", *NAMES):
                clear_way(self.ann.directory / top / name).write_bytes(self.random.choice(contents))
        self.ann.ok("publish", "private", "--reader", self.bob.node.ready["key"])

    def edit(self, user, top):
        path = top / self.choose(*NAMES)
        match self.choose("write", "rename", "delete", "chmod") if path.is_file() else "write":
            case "write":
                clear_way(path).write_bytes(self.contents[top.name][self.choose(*range(len(SIZES)))])
            case "rename":
                user.touched.add(path.rename(top / "moving").rename(clear_way(top / self.choose(*NAMES))))
            case "delete":
                path.unlink()
            case "chmod":
                path.chmod(path.stat().st_mode ^ 0o111)
        user.touched.add(path)

    def publish(self, user, top):
        self.unpublished.discard(top)
        files = [each for each in files_in(top) if self.unpublished.isdisjoint({each, *each.parents})]
        link = user.ok("publish", top, "--json").records[-1]["link"]
        user.record(files)
        return link, {each.relative_to(top): described(each) for each in files}

    def publish_part(self, user, top):
        if (path := top / self.choose(*NAMES, "sub", "sub")).is_dir():
            if not self.unpublished & {top / "sub", top} and files_in(path):
                self.publish(user, path)
        elif path.is_file():
            self.unpublished.discard(path)
            user.ok("publish", path)
            user.record([path])

    def unpublish(self, user, top):
        path = top / self.choose("", "", "sub", "a")
        if any(each.is_relative_to(path) for each in user.recorded.keys() - user.touched):
            user.ok("unpublish", path)
            user.forget(path)
            self.unpublished.add(path)

    def pull(self, user, top):
        link, files = self.publish(self.ann, self.ann.directory / top.name)
        user.ok("pull", link, "--peer", self.ann.address, "-o", top, "--link", self.choose("auto", "hard"))
        for each in top.rglob(".*.megalfs-link"):  # the journal does not list copies of small files
            assert each.stat().st_size <= 1 << 20
            each.unlink()
        pulled = {each.relative_to(top): described(each) for each in files_in(top)}
        assert pulled == files, f"differences: {pulled.items() ^ files.items()}"
        user.forget(top)
        user.record(files_in(top))
        user.ok("verify", top)

    def interrupt(self, user, top):
        """Kills a pull at a random moment. The next pull gets another version."""
        source = self.ann.directory / top.name
        self.edit(self.ann, source)
        running = user.start("pull", self.publish(self.ann, source)[0], "-o", top, "--peer", self.ann.address)
        with suppress(TimeoutExpired):
            running.wait(timeout_s=self.random.uniform(0.02, 0.2))
        running.kill()
        self.edit(self.ann, source)
        self.pull(user, top)

    def remove(self, user, top):
        path = top / self.choose("", "sub", "a")
        if not (path.is_file() or files_in(path)):
            return
        if self.choose("megalfs", "shell") == "megalfs":
            user.ok("rm", "--original", path)
            assert not any(map(Path.is_file, [path, *files_in(path)]))
        else:
            for each in files_in(path) or [path]:
                each.unlink()
        user.forget(path)

    def move(self, user, top):
        if top.exists():
            user.node.stop()
            self.move_and_link(top)
            user.start_node()

    def collect(self, user, _):
        user.ok("gc")

    def rebuild(self, user, _):
        user.node.kill()
        user.run("verify")  # follows moved files, as `repair` would
        before = user.records()
        if self.choose("repair", "delete") == "delete":
            for path in user.root.rglob("index.sqlite*"):
                path.unlink()
        else:
            user.ok("repair")
        assert not (changed := before ^ user.records()), f"the rebuilt index differs: {changed}"
        user.start_node()

    def step(self):
        common = [self.move, self.collect, self.rebuild]
        anns = [*[self.edit] * 8, self.publish, self.publish_part, self.unpublish, *common]
        bobs = [*[self.pull] * 5, *[self.remove, self.interrupt] * 2, *common]
        user, step = self.random.choice(
            [(self.ann, each) for each in anns] + [(self.bob, each) for each in bobs]
        )
        self.steps.append(f"{user.directory.name}: {step.__name__}")
        step(user, user.directory / self.choose(*self.contents))
        self.check_served(user)

    def oids(self, top):
        return [hashlib.sha256(each).hexdigest() for each in self.contents[top] if each]

    def check_served(self, user):
        user.touched |= {path for path in user.recorded if not path.is_file()}
        due = {oid for path, oid in user.recorded.items() if path not in user.touched}
        assert not any(map(user.serves, self.oids("private"))), "a stranger gets a private file"
        for oid in self.oids("one"):
            if oid in due:
                wait_until(lambda oid=oid: user.serves(oid), f"{oid} is served", timeout_s=20)
            elif oid not in user.recorded.values():
                assert not user.serves(oid), f"{oid} is served, but no published file has it"
        assert "Traceback" not in user.node.err, user.node.err

    def finish(self):
        for user in (self.ann, self.bob):
            user.ok("gc")
            self.check_served(user)


if __name__ == "__main__":
    sys.exit(Directories.main())
