"""The pure decisions about checkpoints.

They choose the machines for each file, and the saves that may go. Read `freeing.py` first.
"""
