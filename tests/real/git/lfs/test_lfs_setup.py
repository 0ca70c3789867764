"""The setup of git-lfs, and the messages for a wrong setup."""

import shlex
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from helpers_lfs import Person, content, new_person, requires_git_lfs
from processes import REPOSITORY, wait_until

from megalfs.engine.net import reach
from megalfs.git.gitcmd import parse_git_version
from megalfs.git.lfs.lookup import RepositoryFile
from megalfs.git.lfs.server_url import spelled_url
from megalfs.git.lfs.setup import stub_path
from megalfs.syntax.hostport import HostPort

__all__ = ["new_person"]

NewPerson = Callable[..., Person]
INIT = (
    b'{"event":"init","operation":"download","remote":"origin","concurrent":true,"concurrenttransfers":8}\n'
)


@requires_git_lfs
@pytest.mark.parametrize("flags", [[], ["--system"], ["--local"]])
def test_uninstall_leaves_the_configuration_as_it_was(new_person: NewPerson, flags: list[str]) -> None:
    ann = new_person("ann")
    ann.git("init", "-q", "repo")
    ann.git("config", "--system", "core.pager", "cat")
    cwd = ann.directory / "repo"
    files = [ann.directory / ".gitconfig", ann.directory / "system-gitconfig", cwd / ".git/config"]
    before = [path.read_bytes() for path in files]
    ann.ok("lfs", "install", *flags, cwd=cwd)
    installed = [path.read_bytes() for path in files]
    assert sum(old != new for old, new in zip(before, installed, strict=True)) == 1
    assert "already" in ann.ok("lfs", "install", *flags, cwd=cwd).err
    assert [path.read_bytes() for path in files] == installed
    ann.ok("lfs", "uninstall", *flags, cwd=cwd)
    assert [path.read_bytes() for path in files] == before
    assert "nothing to do" in ann.ok("lfs", "uninstall", *flags, cwd=cwd).err


@requires_git_lfs
def test_other_remotes_keep_their_transfers(new_person: NewPerson) -> None:
    """Only the unusual spelling `httpS://` selects the agent."""
    ann = new_person("ann").install()
    ann.git("init", "-q", "repo")
    cwd = ann.directory / "repo"
    assert ann.try_git("config", "lfs.standalonetransferagent", cwd=cwd).code == 1
    for url, is_ours in (
        ("httpS://example.invalid/r.git/info/lfs", True),
        ("https://example.invalid/r.git/info/lfs", False),
        ("HTTPS://example.invalid/r.git/info/lfs", False),
    ):
        ann.git("config", "lfs.url", url, cwd=cwd)
        assert ("Endpoint=http://127.0.0.1:9/" in ann.git("lfs", "env", cwd=cwd)) is is_ours, url


@requires_git_lfs
def test_init_repo(new_person: NewPerson) -> None:
    ann = new_person("ann")
    work = ann.new_repository("model", tracker="http://127.0.0.1:9", peer="127.0.0.1:7")

    def url() -> str:
        return ann.git("config", "-f", ".lfsconfig", "lfs.url", cwd=work).strip()

    assert url() == f"filE://{ann.directory}/model.git"
    committed = work / ".megalfs.toml"
    assert RepositoryFile.parse(committed.read_text()) == RepositoryFile(
        (HostPort("127.0.0.1", 7),), ("http://127.0.0.1:9",)
    )
    assert ann.git("status", "--porcelain", cwd=work) == ""
    head = ann.git("rev-parse", "HEAD", cwd=work)
    ann.ok("lfs", "init-repo", cwd=work)
    assert ann.git("rev-parse", "HEAD", cwd=work) == head
    # A home is where all clones may fetch, and where this clone pushes.
    home = "s3://models/team"
    ann.ok("lfs", "init-repo", "--home", home, cwd=work)
    assert RepositoryFile.parse(committed.read_text()).servers == (home,)
    assert ann.git("config", "--local", "megalfs.home", cwd=work).strip() == home
    for bad in (
        "s3://",
        "s3://a@b/c",
        "s3://bucket:80/x",
        "ftp://x/y",
        "http://u:p@127.0.0.1/",
        "ssh://-o/x",
    ):
        assert ann.run("lfs", "init-repo", "--home", bad, cwd=work).code == 2, bad
    assert ann.run("lfs", "init-repo", "--name", "../x", cwd=work).code == 2
    assert ann.run("lfs", "init-repo", "--peer", "169.254.169.254:80", cwd=work).code == 2
    assert ann.run("lfs", "init-repo", cwd=ann.directory).code == 3
    # The server changes only on request. A node can stand in for one. With neither, the URL says what is missing.
    ann.ok("lfs", "init-repo", "--server", "http://127.0.0.1:8/x/info/lfs", "--force", cwd=work)
    assert url() == "httP://127.0.0.1:8/x/info/lfs"
    ann.git("remote", "remove", "origin", cwd=work)
    ann.git("rm", "-q", ".lfsconfig", ".megalfs.toml", cwd=work)
    assert (
        "clones ask only the sources in their user's settings"
        in ann.ok("lfs", "init-repo", "--name", "a/b", cwd=work).err
    )
    assert url() == "httP://127.0.0.1:9/this-repository-needs-megalfs/a/b"
    ann.ok("lfs", "init-repo", "--name", "a/b", "--tracker", "http://127.0.0.1:6", cwd=work)
    assert url() == "httP://127.0.0.1:6/a/b.git/info/lfs"


