"""Runs git, nearly always in an environment of ours: nothing of the user's settings, nothing of a stranger's.

git reads settings from many places, and some of them name programs to run. Here the environment is empty but
for what stands below, settings come as GIT_CONFIG_* variables (an argument list is for everyone to read),
and hooks from a directory of ours. A repository's own config is read by git all the same: only repositories
that belong to this user are ever opened.
"""

from __future__ import annotations

import fcntl
import functools
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, BinaryIO

from megalfs.errors import MegalfsError, NotFoundError, StoreError

if TYPE_CHECKING:
    from asyncio.subprocess import Process

Setting = tuple[str, str]
GIT_MIN = (2, 31)  # an older git ignores GIT_CONFIG_COUNT, and with it which refs are hidden from others
GIT_S_MAX = 3600.0
PIPE_BYTES = 1 << 20
# Some KB from a stranger may unpack to any size, as a delta of a delta. A git that reads them gets so much of a core,
# and so much for one object; with each MB that it has more to read, 4 s and 2 MB more. The Linux kernel, which unpacks
# to fifty times its size, takes a tenth of that.
STRANGERS_CPU_S_MAX = 60
STRANGERS_OBJECT_BYTES_MAX = 128 << 20
_NETWORK_COMMANDS = frozenset({"clone", "fetch", "push", "ls-remote"})
_TOO_MUCH = re.compile(r"over limit|died of signal|exit -")
# Programs of before 2015 wrote such commits and trees, and forges take them. All else that fsck finds is refused.
OLD_HISTORY = ("badTimezone", "missingSpaceBeforeDate", "missingSpaceBeforeEmail", "zeroPaddedFilemode")
_SAFE: tuple[Setting, ...] = (
    ("transfer.fsckObjects", "true"),
    ("gc.auto", "0"),
    ("maintenance.auto", "false"),
    ("protocol.allow", "never"),  # nothing that we run fetches from anywhere ...
    ("protocol.file.allow", "always"),  # ... but bundles and repositories of this root
    ("core.fsmonitor", "false"),
    ("core.hooksPath", "/dev/null"),
    ("init.defaultBranch", "main"),
    ("advice.detachedHead", "false"),
    *((f"{command}.fsck.{message}", "ignore") for command in ("fetch", "receive") for message in OLD_HISTORY),
)


def git_environment(
    directory: Path | None, settings: Sequence[Setting] = (), more: Mapping[str, str] | None = None
) -> dict[str, str]:
    """The whole environment of one git process; later settings beat earlier ones, lists grow."""
    pairs = [*_SAFE, *([("safe.directory", str(directory))] if directory else []), *settings]
    environ = {
        "PATH": os.pathsep.join(os.get_exec_path()),
        "HOME": "/nonexistent",
        "LC_ALL": "C",
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_NO_REPLACE_OBJECTS": "1",
        "GIT_GRAFT_FILE": "/nonexistent",  # as replacements, grafts are for who made them
        "GIT_OPTIONAL_LOCKS": "0",
        "GIT_CONFIG_COUNT": str(len(pairs)),
    }
    for index, (name, value) in enumerate(pairs):
        environ |= {f"GIT_CONFIG_KEY_{index}": name, f"GIT_CONFIG_VALUE_{index}": value}
    return environ | dict(more or {})


def check_git() -> None:
    """Raises NotFoundError where git is older than GIT_MIN, or missing. git-lfs goes on working with an older one."""
    program = shutil.which("git")
    if program is None:
        raise NotFoundError("git is not installed", hint="apt install git")
    if (found := _version_of(program, Path(program).stat().st_mtime_ns)) < GIT_MIN:
        raise NotFoundError(
            f"this is git {_dotted(found)}; repositories between nodes need {_dotted(GIT_MIN)} or newer",
            hint="install a newer git",
        )


@functools.lru_cache(maxsize=4)
def _version_of(program: str, _: int) -> tuple[int, ...]:
    """Asked again when the program changed."""
    return parse_git_version(subprocess.run([program, "version"], capture_output=True, check=False).stdout)


