"""Times `git lfs pull` of a model in 4 files: stock git-lfs from nginx, and git-lfs through megalfs.

    python bench/bench_lfs.py [loopback] [thin] [second] [small] [clone] [--runs 3]
    python bench/bench_lfs.py [forge] [forge-small] [forge-large] [--files N] [--bytes N] [--cold]

`loopback` uses a warm page cache and a fresh clone for every run, with the variants interleaved. Its variant `handed
over` is the floor for any agent: the object is already on this disk, so git-lfs only hashes it and copies it into the
work tree.

`thin` compares one LFS server with three peers, each behind a slow link in a network namespace. It needs root. `second`
measures what a version with small edits costs a clone that has the first version. `small` pulls 600 small files from an
in-memory server. `clone` takes 200 of them from a node, which also serves stock git-lfs. `forge` (20 x 5 MB),
`forge-small` (500 x 10 kB) and `forge-large` (8 x 256 MB of bf16) push and clone with Gitea. `--files` and `--bytes`
give them another input. With `--cold`, no node runs yet, as at a user's first push or clone.
"""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random

from common import free_port, machine, make_model, table, touch_free_memory
from netns import Host, Network, why_not

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))
from helpers_lfs import Person, received
from processes import wait_until
from real.gitea import running_gitea

from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.pointer import Pointer

CASES = ("loopback", "thin", "second", "small", "clone", "forge", "forge-small", "forge-large")
FILES = 4
PEERS = 3
PORT = 7427
CLONES, LARGE_CLONES = 3, 1  # for each push: a short clone varies more
LARGE_BYTES = 64 << 20
EDITS, EDIT_BYTES = 8, 4096
POINTER_BYTES = 1024
SMALL_FILES, SMALL_BYTES = 600, 15_000
CLONED_FILES = 200
# The Batch API's answer is the same for every pull, so that nginx can give it too.
NGINX = """
{user} daemon off; pid {where}/nginx.pid; error_log {where}/error.log; worker_processes 2;
events {{ worker_connections 64; }}
http {{ access_log off; sendfile on; tcp_nopush on;
  client_body_temp_path {where}/a; proxy_temp_path {where}/b; fastcgi_temp_path {where}/c; uwsgi_temp_path {where}/d;
  scgi_temp_path {where}/e;
  server {{ listen {address}; root {objects};
    location = /objects/batch {{ default_type application/vnd.git-lfs+json; return 200 '{batch}'; }} }} }}
"""


def main() -> None:
    """Prints one table a case."""
    parser = argparse.ArgumentParser()
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--thin-mib", type=int, default=256)
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--files", type=int)
    parser.add_argument("--bytes", type=int)
    parser.add_argument("--cold", action="store_true")
    args = parser.parse_args()

    def with_gitea(count: int, size: int) -> Callable[[Path], str]:
        return lambda directory: forge(
            directory, args.files or count, args.bytes or size, args.runs, is_cold=args.cold
        )

    cases: dict[str, Callable[[Path], str]] = {
        "loopback": lambda directory: loopback(directory, args.mib, args.runs),
        "thin": lambda directory: thin(directory, args.thin_mib, args.mbit, args.runs),
        "second": lambda directory: second(directory, args.thin_mib),
        "small": lambda directory: small(directory, args.runs),
        "clone": lambda directory: short_clone(directory, args.runs),
        "forge": with_gitea(20, 5_000_000),
        "forge-small": with_gitea(500, 10_000),
        "forge-large": with_gitea(8, 256_000_000),
    }
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers and their files go too
    print(f"{machine()}; {subprocess.check_output(['git', 'lfs', 'version'], text=True).strip()}")
    for name in args.cases or CASES:
        with tempfile.TemporaryDirectory(prefix="bench-lfs-") as directory:
            print(f"\n{name}\n\n{cases[name](Path(directory))}", flush=True)
        print(f"load {os.getloadavg()[0]:.1f}")


# --- cases ----------------------------------------------------------------------------------------------------


