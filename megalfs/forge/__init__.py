"""Git repositories between nodes, without a server: sharing, issues and patches, and ways to find them.

`repos/` copies repositories between nodes, and `board/` holds their issues and patches. `dht/` and `bitcoin/` find
a repository without an address. git-lfs uses only `for_lfs.py` and `repos/shared_objects.py`.
Read `repos/table.py` first.
"""
