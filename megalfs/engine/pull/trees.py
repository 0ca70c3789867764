"""Pulls and reads the trees of a command. A tree is a blob, and stays in the root."""

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.publish.ingest import publish_bytes
from megalfs.engine.pull.blob.blob import Pull
from megalfs.engine.pull.from_disk import FromDisk
from megalfs.engine.pull.job import Job
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.store.blob_access import given
from megalfs.engine.writing.originals import Originals
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotFoundError,
)

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.requesting import Requests
    from megalfs.engine.store.blobs import Store


def is_tree(store: Store, wanted: Wanted) -> bool:
    """Whether a TARGET or this root says that a blob is a tree."""
    if wanted.kind == "tree" or wanted.target is not None:
        return wanted.kind == "tree"
    blob = store.find(wanted.oid)
    return blob is not None and bool(blob.directories)


class Trees:
    """The trees of one command.

    Attributes:
        pulls: the pulls of the tree blobs themselves.
    """

    def __init__(
        self, node: PeerNode, requests: Requests, disk: FromDisk, originals: Originals, stop: StopSignal
    ) -> None:
        self.pulls: list[Pull] = []
        self._node = node
        self._requests = requests
        self._disk = disk
        self._originals = originals
        self._stop = stop
        self._lent = ExitStack()

    async def load(self, wanted: Wanted, *, is_kept: bool = True) -> Tree:
        """Reads a tree, and pulls it first if this root lacks it. Without `is_kept`, `close` removes it again."""
        store = self._node.store
        self._node.access.scope.add([wanted.oid])
        async with self._node.swarms.turn(wanted.oid):
            await self._pull(wanted, is_kept=is_kept and not self._originals.is_dry)
        tree = await self._stop.run(
            lambda: Tree.decode(store.read_bytes(wanted.oid, bytes_max=TREE_BYTES_MAX))
        )
        if len({(each.oid, each.size) for each in tree.entries}) > len({each.oid for each in tree.entries}):
            raise IntegrityError(f"the tree {wanted.name} lists one blob with two sizes")
        return tree

    def take_from(self, jobs: Iterable[Job]) -> list[Job]:
        """Moves the files that have turned out to be trees into the root, and returns their jobs. Blocks.

        A bare oid does not show that it names a tree, and its blob may be too large for the root's disk.
        """
        found = [job for job in jobs if _holds_tree(job)]
        for job in found:
            self._keep(job.wanted)
            if self._originals.is_pulled(job.target):
                with map_os_errors(f"cannot replace {str(job.target)!r} by a directory"):
                    job.target.unlink()
                self._node.store.records.drop_place(job.wanted.oid, job.target.absolute())
        return found

    def close(self) -> None:
        """Removes the trees that are not kept."""
        self._lent.close()

    async def _pull(self, wanted: Wanted, *, is_kept: bool) -> None:
        """Pulls the tree blob into the root, unless it is there."""
        store = self._node.store
        path = store.root.blob_path(wanted.oid)
        is_missing = store.at(path) is None
        if not is_kept and store.find(wanted.oid) is None:
            path = self._lent_path(wanted.oid)
        if is_missing and store.holds(wanted.oid):  # a temporary root finds the trees of the real one
            await self._stop.run(self._keep, wanted)
        elif is_missing:
            pull = Pull(self._node, self._requests.make(wanted, path, may_replace=lambda: True))
            self.pulls.append(pull)
            try:
                await pull.run()
            except (NotFoundError, IntegrityError) as error:
                if not error.hint and any(map(_is_web_directory, pull.request.sources.origins)):
                    error.hint = "a web server has only a directory's files; name a peer that has their list"
                raise

    def _lent_path(self, oid: Oid) -> Path:
        """A path for a tree that is not kept. In the root, `ls` would show the tree as a directory that is missing."""
        from tempfile import TemporaryDirectory

        from megalfs.engine.publish.unpublishing import forget_files

        path = Path(self._lent.enter_context(TemporaryDirectory(prefix="megalfs-"))).resolve() / str(oid)
        self._lent.callback(forget_files, self._node.store, {path: oid})
        return path

    def _keep(self, wanted: Wanted) -> None:
        """Copies a tree blob from another file into the root. Blocks."""
        content = self._node.store.read_bytes(wanted.oid, bytes_max=TREE_BYTES_MAX)
        publish_bytes(self._node.store, content, why=given(self._disk.wanted_reasons(wanted)))


def _holds_tree(job: Job) -> bool:
    """Whether the blob pulled for a bare oid is a tree. Blocks."""
    is_bare = job.wanted.name == str(job.wanted.oid) and job.tree is None and not job.is_pointer
    if job.final is None or not is_bare or job.size > TREE_BYTES_MAX:
        return False
    with suppress(MegalfsError, OSError), job.target.open("rb") as file:
        return file.peek().startswith(b"megalfs tree") and bool(Tree.decode(file.read()).entries)
    return False


def _is_web_directory(origin: str) -> bool:
    """Whether an origin is a web server that has files under their names, and so lacks trees."""
    return origin.startswith("http") and "{oid}" not in origin
