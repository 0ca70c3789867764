"""The LFS server for people without megalfs: objects, users and locks.

A node can be the LFS server of a repository. A lock reserves a path for one user. Read `server.py` first.
"""
