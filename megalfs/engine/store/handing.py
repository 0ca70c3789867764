"""Hands blobs to the running nodes that do not serve the whole root, such as that of `seed`.

Each such node has a log while it runs. So nothing that it was handed outlasts it.
"""

from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs import on_disk
from megalfs.engine.disk.key_log import KeyLog

if TYPE_CHECKING:
    from pathlib import Path

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.protocol.link import Kind
    from megalfs.engine.store.root import Root


def handed_log(root: Root, pid: int, port: int) -> Path:
    """The log of one node. It has the kind of each blob."""
    return root.host / f"handed-{pid}-{port}.log"


def hand_blob(root: Root, oid: Oid, kind: Kind) -> None:
    """Hands over a file, or a tree with its files. Removes the logs of killed nodes."""
    if logs := on_disk.glob(root.host, "handed-*.log"):
        running = [*root.processes.read_nodes(), *root.processes.read_pulls()]
        alive = {handed_log(root, each.owner.pid, each.http_port) for each in running}
        for log in logs:
            with suppress(OSError):  # the node then serves less, never more
                if log in alive:
                    KeyLog(log).put_all([(str(oid), kind)])
                else:
                    log.unlink()
