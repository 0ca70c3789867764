"""`megalfs doctor`: checks this machine and this root for anything that would make megalfs slow or fail.

Each finding has an observation, and an id that scripts may rely on. A problem also has a suggested fix.
"""

import shutil
import socket
import sqlite3
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from msgspec.structs import asdict

from megalfs import on_disk
from megalfs.cli.ui import count_text, size_text
from megalfs.engine.net.free_threads import has_lock
from megalfs.errors import BusyError, MegalfsError, NotAuthorisedError
from megalfs.lfs.doctor import Finding, examine

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.cli.ui import Row
    from megalfs.config import Settings
    from megalfs.engine.store.root import Root

FREE_BYTES_MIN = 1 << 30
FILES_MIN = 1024
TOOL_S_MAX = 5.0
DEFAULT_PORT = 7427
# Before this version, two writing connections can corrupt a WAL database. The index does not use WAL.
SQLITE_WAL_FIXED = (3, 51, 3)


def run_doctor(context: Context) -> int:
    """Prints every finding. Returns 0 unless a finding is bad."""
    findings = list(_examine(context) if context.args.speed is None else _speed(context))
    context.ui.rows(("STATE", "CHECK", "FOUND"), map(_row, findings))
    return int(any(finding.level == "bad" for finding in findings))


def _row(finding: Finding) -> Row:
    text = f"{finding.seen}{f'; {finding.fix}' if finding.fix else ''}"
    return asdict(finding), f"{finding.level:<4} {finding.id:<12} {text}", (finding.level, finding.id, text)


def _speed(context: Context) -> Iterator[Finding]:
    from megalfs.cli.doctor_speed import examine_speed
    from megalfs.syntax.hostport import HostPort

    host = HostPort.parse(context.args.speed, default_port=DEFAULT_PORT)
    return examine_speed(
        context, host, _nearest_parent(Path(context.settings().keep_dir or context.root_path))
    )


def _examine(context: Context) -> Iterator[Finding]:
    yield _python()
    yield _sqlite()
    yield from _kernels()
    yield _scheduler()
    yield _open_files()
    try:
        path = context.root_path
    except MegalfsError as error:
        yield Finding("root", "note", str(error), error.hint or "")
    else:
        yield from _root(context, path)
        yield _reflink(path)
        yield from examine(Path.cwd(), path, context.settings())
    yield _port(context)
    yield from (_tracker(url, context.settings()) for url in context.settings().trackers)
    yield _tool("git")
    yield _tool("git-lfs", "lfs")


def _python() -> Finding:
    version = ".".join(str(part) for part in sys.version_info[:3])
    kind = "" if has_lock() else ", free-threaded,"
    return Finding("python", "ok", f"{version}{kind} at {sys.executable}")


def _sqlite() -> Finding:
    if sqlite3.sqlite_version_info >= SQLITE_WAL_FIXED:
        return Finding("sqlite", "ok", sqlite3.sqlite_version)
    seen = f"{sqlite3.sqlite_version} has the WAL bug of two writers; megalfs keeps a rollback journal"
    return Finding("sqlite", "ok", seen)


def _kernels() -> Iterator[Finding]:
    import megalfs_ext

    for stage in ("cdc", "sha256", "blake3", "weights"):
        found = megalfs_ext.kernels(stage)
        seen = f"{found.default}, of {' '.join(found)}"
        if stage == "blake3" and not _is_blake3_right():
            fix = "check this machine's memory and CPU, and install megalfs again"
            yield Finding(
                "kernel-blake3", "bad", f"{seen}; its digests differ from the package blake3's", fix
            )
        elif found.wrong:
            fix = "check this machine's memory and CPU; megalfs does not use the faulty kernels"
            yield Finding(
                f"kernel-{stage}", "bad", f"{seen}; wrong results from {' '.join(found.wrong)}", fix
            )
        else:
            yield Finding(f"kernel-{stage}", "ok", seen)


def _is_blake3_right() -> bool:
    """The kernels test themselves only against portable C, which the same compiler has built."""
    from blake3 import blake3

    import megalfs_ext

    sample = blake3().digest(300_000)
    return all(
        megalfs_ext.blake3_many(sample, size.to_bytes(8, "little")) == blake3(sample[:size]).digest()
        for size in (0, 65, 1025, 17_000, len(sample))
    )


def _scheduler() -> Finding:
    found = find_spec("megalfs.engine.swarm.core.swarm")
    if found is not None and found.origin is not None and found.origin.endswith(".py"):
        fix = "reinstall megalfs without MEGALFS_PURE"
        return Finding("scheduler", "note", "Python: a node with many peers takes more CPU", fix)
    return Finding("scheduler", "ok", "compiled")


def _open_files() -> Finding:
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if 0 <= limit < FILES_MIN:
        return Finding(
            "open-files", "note", f"{limit} at most", f"ulimit -n {FILES_MIN} or more for many peers"
        )
    return Finding("open-files", "ok", f"{limit} at most")


def _root(context: Context, path: Path) -> Iterator[Finding]:
    try:
        root = context.root(create=False)
        root.check()
    except MegalfsError as error:
        level: Literal["note", "bad"] = "bad" if on_disk.exists(path) else "note"
        yield Finding(
            "root", level, str(error), error.hint or "let this user write there, or name another with --root"
        )
        yield _free_space(_nearest_parent(path))
        return
    yield Finding("root", "ok", f"{path}{', shared with other machines' if root.is_shared else ''}")
    try:
        yield from (_index(root), *_access(root))
    except BusyError as error:  # an older release has the root open
        yield Finding("index", "bad", str(error), error.hint or "")
    yield _free_space(path)
    running = root.processes.read_node()
    if running is None:
        yield Finding("node", "ok", "none runs on this root")
    else:
        yield Finding("node", "ok", f"pid {running.owner.pid} listens on {running.listen}")


