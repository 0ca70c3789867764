"""Lets the ranks of a job take each phase of a push or a save together, so that all succeed or all fail.

The ranks talk in a gloo group of their own. It works beside any backend, and in a thread while the training goes on.
Torch does not know of it, so it outlives `destroy_process_group`.
Every message has one receiver: in a collective, a rank that is gone would leave some others waiting.
"""
# ruff: noqa: TID251 - gloo takes its interface only from the environment

import os
import pickle
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from ipaddress import ip_address
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from msgspec import Struct

from megalfs.engine.net.interfaces import device_with, source_towards
from megalfs.errors import MegalfsError, TemporaryError, error_class

INTERFACE = "GLOO_SOCKET_IFNAME"
POLL_S = 0.1
_made = weakref.WeakKeyDictionary[Any, int]()  # for each default group, the number of ours


class _Failure(Struct, frozen=True):
    """An error as it travels. Not every exception can be pickled."""

    code: int
    text: str

    @classmethod
    def of(cls, rank: int, error: Exception) -> _Failure:
        if isinstance(error, MegalfsError):
            return cls(error.exit_code, f"rank {rank}: {error.line}")
        return cls(1, f"rank {rank}: {type(error).__name__}: {error}")


class Ranks:
    """All ranks of torch's default group. They must make this object, and call its methods, in the same order.

    Attributes:
        timeout: how long a rank waits for a message. At first it is the job's. After a time-out the group is broken.
    """

    def __init__(self) -> None:
        self.rank: int = dist.get_rank()
        self.count: int = dist.get_world_size()
        world: Any = dist.group.WORLD
        self._world = weakref.ref(world)
        self.timeout: timedelta = world._get_backend(world._device_types[0]).options._timeout  # noqa: SLF001 - no getter
        _made[world] = _made.get(world, 0) + 1
        self._store = dist.PrefixStore(f"megalfs/{_made[world]}", world.get_group_store())
        self._group = _new_group(self._store, self.timeout)

    @property
    def is_current(self) -> bool:
        """Whether the program still has the default group of these ranks."""
        return dist.is_initialized() and self._world() is dist.group.WORLD

    def meet(self, label: str, wait_s: float) -> bool:
        """Whether all ranks come with one label in time. All get the same answer, and the group stays usable."""
        verdict, deadline = f"meeting/{label}", time.monotonic() + wait_s
        try:
            if self._store.add(f"{verdict}/count", 1) == self.count:
                self._store.compare_set(verdict, "", "all")
            while not self._store.check([verdict]) and time.monotonic() < deadline:
                time.sleep(POLL_S)  # the store's own wait would block its other users
            return bool(self._store.compare_set(verdict, "", "late") == b"all")
        except RuntimeError:  # the store has ended with its process
            return False

    def agree[Own, Told](
        self, work: Callable[[], Own], decide: Callable[[list[Own]], Sequence[Told]]
    ) -> Told:
        """Runs `work` on every rank. Rank 0 then turns all results into one answer for each rank.

        Raises:
            Exception: the error of this rank's `work` or `decide`.
            MegalfsError: another rank has failed, or is gone.
        """
        own: Own | _Failure
        failed: Exception | None = None
        try:
            own = work()
        except Exception as error:  # noqa: BLE001 - it is raised once the other ranks know it
            own, failed = _Failure.of(self.rank, error), error
        if self.rank:
            self._tell(0, pickle.dumps(own))
            told = self._hear(0)
        else:
            results: list[Any] = [own, *map(self._hear, range(1, self.count))]
            answers: Sequence[Any] = [each for each in results if isinstance(each, _Failure)][:1] * self.count
            try:
                answers = answers or decide(results)
            except Exception as error:  # noqa: BLE001 - as above
                answers, failed = [_Failure.of(0, error)] * self.count, error
            message = b""
            for rank in range(1, self.count):
                if rank == 1 or answers[rank] is not answers[rank - 1]:
                    message = pickle.dumps(answers[rank])
                self._tell(rank, message)
            told = answers[0]
        if failed is not None:
            raise failed
        if isinstance(told, _Failure):
            raise error_class(told.code)(told.text)
        return told  # type: ignore[no-any-return]  # it was pickled

    def all_do(self, work: Callable[[], object]) -> None:
        """As `agree`, without results."""
        self.agree(work, lambda results: [None] * len(results))

    def hear_first[Own](self, work: Callable[[], Own]) -> Own:
        """Runs `work` on rank 0 only, and returns its result on all ranks."""
        return self.agree(lambda: None, lambda results: [work()] * len(results))

    def _tell(self, rank: int, message: bytes) -> None:
        with suppress(TemporaryError):  # the next `_hear` finds that the rank is gone
            self.begin_sending(rank, torch.from_numpy(np.array([len(message)], np.int64)))()
            self.begin_sending(rank, torch.frombuffer(bytearray(message), dtype=torch.uint8))()

    def _hear(self, rank: int) -> Any:
        try:
            self.receive(rank, torch.from_numpy(size := np.zeros(1, np.int64)))
            self.receive(rank, torch.from_numpy(message := np.empty(size[0], np.uint8)))
        except TemporaryError as error:
            return _Failure(error.exit_code, str(error))
        return pickle.loads(message.data)  # noqa: S301 - from a rank of this job

    def begin_sending(self, rank: int, octets: torch.Tensor) -> Callable[[], None]:
        """Returns a function that waits until the bytes are sent. Both raise TemporaryError."""
        with _talking_to(rank):
            sending = self._group.send([octets], rank, 0)
        return partial(_await, rank, sending, self.timeout)

    def receive(self, rank: int, octets: torch.Tensor) -> None:
        """Fills a contiguous tensor with the next bytes from a rank. Raises TemporaryError."""
        with _talking_to(rank):
            self._group.recv([octets], rank, 0).wait(self.timeout)

    def close(self) -> None:
        """Leaves the group. A rank that waits for this one then fails."""
        self._group = None


def _new_group(store: Any, timeout: timedelta) -> Any:
    """A gloo group on the interface by which the job's machines reach each other.

    By itself, gloo listens at the address of the host's name. Debian and Ubuntu map that name to 127.0.1.1.
    """
    device = _job_device(store)
    is_ours = device is not None and INTERFACE not in os.environ
    try:
        if device and is_ours:
            os.environ[INTERFACE] = device
        return dist.ProcessGroupGloo(store, dist.get_rank(), dist.get_world_size(), timeout)
    except RuntimeError as error:
        raise TemporaryError(
            f"the ranks of the job cannot connect to each other: {str(error).splitlines()[0]}",
            hint=f"set {INTERFACE} to the interface that links the machines",
        ) from None
    finally:
        if is_ours:
            del os.environ[INTERFACE]


def _job_device(store: Any) -> str | None:
    """The interface that leads to the job's TCP store. On the store's machine, the one that leads to another rank."""
    server = store
    while isinstance(server, dist.PrefixStore):
        server = server.underlying_store
    if not isinstance(server, dist.TCPStore):
        return None
    own = source_towards(server.host) or ""
    store.set(f"address/{dist.get_rank()}", own)
    if own and ip_address(own).is_loopback:
        others = (store.get(f"address/{rank}").decode() for rank in range(dist.get_world_size()))
        remote = next((each for each in others if each and not ip_address(each).is_loopback), own)
        own = source_towards(remote) or ""
    return device_with(own)


def _await(rank: int, sending: Any, timeout: timedelta) -> None:
    with _talking_to(rank):
        sending.wait(timeout)


@contextmanager
def _talking_to(rank: int) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise TemporaryError(f"rank {rank} has left the job: {str(error).splitlines()[0]}") from None