def parse_git_version(said: bytes) -> tuple[int, ...]:
    """The first two numbers of what `git version` prints."""
    found = re.search(rb"(\d+)\.(\d+)", said)
    return (int(found[1]), int(found[2])) if found else (0, 0)


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def run_git(
    directory: Path | None,
    *argv: str | Path,
    stdin: bytes | BinaryIO | None = None,
    settings: Sequence[Setting] = (),
    error: type[MegalfsError] = StoreError,
    holding: int | None = None,
    is_strangers: bool = False,
    size: int = 0,
) -> bytes:
    """The standard output of one git command, run in `directory`.

    Args:
        stdin: a file is read from where it stands.
        holding: of `only_writer`: git keeps it open for as long as it runs.
        is_strangers: whether it reads what anybody may have offered, and so must not take all of this machine.
        size: of that, in bytes, where it may be more than a patch has.

    Raises:
        MegalfsError: of class `error`, with git's last line, when it fails.
        NotFoundError: there is no git.
    """
    words = ["git", *(("-C", str(directory)) if directory else ()), *map(str, argv)]
    more = {}
    if is_strangers:
        seconds = STRANGERS_CPU_S_MAX + 4 * (size >> 20)
        words = ["sh", "-c", f'ulimit -t {seconds} && exec "$@"', "sh", *words]
        settings = (("pack.threads", "1"), *settings)
        more = {"GIT_ALLOC_LIMIT": str(STRANGERS_OBJECT_BYTES_MAX + 2 * size)}
    try:
        done = subprocess.run(
            words,
            env=git_environment(directory, settings, more),
            input=stdin if isinstance(stdin, bytes) else None,
            stdin=None if isinstance(stdin, bytes) else stdin or subprocess.DEVNULL,
            capture_output=True,
            timeout=GIT_S_MAX,
            check=False,
            pass_fds=() if holding is None else (holding,),
        )
    except FileNotFoundError as missing:
        raise NotFoundError("git is not installed", hint="apt install git") from missing
    except subprocess.TimeoutExpired as expired:
        raise error(f"git {argv[0]} took more than {GIT_S_MAX:.0f} s") from expired
    if done.returncode:
        reason = _reason(done.stderr, done.returncode)
        if is_strangers and _TOO_MUCH.search(reason):
            reason = f"it unpacks to far more than it has ({reason})"
        raise error(f"git {argv[0]}: {reason}")
    return done.stdout


def _reason(said: bytes, code: int) -> str:
    """The line that says what went wrong; hints follow it, and the names of files."""
    lines = said.decode(errors="replace").strip().splitlines() or [f"exit {code}"]
    first = next(
        (at for at, line in enumerate(lines) if line.startswith(("fatal:", "error:"))), len(lines) - 1
    )
    more = lines[first + 1].strip() if lines[first].endswith(":") and lines[first + 1 :] else ""
    return f"{lines[first]} {more}".strip()[:300]


def git_as_user(
    *argv: str, cwd: Path | None = None, stdin: bytes | None = None, timeout_s: float | None = None
) -> bytes:
    """The standard output of one git command as the user runs it himself: with his settings, helpers and hooks.

    Raises:
        NotFoundError: there is no git.
        StoreError: git refused, with its last line, or took too long.
    """
    try:
        done = subprocess.run(
            ["git", *argv],
            cwd=cwd,
            env=_network_environment(argv) if _NETWORK_COMMANDS.intersection(argv) else None,
            input=stdin,
            stdin=subprocess.DEVNULL if stdin is None else None,
            capture_output=True,
            timeout=timeout_s,
            check=False,
        )
    except FileNotFoundError as error:
        raise NotFoundError("git is not installed", hint="install git and git-lfs") from error
    except subprocess.TimeoutExpired as error:
        raise StoreError(f"git {argv[0]} took more than {timeout_s:.0f} s") from error
    if done.returncode != 0:
        said = done.stderr.strip() or done.stdout.strip()  # git says there what it could not merge
        raise StoreError(f"git {argv[0]}: {_reason(said, done.returncode)}")
    return done.stdout


