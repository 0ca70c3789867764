"""A publisher changes named models, and the operator and jobs of one machine keep and drop them.

    python tests/soak/kept.py [--rounds 20] [--steps 60] [--seed N]

Checks the promises of docs/reference/cluster.md.
"""

import os
import shutil
import sys
from contextlib import closing, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from processes import wait_until

from soak.directories import NAMES, SIZES, User, clear_way, described, files_in
from soak.walk import Walk

MODELS, JOBS = ("one", "org/two"), ("job1", "job2")


def contents_of(path):
    """The oids of a model's files; None if it is absent, or is being removed."""
    with suppress(OSError):
        path = path.resolve(strict=True)
        files = files_in(path) if path.is_dir() else [path]
        return {str(each.relative_to(path)): described(each)[0] for each in files}


class Kept(Walk):
    """Each step takes a model. Few contents exist, so that versions and models share files."""

    def begin(self, stack):
        self.contents = [self.random.randbytes(size) for size in SIZES]
        self.store, self.gpu = (
            stack.enter_context(closing(User(self.directory / each))) for each in ("store", "gpu")
        )
        self.store.start_node()
        self.steps.append("begin")
        self.gpu.environ |= {
            "MEGALFS_PEERS": self.store.address,
            "MEGALFS_TRUSTED_KEYS": self.store.node.ready["key"],
            "MEGALFS_KEEP_DIR": str(self.gpu.directory / "models"),
            "MEGALFS_KEEP_GRACE": self.choose("0s", "1h"),
            "MEGALFS_KEEP_VERSIONS": self.choose("0", "2"),
        }
        self.gpu.start_node()
        self.versions = {name: [] for name in MODELS}  # the published paths, the newest last
        self.kept, self.pinned = set(), {}  # `pinned` has the contents for each job and name
        for name in MODELS:
            self.publish(name)

    @property
    def keep_dir(self):
        return Path(self.gpu.environ["MEGALFS_KEEP_DIR"])

    def publish(self, name):
        earlier = [each for versions in self.versions.values() for each in versions]
        path = self.store.directory / f"version{len(earlier)}"
        match self.choose("directory", "directory", "file", *["again"] * bool(earlier)):
            case "directory":
                for each in self.random.sample(NAMES, 4):
                    clear_way(path / each).write_bytes(self.random.choice(self.contents))
            case "file":
                path.write_bytes(self.random.choice(self.contents))
            case "again":
                path = self.store.directory / self.choose(*(each.name for each in earlier))
        self.store.ok("publish", path, "--name", name, "--reader", "all")
        self.versions[name].append(path)

    def keep(self, name):
        self.gpu.ok("keep", name, "--wait", self.choose("0", "1m"))
        self.kept.add(name)

    def drop(self, name):
        if name in self.kept:
            self.gpu.ok("drop", name)
            self.kept.remove(name)

    def path_of(self, job, name):
        return Path(self.gpu.ok("keep", name, "--as", job, "--wait", "1m").out.strip())

    def start_job(self, name):
        job = self.choose(*JOBS)
        expected = self.pinned.setdefault((job, name), contents_of(self.versions[name][-1]))
        assert contents_of(self.path_of(job, name)) == expected

    def end_job(self, name):
        if self.pinned.pop((job := self.choose(*JOBS), name), None):
            self.gpu.ok("drop", name, "--as", job)

    def collect(self, _):
        self.gpu.ok(self.choose("gc", "repair"))

    def restart(self, name):
        getattr(self.gpu.node, self.choose("kill", "stop"))()
        match self.choose("unchanged", "no index", "moved", "linked", "lost file", "lost link", "emptied"):
            case "no index":
                (self.gpu.root / "index.sqlite").unlink()
            case "moved" if self.keep_dir.exists():
                moved = self.keep_dir.rename(self.gpu.directory / f"models{len(self.steps)}")
                self.gpu.environ["MEGALFS_KEEP_DIR"] = str(moved)
            case "linked" if self.keep_dir.exists():
                self.move_and_link(self.keep_dir)
            case "lost file" if files := contents_of(self.keep_dir / name):
                (self.keep_dir / name / self.choose(*files)).resolve().unlink()
            case "lost link":
                (self.keep_dir / name).unlink(missing_ok=True)
            case "emptied":
                shutil.rmtree(self.keep_dir / ".versions", ignore_errors=True)
        self.gpu.start_node()
        self.settle(name)

    def settle(self, _):
        for name in sorted(self.kept):
            self.gpu.ok("keep", name, "--wait", "1m")
            assert contents_of(self.keep_dir / name) == contents_of(self.versions[name][-1]), name
        for (job, name), contents in self.pinned.items():
            assert contents_of(self.path_of(job, name)) == contents, (job, name)

    def step(self):
        often = [self.publish, self.keep, self.start_job, self.restart]
        step = self.random.choice([*often, *often, self.drop, self.end_job, self.collect, self.settle])
        self.steps.append(step.__name__)
        step(self.choose(*MODELS))
        assert "Traceback" not in self.gpu.node.err, self.gpu.node.err

    def finish(self):
        self.settle(None)
        for name in MODELS:
            self.drop(name)
        for job, name in self.pinned:
            self.gpu.ok("drop", name, "--as", job)
        wait_until(lambda: not any(files for *_, files in os.walk(self.keep_dir)), "no file is left")


if __name__ == "__main__":
    sys.exit(Kept.main())
