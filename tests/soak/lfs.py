"""Three users share a repository through git-lfs, a tracker and perhaps a home. Checks docs/reference/git-lfs.md.

python tests/soak/lfs.py [--rounds 20] [--steps 60] [--seed N]
"""

import re
import shutil
import signal
import sys
from contextlib import closing, suppress
from pathlib import Path
from subprocess import TimeoutExpired
from tempfile import TemporaryDirectory

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from helpers_lfs import Person, objects_in, oid_of
from processes import ask, free_port, wait_until

from soak.walk import Walk

SIZES = (0, *[10] * 5, *[100_000] * 4, *[2_000_000] * 4, 9_000_000)
NAMES = tuple(f"{folder}{name}.bin" for folder in ("", "sub/") for name in "abcde")
SKIP = {"GIT_LFS_SKIP_SMUDGE": "1"}


class User(Person):
    """A machine. The tracker's and the home's have no clone."""

    def __init__(self, directory, *command):
        self.listen = f"127.0.0.1:{free_port()}"
        super().__init__(directory, {"MEGALFS_DURABLE": "false", "MEGALFS_LISTEN": self.listen})
        self.command = command or ("node", "start")
        self.trees = []  # the clone, then its linked work trees
        self.due = set()  # the objects that its node has received or pushed

    def start_node(self):
        self.serve(*self.command, listen=self.listen)

    def serves(self, oid):
        reply = ask(self.listen, f"/v1/file/{oid}")
        assert reply.status != 200 or oid_of(reply.body) == oid
        return reply.status == 200

    def pointers(self, tree):
        listed = self.try_git("grep", "^oid", "HEAD", cwd=tree).out
        return dict(re.findall(r"HEAD:(.+):oid sha256:(\w+)", listed))

    def stored(self):
        return objects_in(self.trees[0] / ".git") if self.trees else set()

    def check_logs(self):
        for log in (*self.root.glob("node.log"), *self.directory.glob("*.err")):
            assert "Traceback" not in log.read_text(), log.read_text()


