"""Every door: each feature through each interface, on a small and a large input, beside the plain tool.

    python bench/bench_wide.py [--mib 4 1024] [--rounds 3] [--seed 1] [--only WORDS ...]

Whole processes are timed on loopback, in a network namespace of their own. Each run has new users, with empty roots and
caches. Nodes run before the clock starts. A plain tool that fetches files syncs them, as
a pull does. The table has medians of interleaved rounds, and begins with the worst ratio.
bench_lfs.py has git's doors, and bench_versions.py a name with many versions.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))

from common import PeakMemory, free_port, machine, make_model, peak_mib, table, touch_free_memory
from far_servers import REPOSITORY
from helpers_lfs import Person
from hf_clients import hf_client
from pull_rivals import start_nginx
from stand_in_hub import StandInHub

from megalfs.engine.names.settling import FIRST_START_S

MODEL, SHARDS = "acme/model", 4
MEGALFS = str(Path(sys.executable).with_name("megalfs"))
PYTHON = (sys.executable, "-c")
PRIVATE = "ours/model"
CHECKPOINTS = "import sys, megalfs\nc = megalfs.Checkpoints('run', copies=2)\nc.{0}(sys.argv[1])\nc.close()"
SNAPSHOT = f"import {{0}}; {{0}}.snapshot_download('{MODEL}')"
SAFE_OPEN = "import sys, {0}\nwith {0}.safe_open(sys.argv[1], 'np') as f: [f.get_slice(k) for k in f.keys()]"
TWO_COPIES = 'cp -r "$0" copy && curl -sfZ --remote-name-all "$@" && sync -f .'
LOAD = """
import glob, sys, time, torch, safetensors.torch, megalfs
began = time.perf_counter()
tensors = [{} for path in glob.glob(sys.argv[1] + "/*")]
print(time.perf_counter() - began)
"""
# safetensors only maps the file, so it would read no byte without the copy.
PLAIN_LOAD = "[each.clone() for each in safetensors.torch.load_file(path).values()]"
OUR_LOAD = "megalfs.load(path)"


class Input:
    """A seeded model, and the servers that have it."""

    def __init__(self, stack: ExitStack, mib: int, seed: int) -> None:
        self.top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-wide-")))
        self.model, self.mib = self.top / "served/model", mib
        names = [f"model-{each + 1:05}-of-{SHARDS:05}.safetensors" for each in range(SHARDS)]
        self.files = [
            make_model(self.model / name, mib // SHARDS, seed=seed * SHARDS + at)
            for at, name in enumerate(names)
        ]
        nginx, port = start_nginx(self.top, self.model.parent)
        stack.callback(nginx.wait)
        stack.callback(nginx.terminate)
        self.urls = [f"http://127.0.0.1:{port}/model/{name}" for name in names]
        self.hub = stack.enter_context(StandInHub().running())
        repository = self.hub.add(MODEL, {each.name: each.read_bytes() for each in self.files})
        for path, file in repository.files.items():
            file.entry(path)  # computes the hashes before the clock runs
        self.oids = [repository.files[name].oid for name in names]
        self.pinned = [f"{url}#sha256={oid}" for url, oid in zip(self.urls, self.oids, strict=True)]
        self.seeder = Person(self.top / "seeder")
        stack.callback(self.seeder.close)
        self.seeding = self.seeder.serve("seed", self.model, "--name", "model", "--reader", "all")


class Run:
    """One timed run of a door. Its users and their files go afterwards.

    Attributes:
        printed: the output of the last timed command.
        peak_mib: the memory of that command or of a node, whichever was larger.
    """

    def __init__(self, stack: ExitStack, given: Input) -> None:
        self._stack, self.given = stack, given
        self._top = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=given.top)))
        self._users: list[Person] = []
        self.me = self.user("me")
        self.printed, self.peak_mib = "", 0.0

    def user(self, name: str) -> Person:
        """A user whose commands start cold."""
        url = self.given.hub.url
        user = Person(self._top / name, {"MEGALFS_HUB_UPSTREAM": url, "HF_ENDPOINT": url})
        user.prefix = ["env"]
        user.environ["MEGALFS_HOST"] = name  # each counts as a machine for `copies`
        user.environ["PATH"] = f"{Path(MEGALFS).parent}:{os.environ['PATH']}"
        self._stack.callback(user.close)
        self._users.append(user)
        return user

    def member(self) -> Person:
        """Puts `me` into a cluster, and returns its head, whose node runs."""
        head, address = self.user("head"), f"127.0.0.1:{free_port()}"
        init = "cluster", "init", "--address", address, "--hub-owner", PRIVATE.partition("/")[0]
        (self._top / "ticket").write_text(head.ok("-q", *init).out)
        self.me.ok("cluster", "join", self._top / "ticket")
        head.serve("node", "start", listen=address)
        return head

    def settled_node(self) -> str:
        """Starts the node of the member `me`, and returns its URL once the new tracker may say that a name is free."""
        address = self.me.serve("node", "start").address
        time.sleep(FIRST_START_S)
        return f"http://{address}"

    def joined(self, name: str) -> Person:
        """One more member of that cluster."""
        (user := self.user(name)).ok("cluster", "join", self._top / "ticket")
        return user

    def timed(self, *argv: object, cwd: Path | None = None, environ: dict[str, str] | None = None) -> float:
        """The seconds of a command of `me`."""
        os.sync()
        touch_free_memory(self._top, 2 * self.given.mib << 20)
        where = {"cwd": cwd or self.me.directory, "env": environ or self.me.environ}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        began = time.perf_counter()
        with subprocess.Popen(list(map(str, argv)), text=True, **pipes, **where) as process:
            memory = PeakMemory(process.pid)
            self.printed, errors = process.communicate()
        seconds = time.perf_counter() - began
        nodes = (peak_mib(each.process.pid) for user in self._users for each in user.started)
        self.peak_mib = max([memory.stop(), *nodes])
        if process.returncode:
            raise SystemExit(f"bench_wide: {argv} has failed: {errors}")
        return seconds


def sha256(run: Run) -> float:
    """The plain way to hash."""
    return run.timed("openssl", "sha256", *run.given.files)


def curl(run: Run, urls: list[str] | None = None) -> float:
    """The plain way to fetch."""
    return run.timed(
        "sh", "-c", 'curl -sfZ --remote-name-all "$@" && sync -f .', "sh", *(urls or run.given.urls)
    )


def curl_from_node(run: Run) -> float:
    """curl, with a node in the place of nginx."""
    return curl(run, [f"http://{run.given.seeding.address}/v1/file/{oid}" for oid in run.given.oids])


def verify(run: Run) -> float:
    """Checks published files."""
    run.me.ok("publish", run.given.model)
    return run.timed(MEGALFS, "verify")


def pull_again(run: Run) -> float:
    """A pull that has nothing to do."""
    run.me.ok("pull", run.given.seeding.link)
    return run.timed(MEGALFS, "pull", run.given.seeding.link)


def rsync_again(run: Run) -> float:
    """The plain way to do nothing."""
    run.timed("rsync", "-a", run.given.model, ".")
    return run.timed("rsync", "-a", run.given.model, ".")


def keep(run: Run, name: str, *program: str) -> float:
    """A running node fetches a name. With a program, `megalfs run` then starts it."""
    key = run.given.seeder.ok("auth", "show").out.strip()
    run.me.environ |= {"MEGALFS_PEERS": run.given.seeding.address, "MEGALFS_TRUSTED_KEYS": key}
    run.me.serve("node", "start")
    return run.timed(MEGALFS, "run", name, "--", *program) if program else run.timed(MEGALFS, "keep", name)


def diff(run: Run, *, is_plain: bool = False) -> float:
    """Compares two published versions whose last bytes differ."""
    other = shutil.copytree(run.given.model, run.me.directory / "other")
    for path in other.iterdir():
        with path.open("r+b") as file:
            file.seek(-8, os.SEEK_END)
            file.write(b"changed!")
    if is_plain:
        return run.timed("sh", "-c", 'diff -rq "$@"; test $? = 1', "sh", run.given.model, other)
    run.me.ok("publish", run.given.model, "--name", "old")
    run.me.ok("publish", other, "--name", "new")
    return run.timed(MEGALFS, "diff", "old", "new")


def two_copies(run: Run) -> float:
    """The plain way to save: a copy that the trainer cannot change, and one from another machine."""
    return run.timed("sh", "-c", TWO_COPIES, run.given.model, *run.given.urls)


def checkpoint(run: Run, *, restores: bool = False) -> float:
    """Saves a directory on two members. Or a third one, which has no copy, restores it."""
    run.member()
    run.settled_node()
    seconds = run.timed(*PYTHON, CHECKPOINTS.format("save"), run.given.model)
    if not restores:
        return seconds
    run.me = run.joined("spare")
    run.me.serve("node", "start")
    return run.timed(*PYTHON, CHECKPOINTS.format("restore"), "out")


def hf(run: Run, *argv: str, endpoint: str = "", user: Person | None = None) -> float:
    """A client of the Hub; by default `hf download`."""
    program, *arguments = argv or ("hf", "download", MODEL)
    home, plain = (user or run.me).directory, {"HF_HUB_DISABLE_XET": "1"}  # the stand-in has no Xet store
    client = hf_client(home, endpoint or run.given.hub.url, environ=plain)
    return run.timed(client.bin / program, *arguments, environ=dict(client.environ))


def hf_synced(run: Run, *argv: str) -> float:
    """As `hf`, with the wait for the disk."""
    program, *arguments = argv or ("hf", "download", MODEL)
    client = hf_client(run.me.directory, run.given.hub.url, environ={"HF_HUB_DISABLE_XET": "1"})
    line = ("sh", "-c", '"$@" && sync -f .', "sh", client.bin / program, *arguments)
    return run.timed(*line, environ=dict(client.environ))


def hf_hashes(run: Run) -> float:
    """The least that an upload costs: the client starts and hashes each file, and two servers store it."""
    client = hf_client(run.me.directory, run.given.hub.url)
    line = f'{client.bin / "hf"} version && openssl sha256 "$0"/* && {TWO_COPIES}'
    return run.timed("sh", "-c", line, run.given.model, *run.given.urls, environ=dict(client.environ))


def hf_through_node(run: Run, *, has_neighbour: bool = False) -> float:
    """`hf download` through a cold node."""
    if has_neighbour:
        run.member().ok("pull", f"hf://{MODEL}")
    return hf(run, endpoint=f"http://{run.me.serve('node', 'start').address}")


def hf_private(run: Run, *, uploads: bool = False) -> float:
    """`hf download` of another member's directory, or `hf upload`, with the cluster as the Hub."""
    head, endpoint = run.member(), run.settled_node()
    if uploads:
        return hf(run, "hf", "upload", PRIVATE, str(run.given.model), ".", endpoint=endpoint)
    head.ok("publish", run.given.model, "--name", PRIVATE)
    return hf(run, "hf", "download", PRIVATE, endpoint=endpoint)


