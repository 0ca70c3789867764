"""Repeatedly kills megalfs with `kill -9` at random moments during typical use.

After each kill, the same command must succeed and produce the right bytes. Wrong content must never appear under a
final file name, and nothing may hang. `gc` must remove the leftovers of dead processes.

    python tests/soak/soak.py [--rounds 500] [--seed N] [--scene NAME]

The printed seed determines the files, the order and the kill times. A process's progress by then depends on the
machine.
"""

import argparse
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from helpers_lfs import Person, oid_of
from helpers_p2p import P2pNode
from processes import Done, Megalfs, Running, ask, free_port, wait_until

__all__ = ["SCENES", "Scene", "soak"]

LEFT_OVERS = (".tmp", ".megalfs-part", ".megalfs-state", ".megalfs-link", ".incoming", ".out", "-clock")
STUCK_S = 90.0
EARLIEST_S = 0.02


class Scene:
    """One use case and the machines that it needs."""

    def __init__(self, directory: Path, rng: Random) -> None:
        self.directory = directory
        self.rng = rng
        self.longest_s = 2.0
        """How long the command takes if it is not killed."""
        self.hits = 0
        self.made: list[Megalfs] = []
        self.prepare()

    def prepare(self) -> None:
        """Makes machines and files."""

    def round(self) -> None:
        """Kills once or a few times, then checks the recovery."""
        raise NotImplementedError

    def machine(self, name: str) -> Megalfs:
        """A machine with its own root."""
        self.made.append(Megalfs(self.directory / name))
        return self.made[-1]

    def killed(self, who: Megalfs, *argv: object) -> None:
        """Starts a command one to three times, and kills it when a random part of its time is over."""
        for _ in range(self.rng.choice((1, 1, 2, 3))):
            self.kill_later(who.start(*argv).process)

    def kill_later(self, process: subprocess.Popen[bytes]) -> None:
        try:
            process.wait(self.rng.uniform(EARLIEST_S, self.longest_s))
        except subprocess.TimeoutExpired:
            self.hits += 1
            process.kill()
            process.wait()

    def ends_well(self, who: Megalfs, *argv: object) -> Done:
        """Runs the same command again, without killing it."""
        started_s = time.monotonic()
        done = who.run(*argv, timeout_s=STUCK_S)
        assert done.code == 0, f"{argv}: exit {done.code}\n{done.err}"
        self.longest_s = max(0.3, time.monotonic() - started_s)
        return done

    def check_left_overs(self) -> None:
        """Checks that `gc` removes leftovers that are old enough to count as abandoned."""
        for path in self.left_overs():
            with suppress(FileNotFoundError):
                os.utime(path, (1, 1), follow_symlinks=False)
        for each in self.made:
            if each.root.exists():
                self.ends_well(each, "gc")
        left = list(self.left_overs())
        assert not left, f"gc leaves {[str(path.relative_to(self.directory)) for path in left[:5]]}"

    def left_overs(self) -> Iterator[Path]:
        for folder, _, names in os.walk(self.directory):
            is_ours = Path(folder) != self.directory and not Path(folder, "root").exists()
            for name in names:
                if is_ours and name.endswith(LEFT_OVERS) and not name.startswith("process-"):  # our own logs
                    yield Path(folder, name)

    def close(self) -> None:
        for each in self.made:
            each.close()


class Publish(Scene):
    """A large file that changes a little each time."""

    def prepare(self) -> None:
        self.who = self.machine("ann")
        self.file = self.who.directory / "model.bin"
        self.file.write_bytes(self.rng.randbytes(24 << 20))
        self.ends_well(self.who, "publish", self.file)

    def round(self) -> None:
        with self.file.open("r+b") as file:
            file.seek(self.rng.randrange(20 << 20))
            file.write(self.rng.randbytes(1 << 20))
        self.killed(self.who, "publish", self.file)
        done = self.ends_well(self.who, "publish", self.file, "--json")
        assert done.records[-1]["oid"] == digest(self.file)
        self.who.ok("verify", self.file)


