"""git-lfs: the transfer agent's node side, the LFS server for people without megalfs, and the commands on a work tree.

It serves ordinary repositories and those of the forge, through `forge/for_lfs.py`. `git/lfs/` has the
words, and the parts that need no forge. Read `service.py` first.
"""