def loopback(directory: Path, mib: int, runs: int) -> str:
    """All variants from one peer, interleaved, and how far above the floor git-lfs through megalfs is."""
    with people(directory, "ann", "bob") as (ann, bob):
        work = model(ann, mib)
        ann.git("push", "-q", "origin", "main", cwd=work)
        key = f"megalfs.key={ann.ok('auth', 'show', '-q').out.strip()}"
        peer = f"megalfs.peer={ann.address}"
        with nginx(directory, work, f"127.0.0.1:{free_port()}") as server:
            variants: dict[str, Callable[[], float]] = {
                "stock git-lfs from nginx": lambda: lfs_pull(bob, ann, [f"lfs.url={server}"]),
                "git-lfs through megalfs, SHA-256 proven": lambda: lfs_pull(bob, ann, [peer], is_fresh=True),
                "git-lfs through megalfs, trusted key": lambda: lfs_pull(
                    bob, ann, [peer, key], is_fresh=True
                ),
                "git-lfs through megalfs, handed over": lambda: lfs_pull(bob, ann, [peer]),
                "megalfs pull": lambda: megalfs_pull(bob, ann, peer),
            }
            times = interleaved(variants, runs)
    floor = statistics.median(times["git-lfs through megalfs, handed over"])
    return timetable(times, mib, floor, "x floor")


def thin(directory: Path, mib: int, mbit: float, runs: int) -> str:
    """Three peers against one server, each behind a link of `mbit`; the receiver's own link holds four of them."""
    reason = why_not()
    if reason is not None:
        return f"skipped: {reason}"
    with (
        people(directory, "ann", "bob") as (ann, bob),
        Network(2 + PEERS, mbit) as network,
        ExitStack() as stack,
    ):
        receiver, server, *seeders = network.hosts
        receiver.shape((PEERS + 1) * mbit)
        work = model(ann, mib)
        ann.git("push", "-q", "--no-verify", "origin", "main", cwd=work)  # pointers; the peers publish
        for index, host in enumerate(seeders):
            stack.enter_context(seeder(directory / f"seeder-{index}", host, work))
        address = stack.enter_context(nginx(directory, work, f"{server.address}:{PORT}", host=server))
        bob.prefix = receiver.command([])
        bob.environ["MEGALFS_LISTEN"] = f"{receiver.address}:{PORT}"
        peers = [f"megalfs.peer={host.address}:{PORT}" for host in seeders]
        variants: dict[str, Callable[[], float]] = {
            "stock git-lfs, one server": lambda: lfs_pull(bob, ann, [f"lfs.url={address}"]),
            f"git-lfs through megalfs, {PEERS} peers": lambda: lfs_pull(bob, ann, peers, is_fresh=True),
        }
        times = interleaved(variants, runs)
    return timetable(times, mib, statistics.median(times["stock git-lfs, one server"]), "x stock")


