"""What a job needs on its machine: the root, and a node that runs on it."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from msgspec import Struct

from megalfs.api.arguments import root_of, settings_with, store_of
from megalfs.engine.cluster.errands import Errands
from megalfs.engine.cluster.signers import is_member
from megalfs.engine.net.retries import BRIEF, Retries
from megalfs.engine.node.local_node import own_addresses
from megalfs.engine.store.root import Root
from megalfs.errors import BusyError, ConfigError
from megalfs.syntax.hostport import HostPort
from megalfs.training.node import KeepingNode

StrPath = str | os.PathLike[str]
_starting = threading.Lock()
_silent: set[HostPort] = set()  # so that a member that is off delays only the first save


class Rank(Struct, frozen=True):
    """One process of a job: the key and the address of its machine's node."""

    key: str
    address: str


def own_rank(root: StrPath | None) -> Rank:
    """This process. If no node runs on the root, this process runs one until it ends.

    Raises:
        ConfigError: this user is no member of a cluster.
    """
    if not is_member(settings := settings_with()):
        raise ConfigError(
            "checkpoints need a cluster, and this user cannot read the secret of one",
            hint="megalfs cluster init on one machine, and megalfs cluster join on the others",
        )
    opened, retries = Root.open(root_of(root), create=True), Retries(BRIEF, is_passing=lambda _: True)
    with _starting:
        while (running := opened.processes.read_node()) is None:
            try:
                KeepingNode(root=opened.path).start()
            except BusyError as error:  # another rank is starting one
                retries.wait(error)
    return Rank(str(opened.identity.public_key()), str(own_addresses(opened, settings, running)[0]))


@contextmanager
def errands_of(root: StrPath | None, *, is_hasty: bool = False) -> Iterator[Errands]:
    """Lets this process ask the cluster. If `is_hasty`, it hardly waits for a member that was silent before."""
    with (
        store_of(Root.open(root_of(root), create=True)) as store,
        Errands(store, settings_with(), silent=_silent if is_hasty else None) as errands,
    ):
        yield errands