@requires_git_lfs
@pytest.mark.parametrize("is_lfs", [True, False])
def test_a_server_that_only_ssh_names_stays_the_server(new_person: NewPerson, is_lfs: bool) -> None:
    """Like a Gitea on its own port: nothing listens where git-lfs would look without ssh."""
    ann = new_person("ann")
    ssh = ann.directory / "ssh"
    ssh.write_text(
        f"""#!/bin/sh
[ "$*" = "-p 22 git@127.0.0.1 git-lfs-authenticate /t/a.git download" ] && {"echo '{}'" if is_lfs else "exit 127"}
"""
    )
    ssh.chmod(0o755)
    ann.environ["GIT_SSH_COMMAND"] = str(ssh)
    ann.git("init", "-q", "work")
    work = ann.directory / "work"
    ann.git("remote", "add", "origin", "ssh://git@127.0.0.1:22/t/a.git", cwd=work)
    ann.ok("lfs", "init-repo", cwd=work)
    url = ann.git("config", "-f", ".lfsconfig", "lfs.url", cwd=work).strip()
    assert url == (
        "ssH://git@127.0.0.1:22/t/a.git"
        if is_lfs
        else "httP://127.0.0.1:9/this-repository-needs-megalfs/open/work"
    )


@requires_git_lfs
def test_doctor_finds_setups_for_which_git_lfs_reports_only_eof(new_person: NewPerson) -> None:
    ann = new_person("ann")

    def findings(cwd: Path) -> dict[str, tuple[str, str]]:
        records = ann.run("doctor", "--json", cwd=cwd).records
        return {str(each["id"]): (str(each["level"]), str(each["seen"])) for each in records}

    assert findings(ann.directory)["lfs-agent"][0] == "note"
    ann.install()
    assert findings(ann.directory)["lfs-agent"][0] == "ok"
    ann.git("config", "--global", "--remove-section", "hook.megalfs")  # as an older version left it
    assert findings(ann.directory)["lfs-agent"] == ("note", "git lacks some settings of this version")
    ann.install()
    older = shlex.join(["-c", shlex.join(["exec", sys.executable, "-I", "-S", str(stub_path())])])
    ann.git("config", "--global", "lfs.customtransfer.megalfs.args", older)
    assert findings(ann.directory)["lfs-agent"] == ("note", "git lacks some settings of this version")
    ann.git("config", "--global", "lfs.customtransfer.megalfs.args", "-c ~/bin/megalfs-agent")
    assert findings(ann.directory)["lfs-agent"][0] == "bad"
    ann.git("init", "-q", "ssh")
    ann.git("remote", "add", "origin", "git@example.invalid:a/b.git", cwd=ann.directory / "ssh")
    assert "git-lfs-transfer" in findings(ann.directory / "ssh")["lfs-ssh"][1]
    work = ann.new_repository()
    found = findings(work)
    assert found["lfs-sources"][0] == "bad"
    assert "lfs-ssh" not in found
    ann.git("config", "megalfs.peer", "127.0.0.1:7", cwd=work)
    found = findings(work)
    assert found["lfs-sources"] == ("ok", "peers 127.0.0.1:7 of your configuration")
    assert found["lfs-reach"] == ("bad", "does not answer: 127.0.0.1:7 (Connection refused)")
    hook = work / ".git/hooks/pre-push"
    hook.write_text("#!/bin/sh\nexec another-tool\n")
    assert "pre-push" in findings(work)["lfs-hook"][1]
    hook.with_name("pre-push.legacy").write_text('#!/bin/sh\ngit lfs pre-push "$@"\n')
    assert "lfs-hook" not in findings(work)
    with recorder() as (address, _):
        ann.git("config", "--add", "megalfs.peer", address, cwd=work)
        assert findings(work)["lfs-reach"][0] == "note"
    ann.git("config", "lfs.url", "https://example.invalid/x", cwd=work)
    assert "example.invalid" in findings(work)["lfs-url"][1]


@requires_git_lfs
def test_git_keeps_working_after_megalfs_is_removed(new_person: NewPerson, tmp_path: Path) -> None:
    """As after `pip uninstall`: the node stops, git reports the removal once, and then works without megalfs."""
    program, ann = tmp_path / "program", new_person("ann")
    shutil.copytree(REPOSITORY / "megalfs", program / "megalfs")
    ann.environ |= {"PYTHONPATH": f"{program}:{REPOSITORY}", "PATH": "/usr/local/bin:/usr/bin:/bin"}
    ann.ok("lfs", "install")  # of this program
    work = ann.new_repository()
    ann.git("config", "--unset", "lfs.storage", cwd=ann.directory / "work.git")
    ann.commit(work, {"a.bin": content(1, 100_000)})
    node = ann.start("lfs", "node", "--idle", "5")
    wait_until(lambda: ann.node is not None, "a node")
    ann.git("push", "-q", "origin", "main", cwd=work)

    shutil.rmtree(program)
    assert node.wait().code == 0
    ann.environ["PYTHONPATH"] = str(REPOSITORY)
    before = ann.try_git("clone", "-q", ann.directory / "work.git", "clone")
    assert before.code != 0
    assert "megalfs is not installed here any more" in before.err
    ann.git("clone", "-q", ann.directory / "work.git", "again")
    assert (ann.directory / "again/a.bin").read_bytes() == content(1, 100_000)
    ann.git("lfs", "fetch", "--all", cwd=work)
    assert "megalfs" not in (ann.directory / ".gitconfig").read_text()


