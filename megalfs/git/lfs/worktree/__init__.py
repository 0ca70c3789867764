"""Pointer files in a git work tree, and their pull."""
