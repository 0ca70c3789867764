"""Pulls chosen tensors of a model into new safetensors files with an index.

It reads the headers of all shards, and then only the chosen tensors.
"""

import json
import posixpath
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.stamp import stamp_of
from megalfs.engine.disk.target import Directory, among_other_pulls, make_parent
from megalfs.engine.formats import safetensors
from megalfs.engine.formats.layout import Tensor
from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.job import Job, small_job
from megalfs.engine.pull.targets import Wanted
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.hub.cache.directory import HfDirectory
from megalfs.hub.core.excerpt import Excerpt, Share
from megalfs.hub.core.model_files import folder_of, named, other_parts
from megalfs.hub.pull.excerpt import ExcerptPull
from megalfs.hub.pull.weights import HfWeights, Shard

if TYPE_CHECKING:
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import PullOptions
    from megalfs.engine.pull.update import Update
    from megalfs.engine.writing.originals import Originals
    from megalfs.hub.core.values import Commit, HfFile, HfRepo
    from megalfs.hub.pull.lookup import HfLookup

SOURCE_KEY = "excerpt_of"


class HfShare:
    """Pulls part of one commit into one directory. Methods block."""

    def __init__(
        self,
        node: PeerNode,
        options: PullOptions,
        repo: HfRepo,
        commit: Commit,
        directory: Path,
        share: Share,
        originals: Originals,
        update: Update | None,
    ) -> None:
        """
        Args:
            update: makes the new files wait for each other.
        """
        self._update = update
        self._unchosen: list[Path] = []
        self._share = share
        self._originals = originals
        self._node = node
        self._options = options
        self._repo = repo
        self._commit = commit
        self._directory = directory
        self.notes: list[str] = []

    def split(self, files: Sequence[HfFile], lookup: HfLookup) -> tuple[list[Job], list[HfFile]]:
        """Jobs for the chosen tensors, and the files that every node needs whole.

        Raises:
            UsageError: the weights are not safetensors files, or have no such layers or experts.
        """
        weights = HfWeights.open(self._node, self._options, lookup, self._repo, self._commit, files)
        try:
            return self._split(files, weights)
        except MegalfsError:
            for shard in weights.shards:
                shard.ranges.close()
            raise

    def _split(self, files: Sequence[HfFile], weights: HfWeights) -> tuple[list[Job], list[HfFile]]:
        is_chosen = self._share.chooser(tensor for shard in weights.shards for tensor in shard.layout.tensors)
        jobs, chosen = [], dict[str, list[Tensor]]()
        for shard in weights.shards:
            if tensors := [tensor for tensor in shard.layout.tensors if is_chosen(tensor.name)]:
                jobs.append(self._job(shard, tensors))
                chosen[shard.file.path] = tensors
        for shard in (each for each in weights.shards if each.file.path not in chosen):
            shard.ranges.close()
            if shard.file.fault() is None:
                self._unchosen.append(self._directory / shard.file.path)
        main = {shard.file for shard in weights.shards}
        if weights.index is not None:
            jobs.append(self._index_job(weights.index, chosen))
            main.add(weights.index)
        whole = other_parts(files, main)
        if skipped := set(files).difference(main, whole):
            self.notes.append(f"other weights are left out: {named(skipped)}")
        return jobs, whole

    def _job(self, shard: Shard, tensors: Sequence[Tensor]) -> Job:
        file = shard.file
        assert file.oid is not None
        metadata = safetensors.read_metadata(shard.prefix) | {SOURCE_KEY: f"sha256:{file.oid}"}
        excerpt = Excerpt.of(shard.layout, metadata, tensors)
        target = make_parent(self._directory, file.path)
        job = Job(
            Wanted(oid=file.oid, name=target.name, size=excerpt.size),
            target,
            is_pointer=False,
            is_excerpt=True,
        )

        def set_oid(oid: Oid) -> None:
            job.wanted = replace(job.wanted, oid=oid)

        job.pull = pull = ExcerptPull(
            self._node.store,
            self._node.settings,
            self._node.access,
            shard.ranges,
            excerpt,
            target,
            originals=self._originals,
            is_private=self._commit.is_restricted,
            named=set_oid,
        )
        among_other_pulls(target, pull.check)
        if self._update is not None and not pull.looks_equal():
            self._update.hold_back(job)
            pull.target = job.target
        return job

    def drop_unchosen(self) -> None:
        """Removes the excerpts of other shards, once the new ones have their names."""
        for path in self._unchosen:
            self._drop(path)

    def _drop(self, path: Path) -> None:
        """Removes the excerpt that an earlier command wrote at this path. Another pull may be faster."""
        store = self._node.store
        if (
            store.index.place_at(path.absolute()) is None
            or on_disk.is_symlink(path)
            or self._options.delete is False
        ):
            return
        with suppress(FileNotFoundError, NotFoundError):
            if not self._originals.is_pulled(path):
                return
            with path.open("rb") as file:
                length = int.from_bytes(file.read(safetensors.LENGTH_BYTES), "little")
                file.seek(0)
                header = file.read(
                    safetensors.LENGTH_BYTES + min(length, safetensors.LOADED_HEADER_BYTES_MAX)
                )
            if SOURCE_KEY in safetensors.read_metadata(header):
                with closing(Directory(self._directory)) as directory:
                    self._originals.remove_pulled(directory, [path])
                HfDirectory(store, self._directory).forget(path.relative_to(self._directory).as_posix())

    def _index_job(self, index: HfFile, chosen: dict[str, list[Tensor]]) -> Job:
        size = sum(tensor.length for tensors in chosen.values() for tensor in tensors)
        names: dict[str, str] = {}
        for path, tensors in chosen.items():
            name = posixpath.relpath(f"/{path}", f"/{folder_of(index)}")
            names |= {tensor.name: name for tensor in tensors}
        content = json.dumps({"metadata": {"total_size": size}, "weight_map": names}, indent=2).encode()
        target = final = make_parent(self._directory, index.path)
        if self._update is not None and self._originals.may_replace(final) and not _holds(final, content):
            target = self._update.waiting_path(final, content)
        job = small_job(
            target,
            lambda: (content, Tally()),
            lambda found: found == content,
            may_replace=lambda: self._originals.may_replace(target),
            on_write=lambda oid: self._originals.prepare_write(target, oid),
        )
        if target != final:
            job.update, job.named, job.planned = self._update, final, stamp_of(final)
        return job


def _holds(path: Path, content: bytes) -> bool:
    with suppress(OSError):
        return path.stat().st_size == len(content) and path.read_bytes() == content
    return False