class Pull(Scene):
    """One large file."""

    def make(self, path: Path) -> None:
        path.write_bytes(self.rng.randbytes(32 << 20))

    def prepare(self) -> None:
        self.make(data := self.machine("ann").directory / "data")
        self.link = self.made[0].seed(data).link
        self.wanted = files_of(data)
        self.bob = self.machine("bob")
        self.number = 0

    def round(self) -> None:
        self.number += 1
        place = self.bob.directory / f"got{self.number}"
        argv = ("pull", self.link, "-o", place, "--listen", "127.0.0.1:0")
        # A root that already knows the file would only copy it. So start with a new root, as on another machine.
        self.bob.root = self.bob.directory / f"home{self.number}"
        self.killed(self.bob, *argv)
        wrong = {name for name, oid in files_of(place).items() if self.wanted.get(name) != oid}
        assert not wrong, f"wrong content under a final name after a kill: {sorted(wrong)[:5]}"
        self.ends_well(self.bob, *argv)
        assert files_of(place) == self.wanted, "not what was published"
        self.check_left_overs()
        remove(place, self.bob.root)


class PullTree(Pull):
    """A directory of small and large files."""

    def make(self, path: Path) -> None:
        sizes = [self.rng.choice((0, 1, 4000, 900_000, 3_000_000)) for _ in range(20)]
        write_tree(path, sizes, self.rng)


class PullMany(Pull):
    """Many small files."""

    def make(self, path: Path) -> None:
        write_tree(path, [self.rng.randrange(1, 20_000) for _ in range(600)], self.rng)


class NodeUnderPulls(Scene):
    """The only node that has a file dies while others pull, and is started again by the same command."""

    def prepare(self) -> None:
        self.ann = self.machine("ann")
        self.file = self.ann.directory / "data"
        self.file.write_bytes(self.rng.randbytes(12 << 20))
        self.listen = f"127.0.0.1:{free_port()}"
        self.node = self.start()
        self.number = 0

    def start(self) -> Running:
        return self.ann.serve("seed", self.file, listen=self.listen)

    def round(self) -> None:
        self.number += 1
        pulls = []
        for name in ("bob", "eve"):
            who = self.machine(f"{name}{self.number}")
            flags = (
                "--peer",
                self.listen,
                "--limit-down",
                "7M",
                "--listen",
                "127.0.0.1:0",
                "--wait-peers",
                "60",
            )
            pulls.append((who, who.start("pull", digest(self.file), "-o", "got", *flags)))
        self.kill_later(self.node.process)
        self.node = self.start()
        for who, pull in pulls:
            done = pull.wait(timeout_s=STUCK_S)
            assert done.code == 0, f"a pull whose node restarted: exit {done.code}\n{done.err}"
            assert digest(who.directory / "got") == digest(self.file)
            remove(who.directory / "got")


class Gc(Scene):
    """Many files that are gone, and some that are not."""

    def prepare(self) -> None:
        self.who = self.machine("ann")
        write_tree(self.who.directory / "kept", [5000] * 40, self.rng)
        self.who.ok("publish", self.who.directory / "kept")

    def round(self) -> None:
        gone = self.who.directory / "gone"
        write_tree(gone, [3000] * 60, self.rng)
        self.who.ok("publish", *sorted(path for path in gone.rglob("*") if path.is_file()))
        for path in gone.rglob("*"):
            if path.is_file():
                path.unlink()
        self.killed(self.who, "gc")
        self.ends_well(self.who, "gc")
        self.who.ok("verify")
        self.check_left_overs()


class RepoSync(Scene):
    """A follower dies while it fetches what the owner committed."""

    def prepare(self) -> None:
        self.owner = P2pNode(self.directory / "ann").start()
        self.follower = P2pNode(self.directory / "bob")
        self.made += [self.owner.megalfs, self.follower.megalfs]
        self.path = self.owner.repository()
        self.repo = self.owner.share(self.path)
        self.follower.start("--bootstrap-node", self.owner.bootstrap)
        self.follower.until("tiny", here=True)

    def round(self) -> None:
        for number in range(3):
            (self.path / f"large{number}").write_bytes(self.rng.randbytes(1_000_000))
        head = self.owner.commit(self.path, "news.txt", str(self.rng.random()))
        self.owner.megalfs.ok("repo", "sync")
        assert self.follower.running is not None
        self.kill_later(self.follower.running.process)
        if self.follower.running.process.poll() is not None:
            self.follower.start("--bootstrap-node", self.owner.bootstrap)
        clone = self.directory / f"clone-{head}"

        def is_in_step() -> bool:
            self.follower.megalfs.run("repo", "sync")
            done = self.follower.git("ls-remote", self.follower_url(), "refs/heads/main", ok=False)
            return done.out.startswith(head)

        wait_until(is_in_step, f"the follower is at {head}", timeout_s=STUCK_S)
        self.follower.git("clone", "-q", self.follower_url(), clone)
        self.follower.git("fsck", "--strict", cwd=clone)
        remove(clone)

    def follower_url(self) -> str:
        """The copy that the follower serves, not the owner's."""
        return f"p2p://{self.follower.key}/{self.repo}?addr={self.follower.addr}"


