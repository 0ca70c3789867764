"""Opens the weights of a Hub model for partial reads: first the headers, then any tensor."""

from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.engine.formats import safetensors
from megalfs.engine.formats.layout import Layout, NeedMore, Refused
from megalfs.engine.net.threads import each_in_daemon_thread
from megalfs.engine.pull.blob.ranges import Ranges, trusted_holders
from megalfs.errors import MegalfsError, NotFoundError, UsageError
from megalfs.hub.core.model_files import indexed, main_weights, named
from megalfs.hub.others import Others, found_models
from megalfs.hub.wanted import WantedFile

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import PullOptions
    from megalfs.hub.core.values import Commit, HfFile, HfRepo
    from megalfs.hub.pull.lookup import HfLookup

HEADERS_AT_ONCE = 8
HASHING_S_MAX = 600.0  # the wait for a neighbour that hashes a shard in its cache, while the Hub is away
PREFIX_BYTES = 64 << 10  # the header of a shard of 5 GB has some 30 KB


class Shard(Struct, frozen=True):
    """A safetensors file; `prefix` is its beginning, with the whole header."""

    file: HfFile
    ranges: Ranges
    prefix: bytes
    layout: Layout


class HfWeights(Struct, frozen=True):
    """The shards of one model. `index` names them if there are several."""

    index: HfFile | None
    shards: list[Shard]

    @classmethod
    def open(
        cls,
        node: PeerNode,
        options: PullOptions,
        lookup: HfLookup,
        repo: HfRepo,
        commit: Commit,
        files: Sequence[HfFile],
    ) -> HfWeights:
        """Finds sources for the shards, and reads their headers. Blocks.

        Raises:
            UsageError: there are no safetensors files in LFS, or their index is invalid.
        """
        hub, sources = lookup.access.hub, options.sources | node.settings.sources
        is_of_use = sources.keys or not node.cluster.is_alone  # a LAN neighbour needs a trusted key
        found, is_offline = found_models(node, lookup.access.cache), lookup.access.is_offline

        def ranges_of(file: HfFile) -> Ranges:
            assert file.oid is not None
            found.look_for(repo, commit.id, file)
            found.take_up(file.oid)
            wanted = WantedFile(hub, repo, commit, file)
            origins = dict.fromkeys(wanted.origins, lookup.headers)
            with suppress(MegalfsError):
                return Ranges(
                    node, file.oid, file.size, origins, held=node.store.open(file.oid, may_wait=False)
                )
            if is_offline:
                raise NotFoundError(
                    f"{file.path} of {repo.path} is not on this disk", hint="HF_HUB_OFFLINE is set"
                )
            wait_s = HASHING_S_MAX if wanted.is_hub_away or not origins else 0.0
            neighbours = (
                node.calls.from_thread(node.neighbours.wait(is_optional=not wait_s)) if is_of_use else []
            )
            search = trusted_holders(
                node, file.oid, file.size, sources, neighbours, is_secret=commit.is_restricted, wait_s=wait_s
            )
            return Ranges(node, file.oid, file.size, origins, holders=node.calls.from_thread(search))

        def open_shard(file: HfFile) -> Shard:
            ranges = opened.enter_context(closing(ranges_of(file)))
            shard = Shard(file, ranges, *_read_header(ranges, file.path))
            ranges.disconnect()  # a model has hundreds of shards, and some are never read
            return shard

        index, here = main_weights(files)
        if index is not None:  # files that the index does not list may duplicate the weights
            content = lookup.read_small(Others(node, found), WantedFile(hub, repo, commit, index)).content
            here = indexed(index, content, files) or here
        if small := [file for file in here if file.oid is None]:
            raise UsageError(f"files outside LFS cannot be read in parts: {named(small)}")
        with ExitStack() as opened:
            shards = each_in_daemon_thread(open_shard, here, at_once=HEADERS_AT_ONCE)
            opened.pop_all()
        return cls(index, shards)


def _read_header(ranges: Ranges, name: str) -> tuple[bytes, Layout]:
    """The first bytes of a safetensors file, and its layout.

    Raises:
        UsageError: it is not a safetensors file.
    """
    prefix, wanted = b"", min(PREFIX_BYTES, ranges.size)
    while True:
        prefix += ranges.read(len(prefix), wanted - len(prefix))
        try:
            reading = safetensors.read(prefix, ranges.size, is_for_chunks=False)
        except Refused as error:
            raise UsageError(f"{name} is not a safetensors file: {error}") from error
        if isinstance(reading, Layout):
            return prefix, reading
        assert isinstance(reading, NeedMore)
        wanted = reading.prefix_bytes
