"""The commands `repo`, `issue`, `patch` and `mango`, and names on Bitcoin.

Each file adds one family of commands. Read `repo.py` first.
"""
