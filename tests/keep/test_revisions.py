"""`NAME@REV` names one version on every member, and so does a job."""

from hashlib import sha256
from pathlib import Path

import pytest
from processes import Megalfs, free_port, wait_until


class Cluster:
    """A head, which is the tracker and publishes, and a member with a node."""

    def __init__(self, top):
        self.head, self.gpu = Megalfs(top / "head"), Megalfs(top / "gpu")
        self.listen = f"127.0.0.1:{free_port()}"
        (top / "ticket").write_text(self.head.ok("cluster", "init", "--address", self.listen).out)
        self.gpu.ok("cluster", "join", top / "ticket")
        self.tracker = self.head.serve("node", "start", listen=self.listen)
        self.gpu.serve("node", "start")

    def publish(self, name, text, *argv):
        (top := self.head.directory / f"{name}-{text}").mkdir(exist_ok=True)
        (top / "w").write_text(text)
        return self.head.run("publish", top, "--name", name, "--json", *argv)

    def oid(self, name, text, *argv):
        done = self.publish(name, text, *argv)
        assert done.code == 0, done.err
        return done.records[0]["oid"]

    def pulled(self, name):
        return Path(self.gpu.directory, self.gpu.ok("pull", name).out.strip()).read_text()


def kept(machine, *argv):
    return Path(machine.ok("keep", "--wait", "30", *argv).out.strip(), "w").read_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = Cluster(tmp_path_factory.mktemp("cluster"))
    yield made
    made.gpu.close()
    made.head.close()


def test_labels_and_digits_name_one_version(cluster):
    head, gpu = cluster.head, cluster.gpu
    first = cluster.oid("a", "one", "--label", "v1", "-m", "base")
    cluster.oid("a", "two")
    assert [cluster.pulled(each) for each in (f"a@{first[:8]}", "a@v1", "a")] == ["one", "one", "two"]
    assert [kept(gpu, each, "--as", "j") for each in (f"a@{first[:12]}", "a@v1")] == ["one", "one"]
    [version] = gpu.ok("versions", f"a@{first[:7]}", "--json").records
    assert (version["oid"], version["labels"]) == (first, ["v1"])
    assert kept(gpu, "a") == "two"
    wait_until(lambda: head.run("fleet", "a@v1").code == 9, "the fleet shows another version")
    head.ok("publish", "a@v1", "--name", "a")
    head.ok("fleet", "a@v1", "--wait", "30")
    head.ok("publish", f"a@{first[:12]}", "--name", "second")
    assert cluster.pulled("second") == "one"
    assert gpu.ok("versions", "second", "--json").records[0]["message"] == "base"


def test_an_unknown_revision_is_an_error_and_a_label_never_moves(cluster):
    gpu = cluster.gpu
    cluster.oid("b", "one", "--label", "v1")
    cluster.oid("b@canary", "two")
    for done, words in [
        (gpu.run("pull", "b@0123456"), "no version of 'b' begins with"),
        (gpu.run("keep", "b@step-5"), "step 5 of"),
        (cluster.publish("b", "two", "--label", "v1"), "never moves"),
        (cluster.publish("b@v1", "two"), "never moves"),
        (cluster.publish("b", "two", "--label", "canary"), "is a channel"),
        (cluster.publish("b", "two", "--label", "step-1"), "spelled as"),
        (cluster.publish("b@abcdef1", "two"), "spelled as"),
        (cluster.head.run("rollout", "b@v1"), "is a label"),
    ]:
        assert done.code != 0
        assert words in done.err
    assert cluster.pulled("b") == "one"
    assert "stands for b" in gpu.ok("keep", "b@later").err
    gpu.ok("keep", "b@later", "--job", "1", "--wait", "0")
    for argv in (
        ("keep", "--job", "1", "--wait", "20"),
        ("keep", "b@later", "--as", "k"),
        ("run", "b@later", "--", "true"),
        ("run", "b@later", "--job", "2", "--", "true"),
    ):
        done = gpu.run(*argv)
        assert (done.code, "b@later is not published" in done.err) == (3, True), done.err
    cluster.head.ok("unpublish", "b@canary")
    wait_until(
        lambda: gpu.ok("run", "b@canary", "--", "cat", "{}/w").out == "one", "the channel is withdrawn"
    )
    assert kept(gpu, "b@canary", "--job", "3") == "one"


