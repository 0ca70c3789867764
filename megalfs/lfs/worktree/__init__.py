"""Pointer files in a git work tree, and their pull.

A pointer file stands in a work tree for a large file. A pull replaces it with the content. Read `worktree.py`
first.
"""
