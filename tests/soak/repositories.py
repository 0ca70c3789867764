"""Ann shares a repository with git-lfs files, and Bob follows it and pushes to it. Carol is a stranger.

    python tests/soak/repositories.py [--rounds 20] [--steps 60] [--seed N]

Checks the promises of docs/git/repositories.md, docs/git/patches.md and docs/git/private.md.
"""

import hashlib
import shutil
import sys
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from helpers_p2p import P2pNode
from processes import ask, free_port, wait_until

from soak.walk import Walk

SIZES = (10, 11, 100_000, 100_001, 1_500_000, 1_500_001)
NAMES = ("a.txt", "a.bin", "b.bin")
REFS = ("refs/heads/dev", "refs/heads/dev/x", "refs/heads/old", "refs/tags/v1", "refs/tags/v2")


class User(P2pNode):
    def __init__(self, directory, *options):
        super().__init__(directory)
        self.megalfs.environ, self.work = self.git_environ, directory / "tiny"
        self.options, self.address = options, f"127.0.0.1:{free_port()}"
        self.git("lfs", "install", "--skip-repo")
        self.megalfs.ok("lfs", "install")

    def online(self):
        return self if self.running else self.start(*self.options, addr=self.address)

    def offline(self, how="kill"):
        if self.running:
            getattr(self.running, how)()
            assert "Traceback" not in self.running.err, self.running.err
        self.running = None

    def at_work(self, *argv, ok=True):
        return self.git(*argv, cwd=self.work, ok=ok).out

    def ok(self, *argv):
        return self.megalfs.ok(*argv, cwd=self.work)

    def refs(self, url):
        return self.git("ls-remote", "--heads", "--tags", url).out

    def files(self):
        return {name: oid_of(path.read_bytes()) for name in NAMES if (path := self.work / name).exists()}

    def serves(self, oid):
        return ask(self.running.address, f"/v1/file/{oid}").status == 200


def oid_of(content):
    return hashlib.sha256(content).hexdigest()


