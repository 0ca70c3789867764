"""The pure decisions of a job. `dealing.py` says which rank takes which file."""