def snapshot(run: Run, *, is_member: bool = False) -> float:
    """`snapshot_download` of a model that only the Hub has."""
    if is_member:
        run.member()
    return run.timed(*PYTHON, SNAPSHOT.format("megalfs"))


def load(run: Run, *, is_plain: bool = False) -> float:
    """Loads all tensors to the CPU. Importing torch takes longer than that, so the program times itself."""
    (libraries,) = Path(os.environ["TORCH_ENV"]).glob("lib/python*/site-packages")
    run.me.ok("publish", run.given.model)
    environ = run.me.environ | {"PYTHONPATH": f"{REPOSITORY}:{libraries}"}
    run.timed(*PYTHON, LOAD.format(PLAIN_LOAD if is_plain else OUR_LOAD), run.given.model, environ=environ)
    return float(run.printed)


def store_version(run: Run) -> None:
    """Stores the model on two members, as the older of two versions."""
    run.member()
    run.settled_node()
    run.me.ok("publish", run.given.model, "--name", PRIVATE)
    run.me.ok("label", PRIVATE, "old")
    run.me.ok("pin", f"{PRIVATE}@old")
    (newer := run.me.directory / "newer").mkdir()
    (newer / "README.md").write_text("newer")
    run.me.ok("publish", newer, "--name", PRIVATE)


