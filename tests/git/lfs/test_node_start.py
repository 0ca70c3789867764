"""The node that an agent starts gets its log and its lock, whichever descriptors the agent has open."""

import subprocess
import sys

import pytest
from processes import wait_until

from megalfs.git import lfs_agent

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
    subprocess.run([sys.executable, "-c", PROGRAM, lfs_agent.__file__, tmp_path, str(first)], check=True)
    wait_until((tmp_path / "seen").exists, "the node runs")
    assert (tmp_path / "seen").read_text().split() == [
        "/dev/null",
        f"{tmp_path}/node.log",
        f"{tmp_path}/lock",
    ]
