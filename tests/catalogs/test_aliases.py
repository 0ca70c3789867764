"""Members without a tracker agree on the reader of a file."""

import asyncio
from contextlib import AsyncExitStack

from nodes import on_a_loop, place, running

from megalfs.catalogs.aliases import Asking, service_of
from megalfs.syntax.sources import Sources

FILE = b"f" * 32


@on_a_loop
async def test_two_arbiters_give_one_lease(tmp_path):
    """The member with the lowest key has just started, and only one of two pulls knows it."""
    (secret := tmp_path / "secret").write_text("a" * 64)
    secret.chmod(0o600)
    async with AsyncExitStack() as stack:
        started = (running(tmp_path / name, cluster_secret=str(secret)) for name in "abcd")
        nodes = [await stack.enter_async_context(each) for each in started]
        new, old, ann, bob = sorted(nodes, key=lambda node: node.key.public.raw)
        service_of(new), service_of(old)
        pulls = [
            Asking(node, Sources(peers=tuple(map(place, known))), uses_lan=False)
            for node, known in ((ann, [old, bob]), (bob, [new, old, ann]))
        ]
        await asyncio.gather(*(each.round() for each in pulls))  # opens the sessions
        leases = [each.alias(FILE) for each in pulls]
        await asyncio.gather(*(each.round() for each in pulls))
        for each in pulls * 2:
            await each.round()
        assert [each.result() for each in leases if each.done()] == [None]