def git_with_server(url: str, *argv: str, stdin: bytes, settings: Sequence[Setting]) -> tuple[int, bytes]:
    """Exit code and output of the user's git talking to `url`. Its progress and errors go to the user's stderr."""
    environ = _network_environment([url], settings)
    done = subprocess.run(["git", *argv], env=environ, input=stdin, stdout=subprocess.PIPE, check=False)
    return done.returncode, done.stdout


def _network_environment(words: Sequence[str], settings: Sequence[Setting] = ()) -> dict[str, str]:
    """The user's environment with more settings, among them the SOCKS server for each URL in `words`."""
    from megalfs.net import socks

    environ, pairs = dict(os.environ), list(settings)  # noqa: TID251 - the user's git gets the user's environment
    if proxy := socks.url():
        pairs += socks.git_settings(proxy).items()
        # The user's proxy for one URL would beat http.proxy.
        pairs += [(f"http.{word}.proxy", proxy) for word in words if word.startswith(("http://", "https://"))]
        environ = {name: value for name, value in environ.items() if name.lower() != "no_proxy"}
        if allowed := environ.get("GIT_ALLOW_PROTOCOL"):
            environ["GIT_ALLOW_PROTOCOL"] = ":".join(set(allowed.split(":")) - {"ssh", "git"})
    for index, (name, value) in enumerate(pairs, start=int(environ.get("GIT_CONFIG_COUNT") or 0)):
        environ |= {f"GIT_CONFIG_KEY_{index}": name, f"GIT_CONFIG_VALUE_{index}": value}
        environ["GIT_CONFIG_COUNT"] = str(index + 1)
    return environ


def edit_as_user(text: str) -> str:
    """What the user makes of a text in the editor that git would start.

    Raises:
        StoreError: the editor failed.
    """
    editor = git_as_user("var", "GIT_EDITOR").decode().strip()
    with TemporaryDirectory(prefix="megalfs-") as directory:
        path = Path(directory, "MESSAGE.txt")
        path.write_text(text, encoding="utf-8")
        if subprocess.run(["sh", "-c", f'{editor} "$@"', "editor", str(path)], check=False).returncode:
            raise StoreError(f"the editor {editor!r} failed; nothing is changed")
        return path.read_text(encoding="utf-8", errors="replace")


@contextmanager
def only_writer(repository: Path) -> Iterator[int]:
    """Holds a bare repository that only this root writes, without what a killed git left in it. Blocks.

    A git that outlived its node has the file that is locked here open: it is waited for. Then nobody writes, and every
    lock file and half a pack is nobody's.
    """
    fd = os.open(repository / "megalfs-writer", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        with suppress(OSError):  # a file system without locks: then nothing is known to be nobody's
            fcntl.flock(fd, fcntl.LOCK_EX)
            for path in [*repository.rglob("*.lock"), *(repository / "objects").rglob("tmp_*")]:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        yield fd
    finally:
        os.close(fd)


async def start_git(
    directory: Path,
    *argv: str,
    settings: Sequence[Setting] = (),
    more: Mapping[str, str] | None = None,
) -> Process:
    """Starts a git command whose standard streams are ours."""
    import asyncio  # a third of the start of commands that run git and no event loop

    process = await asyncio.create_subprocess_exec(
        "git",
        *argv,
        cwd=directory,
        env=git_environment(directory, settings, more),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        limit=PIPE_BYTES,
    )
    transport = process._transport.get_pipe_transport(1)  # type: ignore[attr-defined]  # noqa: SLF001 - no other way
    _widen(transport.get_extra_info("pipe"))
    return process


async def end_git(process: Process) -> None:
    """Kills a git that still runs.

    With its pipes: while one is full of what nobody reads any more, asyncio waits for the process for ever.
    """
    if process.returncode is None:
        process._transport.close()  # type: ignore[attr-defined]  # noqa: SLF001 - no other way
        await process.wait()


def _widen(pipe: BinaryIO) -> None:
    """Gives a pipe a megabyte instead of 64 KiB: a quarter of the turns, for who copies packs through Python."""
    with suppress(OSError, ValueError, AttributeError):  # no room for this user; closed by now; no Linux
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
