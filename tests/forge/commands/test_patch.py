"""Patch commands with the settings, branches and habits that people have."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from helpers_p2p import P2pNode
from processes import Done

from megalfs.errors import ConfigError, NotFoundError, TemporaryError, UsageError
from megalfs.git.gitcmd import edit_as_user


class Desk:
    """Ann's clone of the bare repository that she shares. No node runs."""

    def __init__(self, ann: P2pNode) -> None:
        self.ann, self.work = ann, ann.directory / "work"
        self.shared = ann.repository(bare=True)
        ann.share(self.shared, "--name", "tiny")
        ann.megalfs.environ = ann.git_environ
        ann.git("clone", "-q", self.shared, self.work)

    def git(self, *argv: object) -> str:
        return self.ann.git(*argv, cwd=self.work).out.strip()

    def run(self, *argv: object) -> Done:
        return self.ann.megalfs.run("patch", *argv, "--repo", "tiny", cwd=self.work)

    def ok(self, *argv: object) -> str:
        done = self.run(*argv)
        assert done.code == 0, done.err
        return done.out.strip()

    def offer(self, *argv: object) -> str:
        """Opens a patch of one commit on the branch `fix`, and returns to `main`."""
        self.git("switch", "-q", "-c", "fix")
        self.ann.commit(self.work, "fix.txt", "fixed\n")
        short = self.ok("open", *argv)
        self.git("switch", "-q", "main")
        return short


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[Desk]:
    with closing(P2pNode(tmp_path)) as ann:
        yield Desk(ann)


def test_the_subject_and_the_branch_do_not_depend_on_settings(desk: Desk) -> None:
    branch = "fix\N{IDEOGRAPHIC SPACE}size"
    desk.git("switch", "-q", "-c", branch)
    desk.git("commit", "-q", "--allow-empty", "-m", "Größe")
    signature = "gpgsig -----BEGIN SSH SIGNATURE-----\n x\n -----END SSH SIGNATURE-----"
    signed = desk.git("cat-file", "commit", "HEAD").replace("\n\n", f"\n{signature}\n\n")
    made = desk.ann.git("hash-object", "-wt", "commit", "--stdin", cwd=desk.work, stdin=signed)
    desk.git("reset", "-q", made.out.strip())
    desk.git("config", "log.showSignature", "true")
    desk.git("config", "i18n.logOutputEncoding", "latin1")
    (record,) = desk.run("show", desk.ok("open"), "--json").records
    assert (record["subject"], record["branch"]) == ("Größe", branch)


@pytest.mark.parametrize("options", ["--no-ff --no-commit", "--squash"])
def test_a_patch_that_is_called_merged_is_in_the_branch(desk: Desk, options: str) -> None:
    short = desk.offer()
    desk.git("config", "branch.main.mergeOptions", options)
    desk.git("tag", "main")  # git then abbreviates the branch as heads/main
    assert desk.ok("merge", short).startswith(f"{short} merged")
    assert "fix.txt" in desk.ann.git("ls-tree", "refs/heads/main", cwd=desk.shared).out


def test_the_default_branch_is_known_before_a_node_has_run(desk: Desk) -> None:
    short = desk.offer()
    desk.git("switch", "-q", "-c", "trial")
    assert desk.ok("merge", short).startswith(f"{short} open")
    own = desk.ann.repository("own")
    desk.ann.share(own)
    desk.ann.git("switch", "-q", "-c", "fix", cwd=own)
    desk.ann.commit(own, "fix.txt", "fixed\n")
    desk.ann.megalfs.ok("patch", "open", cwd=own)