@contextmanager
def recorder(location: str | None = None) -> Iterator[tuple[str, list[bytes]]]:
    """Runs an HTTP server that answers 404 or redirects, and records the first bytes of each connection."""
    seen: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def setup(self) -> None:
            seen.append(self.request.recv(1 << 16, socket.MSG_PEEK))
            super().setup()

        def do_GET(self) -> None:
            self.send_response(302 if location else 404)
            if location:
                self.send_header("Location", location)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    unmark = reach.listening(server.server_address[1])  # like a node of this user, which peers may name
    try:
        yield f"127.0.0.1:{server.server_address[1]}", seen
    finally:
        unmark()
        server.shutdown()
        thread.join()
        server.server_close()


@requires_git_lfs
def test_peers_named_by_a_repository_are_untrusted(new_person: NewPerson) -> None:
    """A server that does not prove to be a node learns nothing, not even our key, and cannot redirect us."""
    with recorder() as (inside, asked_inside), recorder(f"http://{inside}/secret") as (outside, asked):
        ann = new_person("ann").install()
        work = ann.new_repository(peer=outside)
        ann.commit(work, {"a.bin": content(1, 100_000)})
        shutil.rmtree(work / ".git/lfs/objects")
        done = ann.try_git("lfs", "fetch", cwd=work)
        assert done.code != 0
        assert ".megalfs.toml in the work tree" in done.err
        assert asked
        # Each connection sent nothing, or a first TLS message that does not identify us.
        assert all(each[:1] in {b"\x16", b""} for each in asked), asked
        assert asked_inside == []


@requires_git_lfs
def test_an_unwritable_storage_is_reported(new_person: NewPerson) -> None:
    """A full disk, or another user's repository. git-lfs reports only `EOF` when an agent exits."""
    ann = new_person("ann").install()
    work = ann.new_repository()
    ann.commit(work, {"a.bin": content(1, 10_000)})
    ann.git("push", "-q", "origin", "main", cwd=work)
    shutil.rmtree(work / ".git/lfs")
    (work / ".git/lfs").mkdir()
    (work / ".git/lfs/megalfs").touch()  # where the node is to write
    for is_running in (True, False):
        failed = ann.try_git("lfs", "fetch", cwd=work)
        assert failed.code != 0
        assert "megalfs: a.bin" in failed.err, failed.err
        assert ".git/lfs/megalfs" in failed.err
        if is_running:
            ann.kill_node()


@requires_git_lfs
def test_a_setting_that_prevents_the_nodes_start_is_reported(new_person: NewPerson) -> None:
    ann = new_person("ann").install()
    work = ann.new_repository()
    ann.commit(work, {"a.bin": content(1, 10_000)})
    failed = ann.try_git("push", "origin", "main", cwd=work, environ={"MEGALFS_LISTEN": "here"})
    assert failed.code != 0
    assert "MEGALFS_LISTEN" in failed.err, "the error, and not only its hint"


@requires_git_lfs
def test_the_agent_is_a_command_too(new_person: NewPerson) -> None:
    ann = new_person("ann")
    done = ann.run("lfs", "agent", stdin=INIT + b'{"event":"terminate"}\n')
    assert (done.code, done.out) == (0, "{}\n")
    wait_until(lambda: ann.node is not None, "the node that it started")


@requires_git_lfs
def test_doctor_finds_a_hook_that_checks_no_locks(new_person):
    ann = new_person("ann")
    ann.install()
    work = ann.new_repository()
    ann.git("config", "--file", ".lfsconfig", "lfs.url", spelled_url("http://127.0.0.1:7/lfs"), cwd=work)
    ann.git("lfs", "track", "--lockable", "*.psd", cwd=work)
    ann.commit(work, {})

    def remedies():
        ann.ok("lfs", "install", cwd=work)
        return [
            each["fix"] for each in ann.run("doctor", "--json", cwd=work).records if each["id"] == "lfs-locks"
        ]

    assert not remedies()
    (teams := work / "pre-push").write_text('#!/bin/sh\ngit lfs pre-push "$@"\n')
    (hook := work / ".git/hooks/pre-push").unlink()
    hook.symlink_to(teams)
    found = remedies()
    assert bool(found) == (parse_git_version(subprocess.check_output(["git", "version"])) < (2, 54))
    teams.write_text(teams.read_text() + "".join(each.partition("needs: ")[2] for each in found))
    assert not remedies()
