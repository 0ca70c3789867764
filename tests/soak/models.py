"""Two users work with Hub models in a random order: with real clients, with megalfs, and with their shell.

    python tests/soak/models.py [--rounds 20] [--steps 60] [--seed N]

Each step checks the promises of docs/reference/hub.md.
"""

import hashlib
import json
import re
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from fnmatch import fnmatch
from pathlib import Path
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from hf_clients import hf_client
from processes import Megalfs, free_port, wait_until
from stand_in_hub import READER, StandInHub

from megalfs.hub.cache.directory import NOTES
from soak.walk import Walk

BASE, TUNED, GATED = MODELS = ("acme/base", "acme/tuned", "acme/gated")
CLIENTS = ("2.x", "0.36")
ANNOUNCED_S = 7  # by then a node has told its tracker of a new file, even after a restart of the tracker
SIZES = (50_000, 1_500_000, 5_000_000)
PATTERNS = ("*", "*", "*.json", "*.safetensors")


def files_in(directory):
    """The content of a model's files by their paths."""
    paths = {each.relative_to(directory).as_posix(): each for each in directory.rglob("*")}
    return {name: each.read_bytes() for name, each in paths.items() if name[0] != "." and not each.is_dir()}


class User:
    """One machine of the cluster, with a node and two generations of clients."""

    def __init__(self, stack, home, hub, port, settings):
        self.home, self.address, self.kept = home, f"127.0.0.1:{port}", {}
        self.named = set()  # the models that were loaded through the node, pulled or kept
        self.forgotten = set()  # the directories that an earlier root has pulled
        self.rewritten = set()  # directories that a client has written to since their last pull
        environ = {
            "HF_ENDPOINT": hub.url,
            "HF_HOME": str(home / ".cache/huggingface"),
            "HF_TOKEN": READER,
            "MEGALFS_HUB_UPSTREAM": hub.url,
            "MEGALFS_HUB_CACHES": f"{home / 'local'},{home / '.cache/huggingface/hub'}",
            "MEGALFS_CLUSTER_SECRET": str(home.parent / "secret"),
            "MEGALFS_DURABLE": "false",
            **settings,
        }
        self.megalfs = stack.enter_context(closing(Megalfs(home, environ=environ)))
        self.clients = {}
        for version in CLIENTS:
            client = hf_client(home, hub.url, version, environ={"HF_TOKEN": READER, **settings})
            argv = [client.bin / "python", Path(__file__).with_name("hub_client.py")]
            log = stack.enter_context((home / f"client-{version}.log").open("w"))
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            self.clients[version] = stack.enter_context(
                subprocess.Popen(argv, env=client.environ, text=True, **pipes)
            )
        self.cache = client.cache
        for directory in (self.cache, home / "local"):
            directory.mkdir(parents=True)
        self.start()

    def start(self):
        self.node = self.megalfs.serve("node", "start", "--addr", "127.0.0.1:0", listen=self.address)
        self.started_at = time.time()

    def call(self, version, function, **arguments):
        client = self.clients[version]
        print(json.dumps([function, arguments], default=str), file=client.stdin, flush=True)
        answer = json.loads(client.stdout.readline())
        assert "error" not in answer, answer["error"]
        return answer["result"]

    def remove_pulled(self, directory):
        if directory in self.forgotten:
            shutil.rmtree(directory)
            self.forgotten.remove(directory)
        else:
            self.megalfs.ok("rm", directory)

    def files(self):
        """The files in the cache's snapshots and in the clients' own directories."""
        folders = [*self.cache.glob("*/snapshots/*"), *self.home.glob("local/*")]
        return [
            each
            for folder in folders
            for each in folder.rglob("*.*")
            if each.suffix in (".json", ".safetensors") and ".cache" not in each.relative_to(folder).parts
        ]

    def states(self):
        return {
            each: (found.st_size, found.st_mode | 0o222) for each in self.files() for found in [each.stat()]
        }

    def oids(self, age_s):
        """The large files of at least this age."""
        return {
            hashlib.sha256(each.read_bytes()).hexdigest()
            for each in self.files()
            if each.stat().st_size > 1 << 20 and time.time() - each.stat().st_ctime >= age_s
        }


