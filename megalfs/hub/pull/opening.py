"""Opens the weights of a Hub model for `safe_open`, which reads single tensors and pulls no file."""

import logging

from megalfs.config import Settings
from megalfs.engine.api import root_key
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.node import PeerNode
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import Store
from megalfs.errors import NotFoundError
from megalfs.hub.core.model_files import WEIGHTS, named, other_parts
from megalfs.hub.core.values import is_shard, may_lack_data
from megalfs.hub.others import Others, found_models
from megalfs.hub.pull.lookup import HfLookup
from megalfs.hub.pull.target import HfAccess, HfTarget
from megalfs.hub.pull.weights import HfWeights

log = logging.getLogger(__name__)


async def open_weights(
    target: HfTarget, access: HfAccess, options: PullOptions, *, store: Store, settings: Settings
) -> HfWeights:
    """Finds the sources of a Hub model's weights. The result can read any part of them.

    Raises:
        MegalfsError: the Hub refuses or is unavailable, or the model has no safetensors files.
    """

    node = PeerNode(store, settings, root_key(store, create=False), proxies=options.proxies)
    try:
        if settings.discover and (settings.trusted_keys or not node.cluster.is_alone):
            await node.neighbours.browse("")
        lookup = HfLookup.of(node, access, Others(node, found_models(node, access.cache)))
        found = await in_daemon_thread(lookup.files, target)
        repo = found.target.repo
        weights = await in_daemon_thread(
            HfWeights.open, node, options, lookup, repo, found.commit, found.files
        )
        others = other_parts(found.files, shards := [shard.file for shard in weights.shards])
        if not found.target.pattern and all(is_shard(each.path) for each in shards) and may_lack_data(shards):
            for shard in weights.shards:
                shard.ranges.close()
            raise NotFoundError(f"the caches list only these shards of {repo.path}: {named(shards)}")
        if others := [file for file in others if file.path.endswith(WEIGHTS)]:
            log.warning("the tensors of %s are left out; open one file to read them", named(others))
        return weights
    finally:
        await node.close()
