"""Runs git, nearly always in a controlled environment, without the user's or a stranger's settings.

git reads settings from many places, and some settings name programs to run. So the environment has only the variables
set below, and hooks come from our own directory. Settings are passed as GIT_CONFIG_* variables, because every user can
read an argument list. git still reads a repository's own config, so megalfs opens only repositories that this user owns
or has shared.
"""

import fcntl
import functools
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import TYPE_CHECKING, BinaryIO

from megalfs import on_disk
from megalfs.engine.disk.byte_locks import unlock
from megalfs.errors import ConfigError, MegalfsError, NotFoundError, StoreError
from megalfs.syntax.text import decode_text

if TYPE_CHECKING:
    from asyncio.subprocess import Process

Setting = tuple[str, str]
GIT_MIN = (2, 31)  # an older git ignores GIT_CONFIG_COUNT, and so would not hide refs from peers
GIT_S_MAX = 3600.0
PIPE_BYTES = 1 << 20
# A few KB of untrusted input can unpack to any size, through nested deltas. These constants limit git's CPU time and
# the size of one object. Each MB of input adds 4 s and 2 MB. The Linux kernel, which unpacks to fifty times its size,
# needs a tenth of that.
STRANGERS_CPU_S_MAX = 60
STRANGERS_OBJECT_BYTES_MAX = 128 << 20
_NETWORK_COMMANDS = frozenset({"clone", "fetch", "push", "ls-remote"})
_TOO_MUCH = re.compile(r"over limit|died of signal|exit -")
# Programs wrote such commits and trees before 2015, and forges accept them. All other fsck findings are refused.
OLD_HISTORY = ("badTimezone", "missingSpaceBeforeDate", "missingSpaceBeforeEmail", "zeroPaddedFilemode")
_SAFE: tuple[Setting, ...] = (
    ("transfer.fsckObjects", "true"),
    ("gc.auto", "0"),
    ("maintenance.auto", "false"),
    ("protocol.allow", "never"),  # our git commands fetch nothing ...
    ("protocol.file.allow", "always"),  # ... except this root's bundles and repositories
    ("core.fsmonitor", "false"),
    ("core.hooksPath", "/dev/null"),
    ("safe.bareRepository", "all"),  # git 3 would not open our copies
    ("init.defaultRefFormat", "files"),  # an older git may run in the same root
    ("init.defaultBranch", "main"),
    ("advice.detachedHead", "false"),
    *((f"{command}.fsck.{message}", "ignore") for command in ("fetch", "receive") for message in OLD_HISTORY),
)


def git_environment(
    directory: Path | None, settings: Sequence[Setting] = (), more: Mapping[str, str] | None = None
) -> dict[str, str]:
    """The whole environment of one git process. Later settings override earlier ones, or extend lists."""
    pairs = [*_SAFE, *([("safe.directory", str(directory))] if directory else []), *settings]
    environ = {
        "PATH": os.pathsep.join(os.get_exec_path()),
        "HOME": "/nonexistent",
        "LC_ALL": "C",
        "EMAIL": "megalfs@invalid",  # for a reflog; without it, git asks the name server for this machine
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": _global_config(directory),
        "GIT_TERMINAL_PROMPT": "0",
        "GIT_NO_REPLACE_OBJECTS": "1",
        "GIT_GRAFT_FILE": "/nonexistent",  # grafts, like replacements, are only for the local user
        "GIT_OPTIONAL_LOCKS": "0",
        "GIT_CONFIG_COUNT": str(len(pairs)),
    }
    for index, (name, value) in enumerate(pairs):
        environ |= {f"GIT_CONFIG_KEY_{index}": name, f"GIT_CONFIG_VALUE_{index}": value}
    if directory is not None and _is_git_dir(directory):
        # git searches upwards if a repository is damaged, and may find another one.
        # The entry in /proc also works for a path with symlinks or colons.
        environ["GIT_CEILING_DIRECTORIES"] = f"/proc/self/cwd/..:{directory.parent}"
    return environ | dict(more or {})


