"""git's remote helpers, and the service in the node that they talk to.

A remote helper is the program that git starts for a URL scheme. It hands the request to the running node, or starts
a temporary one. Read `remote_helper.py` first.

The remote helper of `p2p://` offers only `connect`.
"""
