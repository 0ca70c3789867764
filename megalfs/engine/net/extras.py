"""The command that a message gives for a missing extra.

megalfs is not in a package index, and anyone could register that name there. So no message installs it by name.
"""

import shlex
import sys
from pathlib import Path


def add_packages(*packages: str) -> str:
    """The command that adds packages to this installation of megalfs."""
    prefix = Path(sys.prefix)
    if (prefix / "pipx_metadata.json").exists():
        return shlex.join(["pipx", "inject", prefix.name, *packages])
    return shlex.join(["pip", "install", *packages])
