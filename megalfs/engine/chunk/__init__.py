"""A file as chunks: the chunker, the manifest, the proof of its SHA-256, and trees. All pure."""
