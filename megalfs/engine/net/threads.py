"""Threads for work that must not block the event loop.

| | for | may wait for |
|---|---|---|
| `asyncio.to_thread` | disk and CPU work for this node | neither the network nor the event loop |
| `for_asker` | disk and CPU work for incoming requests | neither the network nor the event loop |
| `in_daemon_thread`, `each_in_daemon_thread` | outgoing requests | everything |
| `DaemonPool` | DNS lookups, requests to buckets | the network |

The first two use pools that the event loop itself needs. So a pool thread that waits for the loop could deadlock, and
`wait_for_loop` raises an error in such a thread. The interpreter does not wait for daemon threads, so a peer that never
answers cannot delay the exit.
"""

import asyncio
import contextlib
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from megalfs.engine.disk import mounts
from megalfs.engine.net.tasks import to_the_end
from megalfs.errors import BusyError, CancelledByUserError, MegalfsError

TURN_S_MAX = 7.0  # a caller waits for 10 s
ANSWERING_MAX = 8

asker: ContextVar[str] = ContextVar("asker", default="")
"""The address whose request the current task answers."""


class _Thread(threading.local):
    """Thread-local state."""

    is_in_no_pool = False
    answering: _Answering | None = None  # of the loop that last ran in this thread


_thread = _Thread()


def wait_for_loop[T](
    loop: asyncio.AbstractEventLoop,
    work: Coroutine[Any, Any, T],
    *,
    timeout_s: float | None = None,
    is_in_no_pool: bool = False,
) -> T:
    """Runs a coroutine on the event loop, and blocks until it is done.

    Args:
        is_in_no_pool: the caller guarantees that it runs in a dedicated thread.

    Raises:
        RuntimeError: this thread belongs to a pool, which the work may need. Or the loop is closed.
        TimeoutError: the work exceeded `timeout_s`, and is cancelled.
    """
    if not (is_in_no_pool or _thread.is_in_no_pool):
        work.close()
        raise RuntimeError(
            "a thread of a pool must not wait for the event loop: await, or use in_daemon_thread"
        )
    try:
        answer = asyncio.run_coroutine_threadsafe(work, loop)  # noqa: TID251 - the only place
    except RuntimeError:  # the node has stopped, and this thread has outlived it
        work.close()
        raise
    try:
        return answer.result(timeout_s)
    finally:
        answer.cancel()


def start_daemon[T](function: Callable[[], T]) -> Future[T]:
    """Runs a function in a new thread, which does not delay the exit."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            done.set_result(function())
        except BaseException as error:  # noqa: BLE001 - raised again by `result`
            done.set_exception(error)

    threading.Thread(target=run, name="megalfs", daemon=True).start()
    return done


class Pool(ThreadPoolExecutor):
    """Python closes all pools when the main thread ends. This one goes on for a program's other threads."""

    _is_closed = False

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError as error:
            if self._is_closed or not str(error).startswith("cannot schedule"):
                raise
        return start_daemon(partial(fn, *args, **kwargs))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._is_closed = True
        super().shutdown(wait, cancel_futures=cancel_futures)


