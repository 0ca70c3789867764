"""The LFS server for people without megalfs: objects, users and locks."""
