"""From a user's files to served blobs: scan, ingest, publish and unpublish."""
