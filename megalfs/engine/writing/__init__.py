"""Changes to users' directories: partials, groups of small files, links, `rm` and `gc`.

A partial is a file that is still being pulled; it gets its final name once it is proven. A write group stores many
small files together. Read `partial.py` first.

Experiments that gained nothing (bench/NOTES.md has the method):

- Writes without `fallocate`: 0.07 CPU s/GiB more.
- No `fallocate` on tmpfs, where it takes every page before the transfer: no gain on two cores.
- Syncs during a pull on btrfs: 15.1 s instead of 13.7; on ext4 and XFS they halve the time.
- `sync_file_range` alone: little gain on a virtual disk.
- `O_DIRECT`, `RWF_DONTCACHE`: the proof, peers and loaders must then read from the disk.
"""