class LfsPush(Scene):
    """`git push` dies while it sends large files, and half the time the node that sends them too."""

    def prepare(self) -> None:
        self.home, self.ann = Person(self.directory / "home"), Person(self.directory / "ann").install()
        self.made += [self.home, self.ann]
        self.node = self.home.serve("node", "start", "--addr", "127.0.0.1:0")
        self.work = self.ann.new_repository(peer=self.node.address)
        server = f"http://{self.node.address}/team/model.git/info/lfs"
        self.ann.git("config", "megalfs.home", server, cwd=self.work)

    def round(self) -> None:
        data = {f"w{number}.bin": self.rng.randbytes(6_000_000) for number in range(3)}
        self.ann.commit(self.work, data)
        with self.ann.git_running("push", "origin", "main", cwd=self.work, environ={}) as push:
            with suppress(subprocess.TimeoutExpired):
                push.wait(self.rng.uniform(EARLIEST_S, self.longest_s))
            if push.poll() is None:
                self.hits += 1
                os.killpg(push.pid, signal.SIGKILL)
        if self.rng.random() < 0.5:
            self.ann.kill_node()
        started_s = time.monotonic()
        self.ann.git("push", "origin", "main", cwd=self.work)
        self.longest_s = max(0.3, time.monotonic() - started_s)
        for content in data.values():
            reply = ask(self.node.address, f"/v1/file/{oid_of(content)}")
            assert (reply.status, oid_of(reply.body)) == (200, oid_of(content)), "a pushed object is missing"


SCENES: dict[str, type[Scene]] = {
    "publish": Publish,
    "pull": Pull,
    "pull-tree": PullTree,
    "pull-many": PullMany,
    "node-under-pulls": NodeUnderPulls,
    "gc": Gc,
    "repo-sync": RepoSync,
    "lfs-push": LfsPush,
}


def write_tree(directory: Path, sizes: list[int], rng: Random) -> None:
    """Files of random bytes in a few folders."""
    for number, size in enumerate(sizes):
        path = directory / f"part{number % 7}" / f"file{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(size))


def remove(*paths: Path) -> None:
    """Removes files and directories, because hundreds of rounds would fill the disk."""
    subprocess.run(["rm", "-rf", *paths], check=True)


def digest(path: Path) -> str:
    """The oid of a file."""
    return sha256(path.read_bytes()).hexdigest()


def files_of(path: Path) -> dict[str, str]:
    """The oids of visible files, by name. Hidden files are unfinished work of megalfs."""
    if path.is_file():
        return {"": digest(path)}
    found = (each for each in path.rglob("*") if each.is_file() and not each.name.startswith("."))
    return {each.relative_to(path).as_posix(): digest(each) for each in found}


def soak(
    name: str, directory: Path, *, seed: int, rounds: int, tell: Callable[[str], None] = lambda _: None
) -> None:
    """Runs rounds of one scene. An AssertionError names the failure and its round."""
    scene = SCENES[name](directory, Random(f"{seed} {name}"))
    number = 0
    try:
        for number in range(1, rounds + 1):
            scene.round()
            tell(f"{name}: round {number} of {rounds}, killed {scene.hits} times")
        scene.check_left_overs()
    except (AssertionError, subprocess.TimeoutExpired) as error:
        raise AssertionError(f"seed {seed}, scene {name}, round {number}: {error}") from error
    finally:
        scene.close()


def main() -> int:
    """Prints each failure, and keeps its directory for inspection."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=500, help="of all scenes together")
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    parser.add_argument("--scene", choices=SCENES, action="append")
    args = parser.parse_args()
    names = args.scene or list(SCENES)
    print(f"seed {args.seed}", flush=True)
    failures = 0
    for index, name in enumerate(names):
        directory = Path(tempfile.mkdtemp(prefix=f"megalfs-soak-{name}-"))
        rounds = args.rounds // len(names) + (index < args.rounds % len(names))
        try:
            soak(name, directory, seed=args.seed, rounds=rounds, tell=lambda line: print(line, flush=True))
        except AssertionError as error:
            failures += 1
            print(f"FAILED {error}\n  see {directory}", flush=True)
        else:
            remove(directory)
    print(f"{failures} of {len(names)} scenes failed" if failures else "nothing lost, stuck or left over")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