def _is_git_dir(directory: Path) -> bool:
    """Whether a directory is a repository itself, perhaps a damaged one, and not a part of a work tree."""
    has_parts = (os.path.lexists(directory / name) for name in ("HEAD", "config"))
    return directory.name.endswith(".git") or all(has_parts)


def _global_config(directory: Path | None) -> str:
    """The path of git's global settings. They are empty, unless the repository belongs to another user."""
    with suppress(OSError):
        if directory is not None and directory.stat().st_uid != os.geteuid():
            return f"/proc/{os.getpid()}/fd/{_safe_directory_file(directory)}"
    return os.devnull


@functools.cache
def _safe_directory_file(directory: Path) -> int:
    """A nameless file that stays open. Before 2.38, git reads `safe.directory` only from files."""
    from tempfile import TemporaryFile

    quoted = os.fsencode(directory).replace(b"\\", b"\\\\").replace(b'"', b'\\"').replace(b"\n", b"\\n")
    with TemporaryFile() as file:
        file.write(b'[safe]\n\tdirectory = "%b"\n' % quoted)
        return os.dup(file.fileno())


def check_git() -> None:
    """Raises NotFoundError if git is missing or older than GIT_MIN. git-lfs still works with an older git."""
    program = shutil.which("git")
    if program is None:
        raise NotFoundError("git is not installed", hint="apt install git")
    if (found := _version_of(program, Path(program).stat().st_mtime_ns)) < GIT_MIN:
        raise NotFoundError(
            f"git {_dotted(found)} is too old; sharing repositories needs {_dotted(GIT_MIN)} or newer",
            hint="install a newer git",
        )


@functools.lru_cache(maxsize=4)
def _version_of(program: str, _: int) -> tuple[int, ...]:
    """The second argument invalidates the cache when the program changes."""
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
        stdin: a file is read from its current position.
        holding: the descriptor from `only_writer`. git keeps it open while it runs.
        is_strangers: the input is untrusted, so git's CPU time and memory are limited.
        size: the size of that input in bytes, if it may be larger than a patch.

    Raises:
        MegalfsError: git failed. It has the class `error`, and contains git's last line.
        NotFoundError: git is not installed.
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
            reason = f"the input expands far beyond its size ({reason})"
        raise error(f"git {argv[0]}: {reason}")
    return done.stdout


def _reason(said: bytes, code: int) -> str:
    """Extracts git's error line from output that continues with hints and file names."""
    lines = said.decode(errors="replace").strip().splitlines() or [f"exit {code}"]
    first = next(
        (at for at, line in enumerate(lines) if line.startswith(("fatal:", "error:", " ! ["))), len(lines) - 1
    )
    more = lines[first + 1].strip() if lines[first].endswith(":") and lines[first + 1 :] else ""
    return f"{lines[first]} {more}".strip()[:300]


def git_as_user(
    *argv: str, cwd: Path | None = None, stdin: bytes | None = None, timeout_s: float | None = None
) -> bytes:
    """The standard output of one git command, run with the user's settings, helpers and hooks.

    Raises:
        NotFoundError: git is not installed.
        StoreError: git took too long, or failed. A failure includes git's last line.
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
        said = done.stderr.strip() or done.stdout.strip()  # git reports merge conflicts on stdout
        raise StoreError(f"git {argv[0]}: {_reason(said, done.returncode)}")
    return done.stdout


def git_with_server(url: str, *argv: str, stdin: bytes, settings: Sequence[Setting]) -> tuple[int, bytes]:
    """Exit code and output of the user's git talking to `url`. Its progress and errors go to the user's stderr."""
    environ = _network_environment([url], settings)
    done = subprocess.run(["git", *argv], env=environ, input=stdin, stdout=subprocess.PIPE, check=False)
    return done.returncode, done.stdout


def _network_environment(words: Sequence[str], settings: Sequence[Setting] = ()) -> dict[str, str]:
    """The user's environment with more settings, among them the SOCKS server for each URL in `words`."""
    from megalfs.engine.net import socks

    environ, pairs = dict(os.environ), list(settings)  # noqa: TID251 - the user's git gets the user's environment
    if proxy := socks.url():
        pairs += socks.git_settings(proxy).items()
        # The user's proxy for one URL would override http.proxy.
        pairs += [(f"http.{word}.proxy", proxy) for word in words if word.startswith(("http://", "https://"))]
        environ = {name: value for name, value in environ.items() if name.lower() != "no_proxy"}
        if allowed := environ.get("GIT_ALLOW_PROTOCOL"):
            environ["GIT_ALLOW_PROTOCOL"] = ":".join(set(allowed.split(":")) - {"ssh", "git"})
    for index, (name, value) in enumerate(pairs, start=int(environ.get("GIT_CONFIG_COUNT") or 0)):
        environ |= {f"GIT_CONFIG_KEY_{index}": name, f"GIT_CONFIG_VALUE_{index}": value}
        environ["GIT_CONFIG_COUNT"] = str(index + 1)
    return environ


