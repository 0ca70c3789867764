"""Models of three files that machines keep, and programs that read them meanwhile."""

import json
from pathlib import Path
from random import Random

from machines import Machine

from megalfs.keep.link_uses import read_link

__all__ = ["HOLDER", "READER", "configure", "leads_to", "publish", "versions", "write_model"]

# Reads a model as a loader does, resolving the name once. Reports if it sees files of two versions.
READER = """
import os, pathlib, sys
while not os.path.exists("stop"):
    at = pathlib.Path(os.path.realpath("models/m"))
    texts = {(at / name).read_bytes()[:2] for name in ("config.json", "changed.bin")}
    if len(texts) != 1:
        sys.exit(f"a mixture: {texts}")
"""
# Has a file mapped, and its descriptor closed.
HOLDER = """
import mmap, os, time
fd = os.open("models/m/changed.bin", os.O_RDONLY)
held = mmap.mmap(fd, 0, prot=mmap.PROT_READ)
os.close(fd)
print("held", flush=True)
while not os.path.exists("end"):
    time.sleep(0.05)
"""


def write_model(directory: Path, version: int, *, bytes_changed: int = 2_000_000) -> None:
    """A model of three files, one of which is the same in every version."""
    directory.mkdir(exist_ok=True)
    (directory / "same.bin").write_bytes(Random(0).randbytes(3_000_000))
    for name, size in (("config.json", 100), ("changed.bin", bytes_changed)):
        (directory / name).write_bytes(b"v%d" % version + Random(version).randbytes(size))


def configure(machine: Machine, **keys: object) -> None:
    path = machine.home / ".config" / "megalfs" / "config.toml"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in keys.items()))


def publish(machine: Machine, version: int, name: str = "m", *, bytes_changed: int = 2_000_000) -> str:
    """Publishes a version under a name. Returns the version's directory name on machines that keep it."""
    write_model(machine.home / name, version, bytes_changed=bytes_changed)
    settings = machine.home / ".config" / "megalfs" / "config.toml"
    readers = "" if settings.exists() and "cluster_secret" in settings.read_text() else "--reader all"
    return str(json.loads(machine.ok(f"megalfs publish {name} --name {name} {readers} --json").out)["oid"])[
        :12
    ]


def leads_to(machine: Machine, name: str = "m") -> str:
    """The node would take a plain `readlink` during a hook for a program that begins to load."""
    link = machine.home / "models" / name
    return Path(read_link(link)).name if link.is_symlink() else ""


def versions(machine: Machine, name: str = "m") -> set[str]:
    return {path.name for path in (machine.home / "models" / ".versions" / name).glob("*")}
