"""Forks the other agents of a git-lfs run from its first agent, which is faster than starting Python for each.

megalfs_ext/programs/agent_starter.c gives the first agent a listening socket. Each later starter sends its three
standard streams there, with the messages that it has read. It gets one byte before the fork uses them, and exits when
the fork closes the connection. Without that byte it starts an agent itself.
"""

import _socket
import os
import select
import sys

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from collections.abc import Callable

EARLY_BYTES_MAX = 65536
END_S_MAX = 6.0  # git-lfs ends all its agents at once, but one may wait 5 s for the notes about a push


class Forks:
    """A child of the first agent that makes the forks. It has a clean state, whatever the agent is doing."""

    def __init__(self, listener: int, serve: Callable[[bytes], None]) -> None:
        """
        Args:
            serve: runs in each fork, with the messages that its starter has read.
        """
        self._serve = serve
        self._listener = _socket.socket(fileno=listener)
        self._agent_end, self._child_end = _socket.socketpair()
        self._pid = _fork(self._accept)
        self._listener.close()
        self._child_end.close()

    def close(self) -> None:
        """Waits for the child, which waits for the forks. In a container, orphans may stay zombies for good."""
        self._agent_end.shutdown(_socket.SHUT_WR)
        if self._pid and select.select([self._agent_end], [], [], END_S_MAX)[0]:
            os.waitpid(self._pid, 0)

    def _accept(self) -> None:
        self._agent_end.close()
        _use_streams([os.open(os.devnull, os.O_RDWR) for _ in range(3)])  # git-lfs waits for EOF on its pipes
        forks = []
        while self._child_end not in select.select([self._child_end, self._listener], [], [])[0]:
            starter = _socket.socket(fileno=self._listener._accept()[0])  # type: ignore[attr-defined]  # noqa: SLF001
            if _user_of(starter) == os.geteuid():
                forks.append(_fork(self._take_over, starter))
            starter.close()
        self._listener.close()
        for pid in filter(None, forks):
            os.waitpid(pid, 0)

    def _take_over(self, starter: _socket.socket) -> None:
        self._listener.close()
        self._child_end.close()
        messages, ((_, _, streams),), _, _ = starter.recvmsg(EARLY_BYTES_MAX, _socket.CMSG_SPACE(3 * 4))
        _use_streams(memoryview(streams).cast("i").tolist())
        starter.send(b"!")
        self._serve(messages)


def _fork(work: Callable[..., None], *arguments: object) -> int:
    """Runs `work` in a child, and returns its pid; 0 if the system allows no more processes."""
    try:
        pid = os.fork()
    except OSError:
        return 0
    if pid == 0:
        try:
            work(*arguments)
        except Exception:  # noqa: BLE001 - git-lfs shows an agent's stderr with GIT_TRACE
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(0)
    return pid


def _use_streams(descriptors: list[int]) -> None:
    """Makes three descriptors stdin, stdout and stderr."""
    for number, descriptor in zip(range(3), descriptors, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def _user_of(sock: _socket.socket) -> int:
    """The uid of a socket's peer. Any user can connect to an abstract socket."""
    return memoryview(sock.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)).cast("I")[1]