def set_socks_proxy(git_dir: Path) -> None:
    """Gives a repository this process's SOCKS server, if any. git-lfs connects to servers by itself."""
    from megalfs.engine.net import socks

    if proxy := socks.url():
        for setting in socks.git_settings(proxy).items():
            run_git(git_dir, "config", "--local", *setting)


def edit_as_user(text: str) -> str:
    """Lets the user edit a text in git's editor, and returns the result.

    Raises:
        StoreError: the editor failed.
        ConfigError: the editor did not save UTF-8.
    """
    editor = git_as_user("var", "GIT_EDITOR").decode().strip()
    with TemporaryDirectory(prefix="megalfs-") as directory:
        path = Path(directory, "MESSAGE.txt")
        path.write_text(text, encoding="utf-8")
        if subprocess.run(["sh", "-c", f'{editor} "$@"', "editor", str(path)], check=False).returncode:
            raise StoreError(f"the editor {editor!r} failed; nothing is changed")
        written = path.read_bytes()
    try:
        return decode_text(written, name="the edited text")
    except ConfigError as error:
        with NamedTemporaryFile(prefix="megalfs-", suffix=".txt", delete=False) as kept:
            kept.write(written)
        raise ConfigError(f"{error}; it is kept in {kept.name}", hint=error.hint) from error


@contextmanager
def only_writer(repository: Path) -> Iterator[int]:
    """Locks a bare repository that only this root writes, and removes what a killed git left in it. Blocks.

    A git process that outlived its node still holds the lock, so this waits for it. After that no process is writing,
    and all lock files and partial packs are stale.
    """
    fd = os.open(repository / "megalfs-writer", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        with suppress(OSError):  # without file locks, no file is known to be stale
            fcntl.flock(fd, fcntl.LOCK_EX)
            for path in [
                *on_disk.rglob(repository, "*.lock"),
                *on_disk.rglob(repository / "objects", "tmp_*"),
            ]:
                shutil.rmtree(path) if on_disk.is_dir(path) else path.unlink()
        yield fd
        unlock(fd)  # after an error, a child of git may still be writing
    finally:
        os.close(fd)


async def start_git(
    directory: Path,
    *argv: str,
    settings: Sequence[Setting] = (),
    more: Mapping[str, str] | None = None,
) -> Process:
    """Starts a git command with pipes for its standard streams."""
    import asyncio  # would take a third of the startup time of commands without an event loop

    process = await asyncio.create_subprocess_exec(
        *("git", "-C", str(directory), *argv),  # with `cwd`, a mount that hangs would block the event loop
        env=await asyncio.to_thread(git_environment, directory, settings, more),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        limit=PIPE_BYTES,
    )
    transport = process._transport.get_pipe_transport(1)  # type: ignore[attr-defined]  # noqa: SLF001 - no other way
    _widen(transport.get_extra_info("pipe"))
    return process


async def end_git(process: Process) -> None:
    """Kills a running git process, and closes its pipes.

    asyncio would wait for the process forever while a pipe is full of unread data.
    """
    if process.returncode is None:
        process._transport.close()  # type: ignore[attr-defined]  # noqa: SLF001 - no other way
        await process.wait()


def _widen(pipe: BinaryIO) -> None:
    """Enlarges a pipe from 64 KiB to 1 MiB. Copying packs through Python then takes a quarter of the reads."""
    with suppress(OSError, ValueError):  # the user's limit is reached, or the pipe is closed
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
