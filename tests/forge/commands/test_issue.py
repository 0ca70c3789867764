"""Issue commands on machines that never connect. The notes travel as a directory of files in git."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from importlib.util import find_spec

import pytest
from helpers_p2p import P2pNode
from machines import Terminal

from megalfs.errors import NotAuthorisedError, NotFoundError, PolicyError, UsageError

# One key pair, from the examples of NIP-19.
NSEC = "nsec1vl029mgpspedva04g90vltkh6fvh240zqtv9k0t9af8935ke9laqsnlfe5"
NPUB = "npub10elfcs4fr0l0r8af98jlmgdh9c8tcxjvz9qkw038js35mp4dma8qzvjptg"
PUBLIC = "7e7e9c42a91bfef19fa929e5fda1b72e0ebc1a4c1141673e2794234d86addf4e"


@pytest.fixture(scope="module")
def people(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, P2pNode]]:
    """Ann shares `tiny`; Bob's clone has her repository as its origin. No node runs."""
    people = {name: P2pNode(tmp_path_factory.mktemp(name)) for name in ("ann", "bob")}
    ann, bob = people["ann"], people["bob"]
    ann.share(ann.repository())
    bob.git("clone", "-q", ann.directory / "tiny", "tiny")
    bob.git("remote", "set-url", "origin", f"p2p://{ann.key}/tiny.git", cwd=bob.directory / "tiny")
    for name, who in people.items():
        who.git("config", "user.name", name.title(), cwd=who.directory / "tiny")
    yield people
    for who in people.values():
        who.close()


def issue(who: P2pNode, *argv: object) -> str:
    return who.megalfs.ok("issue", *argv, cwd=who.directory / "tiny").out.strip()


def test_both_sides_write_and_git_merges_it(people: dict[str, P2pNode]) -> None:
    ann, bob = people["ann"], people["bob"]
    work = {who: who.directory / "tiny" for who in (ann, bob)}

    def export(who: P2pNode) -> None:
        issue(who, "export", "issues")
        who.git("add", "issues", cwd=work[who])
        who.git("commit", "-q", "-m", "Issues", cwd=work[who])

    def bring(to: P2pNode, of: P2pNode) -> None:
        to.git("pull", "-q", "--no-rebase", "--no-edit", work[of], "main", cwd=work[to])
        issue(to, "import", "issues")

    crash = issue(bob, "new", "-m", "Crashes on empty input", "-m", "With a \x1b[31mtrace", "--label", "bug")
    export(bob)
    bring(ann, bob)
    # Each answers without knowing of the other, and Ann closes.
    issue(bob, "comment", crash, "-m", "Also on my other machine")
    issue(ann, "comment", crash, "-m", "I see it")
    issue(ann, "close", crash)
    export(bob)
    export(ann)
    bring(ann, bob)
    bring(bob, ann)
    fields = {
        who: who.megalfs.ok("issue", "show", crash, "--json", cwd=work[who]).records for who in (ann, bob)
    }
    assert fields[ann] == fields[bob]
    (record,) = fields[bob]
    # Two notes of the same second have an arbitrary order, which is the same on every machine.
    assert {each["text"] for each in record["comments"]} == {"Also on my other machine", "I see it"}
    assert (record["status"], record["labels"], record["author"]["key"]) == ("closed", ["bug"], bob.key)
    assert crash not in issue(bob, "list")
    assert issue(bob, "--all").startswith(f"{crash} closed Crashes on empty input  by Bob (z6Mk")
    assert "With a \\x1b[31mtrace" in issue(ann, "show", crash)


def test_missing_rights_ids_and_repositories_are_reported(people: dict[str, P2pNode]) -> None:
    ann, bob = people["ann"], people["bob"]
    crash = issue(bob, "new", "-m", "Crashes")
    refused = bob.megalfs.run("issue", "label", crash, "bug", cwd=bob.directory / "tiny")
    assert refused.code == NotAuthorisedError.exit_code
    assert f"hint: its owner can allow it: megalfs repo allow tiny {bob.key}" in refused.err
    assert (
        bob.megalfs.run("issue", "show", "0000", cwd=bob.directory / "tiny").code == NotFoundError.exit_code
    )
    assert ann.megalfs.run("issue", cwd=ann.directory).code == UsageError.exit_code
    ann.git("init", "-q", "other")
    other = ann.directory / "other"
    assert "megalfs repo add" in ann.megalfs.run("issue", cwd=other).err
    if os.geteuid() == 0:
        os.chown(other, 1000, 1000)
        assert "belongs to another user" in ann.megalfs.run("issue", cwd=other).err