def on_stored(run: Run, *argv: str) -> float:
    """A command on a stored version."""
    store_version(run)
    return run.timed(MEGALFS, *argv)


def git_tag(run: Run) -> float:
    """The plain way to label: a tag, which another repository gets too."""
    run.me.git("init", "-q", "--bare", "head.git")
    run.me.git("clone", "-q", "head.git", work := run.me.directory / "work")
    run.me.commit(work, {"README.md": b"old"})
    return run.timed("sh", "-c", "git tag -m v1 v1 && git push -q origin v1 && sync -f .", cwd=work)


def remove_copies(run: Run) -> float:
    """The plain way to prune."""
    for name in ("one", "other"):
        shutil.copytree(run.given.model, run.me.directory / name)
    return run.timed("sh", "-c", "rm -r one other && sync -f .")


Door = Callable[[Run], float]
RIVALS: dict[str, Door] = {
    "openssl sha256": sha256,
    "curl, sync": curl,
    "rsync again": rsync_again,
    "diff -rq": partial(diff, is_plain=True),
    "cp, curl, sync": two_copies,
    "hf hashes, cp, curl, sync": hf_hashes,
    "hf download": hf,
    "hf download, sync": hf_synced,
    "its own, sync": lambda run: hf_synced(run, "python", "-c", SNAPSHOT.format("huggingface_hub")),
    "safetensors": lambda run: run.timed(*PYTHON, SAFE_OPEN.format("safetensors"), run.given.files[0]),
    "safetensors, copied": partial(load, is_plain=True),
    "git tag, push, sync": git_tag,
    "rm, sync": remove_copies,
}


def open_cached(run: Run) -> float:
    """`safe_open` of a cached file of the Hub."""
    run.me.ok("pull", name := f"hf://{MODEL}/{run.given.files[0].name}")
    return run.timed(*PYTHON, SAFE_OPEN.format("megalfs"), name)