class Lfs(Walk):
    """Each step takes a user and a work tree. Few contents and names exist, so that they often meet."""

    def begin(self, stack):
        def machine(name, *command):
            return stack.enter_context(closing(User(self.directory / name, *command)))

        other_disk = Path(stack.enter_context(TemporaryDirectory(dir="/dev/shm")))
        self.contents = [self.random.randbytes(size) for size in SIZES]
        self.users = ann, _, cy = [machine(name).install() for name in ("ann", "bob", "cy")]
        self.disks = {each: each.directory for each in self.users} | {cy: other_disk}
        self.tracker, self.pushed = machine("tracker", "tracker"), set()
        self.steps.append("home:")
        self.homes = [machine("home")] if self.choose(False, False, True) else []
        self.machines = [self.tracker, *self.homes, *self.users]
        for each in self.machines:
            each.start_node()
        ann.trees = [ann.new_repository(tracker=(tracker := f"http://{self.tracker.listen}"))]
        flags = self.choose([], ["--force"])
        for home in self.homes:
            url = f"http://{home.listen}/team/work.git/info/lfs"
            for user in () if flags else self.users:
                user.git("config", "--global", "megalfs.home", url)
            flags += ["--home", url]
        ann.ok("lfs", "init-repo", "--tracker", tracker, *flags, cwd=ann.trees[0])
        self.first = ann.git("rev-parse", "HEAD", cwd=ann.trees[0]).strip()
        ann.git("push", "origin", "main", cwd=ann.trees[0])
        self.remote = ann.directory / "work.git"
        for user in self.users[1:]:
            self.clone(user, None)

    def new_path(self, user):
        return self.disks[user] / f"tree{len(self.steps)}"

    def transfer(self, user, *argv, cwd):
        """Runs git. Its node may be dead, or die meanwhile, and git then starts another."""
        fault = self.choose(*[""] * 8, "dead", "dying")
        if fault == "dead":
            user.kill_node()
        with user.git_running(*argv, cwd=cwd, environ={}) as git:
            if fault == "dying":
                with suppress(TimeoutExpired):
                    git.wait(self.random.uniform(0.1, 0.6))
                user.kill_node()
            assert git.wait(120) == 0, (user.directory / "git-running.log").read_text()
        if fault:
            user.check_logs()
            user.kill_node(signal.SIGTERM)
            user.start_node()
        return fault != "dying"

    def check_out(self, user, tree, *argv, cwd=None):
        """Runs a git command that changes a work tree, and gets the objects in one of three ways."""
        before, cwd = user.stored(), cwd or tree
        if (how := self.choose("smudge", "smudge", "git-lfs", "megalfs")) != "smudge":
            user.git(*argv, cwd=cwd, environ=SKIP)
            argv, cwd = ("lfs", "pull"), tree
        if how != "megalfs":
            if self.transfer(user, *argv, cwd=cwd):
                user.due |= user.stored() - before
        elif user.pointers(tree):
            if self.choose("", "", "killed"):
                running = user.start("pull", ".", cwd=tree)
                with suppress(TimeoutExpired):
                    running.wait(timeout_s=self.random.uniform(0.1, 0.8))
                running.kill()
            user.ok("pull", ".", cwd=tree)
        self.check_tree(user, tree)

    def commit(self, user, tree):
        """Overwrites files in place, which must change no other copy."""
        for _ in range(self.choose(1, 1, 2, 8)):
            (path := tree / self.choose(*NAMES)).parent.mkdir(exist_ok=True)
            match self.choose("write", "write", "rename", "delete") if path.exists() else "write":
                case "write":
                    path.write_bytes(self.contents[self.choose(*range(len(SIZES)))])
                case "rename":
                    path.rename(tree / self.choose(*NAMES[:5]))
                case "delete":
                    path.unlink()
        user.git("add", "-A", cwd=tree)
        user.git("commit", "--allow-empty", "-m", len(self.steps), cwd=tree)
        if self.choose("", "push"):
            self.push(user, tree)

    def scribble(self, user, tree):
        if names := user.pointers(tree):
            with (tree / self.choose(*names)).open("r+b") as file:
                file.write(b"oops")
            assert user.git("status", "--porcelain", cwd=tree), "git misses an edit"
            self.check_out(user, tree, "restore", ".")

    def pull(self, user, tree):
        user.git("fetch", cwd=tree)
        is_ahead = user.git("rev-list", "origin/main..", cwd=tree)
        self.check_out(user, tree, "merge", "-sours" if is_ahead else "--ff-only", "origin/main")

    def push(self, user, tree):
        self.pull(user, tree)
        self.transfer(user, "push", "origin", "HEAD:main", cwd=tree)
        history = set(re.findall(r"oid sha256:(\w+)", user.git("log", "-p", "--text", cwd=tree)))
        for each in (user, *self.homes):
            each.due |= history - self.pushed
        self.pushed |= history

    def old_commit(self, user, tree):
        commits = user.git("rev-list", "--topo-order", f"{self.first}~..origin/main", cwd=tree).split()
        return commits[self.choose(*range(len(commits)))]

    def go_back(self, user, tree):
        self.check_out(user, tree, "checkout", "-b", f"old{len(self.steps)}", self.old_commit(user, tree))

    def revert(self, user, tree):
        old = self.old_commit(user, tree) + "^{tree}"
        commit = user.git("commit-tree", old, "-p", "HEAD", "-m", len(self.steps), cwd=tree).strip()
        self.check_out(user, tree, "merge", commit)

    def add_tree(self, user, tree):
        user.trees.append(new := self.new_path(user))
        self.check_out(user, new, "worktree", "add", "-b", new.name, new, "origin/main", cwd=tree)

    def leave_clone(self, user):
        """A node's downloads for a clone on another disk are inside that clone. It must not have the last copy."""
        for oid in self.pushed if self.disks[user] != user.directory else ():
            if user.serves(oid) and not (user.root / "lfs" / oid).exists():
                user.due.discard(oid)
                if not any(oid in each.due for each in self.machines):
                    return False
        return True

    def clone(self, user, _):
        if not self.leave_clone(user):
            return
        for each in user.trees:
            shutil.rmtree(each)
        user.trees = [new := self.new_path(user)]
        self.check_out(user, new, "clone", self.remote, new, cwd=user.directory)

    def move(self, user, _):
        if not self.leave_clone(user):
            return
        user.trees[0] = user.trees[0].rename(self.new_path(user))
        user.git("worktree", "repair", cwd=user.trees[0])

    def others_with(self, user, oid):
        return [each for each in self.machines if each is not user and each.serves(oid)]

    def prune(self, user, tree):
        before = user.stored() & self.pushed
        done = user.try_git("lfs", "prune", flag := self.choose("--verbose", "--verify-remote"), cwd=tree)
        assert done.code == 0 or (not self.homes and "only here" in done.err), done
        if flag == "--verify-remote":
            assert all(self.others_with(user, oid) for oid in before - user.stored())

    def prune_swarm(self, user, tree):
        least = self.choose(1, 2)
        for each in user.ok(
            "lfs", "prune", "--verify-swarm", "--min-copies", least, "--json", cwd=tree
        ).records:
            others = self.others_with(user, oid := each["oid"])
            if each["removed"]:
                assert len(others) >= least, each
                assert not (left := [*self.disks[user].rglob(oid), *user.root.glob(f"lfs/{oid}")]), left
                user.due.discard(oid)
            else:
                assert sum(oid in other.due for other in others if other in self.users) < least, each

    def maintain(self, *_):
        machine = self.machines[self.choose(*range(len(self.machines)))]
        if (how := self.choose("gc", "kill", "repair")) == "gc":
            machine.ok("gc")
            return
        machine.close()
        if how == "repair":
            machine.ok("repair")
        machine.start_node()

    def step(self):
        rare = [self.scribble, self.push, self.revert, self.add_tree, self.clone, self.move, self.prune]
        step = self.random.choice(
            [*[self.commit, self.pull] * 4, *[self.go_back, self.prune_swarm, self.maintain] * 2, *rare]
        )
        user = self.random.choice(self.users)
        tree = self.random.choice(user.trees)
        self.steps.append(f"{user.directory.name} {tree.name}: {step.__name__}")
        step(user, tree)
        for each in user.trees:
            self.check_tree(user, each)
        self.check_served()

    def check_tree(self, user, tree):
        files = {str(each.relative_to(tree)): each.read_bytes() for each in tree.rglob("*.bin")}
        assert {name: oid_of(data) for name, data in files.items() if data} == user.pointers(tree), tree
        assert not (changed := user.git("status", "--porcelain", cwd=tree)), changed

    def is_offered(self, machine, oid):
        listed = str(ask(self.tracker.listen, f"/v1/peers/{oid}").json()["peers"])
        return (machine in self.homes or machine.listen.split(":")[1] in listed) and machine.serves(oid)

    def check_served(self):
        for machine in self.machines:
            machine.check_logs()
        for oid in self.pushed:
            due = [[each] for each in self.machines if oid in each.due]
            for group in due or [self.machines]:
                wait_until(
                    lambda oid=oid, group=group: any(self.is_offered(each, oid) for each in group),
                    f"one of {[each.directory.name for each in group]} offers {oid}",
                    timeout_s=20,
                )

    def finish(self):
        for user in self.users:
            user.git("fetch", cwd=user.trees[0])
            user.git("lfs", "fetch", "--all", "origin", "origin/main", cwd=user.trees[0])
            user.git("lfs", "fsck", cwd=user.trees[0])
            assert user.stored() >= self.pushed


if __name__ == "__main__":
    sys.exit(Lfs.main())
