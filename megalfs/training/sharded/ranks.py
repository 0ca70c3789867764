"""Lets the ranks of a job take each phase of a push or a save together, so that all succeed or all fail.

The ranks talk in a gloo group of their own. It works beside any backend, and in a thread while the training goes on.
Every message has one receiver: in a collective, a rank that is gone would leave some others waiting.
"""
# ruff: noqa: TID251 - gloo takes its interface only from the environment

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from typing import Any

import torch
import torch.distributed as dist
from msgspec import Struct

from megalfs.engine.net.interfaces import device_with, source_towards
from megalfs.errors import MegalfsError, TemporaryError, error_class

INTERFACE = "GLOO_SOCKET_IFNAME"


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
    """All ranks of torch's default group. They must make this object, and call its methods, in the same order."""

    def __init__(self) -> None:
        self.rank: int = dist.get_rank()
        self.count: int = dist.get_world_size()
        self._group = _new_group()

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
            self._tell(0, own)
            told = self._hear(0)
        else:
            results: list[Any] = [own, *map(self._hear, range(1, self.count))]
            answers: Sequence[Any] = [each for each in results if isinstance(each, _Failure)][:1] * self.count
            try:
                answers = answers or decide(results)
            except Exception as error:  # noqa: BLE001 - as above
                answers, failed = [_Failure.of(0, error)] * self.count, error
            for rank in range(1, self.count):
                self._tell(rank, answers[rank])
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

    def _tell(self, rank: int, message: object) -> None:
        with suppress(RuntimeError):  # the next `_hear` finds that the rank is gone
            dist.send_object_list([message], rank, self._group)

    def _hear(self, rank: int) -> Any:
        box = [None]
        try:
            with _talking_to(rank):
                dist.recv_object_list(box, rank, self._group)
        except TemporaryError as error:
            return _Failure(error.exit_code, str(error))
        return box[0]

    def begin_sending(self, rank: int, octets: torch.Tensor) -> Callable[[], None]:
        """Returns a function that waits until the bytes are sent. Both raise TemporaryError."""
        with _talking_to(rank):
            sending = dist.isend(octets, rank, self._group)
        return partial(_await, rank, sending)

    def receive(self, rank: int, octets: torch.Tensor) -> None:
        """Fills a contiguous tensor with the next bytes from a rank. Raises TemporaryError."""
        with _talking_to(rank):
            dist.recv(octets, rank, self._group)

    def close(self) -> None:
        """Leaves the group. A rank that waits for this one then fails."""
        group, self._group = self._group, None
        with suppress(ValueError, AssertionError):  # the program has destroyed all groups
            dist.destroy_process_group(group)


def _new_group() -> Any:
    """A gloo group with the job's time-out, on the interface by which the job's machines reach each other.

    By itself, gloo listens at the address of the host's name. Debian and Ubuntu map that name to 127.0.1.1.
    """
    world: Any = dist.group.WORLD
    timeout = world._get_backend(world._device_types[0]).options._timeout  # noqa: SLF001 - torch has no getter
    device = _job_device(world.get_group_store())
    is_ours = device is not None and INTERFACE not in os.environ
    try:
        if device and is_ours:
            os.environ[INTERFACE] = device
        return dist.new_group(backend="gloo", timeout=timeout)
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
    store.set(f"megalfs/address/{dist.get_rank()}", own)
    if own and ip_address(own).is_loopback:
        others = (store.get(f"megalfs/address/{rank}").decode() for rank in range(dist.get_world_size()))
        remote = next((each for each in others if each and not ip_address(each).is_loopback), own)
        own = source_towards(remote) or ""
    return device_with(own)


def _await(rank: int, sending: Any) -> None:
    with _talking_to(rank):
        sending.wait()


@contextmanager
def _talking_to(rank: int) -> Iterator[None]:
    try:
        yield
    except RuntimeError as error:
        raise TemporaryError(f"rank {rank} has left the job: {str(error).splitlines()[0]}") from None
