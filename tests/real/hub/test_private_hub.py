"""The Hub's own clients use the cluster as their Hub. `private_hub` checks that nothing goes upstream."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random

import numpy
import pytest
from hf_clients import hf_client
from private_hub import private_hub
from processes import ask

FILES = {"config.json": b"{}", "weights.dat": Random(1).randbytes(12 << 20), "deep/a.txt": b"a", "empty": b""}
LOAD = """
import huggingface_hub as hub
assert "deep/a.txt" in hub.list_repo_files("acme/m")
assert [each.name for each in hub.list_repo_refs("acme/m").tags] == ["v1"]
assert "acme/m" in [each.id for each in hub.list_models(author="acme")]
assert hub.HfApi().get_paths_info("acme/m", ["empty", "none"])[0].size == 0
print(hub.snapshot_download("acme/m", revision="v1"))
"""


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with private_hub(tmp_path_factory.mktemp("private")) as made:
        made.first = made.publish("acme/m", FILES, "--label", "v1")
        made.publish("acme/m", {"deep/a.txt": b"b", "empty": b""})
        yield made


@pytest.mark.parametrize("version", ["2.x", "0.20"])
def test_a_client_loads_a_name(hub, tmp_path, version):
    client = hf_client(tmp_path, f"http://{hub.at_bob}", version)
    client.ok("python", "-c", LOAD)
    snapshot = client.cache / "models--acme--m" / "snapshots" / hub.first
    assert {path: (snapshot / path).read_bytes() for path in FILES} == FILES


PUSH = """
import huggingface_hub as hub, pathlib, sys
for number in (1, 2):  # the second upload has most chunks of the first
    with open("out/weights.dat", "ab") as file:
        file.write(b"more")
    hub.create_repo(sys.argv[1], exist_ok=True)
    hub.upload_folder(repo_id=sys.argv[1], folder_path="out", commit_message=f"step {number}", delete_patterns="old*")
    pathlib.Path("out/old.txt").unlink(missing_ok=True)
"""


@pytest.mark.parametrize("version", ["2.x", "0.36", "0.20"])
def test_uploads_of_one_model_become_its_versions(hub, tmp_path, version):
    client, name = hf_client(tmp_path, f"http://{hub.at_ann}", version), f"acme/up-{version}"
    floats = numpy.random.default_rng(1).normal(size=300_001).astype("f4").round(1).tobytes()
    files = {
        "weights.dat": FILES["weights.dat"] + floats + bytes(200_001),
        "old.txt": b"",
        "README.md": b"# Card",
    }
    (tmp_path / "out").mkdir()
    for path, content in files.items():
        (tmp_path / "out" / path).write_bytes(content)
    token = {"HF_TOKEN": "any"} if version == "0.20" else {}  # it writes only with one
    client.ok("hf", "upload", name, "out", ".", "--commit-message", "first", **token)
    client.ok("python", "-c", PUSH, name, **token)
    assert [each["message"] for each in hub.bob.ok("versions", name, "--json").records] == [
        "step 2",
        "step 1",
        "first",
    ]
    assert {each["rfilename"] for each in hub.json(f"/api/models/{name}")["siblings"]} == {
        "weights.dat",
        "README.md",
    }
    assert ask(hub.at_bob, f"/{name}/resolve/main/weights.dat").body == files["weights.dat"] + b"moremore"
    client.ok("hf", "upload", name, "out/weights.dat", "copy.dat", "--revision", "canary", **token)
    assert len(hub.json(f"/api/models/{name}/revision/canary")["siblings"]) == 3
    refused = client.run("hf", "upload", name, "out", ".", HF_ENDPOINT=f"http://{hub.at_bob}", **token)
    assert (bool(refused.code), "would ignore this machine's version" in " ".join(refused.out.split())) == (
        True,
        True,
    )


TEAM = """
import huggingface_hub as hub
R = "acme/team"
hub.create_repo(R)
def upload(path, content, **options):
    return hub.upload_file(repo_id=R, path_in_repo=path, path_or_fileobj=content, **options).oid
def refs():
    found = hub.list_repo_refs(R)
    return {each.name: each.target_commit for each in (*found.branches, *found.tags)}
first = upload("w.dat", b"1" * 100_000)
second = upload("w.dat", b"2" * 100_000, parent_commit=first)
hub.create_tag(R, tag="v1", revision=first)
hub.create_branch(R, branch="dev", revision="v1")
hub.create_branch(R, branch="dev", exist_ok=True)
early = upload("README.md", b"---\\npipeline_tag: fill-mask\\n---\\n", revision="dev")
late = upload("more", b"", revision="dev")
assert refs() == {"main": second, "dev": late, "v1": first}
assert [each.commit_id for each in hub.list_repo_commits(R, revision="dev")] == [late, early, first]
assert hub.model_info(R, revision=early).pipeline_tag == "fill-mask"
hub.create_commit(R, [hub.CommitOperationCopy("w.dat", "old.dat", src_revision="v1")], commit_message="copy")
assert open(hub.hf_hub_download(R, "old.dat"), "rb").read(1) == b"1"
hub.delete_tag(R, tag="v1")
hub.delete_branch(R, branch="dev")
assert list(refs()) == ["main"]
assert hub.model_info(R, revision=late).sha == late
"""


def test_a_client_works_with_tags_branches_and_history(hub, tmp_path):
    hf_client(tmp_path, f"http://{hub.at_ann}", "2.x").ok("python", "-c", TEAM)


def test_a_file_that_no_machine_has_is_an_error(hub):
    hub.publish("acme/lost", {"weights.dat": Random(4).randbytes(1 << 20)})
    hub.json("/api/models/acme/lost")
    (hub.ann.directory / f"out-{len(hub.count)}" / "weights.dat").unlink()
    reply = ask(hub.at_ann, "/acme/lost/resolve/main/weights.dat")
    assert (reply.status >= 400, reply.headers.get("x-error-code")) == (True, None)


@pytest.mark.skipif(os.getuid() != 0, reason="only root can become another user")
def test_another_user_gets_only_what_the_machine_keeps_for_all(hub):
    def status(method, path):
        program = "import encodings.idna, http.client, os, sys; os.setuid(65534)\n"
        program += "(c := http.client.HTTPConnection(sys.argv[1])).request(*sys.argv[2:])\n"
        program += "print(c.getresponse().status)"
        return int(subprocess.check_output([sys.executable, "-c", program, hub.at_bob, method, path]))

    hub.publish("acme/open", {"config.json": b"[2]"})
    assert status("GET", path := "/acme/open/resolve/main/config.json") == 403
    with tempfile.TemporaryDirectory(dir="/var/tmp") as models:
        hub.bob.ok("keep", "acme/open", "--dir", models)
        assert status("GET", path) == 403
        Path(models).chmod(0o755)
        assert [status("GET", path), status("POST", "/api/models/acme/open/commit/main")] == [200, 400]
        hub.bob.ok("drop", "acme/open")