class Repositories(Walk):
    """Few contents, names and refs exist, so that removed ones often return."""

    def begin(self, stack):
        self.contents, self.issues = [self.random.randbytes(size) for size in SIZES], {}
        self.ann = ann = stack.enter_context(closing(User(self.directory / "ann"))).online()
        self.steps.append("begin")
        options = ["--bootstrap-node", ann.bootstrap] * (self.choose("gossip", "url") == "gossip")
        self.bob = stack.enter_context(closing(User(self.directory / "bob", *options))).online()
        self.secret = set(map(oid_of, self.contents))  # no public ref has ever had them
        ann.commit(ann.repository(), ".gitattributes", "*.bin filter=lfs diff=lfs merge=lfs -text\n")
        self.commits = [ann.head(ann.work)]
        self.share()
        self.clone(self.bob)

    def share(self):
        self.is_public = self.choose("public", "private") == "public"
        self.ann.ok("repo", "add", ".", "--reader", "all" if self.is_public else self.bob.key)
        self.ann.ok("repo", "allow", "tiny", self.bob.key)

    def share_again(self):
        self.ann.ok("repo", "remove", "tiny")
        self.share()

    def forbid(self):
        """Bob misses a commit, and is then admitted again."""
        self.ann.ok("repo", "forbid", "tiny", self.bob.key)
        self.commit()
        assert self.is_public or self.bob.git("ls-remote", self.ann.online().url(), ok=False).code
        self.share()

    def follow_again(self):
        self.settle()
        self.bob.ok("repo", "remove", "tiny")
        self.clone(self.bob)

    def shown(self, user):
        """The contents that a user's refs make public."""
        log = user.at_work("log", "-p", "--branches", "--tags", "--", "*.bin") if self.is_public else ""
        return {oid for oid in map(oid_of, self.contents) if oid in log}

    def change(self, user):
        (user.work / self.choose(*NAMES)).write_bytes(self.contents[self.choose(*range(len(SIZES)))])
        user.at_work("add", ".")
        user.at_work("commit", "--allow-empty", "-m", len(self.steps))
        self.secret -= self.shown(user)

    def commit(self):
        self.change(self.ann)
        self.commits.append(self.ann.head(self.ann.work))

    def reset(self):
        self.ann.at_work("reset", "--hard", self.choose(*self.commits))

    def move_ref(self):
        ref, commit = self.choose(*REFS), self.choose(*self.commits, None, None)
        for conflicting in (each for each in REFS if each.startswith(ref) or ref.startswith(each)):
            self.ann.at_work("update-ref", "-d", conflicting, ok=False)
        if commit:
            self.ann.at_work("update-ref", ref, commit)

    def prune(self):
        self.ann.at_work("reflog", "expire", "--expire=now", "--all")
        self.ann.at_work("gc", "--prune=now", ok=False)
        reachable = self.ann.at_work("rev-list", "--branches", "--tags")
        self.commits = [each for each in self.commits if each in reachable]

    def fetch(self):
        self.ann.online()
        self.bob.online().at_work("fetch", "--prune", "--prune-tags", "--force")
        self.bob.at_work("reset", "--hard", "origin/main")
        assert self.bob.files() == self.ann.files()

    def push(self):
        self.fetch()
        self.change(self.bob)
        self.bob.at_work("push", "origin", "HEAD:topic")
        if self.choose("merged", "dropped") == "merged":
            self.ann.at_work("merge", "--ff-only", "topic")
            self.commits.append(self.ann.head(self.ann.work))
            assert self.bob.files() == self.ann.files()
        self.ann.at_work("branch", "-D", "topic")

    def patch(self):
        self.fetch()
        tip = self.bob.commit(self.bob.work, "a.txt", str(len(self.steps)))
        patch = self.bob.ok("patch", "open").out.strip()
        wait_until(lambda: tip in self.ann.at_work("for-each-ref", "refs/patches"), "the patch arrives")
        self.ann.ok("patch", self.choose("merge", "close"), patch)

    def report(self):
        user = getattr(self, self.choose("ann", "bob"))
        self.issues[user.ok("issue", "new", "-m", f"step {len(self.steps)}").out.strip()] = user

    def maintain(self):
        user = getattr(self, self.choose("ann", "bob"))
        match self.choose("kill", "stop", "start", "gc", "repair", "sync"):
            case "kill" | "stop" as how:
                user.offline(how)
            case "start":
                user.online()
            case "sync":
                user.megalfs.run("repo", "sync")
            case command:
                user.ok(command)

    def clone(self, user, url=None):
        url = url or self.ann.url()
        shutil.rmtree(user.work, ignore_errors=True)
        user.git("clone", url, user.work)
        assert user.refs(url) == self.ann.refs(self.ann.work)
        assert user.files() == self.ann.files()
        user.at_work("fsck")

    def settle(self):
        """Bob's copy gets Ann's refs and issues. Strangers get from Ann only what her refs show."""
        ann, bob = self.ann.online(), self.bob.online()
        ann.ok("repo", "sync")
        copy = bob.until("tiny", here=True)["path"]
        if not bob.options:
            bob.ok("repo", "sync")
        wait_until(lambda: bob.refs(copy) == ann.refs(ann.work), "the copy has the owner's refs")
        bob.ok("repo", "sync")
        for user in (ann, bob):
            wait_until(
                lambda user=user: user.ok("issue").out.count("\n") == len(self.issues), "issues arrive"
            )
        shown = self.shown(ann)
        for number, oid in enumerate(map(oid_of, self.contents)):
            assert oid in shown or not ann.serves(oid), f"a stranger gets content {number}"
        wait_until(lambda: not any(map(bob.serves, self.secret)), "Bob hides the files of the private time")

    def visit(self):
        self.settle()
        source = getattr(self, self.choose("ann", "bob"))
        if source is self.bob:
            large = [oid for name, oid in self.ann.files().items() if name.endswith(".bin")]
            wait_until(
                lambda: all(oid in source.ok("ls", "--json").out for oid in large), "large files arrive"
            )
            self.ann.offline("stop")
        self.clone(self.bob)
        with closing(
            User(self.directory / f"carol{len(self.steps)}", "--bootstrap-node", source.bootstrap)
        ) as carol:
            carol.online()
            if self.is_public:
                carol.until("tiny")
                self.clone(carol, f"p2p://{self.ann.key}/tiny.git")
            else:
                assert carol.git("ls-remote", self.ann.url(), ok=False).code
                assert not any(each["here"] for each in carol.repos().values())

    def step(self):
        often = [self.commit, self.commit, self.reset, self.move_ref, self.maintain, self.maintain]
        access = [self.share, self.share, self.share_again, self.forbid, self.follow_again]
        others = [self.prune, self.fetch, self.push, self.patch, self.report, self.settle, self.visit]
        step = self.random.choice([*often, *often, *access, *others])
        self.steps.append(step.__name__)
        step()
        self.secret -= self.shown(self.ann)

    def finish(self):
        self.steps.append("visit")
        self.visit()
        for user in (self.ann, self.bob):
            user.offline()


if __name__ == "__main__":
    sys.exit(Repositories.main())
