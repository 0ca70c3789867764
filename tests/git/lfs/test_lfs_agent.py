"""The transfer agent reports each failed transfer, and starts a node."""

import subprocess
import sys
from pathlib import Path

import pytest
from processes import wait_until

from megalfs.git.agent import node, repository


def test_a_hanging_listing_does_not_hold_back_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "git-lfs").write_text("#!/bin/sh\necho 'oid - late.bin'\nexec sleep 20\n")
    (tmp_path / "git-lfs").chmod(0o755)
    monkeypatch.setenv("GIT_EXEC_PATH", str(tmp_path))
    monkeypatch.setattr(repository, "NAME_S_MAX", 0.05)
    assert repository.file_name("oid") == "a file of this repository"


# The node that an agent starts gets its log and its lock, whichever descriptors the agent has open.


PROGRAM = """
import os, runpy, sys
agent, root, first = runpy.run_path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
while os.dup(0) < first - 1:
    pass
sys.executable = root + "/node"
agent["become_node"](root, os.open(root + "/lock", os.O_CREAT))
"""


@pytest.mark.parametrize("first", [8, 9, 10])
def test_the_lock_replaces_no_other_descriptor(tmp_path, first):
    script = '#!/bin/bash\necho "$(readlink /proc/$$/fd/{0,2,10})" > seen.tmp; mv seen.tmp seen\n'
    (tmp_path / "node").write_text(script)
    (tmp_path / "node").chmod(0o755)
    subprocess.run([sys.executable, "-c", PROGRAM, node.__file__, tmp_path, str(first)], check=True)
    wait_until((tmp_path / "seen").exists, "the node runs")
    assert (tmp_path / "seen").read_text().split() == [
        "/dev/null",
        f"{tmp_path}/node.log",
        f"{tmp_path}/lock",
    ]