def test_a_second_checkout_keeps_the_reviewers_commits(desk: Desk) -> None:
    short = desk.offer()

    def update() -> str:
        desk.git("switch", "-q", "fix")
        desk.git("commit", "-q", "--amend", "-m", f"After {desk.git('rev-parse', 'HEAD')}")
        desk.ok("update", short)
        return desk.git("rev-parse", "HEAD")

    branch = desk.ok("checkout", short)
    second = update()
    desk.ok("checkout", short)
    assert desk.git("rev-parse", "HEAD") == second
    own = desk.ann.commit(desk.work, "fix.txt", "better\n")
    desk.git("switch", "-q", "main")
    desk.ok("checkout", short)
    assert desk.git("rev-parse", "HEAD") == own
    update()
    assert "git branch -m" in desk.run("checkout", short).err
    assert desk.git("rev-parse", branch) == own


def test_a_merge_that_cannot_finish_says_why(desk: Desk) -> None:
    short = desk.offer()
    branch = desk.ok("checkout", short)
    refused = desk.run("merge", short)
    assert (refused.code, "git switch main" in refused.err) == (UsageError.exit_code, True)
    assert branch not in desk.git("ls-remote", "origin")
    desk.git("switch", "-q", "main")
    desk.ann.commit(desk.work, "other.txt", "of another maintainer\n")
    desk.git("push", "-q")
    desk.git("reset", "-q", "--hard", "HEAD^")
    refused = desk.run("merge", short)
    assert "[rejected]" in refused.err
    assert "git pull" in refused.err
    desk.git("pull", "-q", "--no-rebase", "--no-edit")
    desk.ann.git("config", "receive.hideRefs", "refs/heads/main", cwd=desk.shared)
    assert "shows the owner's reason" in desk.run("merge", short).err
    assert desk.ok("list").startswith(f"{short} open")


def test_commits_that_have_not_arrived_are_not_called_forged(desk: Desk) -> None:
    short, reviewer = desk.offer(), desk.ann.directory / "reviewer"
    desk.ann.git("clone", "-q", desk.shared, reviewer)

    def checkout() -> int:
        return desk.ann.megalfs.run("patch", "checkout", short, "--repo", "tiny", cwd=reviewer).code

    assert checkout() == TemporaryError.exit_code
    desk.git("switch", "-q", "fix")
    desk.git("push", "-q", "origin", f"HEAD:refs/patches/{short}")
    desk.ann.commit(desk.work, "fix.txt", "better\n")
    desk.ok("update", short)
    assert checkout() == TemporaryError.exit_code
    desk.ok("close", short)
    assert checkout() == NotFoundError.exit_code


def test_prose_is_shown_as_prose_and_terminal_codes_are_escaped(desk: Desk) -> None:
    short = desk.offer("-m", "Vite\N{NO-BREAK SPACE}! \x1b[2J", "-m", "if x:\r\n\treturn\r\n")
    shown = desk.ok("show", short)
    assert "Vite ! \\x1b[2J" in shown
    assert shown.endswith("    if x:\n        return")
    desk.git("config", "merge.ff", "false")
    desk.ok("merge", short)
    assert desk.git("log", "-1", "--format=%s") == f"Merge patch {short}: Vite ! \\x1b[2J"


def test_a_message_from_a_windows_editor(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "saved").write_bytes("Größe\r\n".encode("utf-8-sig"))
    monkeypatch.setenv("GIT_EDITOR", f"cp '{tmp_path}/saved'")
    assert edit_as_user("") == "Größe\n"
    (tmp_path / "saved").write_bytes(typed := "Größe".encode("utf-16"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(ConfigError, match="UTF-16") as caught:
        edit_as_user("")
    assert Path(str(caught.value).rpartition("kept in ")[2]).read_bytes() == typed


def test_the_author_learns_that_large_files_do_not_travel(desk: Desk) -> None:
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'1' * 64}\nsize 5000\n"
    desk.ann.commit(desk.work, "weights.bin", pointer)
    assert "add 1 git-lfs file" in desk.run("open").err
    desk.git("push", "-q")
    desk.ann.commit(desk.work, "fix.txt", "fixed\n")
    assert "git-lfs" not in desk.run("open").err
