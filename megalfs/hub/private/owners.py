"""The call with which `cluster status` learns the owners that a member has reserved."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.protocol.remote_calls import Callers, RemoteCall

if TYPE_CHECKING:
    from megalfs.engine.swarm.calls import Asker


class Owners(Struct):
    """The question is empty, and the answer has `hub_owners`."""

    names: tuple[str, ...] = ()


OWNERS = RemoteCall("hub_owners", Owners, Owners, Callers.MEMBERS)


async def tell_owners(reserved: Callable[[], tuple[str, ...]], _asker: Asker, _question: Owners) -> Owners:
    """Handles `hub_owners`."""
    return Owners(reserved())
