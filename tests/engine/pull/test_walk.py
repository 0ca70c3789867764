"""`megalfs pull OID` enters the source files in the order of DESIGN.md, from argv to the final name."""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from processes import REPOSITORY, Megalfs

# Prints each file of megalfs when its first function is called. Class bodies and modules do not count.
FOLLOW = """
import os, sys, threading
from megalfs import cli
base = os.path.dirname(os.path.dirname(cli.__file__)) + os.sep
seen = {}
def follow(frame, event, argument):
    code = frame.f_code
    if event == "call" and code.co_flags & 1 and code.co_name[0] != "<" and code.co_filename.startswith(base):
        seen.setdefault(code.co_filename[len(base):])
threading.setprofile(follow)
sys.setprofile(follow)
from megalfs.cli.main import main
code = main(sys.argv[1:], os.environ)
sys.setprofile(None)
print(*seen, sep="\\n", file=sys.stderr)
sys.exit(code)
"""


def test_a_pull_passes_the_files_as_drawn(new_node: Callable[[str], Megalfs], tmp_path: Path) -> None:
    drawn = re.findall(r"^ {4,}([a-z_]+/\S+\.py) {2,}", (REPOSITORY / "DESIGN.md").read_text(), re.MULTILINE)
    content = bytes(range(256)) * 12_000
    seeder, puller = new_node("seeder"), new_node("puller")
    (tmp_path / "model.bin").write_bytes(content)
    address = seeder.seed(tmp_path / "model.bin").address
    oid = hashlib.sha256(content).hexdigest()
    command = ["--root", str(puller.root), "pull", oid, "--peer", address, "-o", str(tmp_path / "copy.bin")]
    done = subprocess.run(
        [sys.executable, "-c", FOLLOW, *command], env=puller.environ, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    entered = [name for name in done.stderr.splitlines() if name in drawn]
    compiled = {name for name in drawn if list((REPOSITORY / "megalfs" / name).parent.glob("*.so"))}
    assert entered == [name for name in drawn if name in entered]
    assert set(drawn) - set(entered) <= compiled