def second(directory: Path, mib: int) -> str:
    """Bytes that a version with small edits costs."""
    with people(directory, "ann", "bob") as (ann, bob):
        work = model(ann, mib)
        ann.git("push", "-q", "origin", "main", cwd=work)
        bob.environ["MEGALFS_PEERS"] = ann.address
        bob.git("clone", "-q", ann.directory / "work.git", "clone")
        before = received(bob)
        path = work / "0.safetensors"
        size = path.stat().st_size
        with path.open("r+b") as file:
            for index in range(EDITS):
                file.seek((index + 1) * size // (EDITS + 1))
                file.write(bytes(EDIT_BYTES))
        ann.git("commit", "-qam", "edits", cwd=work)
        ann.git("push", "-q", "origin", "main", cwd=work)
        bob.git("pull", "-q", cwd=bob.directory / "clone")
        fetched = received(bob) - before
    what = f"{EDITS} edits of {EDIT_BYTES} bytes in one of {FILES} files"
    row = [what, f"{size / 1e6:.1f}", f"{fetched / 1e6:.2f}", f"{fetched / size:.3f}"]
    return table(["second version", "stock git-lfs fetches MB", "megalfs fetches MB", "ratio"], [row])


def small(directory: Path, runs: int) -> str:
    """Many small files: the first clone of a machine, which starts its node, and others beside a running node."""
    with people(directory, "ann", "bob") as (ann, bob):
        stock = Person(directory / "stock")
        work = ann.new_repository()
        for index in range(SMALL_FILES):
            (work / f"{index}.bin").write_bytes(Random(index).randbytes(SMALL_BYTES))
        ann.git("add", "-A", cwd=work)
        ann.git("commit", "-qm", "files", cwd=work)
        start_fresh(ann)
        ann.git("push", "-q", "origin", "main", cwd=work)

        def cloned(person: Person, setting: str) -> float:
            target = person.directory / "clone"
            shutil.rmtree(target, ignore_errors=True)
            started = time.monotonic()
            person.git("clone", "-q", "-c", setting, ann.directory / "work.git", target)
            taken = time.monotonic() - started
            assert all(path.stat().st_size == SMALL_BYTES for path in target.glob("*.bin"))
            return taken

        def first() -> float:
            bob.kill_node()
            shutil.rmtree(bob.root, ignore_errors=True)
            return cloned(bob, peer)

        def beside_a_node(setting: str) -> float:
            start_fresh(bob)
            return cloned(bob, setting)

        peer = f"megalfs.peer={ann.address}"
        with lfs_server(work) as server:
            variants: dict[str, Callable[[], float]] = {
                "stock git-lfs": lambda: cloned(stock, f"lfs.url={server}"),
                "git-lfs through megalfs, the first time": first,
                "git-lfs through megalfs, its node running": lambda: beside_a_node(peer),
                "git-lfs through megalfs, from the same server": lambda: beside_a_node(
                    f"megalfs.server={server}"
                ),
                "git-lfs through megalfs, all on this disk": lambda: cloned(bob, peer),
            }
            times = interleaved(variants, runs)
    stock_s = statistics.median(times["stock git-lfs"])
    return timetable(times, SMALL_FILES * SMALL_BYTES / 2**20, stock_s, "x stock's time")


def short_clone(directory: Path, runs: int) -> str:
    """A clone so short that any fixed wait shows. Bob's node runs, and has an empty root."""
    with people(directory, "ann", "bob") as (ann, bob):
        stock = Person(directory / "stock")
        stock.prefix = ann.prefix
        start_fresh(ann)
        work, bare, full = (
            ann.new_repository(peer=ann.address),
            ann.directory / "work.git",
            directory / "full.git",
        )
        ann.commit(work, {f"{n}.bin": Random(n).randbytes(SMALL_BYTES) for n in range(CLONED_FILES)})
        ann.git("init", "-q", "--bare", full)
        for remote in (bare, full):
            ann.git("push", "-q", remote, "main", cwd=work)

        def cloned(person: Person, *argv: object) -> float:
            shutil.rmtree(target := person.directory / "clone", ignore_errors=True)
            start_fresh(bob)
            started = time.monotonic()
            person.git("clone", "-q", *argv, target)
            taken = time.monotonic() - started
            assert [path.stat().st_size for path in target.glob("*.bin")] == [SMALL_BYTES] * CLONED_FILES
            return taken

        server = f"lfs.url=http://{ann.address}/swarm/work.git/info/lfs"
        variants: dict[str, Callable[[], float]] = {
            "stock git-lfs": lambda: cloned(stock, "-c", server, bare),
            "git-lfs through megalfs": lambda: cloned(bob, bare),
            "the same, and the remote's directory has the objects": lambda: cloned(bob, full),
        }
        times = interleaved(variants, runs)
    stock_s = statistics.median(times["stock git-lfs"])
    return timetable(times, CLONED_FILES * SMALL_BYTES / 2**20, stock_s, "x stock's time")


def forge(directory: Path, count: int, size: int, runs: int, *, is_cold: bool) -> str:
    """Push and clone with Gitea. A tracker is named, and no peer has the files."""
    times: dict[str, list[float]] = {}  # git-lfs alone and megalfs take turns
    with running_gitea() as gitea, people(directory, "ann", "hub") as (ann, hub):
        stock = Person(directory / "stock")
        stock.prefix = ann.prefix
        tracker = f"127.0.0.1:{free_port()}"

        def timed(step: str, person: Person, work: Path, *argv: object) -> int:
            # Also before git-lfs alone, so that both start on a machine in the same state.
            hub.close()  # a new tracker does not know the node that pushed
            shutil.rmtree(hub.root, ignore_errors=True)
            hub.serve("tracker", listen=tracker)
            if is_cold:
                shutil.rmtree(ann.root, ignore_errors=True)
            else:
                start_fresh(ann)
            os.sync()
            touch_free_memory(directory, min(4 * count * size, 4 << 30))
            started = time.monotonic()
            code = person.try_git(*argv, cwd=work).code
            times.setdefault(step, []).append(time.monotonic() - started)
            ann.kill_node()  # its late work must not slow down the next run
            return code

        for run in range(runs):
            works = {person: person.directory / f"{person.directory.name}-{run}" for person in (stock, ann)}
            for person, work in works.items():
                person.git("clone", "-q", gitea.new_repository(work.name), work)
                person.git("lfs", "track", "*.bin", cwd=work)
                write_files(work, count, size)
                person.commit(work, {})
            ann.ok("lfs", "init-repo", "--tracker", f"http://{tracker}", cwd=works[ann])
            for person, work in works.items():
                assert not timed("push", person, work, "push", "-q", "origin", "main")
            for person, work in (CLONES if size < LARGE_BYTES else LARGE_CLONES) * list(works.items()):
                # Without a login, or the forge would hash a password for each file of plain git-lfs.
                assert not timed(
                    "clone", person, work, "clone", "-q", f"{gitea.url}/{gitea.user}/{work.name}.git", "clone"
                )
                cloned = [path.stat().st_size for path in work.glob("clone/*.bin")]
                assert cloned == [(work / "0.bin").stat().st_size] * count
                shutil.rmtree(work / "clone")
            for person, work in works.items():
                person.commit(work, {"lost.bin": Pointer(Oid(bytes(32)), size).encode()})
                assert timed("a missing object", person, work, "lfs", "fetch", "origin", "HEAD")
                shutil.rmtree(work)
    rows = []
    for step, each in times.items():
        ratios = [ours / alone for alone, ours in zip(each[::2], each[1::2], strict=True)]
        figures = (*map(statistics.median, (each[::2], each[1::2], ratios)), min(ratios), max(ratios))
        rows.append([step, *(f"{figure:.2f}" for figure in figures)])
    head = ["git-lfs alone, s", "with megalfs, s", "median ratio of a pair", "least", "greatest"]
    return table([f"{count} files of {size} bytes", *head], rows)


# --- the stage ------------------------------------------------------------------------------------------------


@contextmanager
def people(directory: Path, *names: str) -> Iterator[list[Person]]:
    """Users with megalfs installed. Their processes are stopped at the end."""
    made = [Person(directory / name).install() for name in names]
    for each in made:
        each.prefix = ["env"]  # commands start cold, as a user's do
    try:
        yield made
    finally:
        for each in made:
            each.close()


def write_files(work: Path, count: int, size: int) -> None:
    """Files that no other work tree has. Large ones are weights, which differ only in their last bytes."""
    if size >= LARGE_BYTES:
        weights = make_model(work / "0.bin", round(size / 2**20)).read_bytes()
    for number in range(count):
        random = Random(f"{work.name} {number}")
        with (work / f"{number}.bin").open("wb") as file:
            if size >= LARGE_BYTES:
                file.write(memoryview(weights)[:-8])
                file.write(random.randbytes(8))
            else:
                file.write(random.randbytes(size))


def model(ann: Person, mib: int) -> Path:
    """Ann's work tree with a model committed."""
    work = ann.new_repository()
    (work / ".gitattributes").write_text("*.safetensors filter=lfs diff=lfs merge=lfs -text\n")
    for index in range(FILES):
        make_model(work / f"{index}.safetensors", mib // FILES, seed=index)
    ann.git("add", "-A", cwd=work)
    ann.git("commit", "-qm", "model", cwd=work)
    return work


@contextmanager
def nginx(directory: Path, work: Path, address: str, *, host: Host | None = None) -> Iterator[str]:
    """nginx as an LFS server for the objects of a work tree; its URL."""
    objects = directory / "objects"
    objects.mkdir()
    for path in (work / ".git/lfs/objects").glob("??/??/*"):
        os.link(path, objects / path.name)
    answers = [
        {
            "oid": path.name,
            "size": path.stat().st_size,
            "authenticated": True,
            "actions": {"download": {"href": f"http://{address}/{path.name}"}},
        }
        for path in objects.iterdir()
    ]
    config = directory / "nginx.conf"
    config.write_text(
        NGINX.format(
            where=directory,
            address=address,
            objects=objects,
            user="user root;" if os.geteuid() == 0 else "",
            batch=json.dumps({"transfer": "basic", "objects": answers}),
        )
    )
    argv = ["nginx", "-c", str(config)]
    process = subprocess.Popen(host.command(argv) if host else argv, stderr=subprocess.DEVNULL)
    try:
        wait_until((directory / "nginx.pid").exists, "nginx")
        yield f"http://{address}"
    finally:
        process.terminate()
        process.wait()


@contextmanager
def lfs_server(work: Path) -> Iterator[str]:
    """An LFS server that has the objects of a work tree in memory; its URL."""
    objects = {path.name: path.read_bytes() for path in (work / ".git/lfs/objects").glob("??/??/*")}

    class Answers(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        wbufsize = 1 << 20
        disable_nagle_algorithm = True

        def do_GET(self) -> None:
            self.answer(objects[self.path[1:]])

        def do_POST(self) -> None:
            asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            found = [
                {**each, "authenticated": True, "actions": {"download": {"href": f"{url}/{each['oid']}"}}}
                for each in asked["objects"]
            ]
            self.answer(json.dumps({"transfer": "basic", "objects": found}).encode())

        def answer(self, content: bytes) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "application/vnd.git-lfs+json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield url
        server.shutdown()


@contextmanager
def seeder(directory: Path, host: Host, work: Path) -> Iterator[None]:
    """A peer in a namespace that has the whole model."""
    person = Person(directory)
    person.prefix = host.command([])
    try:
        files = sorted(work.glob("*.safetensors"))
        running = person.start("seed", *files, "--listen", f"{host.address}:{PORT}", "--json")
        wait_until(lambda: any(each.get("event") == "ready" for each in running.records), "a seeder")
        yield
    finally:
        person.close()


# --- measuring ------------------------------------------------------------------------------------------------


def interleaved(variants: Mapping[str, Callable[[], float]], runs: int) -> dict[str, list[float]]:
    """Seconds of each variant, round by round."""
    times: dict[str, list[float]] = {name: [] for name in variants}
    for _ in range(runs):
        for name, measure in variants.items():
            times[name].append(measure())
    return times


def timetable(times: Mapping[str, Sequence[float]], mib: float, base: float, against: str) -> str:
    """Each variant's median and best time, compared with the median of a reference variant."""
    rows = []
    for name, each in times.items():
        median = statistics.median(each)
        ratio = base / median if against == "x stock" else median / base
        rows.append([name, f"{median:.2f}", f"{min(each):.2f}", f"{mib / median:.0f}", f"{ratio:.2f}"])
    return table(["variant", "median s", "best s", "MiB/s", against], rows)


def clone(bob: Person, ann: Person, settings: Sequence[str]) -> Path:
    """A fresh clone of pointers."""
    target = bob.directory / "clone"
    shutil.rmtree(target, ignore_errors=True)
    flags = [part for setting in settings for part in ("-c", setting)]
    skip = {"GIT_LFS_SKIP_SMUDGE": "1"}
    bob.git("clone", "-q", *flags, ann.directory / "work.git", target, environ=skip)
    return target


def lfs_pull(bob: Person, ann: Person, settings: Sequence[str], *, is_fresh: bool = False) -> float:
    """Times `git lfs pull`. With `is_fresh`, the root is empty and its node is already running."""
    target = clone(bob, ann, settings)
    if is_fresh:
        start_fresh(bob)
    started = time.monotonic()
    bob.git("lfs", "pull", cwd=target)
    seconds = time.monotonic() - started
    for path in target.glob("*.safetensors"):
        assert path.stat().st_size > POINTER_BYTES, f"{path} is still a pointer"
    return seconds


def megalfs_pull(bob: Person, ann: Person, setting: str) -> float:
    """Seconds of `megalfs pull .`, Python's start included."""
    target = clone(bob, ann, [setting])
    bob.kill_node()
    shutil.rmtree(bob.root, ignore_errors=True)
    started = time.monotonic()
    bob.ok("-q", "pull", "--no-share", ".", cwd=target)
    return time.monotonic() - started


def start_fresh(bob: Person) -> None:
    """A node on an empty root."""
    bob.kill_node()
    shutil.rmtree(bob.root, ignore_errors=True)
    running = bob.start("lfs", "node")
    wait_until(lambda: "serving on" in running.err, "a node")


if __name__ == "__main__":
    main()
