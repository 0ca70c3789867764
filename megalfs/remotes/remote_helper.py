"""`git-remote-p2p`, `git-remote-megalfs` and `git-remote-mega` connect stock git to a peer.

The helper offers only `connect`. So git's own protocol runs at full efficiency, through one stream to the peer's
upload-pack or receive-pack. The node of this root does the work, behind its Unix socket. The helper is therefore a
small Python process without a key, TLS or an event loop. It dials the peer itself only if no node runs.

stdout carries the protocol, so messages go to stderr. stdin is read byte by byte up to `connect`, because the bytes
after it belong to git's protocol.
"""

import errno
import fcntl
import os
import socket
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import NoReturn

from megalfs import on_disk
from megalfs.errors import MegalfsError, TemporaryError, UsageError
from megalfs.git.lfs_settings import PERSONA_COPIES
from megalfs.remotes.first_clone import FirstClone, is_new_clone
from megalfs.remotes.helper_protocol import SERVICES, SOCKET_NAME, ask

LINE_BYTES_MAX = 4096
BLOCK_BYTES = 128 << 10
PIPE_BYTES = 1 << 20
EXIT_FAILED = 128  # the exit code of git's own helpers


def entry() -> NoReturn:
    """The console script: `git-remote-p2p <remote> <url>`."""
    sys.exit(main(sys.argv, converse))


def main(argv: list[str], speak: Callable[[str, str], int]) -> int:
    """Runs the helper protocol until git is done. Returns the exit code."""
    try:
        if len(argv) != 3:
            raise UsageError("git runs this program; it needs a remote and a URL")
        return speak(argv[1], argv[2])
    except MegalfsError as error:
        _report(error)
        return EXIT_FAILED
    except ConnectionError, KeyboardInterrupt:  # git, or the node of this root, went away
        return EXIT_FAILED


def say(line: str) -> None:
    """Shows the user one line, on stderr."""
    shown = "".join(char if char.isprintable() else "?" for char in line)
    os.write(2, f"megalfs: {shown}\n".encode())


def _report(error: MegalfsError) -> None:
    say(str(error))
    if error.hint:
        say(f"hint: {error.hint}")


def _die(error: MegalfsError) -> NoReturn:
    """Ends the helper from any thread."""
    _report(error)
    os._exit(EXIT_FAILED)


def converse(_remote: str, url: str) -> int:
    """Answers git's commands for a `p2p://` URL."""
    options: dict[str, str] = {}
    while line := read_line(lambda: os.read(0, 1)):
        word, _, rest = line.partition(" ")
        if word == "capabilities":
            os.write(1, b"option\nconnect\n\n")
        elif word == "connect" and rest in SERVICES:
            _connect(url, rest, options)
            return 0
        elif word == "option":
            # git applies all options itself; `servpath` (the user's --upload-pack) is ignored
            name, _, options[name] = rest.partition(" ")
            os.write(1, b"unsupported\n")
        else:
            os.write(1, b"fallback\n")
    return 0


def read_line(read_octet: Callable[[], bytes]) -> str:
    """One line without its end; empty at the end of input or at an empty line.

    Raises:
        UsageError: it is longer than any line of the protocol.
    """
    line = b""
    while not line.endswith(b"\n"):
        if len(line) > LINE_BYTES_MAX:
            raise UsageError("the line is too long for the remote helper protocol")
        octet = read_octet()
        if not octet:
            break
        line += octet
    return line.decode(errors="replace").rstrip("\n")


def _connect(url: str, service: str, options: Mapping[str, str]) -> None:
    home = choose_root(url, is_push=service == "git-receive-pack")
    with ExitStack() as stack:
        connection = connect_node(home)
        if connection is None:
            from megalfs.config import api_proxies, load
            from megalfs.remotes.direct import connect_directly, learn_name

            settings = load(flags={}, environ=os.environ)
            has_dht = bool(settings.dht) and not settings.socks
            needs_node = not learn_name(home, url, settings, api_proxies(os.environ), say, has_dht=has_dht)
            if not needs_node and connect_directly(
                home, url, service, _git_dir(), has_dht=has_dht, cluster_secret=settings.cluster_secret
            ):
                return
            from megalfs.remotes.temporary_node import temporary_node

            connection = connect_socket(stack.enter_context(temporary_node(home, settings)))
            if connection is None:
                raise TemporaryError("cannot ask the DHT without a node", hint="megalfs node start")
        _through_node(stack.enter_context(connection), url, service, options)


