"""`unpublish` stops serving files and deletes nothing."""

from __future__ import annotations

from collections.abc import Callable

from helpers_store import random_bytes
from processes import Megalfs, ask


def test_a_running_node_stops_serving_at_once(new_node: Callable[[str], Megalfs]) -> None:
    ann, bob, eve = map(new_node, ("ann", "bob", "eve"))
    file = ann.directory / "plan.bin"
    file.write_bytes(random_bytes(1_500_000))
    node = ann.seed(file)
    route = f"/v1/file/{node.records[0]['oid']}"
    bob.ok("pull", node.link)  # the node has the file open from now on
    assert ask(node.address, "/v1/local/unpublished", method="POST").status in {401, 403}

    assert "copies on other machines remain" in ann.ok("unpublish", "plan.bin").err
    assert file.read_bytes() == random_bytes(1_500_000)
    assert {ask(node.address, route + end).status for end in ("", "/chunks", "/have")} == {404}
    assert eve.run("pull", node.link, "--wait-peers", "1").code in {3, 5}

    ann.ok("publish", "plan.bin")
    assert ask(node.address, route).status == 200
