"""Reads the `weight_map` of index files such as `*.safetensors.index.json`: the shards that a loader will open.

Loaders join these names to the directory unchecked. A name outside the directory's files deserves a warning: it is a
missing shard, or a path that escapes the directory.
"""

from __future__ import annotations

import json
from collections.abc import Collection

INDEX_SUFFIX = ".index.json"
INDEX_BYTES_MAX = 64 << 20  # the largest models have 100,000 tensors and an index of about 10 MB


def missing_shards(name: str, content: bytes, names: Collection[str]) -> list[str]:
    """The missing files that an index names, sorted. Empty if the content is not an index.

    Args:
        name: the index's relative path, with `/`. The shards are beside it.
        names: the relative paths of all files in the directory.
    """
    try:
        document = json.loads(content)
    except (ValueError, RecursionError):
        return []
    weights = document.get("weight_map") if isinstance(document, dict) else None
    if not isinstance(weights, dict):
        return []
    prefix = name.rpartition("/")[0]
    shards = {shard for shard in weights.values() if isinstance(shard, str)}
    return sorted(shard for shard in shards if (f"{prefix}/{shard}" if prefix else shard) not in names)