class Models(Walk):
    """Each step takes a user and the name of a model."""

    def begin(self, stack):
        directory = self.directory
        self.hub = stack.enter_context(StandInHub().running())
        shared = self.weights()
        for name in MODELS:
            files = {
                "config.json": f'"{name}"'.encode(),
                "vocab.json": b"{}",
                "model.safetensors": self.weights(),
            }
            files["vae/vae.safetensors"] = self.weights() if name == GATED else shared
            self.hub.add(name, files, is_gated=name == GATED)
        (directory / "secret").touch(0o600)
        (directory / "secret").write_text(self.random.randbytes(32).hex())
        ports = [free_port(), free_port()]
        self.steps.append("setting:")
        self.has_tracker = self.choose("peers", "tracker") == "tracker"
        self.has_symlinks = self.choose("symlinks", "copies") == "symlinks"
        layout = {"HF_HUB_DISABLE_SYMLINKS": "0" if self.has_symlinks else "1"}
        # Without symlinks, an old client leaves no trace of a file's hash.
        self.plain_clients = CLIENTS if self.has_symlinks else ("2.x",)
        settings = [{"MEGALFS_PEERS": f"127.0.0.1:{port}"} for port in reversed(ports)]
        if self.has_tracker:
            settings = [{"MEGALFS_TRACKERS": f"http://127.0.0.1:{ports[1]}"}] * 2
        bob = User(stack, directory / "bob", self.hub, ports[1], settings[1] | layout)
        self.users = [User(stack, directory / "ann", self.hub, ports[0], settings[0] | layout), bob]

    def weights(self):
        return self.random.randbytes(self.random.choice(SIZES))

    def history(self, name):
        return self.hub.repositories[f"models/{name}"].history

    def await_tracker(self, since):
        """Gives the nodes time for an announcement."""
        wait_until(lambda: not self.has_tracker or time.time() > since + ANNOUNCED_S, "the tracker has heard")

    def check_files(self, directory, name, pattern="*"):
        """A node may answer with an earlier commit for a minute."""
        files = files_in(Path(directory))
        assert any(
            all(
                files.get(path) == file.content for path, file in each.files.items() if fnmatch(path, pattern)
            )
            for each in self.history(name)
        ), f"{directory} has no commit of {name}"

    @contextmanager
    def no_second_download(self, user):
        self.await_tracker(max(each.started_at for each in self.users))
        age_s, count = ANNOUNCED_S if self.has_tracker else 0, len(self.hub.requests)
        oids = set().union(*(each.oids(0 if each is user else age_s) for each in self.users))
        yield
        paths = [path for method, path, _ in self.hub.requests[count:] if method == "GET"]
        assert not (again := [oid for oid in oids if any(oid in path for path in paths)]), (
            f"downloaded again: {again}"
        )

    @contextmanager
    def untouched(self, user):
        before = user.states()
        yield
        assert not (changed := dict(before.items() - user.states().items())), f"changed: {list(changed)}"

    def download(self, user, name, endpoint=None):
        pattern = self.choose(*PATTERNS)
        directory = (
            user.home / "local" / Path(name).name
            if self.choose("cache", "cache", "local") == "local"
            else None
        )
        found = user.call(
            self.choose(*(CLIENTS if endpoint else self.plain_clients)),
            "download",
            repo_id=name,
            allow_patterns=pattern,
            local_dir=directory,
            cache_dir=user.home / "refs" if directory else None,  # the client leaves a ref without a snapshot
            force_download=bool(self.choose("", "", "", "force")),
            endpoint=endpoint or self.hub.url,
            has_xet=endpoint is not None,
        )
        self.check_files(found, name, pattern)
        if directory:
            user.rewritten.add(f"{directory}/")

    def load(self, user, name):
        user.named.add(name)
        with self.no_second_download(user):
            self.download(user, name, f"http://{user.address}")

    def pull(self, user, name):
        user.named.add(name)
        pattern, directory = self.choose(*PATTERNS), self.choose("", f"pulled/{Path(name).name}/")
        with self.no_second_download(user), self.untouched(user):
            options = ["-o", directory, "--link", self.choose("auto", "copy")] if directory else []
            user.megalfs.ok("pull", f"hf://{name}@main/{pattern}", *options)
        snapshot = self.folder(user, name) / "snapshots" / self.history(name)[0].commit
        self.check_files(user.home / directory if directory else snapshot, name, pattern)

    def folder(self, user, name):
        return user.cache / f"models--{name.replace('/', '--')}"

    def keep(self, user, name):
        user.named.add(name)
        with self.no_second_download(user), self.untouched(user):
            if user.kept.pop(name, None):
                user.megalfs.ok(self.choose("drop"), f"hf://{name}")
            else:
                user.kept[name] = Path(user.megalfs.ok("keep", f"hf://{name}", "--wait", "30s").out.strip())

    def job(self, user, name):
        """A job keeps its version, whatever happens to the model meanwhile."""
        user.named.add(name)
        run = user.megalfs.ok
        path = Path(run("keep", f"hf://{name}", "--as", "job", "--wait", "30s").out.strip())
        self.check_files(path, name)
        files = files_in(path)
        for _ in range(3):
            getattr(self, self.choose("commit", "remove", "keep", "restart", "load", "tidy"))(user, name)
            assert files_in(path) == files
        run("drop", "--as", "job")

    def edit(self, user, name):
        """A cached file is edited. The neighbour gets the Hub's bytes, and `--force` restores them."""
        (other,) = set(self.users) - {user}
        if any(each.kept for each in self.users):
            return  # a kept file may be a hard link, and is restored only later
        user.named.add(name), other.named.add(name)
        snapshot = user.call(self.choose(*self.plain_clients), "download", repo_id=name, has_xet=False)
        path = Path(snapshot, self.choose(*self.history(name)[0].files))
        edited = b"#" + path.read_bytes()[self.choose(0, 1) :]
        if self.choose("in place", "replace") == "replace" or path.stat().st_nlink > 1:
            path.unlink()
        path.write_bytes(edited)
        assert user.megalfs.run("verify", f"hf://{name}").code != 0
        self.download(other, name, f"http://{other.address}")
        user.megalfs.ok(self.choose("gc", "repair", "ls"))
        assert path.read_bytes() == edited
        user.megalfs.ok("pull", f"hf://{name}", "--force")
        self.check_files(snapshot, name)

    def offline(self, user, name):
        """A whole model loads without a network, whichever program fetched it."""
        user.named.add(name)
        if (how := self.choose("pull", *CLIENTS)) == "pull":
            user.megalfs.ok("pull", f"hf://{name}")
        else:
            user.call(how, "download", repo_id=name, endpoint=f"http://{user.address}", has_xet=True)
        for version in CLIENTS:
            found = user.call(version, "download", repo_id=name, local_files_only=True, has_xet=False)
            self.check_files(found, name)
        with patch.dict(user.megalfs.environ, HF_HUB_OFFLINE="1"):
            user.megalfs.ok("pull", f"hf://{name}")

    def update(self, user, name):
        """A pull updates a directory that a client has filled."""
        user.named.add(name)
        if (directory := user.home / "local" / Path(name).name).exists():
            with self.no_second_download(user):
                user.megalfs.ok("pull", f"hf://{name}", "-o", directory, "--force")
            self.check_files(directory, name)
            user.rewritten.discard(f"{directory}/")

    def reinstall(self, user, _):
        """The root or its index is lost. The user's files stay."""
        user.node.stop()
        if self.choose("root", "index") == "root":
            shutil.rmtree(user.megalfs.root)
            user.kept, user.named, user.forgotten = {}, set(), set(user.home.glob("pulled/*"))
        for path in user.megalfs.root.rglob("index.sqlite*"):
            path.unlink()
        with self.untouched(user):
            user.start()

    def restore(self, user, _):
        """A directory comes back from a backup, with new inodes."""
        if (
            path := (user.home / self.choose(".cache/huggingface/hub", "local", "pulled")).resolve()
        ).exists():
            backup = shutil.copytree(path, self.directory / "backup", symlinks=True)
            shutil.rmtree(path)
            backup.rename(path)

    def together(self, user, name):
        """Both clients, a pull and `gc` use one cache at once."""
        user.named.add(name)
        arguments = {"repo_id": name, "endpoint": f"http://{user.address}", "has_xet": True}
        with ThreadPoolExecutor(4) as pool:
            loads = [pool.submit(user.call, version, "download", **arguments) for version in CLIENTS]
            list(pool.map(lambda argv: user.megalfs.ok(*argv), [("pull", f"hf://{name}"), ("gc",)]))
        for each in loads:
            self.check_files(each.result(), name)

    def interrupt(self, user, name):
        """Kills a pull in the middle of a file, and finishes the model in any way."""
        user.named.add(name)
        has_begun, may_go_on = threading.Event(), threading.Event()
        self.hub.before_block = lambda offset: offset >= 1 << 20 and (has_begun.set() or may_go_on.wait())
        running = user.megalfs.start("pull", f"hf://{name}")
        wait_until(lambda: has_begun.is_set() or running.process.poll() is not None, "the pull has begun")
        running.kill()
        may_go_on.set()
        getattr(self, self.choose("download", "load", "pull"))(user, name)

    def outage(self, user, _):
        """One machine has the model, and the other one loads it while the Hub is away."""
        name = self.choose(BASE, TUNED)  # only the Hub admits programs to a gated model
        (other,) = set(self.users) - {user}
        for each in self.users:
            each.named.add(name)
        self.restart(other, name)  # it would reuse an answer for a minute
        user.megalfs.ok("pull", f"hf://{name}")
        if len(self.history(name)) == 1 and self.choose("cache", "elsewhere") == "elsewhere":
            if name not in user.kept:
                user.megalfs.ok("pull", f"hf://{name}", "-o", f"pulled/{Path(name).name}/")
            user.call("2.x", "remove", name=name, is_prune=False)
        other.call("2.x", "remove", name=name, is_prune=False)  # or its programs would stay on their commit
        self.await_tracker(time.time())
        self.hub.is_down = True
        if (how := self.choose("pull", *CLIENTS)) == "pull":
            other.megalfs.ok("pull", f"hf://{name}")
        else:
            self.check_files(
                other.call(how, "download", repo_id=name, endpoint=f"http://{other.address}", has_xet=True),
                name,
            )
        self.hub.is_down = False
        for each in self.users:
            self.restart(each, name)

    def visit(self, user, name):
        """A machine outside the cluster asks for a file."""
        files = self.history(name)[0].files
        file = files[self.choose(*files)]
        with closing(Megalfs(self.directory / f"visitor{len(self.steps)}")) as visitor:
            done = visitor.run("pull", file.oid, "--peer", user.address, "-o", "file")
        public = [
            each
            for model in user.named - {GATED}
            for commit in self.history(model)
            for each in commit.files.values()
        ]
        assert done.code != 0 or file in public, "a stranger got the file"

    def commit(self, _, name):
        history = self.history(name)
        files = {path: file.content for path, file in history[0].files.items()}
        large = self.random.choice([path for path in files if path.endswith(".safetensors")])
        match self.choose("weights", "config", "rename", "copy", "revert"):
            case "weights":
                files[large] = self.weights()
            case "config":
                files["config.json"] += b" "
            case "rename":
                files[f"v{len(history)}/model.safetensors"] = files.pop(large)
            case "copy":
                files[f"copy{len(history)}.safetensors"] = files[large]
            case "revert":
                files = {path: file.content for path, file in history[-1].files.items()}
        self.hub.add(name, files, is_gated=name == GATED).parent = history[0]

    def remove(self, user, name):
        match how := self.choose("rm", "prune", "local", "pulled"):
            case "rm" | "prune":
                if not self.folder(user, name).is_symlink():
                    user.call("2.x", "remove", name=name, is_prune=how == "prune")
            case "local":
                directory = user.home / "local" / Path(name).name
                has_pulled_files = (directory / NOTES).exists()
                shutil.rmtree(directory, ignore_errors=True)
                if has_pulled_files:  # `verify` reports them as lost until then
                    user.megalfs.ok("gc")
            case "pulled":
                if (directory := user.home / "pulled" / Path(name).name).exists():
                    with self.untouched(user):
                        user.remove_pulled(directory)
                    assert not directory.exists()

    def move(self, user, _):
        user.node.stop()
        self.move_and_link(user.cache)
        user.start()

    def restart(self, user, _):
        with self.untouched(user):
            getattr(user.node, self.choose("stop", "kill"))()
            user.start()

    def tidy(self, user, _):
        with self.untouched(user):
            user.megalfs.ok(self.choose("gc", "repair", "verify", "status"))

    def step(self):
        steps = (
            [self.download, self.load, self.pull, self.remove] * 3
            + [self.keep, self.commit, self.tidy] * 2
            + [self.move, self.restart, self.together, self.interrupt, self.outage, self.visit, self.visit]
            + [self.job, self.edit, self.offline, self.update, self.reinstall, self.restore]
        )
        step, name = self.random.choice(steps), self.random.choice(MODELS)
        user = self.random.choices(self.users, (3, 1))[0]
        self.steps.append(f"{user.home.name}: {step.__name__} {name}")
        step(user, name)
        for kept, path in user.kept.items():
            self.check_files(path.resolve(), kept)
        assert not (warnings := user.call("2.x", "warnings")), warnings
        for each in self.users:
            assert "Traceback" not in each.node.err, each.node.err

    def finish(self):
        for user in self.users:
            self.remove_all(user)

    def remove_all(self, user):
        """Nothing counts as lost, and nothing stays behind once every model is removed."""
        run = user.megalfs.ok
        for line in run("ls").out.splitlines():
            lost = "missing|changed" if user.rewritten.isdisjoint(line.split()) else "missing"
            assert "kept as" in line or not re.search(lost, line), line
        run("verify")
        for name in user.kept:
            run("drop", f"hf://{name}")
        for name in MODELS:
            user.call("2.x", "remove", name=name, is_prune=False)
        for directory in user.home.glob("pulled/*"):
            user.remove_pulled(directory)
        shutil.rmtree(user.home / "local")
        wait_until(lambda: run("gc") and not run("ls").out, "nothing is listed", timeout_s=15)
        left = [each for each in user.home.rglob("*") if each.is_file() and each.stat().st_size in SIZES]
        assert not left, left


if __name__ == "__main__":
    sys.exit(Models.main())