def _through_node(connection: socket.socket, url: str, service: str, options: Mapping[str, str]) -> None:
    first = FirstClone.find(os.environ.get("GIT_DIR"), options) if service == "git-upload-pack" else None
    request = {"url": url, "service": service, "bundles": first is not None}
    answer = ask(connection, request | {"socks": os.environ.get("MEGALFS_SOCKS", "")}, say)
    for note in answer.get("notes", ()):
        say(note)
    bundles = [Path(path) for path in answer.get("bundles", ())]
    with first.holding(bundles) if first is not None and bundles else nullcontext():
        os.write(1, b"\n")
        _splice(connection)


def _git_dir() -> Path:
    return Path(os.environ.get("GIT_DIR", "")).absolute()


def choose_root(url: str, *, is_push: bool = False) -> Path:
    """Chooses the user's root or a persona's. A new clone keeps its persona and SOCKS server."""
    home = _root_path()
    is_new = is_new_clone(os.environ.get("GIT_DIR"))
    signs: tuple[Path | str, ...] = (home / "personas", os.path.expanduser(PERSONA_COPIES))  # noqa: PTH111 - never raises
    if any(map(os.path.isdir, signs)) or home.parent.name == "personas":
        from megalfs.forge.personas import choose_persona
        from megalfs.remotes.push_guard import guard_push

        if (persona := choose_persona(home, [url])) is not None:
            home, os.environ["MEGALFS_ROOT"] = persona.path, str(persona.path)
            if is_new:
                persona.bind(_git_dir())
            if is_push:
                guard_push(persona, _git_dir(), _die)
            return home
    if is_new:
        from megalfs.engine.net import socks

        if socks.server():  # saves the import otherwise
            from megalfs.git.gitcmd import set_socks_proxy

            set_socks_proxy(_git_dir())
    return home


def connect_node(home: Path) -> socket.socket | None:
    """A connection to the node of a root; None if none runs."""
    # Try the usual path first. The imports for finding another path take a third of this program's time.
    return connect_socket(home / SOCKET_NAME) or connect_socket(_socket_path(home))


def _root_path() -> Path:
    named = os.environ.get("MEGALFS_ROOT") or os.environ.get("MEGAENGINE_ROOT") or "~/.megalfs"
    home = os.environ.get("HOME", "")
    if named.startswith("/") or (named.startswith("~/") and home.startswith("/")):
        return Path(named.replace("~", home, 1) if named.startswith("~") else named)
    from megalfs.config import root_path

    return root_path(os.environ)


def _socket_path(home: Path) -> Path | None:
    from megalfs.engine.store.root import Root
    from megalfs.errors import NotFoundError

    try:
        return Root.open(home, create=False).local / SOCKET_NAME
    except NotFoundError:
        return None


def connect_socket(path: Path | None) -> socket.socket | None:
    """A connection to the node that listens there; None when there is none."""
    if path is None or not on_disk.exists(path):
        return None
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        # A socket's path is limited to 107 bytes, so connect through the directory's descriptor.
        connection.connect(f"/proc/self/fd/{directory}/{path.name}")
    except OSError:
        connection.close()
        return None
    finally:
        os.close(directory)
    return connection


def _splice(connection: socket.socket) -> None:
    """Copies stdin to the peer and the peer's output to stdout, until that output ends."""
    upward = threading.Thread(target=_copy_up, args=(connection,), daemon=True)
    upward.start()
    with suppress(OSError):  # stdout may not be a pipe that we can enlarge
        fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    try:
        _move_down(connection)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        while block := connection.recv(BLOCK_BYTES):  # stdout is a file or a terminal
            _write_all(1, block)


def _move_down(connection: socket.socket) -> None:
    """Moves bytes from the socket to git's pipe inside the kernel, so that Python never copies a pack.

    It waits in `recv`, because splice would wait with the pipe locked and keep git from reading it. At the end, splice
    would also fail with EPIPE if git had finished and closed the pipe.
    """
    while connection.recv(1, socket.MSG_PEEK):
        os.splice(connection.fileno(), 1, PIPE_BYTES)


def _copy_up(connection: socket.socket) -> None:
    with suppress(OSError):
        while block := os.read(0, BLOCK_BYTES):
            connection.sendall(block)
    with suppress(OSError):
        connection.shutdown(socket.SHUT_WR)


def _write_all(fd: int, block: bytes) -> None:
    view = memoryview(block)
    while view:
        view = view[os.write(fd, view) :]


if __name__ == "__main__":
    entry()
