"""`import megalfs`: the functions, as programs and notebooks call them."""

import asyncio
import inspect
import pydoc
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest
from processes import REPOSITORY, ask, environment

import megalfs
from megalfs import Snapshot
from megalfs.engine.net.limiter import RateLimiter
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import UsageError

PAGE = REPOSITORY / "docs" / "library.md"
SIZE = 3_000_000  # some ten chunks


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A user's home, and the current directory."""
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def link(home: Path) -> Iterator[str]:
    """The link to a file that another root serves."""
    (home / "model.bin").write_bytes(Random(1).randbytes(SIZE))
    with megalfs.Node("model.bin", listen="127.0.0.1:0", root=home / "seeder") as node:
        yield node.links[0]


def test_the_examples_of_the_page_work(tmp_path: Path) -> None:
    """Runs the example verbatim. Its second block has a separate root, as on another machine."""
    blocks = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    elsewhere = f"import os\nos.environ['MEGALFS_ROOT'] = {str(tmp_path / 'other')!r}\n"
    program = tmp_path / "page.py"
    program.write_text("\n".join([blocks[0], elsewhere, *blocks[1:]]), encoding="utf-8")
    (tmp_path / "weights").mkdir()
    for name in ("a.bin", "b.bin"):
        (tmp_path / "weights" / name).write_bytes(name.encode() * 100_000)
    environ = environment(tmp_path)
    done = subprocess.run(
        [sys.executable, program], cwd=tmp_path, env=environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert lines[0].startswith("megalfs:")
    assert lines[1:3] == [f"{tmp_path / 'models' / name} 500000" for name in ("a.bin", "b.bin")]
    assert "no-such-name" in lines[3]
    types = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--cache-dir", REPOSITORY / ".mypy_cache", program],
        cwd=REPOSITORY, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert types.returncode == 0, types.stdout


def test_importing_it_loads_nothing() -> None:
    program = "import sys; before = {*sys.modules}; import megalfs; print(*sorted({*sys.modules} - before))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["megalfs", "megalfs.errors", "megalfs.version"]
    assert all(hasattr(megalfs, name) for name in dir(megalfs))


def test_help_lists_every_public_name() -> None:
    shown = pydoc.plain(pydoc.render_doc(megalfs))
    assert [name for name in megalfs.__all__ if f" {name}(" not in shown and not name.startswith("__")] == []


def test_every_public_signature_can_be_inspected() -> None:
    """`inspect` evaluates annotations, so none may name what only a type checker imports."""
    public = [each for name in megalfs.__all__ if callable(each := getattr(megalfs, name))]
    classes = [each for each in public if inspect.isclass(each)]
    methods = [each for one in classes for _, each in inspect.getmembers(one, inspect.isfunction)]
    for function in (*filter(inspect.isfunction, public), *methods):
        if not function.__name__.startswith("_") or function.__name__ == "__init__":
            assert inspect.signature(function) is not None


def test_a_pull_where_an_event_loop_runs_and_from_threads(
    home: Path, link: str, capfd: pytest.CaptureFixture[str]
) -> None:
    handlers = [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM)]
    told: list[tuple[threading.Thread, Snapshot]] = []

    async def cell() -> megalfs.PullSummary:
        return megalfs.pull(
            link, "cell.bin", on_progress=lambda now: told.append((threading.current_thread(), now))
        )

    assert asyncio.run(cell()).files[0].path == home / "cell.bin"
    assert {thread for thread, _ in told} == {threading.current_thread()}
    assert told[-1][1].bytes_verified == told[-1][1].bytes_total > 0
    with ThreadPoolExecutor(3) as pool:
        roots = [home / f"root{number}" for number in range(3)]
        list(pool.map(lambda root: megalfs.pull(link, f"{root}.bin", root=root), roots))
    assert all(Path(f"{root}.bin").read_bytes() == (home / "model.bin").read_bytes() for root in roots)
    assert handlers == [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM)]
    assert capfd.readouterr() == ("", "")