class Turns:
    """Limits concurrent requests. One address gets at most half of the slots. Further requests wait."""

    def __init__(self, count: int) -> None:
        self._all = asyncio.Semaphore(count)
        self._share = max(1, count // 2)
        self._of: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @contextlib.asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Waits for a free slot and holds it."""
        own = self._of.setdefault(asker.get(), asyncio.Semaphore(self._share))
        async with own, self._all:
            yield

    @property
    def is_full(self) -> bool:
        """Whether another request from the current client's address would have to wait."""
        own = self._of.get(asker.get())
        return self._all.locked() or (own is not None and own.locked())


class _Answering:
    """One event loop's pool for incoming requests. Loops cannot share semaphores, and a fork leaves no threads."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.turns = Turns(ANSWERING_MAX)
        self._pools: dict[int, ThreadPoolExecutor] = {}

    def pool(self, outages: int) -> ThreadPoolExecutor:
        """A new pool follows each outage of a mount, since the threads of the old one may be stuck."""
        if outages not in self._pools:
            self._pools = {outages: Pool(ANSWERING_MAX, thread_name_prefix="megalfs-answer")}
        return self._pools[outages]


async def for_asker[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """As `asyncio.to_thread`, for work on incoming requests: disk, hashing, signatures, long loops."""
    answering = _thread.answering
    if answering is None or answering.loop is not asyncio.get_running_loop():
        answering = _thread.answering = _Answering()
    async with answering.turns.turn():
        outages = mounts.outages()
        call = answering.loop.run_in_executor(answering.pool(outages), partial(function, *args, **kwargs))
        try:
            while not call.done() and mounts.outages() == outages:
                await asyncio.wait({call}, timeout=mounts.POLL_S)
        except asyncio.CancelledError:
            call.cancel()
            raise
    return await call  # a call that is stuck has given up its turn


async def for_waiting_asker[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """As `for_asker`, for a call that its caller gives up and repeats. Raises BusyError if its turn comes too late.

    An overloaded tracker would otherwise work only for callers that have gone, and never catch up.
    """
    late_at = time.monotonic() + TURN_S_MAX

    def in_time() -> T:
        if time.monotonic() > late_at:
            raise BusyError("too many calls are waiting")
        return function(*args, **kwargs)

    return await for_asker(in_time)


class Batches[Question, Found]:
    """Answers the short questions of many callers in one thread's turn. They wait behind no other request."""

    def __init__(self, answer: Callable[[Question], Found]) -> None:
        """`answer` blocks. It is called after its question has come, and may raise MegalfsError."""
        self._answer = answer
        self._turn = asyncio.Lock()
        self._next: tuple[list[Question], asyncio.Task[list[Found | MegalfsError]]] | None = None

    async def ask(self, question: Question) -> Found:
        """Joins the next batch."""
        if self._next is None:
            questions: list[Question] = []
            self._next = questions, asyncio.create_task(self._run(questions))
        (questions, task), at = self._next, len(self._next[0])
        questions.append(question)
        if isinstance(found := (await asyncio.shield(task))[at], MegalfsError):
            raise found
        return found

    async def _run(self, questions: list[Question]) -> list[Found | MegalfsError]:
        def answer(question: Question) -> Found | MegalfsError:
            try:
                return self._answer(question)
            except MegalfsError as error:
                return error

        async with self._turn:
            self._next = None
            return await asyncio.to_thread(lambda: list(map(answer, questions)))


class StopSignal(threading.Event):
    """Asks a thread to stop its work, since threads cannot be cancelled."""

    def go_on(self, _count: int = 0) -> None:
        """Raises CancelledByUserError once the signal is set. Usable as a callback for progress in bytes."""
        if self.is_set():
            raise CancelledByUserError("stopped", exit_code=143)

    async def run[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """As `asyncio.to_thread`. A cancellation sets the signal and waits for the call.

        The caller can then close the files that the call has opened or is using.
        """
        return await to_the_end(asyncio.to_thread(function, *args, **kwargs), hurry=self.set)


async def in_daemon_thread[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """As `asyncio.to_thread`. After cancellation or the loop's end, the call runs on and its result is lost.

    Use it only for calls without local side effects: a request to a peer, not a write to a file.
    """
    call = _Call(partial(function, *args, **kwargs))
    threading.Thread(target=call.run, name="megalfs-ask", daemon=True).start()
    return await call.answer


async def look_at[T](function: Callable[[Path], T], path: Path) -> T:
    """A short read-only call on a real path. It takes a thread only on a mount that may hang."""
    return await in_daemon_thread(function, path) if mounts.mount_of(path) else function(path)


class DaemonPool:
    """Limits the threads of calls that are often cancelled while they hang. Several event loops may share it."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[_Call[Any]] = deque()
        self._lock = threading.Lock()

    async def run[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """As `in_daemon_thread`. A call that is cancelled while it waits for a thread never starts."""
        call = _Call(partial(function, *args, **kwargs))
        with self._lock:
            self._waiting.append(call)
            if self._free:
                threading.Thread(target=self._work, name="megalfs-ask", daemon=True).start()
                self._free -= 1
        return await call.answer

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._free += 1
                    return
                call = self._waiting.popleft()
            if not call.answer.cancelled():
                call.run()


class _Call[T]:
    """A call that a daemon thread runs for the current event loop."""

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self.answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()

    def run(self) -> None:
        _thread.is_in_no_pool = True
        try:
            settle = partial(self.answer.set_result, self._function())
        except BaseException as error:  # noqa: BLE001 - raised again where it is awaited
            settle = partial(self.answer.set_exception, error)
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self.answer.get_loop().call_soon_threadsafe(lambda: self.answer.done() or settle())


def each_in_daemon_thread[A, T](
    function: Callable[[A], T], arguments: Iterable[A], *, at_once: int
) -> list[T]:
    """Calls a function for each argument in a few threads, and returns the results in order. Blocks.

    Raises:
        BaseException: the error of the first call that failed. No further call starts after it.
    """
    waiting = deque(enumerate(arguments))
    results: dict[int, T] = {}
    errors: list[BaseException] = []

    def run() -> None:
        _thread.is_in_no_pool = True
        while not errors:
            try:
                number, argument = waiting.popleft()
            except IndexError:
                return
            try:
                results[number] = function(argument)
            except BaseException as error:  # noqa: BLE001 - raised again in the calling thread
                errors.append(error)

    threads = [
        threading.Thread(target=run, name="megalfs-ask", daemon=True)
        for _ in range(min(at_once, len(waiting)))
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    return [results[number] for number in sorted(results)]
