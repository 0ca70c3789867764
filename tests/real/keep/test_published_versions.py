"""A script publishes a version, and uses it on another machine at once."""

from pathlib import Path

import helpers_lfs
import pytest
import s3_server
from real.git.lfs.test_objects_stay import URL, aws


@pytest.mark.parametrize("is_job", [False, True])
def test_keep_prints_the_version_that_was_just_published(new_node, is_job):
    """A poll may come between the two commands, so the test has several rounds."""
    store, gpu = new_node("store"), new_node("gpu")
    node = store.serve("node", "start", "--addr", "127.0.0.1:0")
    gpu.environ |= {"MEGALFS_PEERS": node.address, "MEGALFS_TRUSTED_KEYS": node.ready["key"]}
    gpu.serve("node", "start", "--addr", "127.0.0.1:0")
    for version in "abcde":
        (store.directory / version).write_text(version)
        store.ok("publish", version, "--name", "m", "--reader", "all")
        path = gpu.ok("keep", "m", *["--as", version] * is_job).out.strip()
        assert Path(path).read_text() == version


# Commands say if a bucket or the fleet lacks a published version.


new_person, s3 = helpers_lfs.new_person, s3_server.s3


def publish(store, version, name, *more):
    (store.directory / version).mkdir()
    (store.directory / version / "w").write_text(version)
    return store.ok("publish", version, "--name", name, "--json", *more).records[0]["oid"]


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_a_rollback_warns_if_the_bucket_lacks_the_version(new_person, s3, is_uploaded):
    store = new_person("store", **aws(s3))
    first = publish(store, "v0", "m", *(["--to", URL] * is_uploaded))
    publish(store, "v1", "m", "--to", URL)
    store.serve("node", "start")
    done = store.ok("publish", "--name", "m", "--version", first[:12], "--to", URL)
    assert ("lacks this version" not in done.err) == is_uploaded


def test_the_fleet_waits_for_the_version_of_a_publisher_without_a_node(new_person, s3):
    (head := new_person("head")).ok("auth", "new-cluster", "secret")
    head.environ |= (cluster := {"MEGALFS_CLUSTER_SECRET": str(head.directory / "secret")})
    environ = aws(s3) | {"MEGALFS_TRACKERS": f"http://{head.serve('tracker').address}"}
    store = new_person("store", **environ)
    key = store.ok("auth", "init").out.split()[0]
    publish(store, "v1", "m", "--to", URL)
    gpu = new_person("gpu", MEGALFS_KEEP="m@canary", MEGALFS_TRUSTED_KEYS=key, MEGALFS_ORIGINS=URL, **environ)
    gpu.environ |= cluster
    gpu.serve("node", "start")
    store.ok("fleet", "--wait", "30s", "m")
    publish(store, "v2", "m")  # which the machine cannot learn of
    done = store.run("fleet", "m")
    assert (done.code, done.out.splitlines()[0]) == (9, "a newer version of m was published here")
    store.ok("publish", "v2", "--name", "m", "--to", URL)
    gpu.ok("keep", "m@canary")  # asks the bucket now
    store.ok("fleet", "--wait", "30s", "m")
    assert (gpu.root / "models/m/w").read_text() == "v2"