class Enough(Exception):  # noqa: N818 - not an error
    """The caller has seen enough."""


def test_cancelling_or_raising_stops_the_work_and_keeps_received_bytes(
    home: Path, link: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    debt_s, taken = RateLimiter.debt_s, list[int]()

    def hold_the_end(limiter: RateLimiter, count: int) -> float:
        """A limited pull does not finish before it is stopped."""
        if limiter.rate is None:
            return 0.0
        taken.append(count)
        return debt_s(limiter, count) if sum(taken) < SIZE else 60.0

    monkeypatch.setattr(RateLimiter, "debt_s", hold_the_end)

    def stop(_: Snapshot) -> None:
        raise Enough

    slow = {"limit_down": "4M", "root": home / "slow"}

    async def cancelled() -> None:
        begun = asyncio.Event()

        def begin(now: Snapshot) -> None:
            if now.bytes_verified > SIZE // 3:  # some chunks are whole
                begun.set()

        task = asyncio.create_task(megalfs.pull_async(link, "x.bin", on_progress=begin, **slow))
        await asyncio.wait_for(begun.wait(), 60)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        with pytest.raises(Enough):
            await megalfs.pull_async(link, "x.bin", on_progress=stop, **slow)
        with pytest.raises(Enough):
            await megalfs.publish_async("model.bin", on_progress=stop)

    asyncio.run(cancelled())
    (home / "new.bin").write_bytes(Random(2).randbytes(SIZE))
    with pytest.raises(Enough):
        megalfs.publish("new.bin", on_progress=stop)
    with pytest.raises(Enough):
        megalfs.pull(link, "y.bin", on_progress=stop)
    assert not (home / "x.bin").exists()
    assert megalfs.pull(link, "x.bin", root=home / "slow").tally.bytes_reused > 0


def test_a_file_with_readers_is_hidden_from_other_clients(home: Path) -> None:
    (home / "plan.bin").write_bytes(b"plan" * 1000)
    reader = str(SigningKey(bytes(32)).public)
    with megalfs.Node(listen="127.0.0.1:0") as node:

        def status(**given: str) -> int:
            oid = megalfs.publish("plan.bin", **given).oid
            return ask(node.address, f"/v1/file/{oid}").status

        assert [status(), status(reader=reader), status(), status(reader="all")] == [200, 404, 404, 200]
    with pytest.raises(UsageError):
        megalfs.publish("plan.bin", reader=["all", reader])


def test_publish_gives_a_version_a_second_name(home: Path) -> None:
    (home / "one.bin").write_bytes(b"one")
    (home / "two.bin").write_bytes(b"two")
    first = megalfs.publish("one.bin", name="m", label="v1")
    megalfs.publish("two.bin", name="m")
    for source, name in (("m@v1", "a"), (f"m@{str(first.oid)[:12]}", "b")):
        assert megalfs.publish(source, name=name).oid == first.oid
        megalfs.pull(name, f"{name}.bin")
        assert (home / f"{name}.bin").read_bytes() == b"one"
    with pytest.raises(UsageError, match="keeps its files"):
        megalfs.publish("m@v1", name="c", live=True)
    with pytest.raises(megalfs.MegalfsError, match="'m@v9' is not published"):
        megalfs.publish("m@v9", name="c")


def test_pull_takes_what_publish_returns(home: Path) -> None:
    (home / "plan.bin").write_bytes(b"plan")
    with megalfs.Node(listen="0.0.0.0:0") as node:
        assert not node.address.startswith("0.0.0.0")
        published = megalfs.publish("plan.bin")
        for number, target in enumerate((published, published.link, [published])):
            megalfs.pull(target, f"got{number}", peer=[node.address], root=home / "other", share=False)
            assert (home / f"got{number}").read_bytes() == b"plan"
        assert megalfs.unpublish("plan.bin") == [home / "plan.bin"]
        assert ask(node.address, f"/v1/file/{published.oid}").status == 404
