"""Signs a publisher's names again before they expire. In a cluster no name expires, so only other nodes do this."""

import asyncio
import time
from typing import TYPE_CHECKING

from megalfs.engine.net.tasks import repeat
from megalfs.engine.protocol.names import NAME_LIFE_S
from megalfs.engine.store.naming import sign_name

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store

EVERY_S = 3600.0


async def keep_renewed(store: Store) -> None:
    """Renews names now, and then for ever."""
    await repeat(lambda: asyncio.to_thread(renew_names, store), EVERY_S, about="renewing names")


def renew_names(store: Store) -> None:
    """Renews this root's records that have lived half their time. Blocks."""
    own, now = store.root.identity.public_key(), time.time()  # noqa: TID251 - compared with the records' dates
    for record in (each.record for each in store.names.all() if each.key == own):
        if not (record.is_withdrawn or record.is_echo) and record.is_expired(now + NAME_LIFE_S / 2):
            sign_name(store, record)
