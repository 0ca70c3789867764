"""Finds the objects that `git lfs prune` is about to remove, so that the node can verify them."""

import os

from megalfs.git.agent.repository import git
from megalfs.git.agent.wire import FailedError

LISTS = "MEGALFS_LISTS_PRUNED"  # set for the dry-run prune that lists the objects to verify


def prune_flags(argv: list[str]) -> list[str] | None:
    """The flags for a dry run of this command's prune; None if there is no prune to verify."""
    flags = [each for each in argv if each.startswith("-")]
    command = next((each for each in argv if each not in {*flags, "halt", "continue"}), "")
    if command == "prune":
        return [each for each in flags if not each.startswith("--when-unverified")]
    # The short flags of `git lfs fetch` may be combined, as in -rp.
    prunes = any(each.startswith("--prune") or ("p" in each and set(each) <= set("-adjpr")) for each in flags)
    if command == "fetch" and prunes:
        always = (git("config", "lfs.pruneverifyremotealways") or "false").strip().lower()
        return None if always in {"false", "f", "0", "no", "off"} else []
    return None


def pruned_by(flags: list[str]) -> list[str]:
    """The objects that `git lfs prune` wants verified.

    git-lfs does not pass them to the agent, but it lists them as missing if no agent starts.
    """
    import subprocess

    command = ["git", "lfs", "prune", *flags, "--dry-run"]
    done = subprocess.run(command, env={**os.environ, LISTS: "1"}, capture_output=True, check=False)
    said = done.stdout.decode("utf-8", "replace") + done.stderr.decode("utf-8", "replace")
    listed = [line[3:] for line in said.splitlines() if line.startswith(" * ") and len(line) == 67]
    if done.returncode and not listed:
        raise FailedError(f"nothing is pruned: {said.strip()[-300:]}")
    return listed
