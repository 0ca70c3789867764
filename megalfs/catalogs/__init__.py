"""Models from buckets, URLs and registries. A catalog is such a source: it lists files, and serves their ranges."""
