"""Lets the temporary root of a pull use the key and the files of a root that is read-only or full."""

import os
import shutil
from contextlib import suppress

from megalfs.engine.store.older_paths import PULLED_LOG
from megalfs.engine.store.path_table import TABLE_NAME
from megalfs.engine.store.record_log import LOG_NAME
from megalfs.engine.store.root import REPOS_NAME, Root
from megalfs.errors import MegalfsError


def borrow_records(source: Root, target: Root) -> None:
    """Gives a new root the key, and the records from which it builds its index.

    The access lists come first, and an error ends the copying. In a root of format 1, only they keep files private.
    """
    with suppress(OSError, MegalfsError):
        if source.identity.load_key() is not None:  # a symlink, so that a killed pull leaves no secret behind
            (target.host / "key.pem").symlink_to(source.host / "key.pem")
    with suppress(OSError):
        with suppress(FileNotFoundError):
            shutil.copyfile(source.host / REPOS_NAME, target.host / REPOS_NAME)
        with suppress(FileNotFoundError):
            name = TABLE_NAME if source.is_current else PULLED_LOG
            shutil.copyfile(source.host / name, target.host / name)
        for old, new in (
            (source.manifests, target.manifests),
            (source.places, target.places),
            (source.names, target.names),
        ):
            for folder, _, names in os.walk(old):
                copy = new / os.path.relpath(folder, old)
                copy.mkdir(exist_ok=True)
                for name in names:
                    if name == LOG_NAME:
                        shutil.copyfile(f"{folder}/{name}", copy / name)
                    else:  # these records are replaced by renames, never written in place
                        (copy / name).symlink_to(f"{folder}/{name}")