def test_a_rollout_keeps_the_message_and_the_label(cluster):
    cluster.oid("c", "one")
    cluster.oid("c@canary", "two", "--label", "v2", "-m", "step 900")
    assert kept(cluster.gpu, "c@canary") == "two"
    cluster.head.ok("rollout", "c@canary", "--wait", "40")
    newest = cluster.gpu.ok("versions", "c", "--json").records[0]
    assert (newest["message"], newest["labels"]) == ("step 900", ["v2"])


def test_a_job_has_the_version_of_its_first_machine(cluster):
    head, gpu = cluster.head, cluster.gpu
    cluster.oid("d", "one")
    assert kept(head, "d", "--job", "7") == "one"
    cluster.oid("d", "two")
    assert [kept(gpu, "d", "--job", each) for each in ("7", "8")] == ["one", "two"]
    assert gpu.ok("run", "d", "--job", "7", "--", "cat", "{}/w").out == "one"
    assert head.ok("run", "d", "--job", "8", "--", "cat", "{}/w").out == "two"
    assert gpu.run("run", "d", "--job", "7", "--restart", "--", "true").code == 2
    assert gpu.run("run", "d", "--job", "", "--", "true").code == 2


def test_a_label_has_its_own_path_and_a_program_moves_no_kept_one(cluster):
    head, gpu = cluster.head, cluster.gpu
    first = cluster.oid("e", "one", "--label", "v1")
    cluster.oid("e", "two")
    cluster.oid("e@canary", "three")
    channel, label = (Path(gpu.ok("keep", each).out.strip()) for each in ("e@canary", "e@v1"))
    assert (channel.name, label.name) == ("e", "e@v1")
    assert gpu.ok("run", "e", "--", "cat", "{}/w", channel / "w").out == "twothree"
    assert "at least 7 digits" in gpu.run("keep", f"e@{first[:6]}").err
    head.ok("unpublish", "e@v1")
    wait_until(lambda: "withdrawn" in gpu.ok("keep", "e@v1").err, "the machine knows of the withdrawal")
    assert (label / "w").read_text() == "one"
    assert "withdrawn" in head.run("run", "e@v1", "--", "true").err


def test_digits_name_a_version_that_the_tracker_has_forgotten(cluster):
    head, gpu, oids = cluster.head, cluster.gpu, []
    for text in ("one", "two"):
        (path := gpu.directory / f"g-{text}").write_text(text)
        oids.append(gpu.ok("publish", path, "--name", "g", "--json").records[0]["oid"])
    wait_until(lambda: head.run("pull", "g").code == 0, "the tracker knows the name")
    [histories] = head.directory.rglob("name-history")
    for each in histories.glob(f"{sha256(b'g').hexdigest()}*"):
        each.unlink()
    head.ok("pull", f"g@{oids[0][:12]}", "-o", "first")
    assert (head.directory / "first").read_text() == "one"


def test_a_job_outlasts_its_channel_and_its_tracker(cluster):
    """The last test, since it ends the tracker."""
    head, gpu = cluster.head, cluster.gpu
    cluster.oid("f", "one", "--label", "v1")
    cluster.oid("f@canary", "two")
    assert kept(head, "f@canary", "--job", "5") == "two"
    head.ok("unpublish", "f@canary")
    assert gpu.ok("run", "f@canary", "--job", "5", "--", "cat", "{}/w").out == "two"
    assert kept(gpu, "f", "--job", "9") == "one"
    cluster.oid("f", "three")
    assert kept(gpu, "f") == "three"
    head.close()
    assert gpu.ok("run", "f", "--job", "9", "--", "cat", "{}/w").out == "one"
    done = gpu.run("keep", "f", "--job", "new", "--wait", "2")
    assert (done.code, "no tracker and no member tells" in done.err) == (5, True), done.err
    assert "could be asked" in gpu.run("run", "f@v1", "--", "true").err