def test_a_message_is_written_in_gits_editor(people: dict[str, P2pNode]) -> None:
    bob = people["bob"]
    editor = bob.directory / "editor"
    editor.write_text(
        '#!/bin/sh\nif [ -n "$SAYS" ]; then printf \'%b\' "$SAYS" | cat - "$1" > new; mv new "$1"; fi\n'
    )
    editor.chmod(0o755)

    def type_it(says: str) -> tuple[int, str]:
        environ = bob.megalfs.environ | {"EDITOR": f"'{editor}' ", "SAYS": says}
        command = bob.megalfs._argv(["issue", "new"])
        screen = Terminal(command, cwd=bob.directory / "tiny", environ=environ, columns=120, rows=24).wait()
        return screen.code, screen.text

    code, short = type_it("Typed\n\nOn # empty input\n")
    assert code == 0
    assert "    On # empty input\n" in issue(bob, "show", short.splitlines()[-1]) + "\n"
    assert type_it("")[0] == UsageError.exit_code
    assert issue(bob, "list").count("Typed") == 1


def test_issue_and_patch_commands_import_nothing_heavy(people: dict[str, P2pNode]) -> None:
    """Slow imports that writing a table row does not need, with or without a running node."""
    bob = people["bob"]
    work = bob.directory / "tiny"
    issue(bob, "new", "-m", "Quick")  # the first command here that uses Ann's repository

    def imported(*argv: str) -> set[str]:
        environ = bob.git_environ | {"PYTHONPROFILEIMPORTTIME": "1"}
        command = bob.megalfs._argv([*argv])
        done = subprocess.run(command, cwd=work, env=environ, capture_output=True, text=True, check=True)
        if argv[1:2] in (("new",), ("open",)):
            assert ("until a node runs" in done.stderr) == (bob.running is None)
        return {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}

    heavy = {"asyncio", "numpy", "aiohttp", "aioquic", "http.client", "ssl", "megalfs.engine.node.node"}
    assert all(map(find_spec, heavy))
    for start in (lambda: None, bob.start):
        start()
        bob.commit(work, "quick.txt", f"{bob.running}\n")
        for argv in (["issue", "new", "-m", "Quick"], ["issue"], ["patch", "open"], ["patch", "list"]):
            found = imported(*argv)
            assert "megalfs.forge.board.table" in found
            assert not found & heavy, argv
    bob.stop()


def test_an_imported_nostr_key_signs_new_notes(people: dict[str, P2pNode]) -> None:
    bob = people["bob"]
    work = bob.directory / "tiny"
    before = issue(bob, "new", "-m", "As the node")
    command = bob.megalfs._argv(["auth", "import-nostr"])
    done = subprocess.run(
        command, env=bob.megalfs.environ, input=f"{NSEC}\n", capture_output=True, text=True, check=True
    )
    assert done.stdout == f"{NPUB}\n"
    assert NSEC not in done.stderr
    (record,) = bob.megalfs.ok("issue", "show", issue(bob, "new", "-m", "As Bob"), "--json", cwd=work).records
    assert record["author"] == {"key": bob.key, "nostr": PUBLIC, "name": "Bob"}
    assert " closed " in issue(bob, "close", before)
    refused = subprocess.run(
        command, env=bob.megalfs.environ, input=f"{NPUB}\n", capture_output=True, text=True, check=False
    )
    assert (refused.returncode, refused.stdout) == (UsageError.exit_code, "")


def test_names_and_forks(people: dict[str, P2pNode]) -> None:
    """A name stands for one key until the user changes it. Notes written in a fork go to the original."""
    ann, bob = people["ann"], people["bob"]
    work = bob.directory / "tiny"
    bob.megalfs.ok("name", "set", "ann", ann.key)
    moved = bob.megalfs.run("name", "set", "ann", bob.key)
    assert moved.code == PolicyError.exit_code
    assert f"ann is {ann.key} until now" in moved.err
    assert bob.megalfs.ok("name").out == f"ann {ann.key}\n"
    bob.git("remote", "set-url", "origin", "p2p://ann/tiny", cwd=work)
    (fork,) = bob.megalfs.ok("repo", "fork", "--name", "tinier", "--json", cwd=work).records
    said = bob.megalfs.ok("issue", "new", "-m", "In my fork", "--json", cwd=work).records[0]
    assert said["repo"] != fork["repo"]
    assert f"by {ann.key}" in bob.megalfs.ok("repo", "list").out
    bob.megalfs.ok("name", "set", "ann", bob.key, "--yes")
    assert bob.megalfs.ok("name").out == f"ann {bob.key}\n"
    bob.megalfs.ok("name", "remove", "ann")
    assert "megalfs name set" in bob.megalfs.run("issue", cwd=work).err


@pytest.mark.parametrize(
    ("argv", "is_repeated"),
    [(["new", "-m", "Crashes"], False), ([], True), (["comment", "0123456", "-m", "Here too"], True)],
)
def test_only_a_command_that_lacks_notes_says_to_try_again(tmp_path, people, argv, is_repeated) -> None:
    """A user who repeats `issue new` files the issue twice."""
    with closing(P2pNode(tmp_path).start()) as carol:
        carol.git("clone", "-q", people["ann"].directory / "tiny", "tiny")
        carol.git("remote", "set-url", "origin", f"p2p://{people['ann'].key}/tiny.git", cwd=tmp_path / "tiny")
        done = carol.megalfs.run("issue", *argv, cwd=tmp_path / "tiny")
    assert done.code == (NotFoundError.exit_code if "comment" in argv else 0), done.err
    assert ("try again in a moment" in done.err) == is_repeated
