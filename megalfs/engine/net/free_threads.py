"""Keeps the interpreter's lock off on free-threaded Python. One extension that asks for it turns it on for good."""

import os
import sys
from importlib.machinery import FileFinder, SourceFileLoader
from importlib.util import find_spec


def has_lock() -> bool:
    """Whether Python runs one thread at a time."""
    return bool(getattr(sys, "_is_gil_enabled", lambda: True)())


def prefer_sources(package: str) -> None:
    """Without the lock, makes a package import its Python files in place of the compiled ones beside them."""
    if has_lock() or package in sys.modules or (spec := find_spec(package)) is None:
        return
    for top in spec.submodule_search_locations or ():
        for directory, _, _ in os.walk(top):
            sys.path_importer_cache[directory] = FileFinder(directory, (SourceFileLoader, [".py"]))