DOORS: dict[str, tuple[str, Door]] = {
    "publish": ("openssl sha256", lambda run: run.timed(MEGALFS, "publish", run.given.model)),
    "megalfs.publish()": (
        "openssl sha256",
        lambda run: run.timed(*PYTHON, f"import megalfs; megalfs.publish('{run.given.model}')"),
    ),
    "verify": ("openssl sha256", verify),
    "pull LINK": ("curl, sync", lambda run: run.timed(MEGALFS, "pull", run.given.seeding.link)),
    "megalfs.pull()": (
        "curl, sync",
        lambda run: run.timed(*PYTHON, f"import megalfs; megalfs.pull('{run.given.seeding.link}')"),
    ),
    "pull again": ("rsync again", pull_again),
    "pull URL": ("curl, sync", lambda run: run.timed(MEGALFS, "pull", *run.given.pinned)),
    "curl from a node": ("curl, sync", curl_from_node),
    "keep NAME": ("curl, sync", partial(keep, name="model")),
    "run NAME": ("curl, sync", lambda run: keep(run, "model", "true")),
    "diff": ("diff -rq", diff),
    "Checkpoints.save": ("cp, curl, sync", checkpoint),
    "Checkpoints.restore": ("curl, sync", partial(checkpoint, restores=True)),
    "hf download, private Hub": ("hf download, sync", hf_private),
    "hf upload, two copies": ("hf hashes, cp, curl, sync", partial(hf_private, uploads=True)),
    "keep hf://": ("hf download, sync", partial(keep, name=f"hf://{MODEL}")),
    "pull hf://": ("hf download, sync", lambda run: run.timed(MEGALFS, "pull", f"hf://{MODEL}")),
    "hf download, cold node": ("hf download", hf_through_node),
    "hf download, neighbour": ("hf download", partial(hf_through_node, has_neighbour=True)),
    "snapshot_download": ("its own, sync", snapshot),
    "snapshot_download, member": ("its own, sync", partial(snapshot, is_member=True)),
    "safe_open, cached": ("safetensors", open_cached),
    "megalfs.load()": ("safetensors, copied", load),
    "label": ("git tag, push, sync", lambda run: on_stored(run, "label", f"{PRIVATE}@old", "v1")),
    "prune": ("rm, sync", lambda run: on_stored(run, "prune", f"{PRIVATE}@old")),
}


@contextmanager
def running(given: Input) -> Iterator[Run]:
    """A new run."""
    with ExitStack() as stack:
        yield Run(stack, given)


def measure(given: Input, doors: list[str], rounds: int) -> Iterator[tuple[float, list[str]]]:
    """Yields each door's ratio and row."""
    for name in doors:
        rival, door = DOORS[name]
        seconds: dict[Door, list[float]] = {RIVALS[rival]: [], door: []}
        for each in [*seconds] * rounds:
            with running(given) as run:
                seconds[each].append(each(run))
        theirs, ours = seconds.values()
        ratio = median(one / other for one, other in zip(ours, theirs, strict=True))
        figures = (f"{each:.2f}" for each in (median(ours), median(theirs), ratio))
        print(
            *(row := [name, str(given.mib), rival, *figures, f"{run.peak_mib:.0f}"]),
            sep="; ",
            file=sys.stderr,
        )
        yield ratio, row


def enter_namespace() -> None:
    """Starts this program again in a network namespace of its own, unless it is there."""
    if not os.environ.pop("BENCH_INSIDE", ""):
        setup = 'ip link set lo up && echo reno > /proc/sys/net/ipv4/tcp_congestion_control; exec "$@"'
        argv = ["unshare", "-rn", "sh", "-c", setup, "sh", sys.executable, *sys.argv]
        os.execvpe("unshare", argv, os.environ | {"BENCH_INSIDE": "1"})
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers end too


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--mib", type=int, nargs="+", default=[4, 1024])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", nargs="+", default=[""], help="the doors whose names have one of these")
    args = parser.parse_args()
    hf_client(Path(tempfile.gettempdir()), "")  # installs it while there is a network
    enter_namespace()
    doors, rows = [name for name in DOORS if any(word in name for word in args.only)], []
    if "megalfs.load()" in doors and "TORCH_ENV" not in os.environ:
        print(
            "bench_wide: skips megalfs.load(); TORCH_ENV must name an environment with torch", file=sys.stderr
        )
        doors.remove("megalfs.load()")
    for mib in args.mib:
        with ExitStack() as stack:
            rows += measure(Input(stack, mib, args.seed), doors, args.rounds)
    print(f"{machine()}; load {os.getloadavg()[0]:.1f}")
    print(
        table(
            ["door", "MiB", "beside", "s", "its s", "ratio", "peak MiB"],
            [row for _, row in sorted(rows, reverse=True)],
        )
    )


if __name__ == "__main__":
    main()
