"""A script publishes a version, and uses it on another machine at once."""

from pathlib import Path

import pytest


@pytest.mark.parametrize("is_job", [False, True])
def test_keep_prints_the_version_that_was_just_published(new_node, is_job):
    """A poll may come between the two commands, so the test has several rounds."""
    store, gpu = new_node("store"), new_node("gpu")
    node = store.serve("node", "start", "--addr", "127.0.0.1:0")
    gpu.environ |= {"MEGALFS_PEERS": node.address, "MEGALFS_TRUSTED_KEYS": node.ready["key"]}
    gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    for version in "abcde":
        (store.directory / version).write_text(version)
        store.ok("publish", version, "--name", "m")
        path = gpu.ok("keep", "m", *["--as", version] * is_job).out.strip()
        assert Path(path).read_text() == version
