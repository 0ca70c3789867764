"""`megalfs name set` stores the address that comes with a key."""

from __future__ import annotations

from contextlib import closing

from helpers_p2p import P2pNode
from msgspec.structs import replace
from processes import Megalfs

from megalfs.engine.formats.hostport import HostPort
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.root import Root
from megalfs.git.repos.known_nodes import KnownNode
from megalfs.git.repos.table import Repos


def test_a_node_known_by_gossip_gets_the_new_address(megalfs: Megalfs) -> None:
    old, new = HostPort("127.0.0.1", 1), HostPort("127.0.0.1", 2)
    heard = KnownNode(SigningKey(bytes(32)).public, "ann", (old,), (old,), "full", "1", 1000)
    with closing(Repos(Root.open(megalfs.root, create=True))) as repos:
        repos.nodes.put(heard)
        repos.nodes.put_address(heard.key, new)
        assert repos.nodes.find(heard.key) == heard, "only the user overrides a node's description"
        for _ in range(2):
            megalfs.ok("name", "set", "ann", f"{heard.key}@{new}")
            assert repos.nodes.find(heard.key) == replace(heard, addresses=(new, old))


def test_a_running_node_dials_the_new_address(tmp_path) -> None:
    with closing(P2pNode(tmp_path / "ann")) as ann, closing(P2pNode(tmp_path / "eve")) as eve:
        ann.share(work := ann.repository(commits=1))
        eve.start("--bootstrap-node", ann.start().bootstrap).until("tiny", here=True)
        ann.stop()
        commit = ann.commit(work, "more", "text")
        eve.megalfs.ok("name", "set", "ann", ann.start().bootstrap)
        assert commit in eve.git("ls-remote", "p2p://ann/tiny").out
