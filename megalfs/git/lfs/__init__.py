"""The large files of git-lfs: its set-up, its objects and pointers, and the requests to its servers.

An object is the content of one large file, which git-lfs names by its SHA-256. A remote is a server or node that
stores the objects of a repository. Read `objects.py` first.
"""
