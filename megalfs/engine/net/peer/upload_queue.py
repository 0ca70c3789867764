"""The runs that wait for a lane to one peer. The first idle lane takes each, so fast lanes carry more."""

import threading
from collections import deque
from collections.abc import Callable


class UploadQueue[T]:
    """A queue that a single one of its waiting threads can be made to leave. Thread-safe."""

    def __init__(self) -> None:
        self._waiting: deque[T] = deque()
        self._changed = threading.Condition(threading.Lock())

    def put(self, upload: T) -> None:
        """Adds a run."""
        with self._changed:
            self._waiting.append(upload)
            self._changed.notify()

    def take(self, *, unless: Callable[[], bool]) -> T | None:
        """Waits for the next run. Returns None once `unless` holds, which is checked again after `wake`."""
        with self._changed:
            while not unless():
                if self._waiting:
                    return self._waiting.popleft()
                self._changed.wait()
            self._changed.notify()  # this thread may have been woken for a run
        return None

    def wake(self) -> None:
        """Makes all waiting threads check their conditions."""
        with self._changed:
            self._changed.notify_all()

    def take_all(self) -> deque[T]:
        """Empties the queue."""
        with self._changed:
            waiting, self._waiting = self._waiting, deque()
        return waiting
