"""A plain pull runs no code of git or the Hub."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from processes import Megalfs, free_port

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


def files_entered(puller: Megalfs, cwd: Path, *arguments: str) -> list[str]:
    argv = [sys.executable, "-c", FOLLOW, "--root", str(puller.root), "pull", *arguments]
    done = subprocess.run(argv, env=puller.environ, cwd=cwd, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stderr.splitlines()


def test_a_plain_pull_in_a_cluster_enters_neither_git_nor_hub(new_node: Callable[[str], Megalfs]) -> None:
    head, gpu, address = new_node("head"), new_node("gpu"), f"127.0.0.1:{free_port()}"
    for machine in (head, gpu):
        machine.environ["XDG_CONFIG_HOME"] = str(machine.directory / "config")
    (gpu.directory / "ticket").write_text(head.ok("cluster", "init", "--address", address).out)
    gpu.ok("cluster", "join", "ticket")
    (head.directory / "model.safetensors").write_bytes(content := bytes(range(256)) * 12_000)
    head.ok("publish", "model.safetensors")
    head.serve("node", "start", listen=address)
    for flags in ([], ["--include", "*.safetensors"]):  # the second time, the TARGET is a path too
        entered = files_entered(gpu, gpu.directory, "model.safetensors", *flags)
        assert (gpu.directory / "model.safetensors").read_bytes() == content
        assert "engine/pull/command.py" in entered
        assert [name for name in entered if name.startswith(("git/", "hub/", "catalogs/"))] == []