def _index(root: Root) -> Finding:
    """Opens the index. This tests the file system features that SQLite needs: locks, links, sync."""
    from megalfs.engine.store.blobs import Store

    with Store(root) as store:
        count, directory = store.count(), store.index.file.directory
    seen = f"{count_text(count, 'blob')} in {directory or 'memory'}"
    if directory == root.local:
        return Finding("index", "ok", seen)
    fix = "a root on a local disk starts faster: --root DIR or MEGALFS_ROOT"
    return Finding(
        "index", "note", f"{seen}: the root cannot be written, or has no locks, links or sync", fix
    )


def _access(root: Root) -> list[Finding]:
    from megalfs.engine.store.blobs import Store

    with Store(root) as store:
        faults = store.access.faults()
    fix = "restore repos.sqlite from a backup, or name the readers again with publish or repo add --reader"
    return [Finding("access", "bad", each, fix) for each in faults] or [
        Finding("access", "ok", "the access lists are complete")
    ]


def _free_space(path: Path) -> Finding:
    free = shutil.disk_usage(path).free
    if free < FREE_BYTES_MIN:
        return Finding(
            "free-space", "note", f"{size_text(free)} at {path}", "free some space, or move the root"
        )
    return Finding("free-space", "ok", f"{size_text(free)} at {path}")


def _nearest_parent(path: Path) -> Path:
    return next(parent for parent in [path, *path.absolute().parents] if on_disk.exists(parent))


def _reflink(path: Path) -> Finding:
    """Tries to reflink a file from the root's file system into the current directory."""
    from megalfs.engine.writing.link_file import link_file

    root, here = _nearest_parent(path), Path.cwd()
    fix = (
        "files that both places need are copied; one file system with reflinks (XFS, Btrfs) would share them"
    )
    try:
        with tempfile.TemporaryDirectory(dir=root) as one, tempfile.TemporaryDirectory(dir=here) as two:
            source = Path(one) / "probe"
            source.write_bytes(b"megalfs")
            link_file(source, Path(two) / "probe", mode="reflink", to_work_tree=True, replace=False)
    except MegalfsError, OSError:
        return Finding("reflink", "note", f"none between {root} and {here}", fix)
    return Finding("reflink", "ok", f"between {root} and {here}")


def _port(context: Context) -> Finding:
    with suppress(MegalfsError):
        if (
            running := context.root(create=False).processes.read_node()
        ) and running.http_port == DEFAULT_PORT:
            return Finding("port", "ok", f"this root's node has {DEFAULT_PORT}")
    with socket.socket() as probe, suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("", DEFAULT_PORT))
        return Finding("port", "ok", f"{DEFAULT_PORT} is free")
    return Finding("port", "note", f"{DEFAULT_PORT} is taken", "a second node needs --listen HOST:PORT")


def _tracker(url: str, settings: Settings) -> Finding:
    from megalfs.engine.net import reach
    from megalfs.engine.net.web.http import HttpClient, check_status

    reach.name([url])
    try:
        check_status(HttpClient().get(f"{url.rstrip('/')}/healthz").status, url)
    except MegalfsError as error:
        fix = "compare the setting trackers with the address that megalfs tracker prints; firewalls must allow TCP"
        return Finding("tracker", "bad", str(error), fix)
    if settings.cluster_secret and _is_stranger(url, settings):
        fix = "this machine's secret has ended, or the tracker lacks it; on that one, type megalfs cluster join FILE"
        return Finding("tracker", "bad", f"{url} answers, but does not share the cluster's secret", fix)
    return Finding("tracker", "ok", f"{url} answers")


def _is_stranger(url: str, settings: Settings) -> bool:
    """Whether a tracker fails to prove that it has our secret. False if that cannot be told."""
    from megalfs.engine.net.event_loop import run_loop
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root
    from megalfs.syntax.sources import endpoint_of

    async def ask(store: Store) -> bool:
        node, place = PeerNode(store, settings, store.root.identity.load_or_create_key()), endpoint_of(url)
        try:
            session = await node.peers.connect(place.host, place.port)
            return not (node.cluster.is_alone or node.cluster.has(session.key))
        except MegalfsError as error:
            return isinstance(error, NotAuthorisedError) and not node.cluster.is_alone
        finally:
            await node.close()

    # The key is a new one, since a tracker of this root would count as ours by its key alone.
    with tempfile.TemporaryDirectory() as made, Store(Root.open(Path(made), create=True)) as store:
        return run_loop(ask(store))


def _tool(name: str, *argv: str) -> Finding:
    from megalfs.git.gitcmd import GIT_MIN, git_as_user, parse_git_version

    try:
        said = git_as_user(*argv, "version", timeout_s=TOOL_S_MAX).decode("utf-8", "replace")
    except MegalfsError:
        return Finding(name, "note", "not found", f"install {name} to pull into git repositories")
    seen = said.strip().splitlines()[0]
    if name == "git" and parse_git_version(said.encode()) < GIT_MIN:
        least = ".".join(map(str, GIT_MIN))
        return Finding(
            name,
            "note",
            seen,
            f"repositories between nodes need git {least}; git-lfs works with this version",
        )
    return Finding(name, "ok", seen)
