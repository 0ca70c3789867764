"""Gets the lists of files and the manifests that `megalfs diff` compares. It fetches no file."""

import asyncio
import logging
from contextlib import closing, suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.chunk.differences import Difference, File, compare, differing
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.disk.paths import real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.whole import is_weights
from megalfs.engine.names.lookup import Names
from megalfs.engine.net.threads import StopSignal
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.publish.ingest import hash_path
from megalfs.engine.publish.omissions import Omissions
from megalfs.engine.publish.scan import scan
from megalfs.engine.pull.blob.ranges import trusted_holders
from megalfs.engine.pull.conflicts import Conflicts
from megalfs.engine.pull.from_disk import FromDisk
from megalfs.engine.pull.name_targets import resolve
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.requesting import Requests
from megalfs.engine.pull.trees import Trees, is_tree
from megalfs.engine.writing.originals import Originals
from megalfs.errors import MegalfsError, NotFoundError, UsageError
from megalfs.syntax.sources import Sources

log = logging.getLogger(__name__)

AT_ONCE = 8
HASHING_S = 30.0  # for a peer that is making a manifest


class _Side(Struct):
    """One of the two versions. A single file has the path "", and `name` is what the user calls it."""

    name: str
    files: dict[str, File]
    sources: Sources = Sources()


class Comparison:
    """One `diff`. Its options are those of a dry run, so the root keeps no tree."""

    def __init__(
        self, node: PeerNode, sources: Sources, options: PullOptions, cwd: Path, *, uses_lan: bool
    ) -> None:
        names = Names(node.naming, sources, options.sources, is_dry=options.is_dry)
        self._names = replace(names, neighbours=node.neighbours.heard) if uses_lan else names
        self._node, self._options = node, options
        self._cwd = cwd
        self._uses_lan = uses_lan
        self._manifests: dict[Oid, Manifest] = {}
        self._stop = StopSignal()
        self._turns = asyncio.Semaphore(AT_ONCE)

    async def run(self, old: str, new: str) -> Difference:
        """Compares two paths, links or names. A path that exists is no name."""
        sides = [await self._side(old), await self._side(new)]
        name = sides[1].name if "" in sides[1].files else sides[0].name
        before, after = ({path or name: file for path, file in each.files.items()} for each in sides)
        wanted = {
            files[path]: (path, side.sources)
            for path, _ in differing(before, after)
            for files, side in zip((before, after), sides, strict=True)
            if path in files and (is_weights(path) or files[path].size > BULK_BYTES_MAX)
        }
        await asyncio.gather(*(self._find_manifest(file, *where) for file, where in wanted.items()))
        if len({self._manifests[each.oid].profile for each in wanted if each.oid in self._manifests}) > 1:
            log.warning(
                "the files were published with different chunk sizes, so equal tensors may seem changed"
            )
        return await self._stop.run(compare, before, after, self._manifests)

    async def _side(self, text: str) -> _Side:
        if await asyncio.to_thread((path := self._cwd / text).exists if len(text) < 256 else bool):
            return _Side(path.name, await self._stop.run(self._on_disk, path))
        node, options, names = self._node, self._options, self._names
        if self._uses_lan:
            await node.neighbours.browse("")
        if "://" in text or not (
            found := await resolve(text, cwd=self._cwd, store=node.store, names=names, options=options)
        ):
            raise UsageError(f"cannot compare {text!r}", hint="give a name, a link, a directory or a file")
        wanted = found[0]
        sources = wanted.sources | names.sources
        if not await asyncio.to_thread(is_tree, node.store, wanted):
            if (size := wanted.size) is None and (
                blob := await asyncio.to_thread(node.store.find, wanted.oid)
            ):
                size = blob.size
            if size is None:  # a link has none
                if (manifest := await self._from_peers(wanted.oid, None, sources)) is None:
                    raise NotFoundError(f"no trusted machine offers {text!r}", hint="name one with --peer")
                self._manifests[wanted.oid], size = manifest, manifest.size
            return _Side(wanted.name, {"": File(wanted.oid, size)}, sources)
        originals = Originals(node.store, is_dry=True)
        conflicts = Conflicts(node.store, originals, self._stop, keeps_links=False, unedited=None)
        disk = FromDisk(
            node.store, node.settings, node.access, node.foreign, options, self._stop, originals, conflicts
        )
        requests = Requests(node.settings, options, disk, uses_lan=self._uses_lan)
        with closing(Trees(node, requests, disk, originals, self._stop)) as trees:
            tree = await trees.load(wanted, is_kept=False)
        return _Side(wanted.name, {each.path: File(each.oid, each.size) for each in tree.entries}, sources)

    def _on_disk(self, top: Path) -> dict[str, File]:
        """The files that `publish` would take. It hashes those that the index does not know, and records nothing."""
        store, files = self._node.store, {}
        for name in (
            [each.name for each in scan(top, (), Omissions.of(store.root)).files]
            if on_disk.is_dir(top)
            else [""]
        ):
            if (blob := store.at(path := real_path(top / name))) is not None and store.manifests.of(blob.oid):
                files[name] = File(blob.oid, blob.size)
                continue
            hashed, _ = hash_path(path, None, self._stop.go_on)
            files[name] = File(hashed.oid, hashed.size)
            if is_weights(name or top.name) or hashed.size > BULK_BYTES_MAX:
                self._manifests[hashed.oid] = Manifest.decode(hashed.encoded)
        return files

    async def _find_manifest(self, file: File, path: str, sources: Sources) -> None:
        async with self._turns:
            if file.oid in self._manifests or await asyncio.to_thread(self._load, file.oid):
                return
            manifest = await self._from_peers(file.oid, file.size, sources)
        if manifest is None:
            log.warning(
                "no machine has the manifest of %r (%s), so all of it counts",
                path,
                str(file.oid)[:12],
            )
        else:
            self._manifests[file.oid] = manifest

    async def _from_peers(self, oid: Oid, size: int | None, sources: Sources) -> Manifest | None:
        others = [each async for endpoints in self._names.neighbours() for each in endpoints]
        holders = await trusted_holders(
            self._node, oid, size, sources, others, is_secret=False, wait_s=HASHING_S
        )
        return None if holders is None else holders.manifest

    def _load(self, oid: Oid) -> bool:
        for manifest_id in self._node.store.manifests.of(oid)[:1]:
            with suppress(MegalfsError):
                self._manifests[oid] = self._node.store.manifests.load(manifest_id, oid)
        return oid in self._manifests
