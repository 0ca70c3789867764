"""A bucket as a repository's home, on a real S3 server: pushes store objects there, and clones find them."""

import shutil
import urllib.request
from collections.abc import Callable
from pathlib import Path

from helpers_lfs import Person, content, new_person, objects_in, oid_of, received, requires_git_lfs
from processes import REPOSITORY, free_port
from s3_server import KEYS, s3
from warm import PATIENT

__all__ = ["new_person", "s3"]

pytestmark = requires_git_lfs
NewPerson = Callable[..., Person]
URL = "s3://models/team"


def test_pushed_to_a_bucket_and_found_there(new_person: NewPerson, s3: str) -> None:
    """No node is left but the reader's own; the second version costs its changed chunks."""
    ann = new_person("ann", AWS_ENDPOINT_URL=s3, **KEYS).install()
    bob = new_person("bob", AWS_ENDPOINT_URL=s3, **PATIENT).install()
    # The credentials file of the AWS tools.
    (bob.directory / ".aws").mkdir()
    (bob.directory / ".aws/credentials").write_text(
        "[default]\naws_access_key_id = testing\naws_secret_access_key = testing\n"
    )
    work = ann.new_repository(server=URL)
    ann.git("config", "megalfs.home", URL, cwd=work)
    data = content(1, 20_000_000)
    files = {"a.bin": data, "small.bin": data[:1000]}
    ann.commit(work, files)
    assert "no other machine" not in ann.git("push", "origin", "main", cwd=work)
    ann.kill_node()
    with urllib.request.urlopen(f"{s3}/models/team/{oid_of(data)}", timeout=60) as reply:
        assert reply.read() == data

    bob.git("clone", "-q", ann.directory / "work.git", "clone")
    clone = bob.directory / "clone"
    assert {name: (clone / name).read_bytes() for name in files} == files
    before = received(bob)
    assert len(data) <= before < len(data) + 10_000
    changed = data[:9_000_000] + b"an edit" + data[9_000_000:]
    ann.commit(work, {"a.bin": changed})
    ann.git("push", "-q", "origin", "main", cwd=work)
    ann.kill_node()
    bob.git("pull", "-q", cwd=clone)
    assert (clone / "a.bin").read_bytes() == changed
    assert received(bob) - before < 2_200_000
    shutil.rmtree(clone)
    bob.kill_node()  # while its root still names it
    shutil.rmtree(bob.root)
    bob.git("clone", "-q", ann.directory / "work.git", "clone", environ={"GIT_LFS_SKIP_SMUDGE": "1"})
    done = bob.ok("pull", ".", "--json", cwd=clone)
    assert f"{s3}/models/team/{oid_of(changed)}" in done.out
    assert "X-Amz" not in done.out + done.err  # a signed URL grants read access
    assert (clone / "a.bin").read_bytes() == changed
    # Pushes everything from an empty root. Objects that the bucket has are not sent again.
    shutil.rmtree(ann.root)
    ann.git("lfs", "push", "--all", "origin", cwd=work)


def test_a_push_to_a_missing_or_unreachable_bucket_fails(new_person: NewPerson, s3: str) -> None:
    ann = new_person("ann", AWS_ENDPOINT_URL=s3, **KEYS).install()
    work = ann.new_repository()
    ann.git("config", "megalfs.home", "s3://nothing/here", cwd=work)
    ann.commit(work, {"a.bin": content(2, 100_000)})
    refused = ann.try_git("push", "origin", "main", cwd=work)
    assert refused.code != 0
    assert "s3://nothing/here/" in refused.err
    ann.kill_node()
    ann.environ |= {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{free_port()}", "AWS_MAX_ATTEMPTS": "1"}
    unanswered = ann.try_git("push", "origin", "main", cwd=work)
    assert unanswered.code != 0
    assert "s3://nothing/here/" in unanswered.err


def test_a_missing_s3_extra_is_reported_with_what_to_install(new_person: NewPerson, tmp_path: Path) -> None:
    (tmp_path / "hidden/boto3").mkdir(parents=True)
    (tmp_path / "hidden/boto3/__init__.py").write_text("raise ImportError('hidden by a test')\n")
    ann = new_person("ann", PYTHONPATH=f"{tmp_path / 'hidden'}:{REPOSITORY}").install()
    work = ann.new_repository(server=URL)
    ann.git("config", "megalfs.home", URL, cwd=work)
    ann.commit(work, {"a.bin": content(3, 100_000)})
    refused = ann.try_git("push", "origin", "main", cwd=work)
    assert (
        f"a.bin ({oid_of(content(3, 100_000))}): {URL} needs the extra s3; pip install boto3" in refused.err
    )
    shutil.rmtree(work / ".git/lfs/objects")
    (ann.root / "lfs" / oid_of(content(3, 100_000))).unlink()
    refused = ann.try_git("lfs", "fetch", cwd=work)
    assert "pip install boto3" in refused.err
    assert objects_in(work / ".git") == set()
