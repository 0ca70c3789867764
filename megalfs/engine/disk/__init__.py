"""Files on any file system: atomic writes, stamps, locks, mounts, NFS and quotas."""
