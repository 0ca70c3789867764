"""Converts mailed patches of other Nostr clients to a bundle, which is then imported like any patch.

`git format-patch` omits the committer. If the author's client adds it (ngit does), the commits get the same ids as on
the author's machine.
"""

import re
import zlib
from base64 import b85decode
from collections.abc import Sequence
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from pathlib import Path

from megalfs.errors import IntegrityError
from megalfs.forge.board.core.notes import Note
from megalfs.forge.repos.bundles import PATCH_BYTES_MAX, commit_of, make_bundle, scratch_repository
from megalfs.forge.repos.core.refs import object_format, object_name
from megalfs.git.gitcmd import run_git

_DELTA = re.compile(r"^delta \d+$", re.MULTILINE)  # a tiny delta can exhaust memory
_BINARY = re.compile(rb"^(?:GIT binary patch|(?:Binary files|Files) .*differ)$", re.MULTILINE)
_LITERAL = re.compile(
    rb"^index \w+\.\.([0-9a-f]+)(?: \d+)?\nGIT binary patch\nliteral \d+\n((?:[A-Za-z]\S+\n)+)", re.MULTILINE
)
_NO_NAME = re.compile(r"[<>\0\n]")


def bundle_mails(git_dir: Path, mails: Sequence[Note], head: str, path: Path) -> tuple[str, str]:
    """Applies mails in order in a temporary repository, and writes the commits as a bundle.

    Args:
        head: the base commit, unless the first mail names a parent that exists here.

    Returns:
        The newest commit and the base commit.

    Raises:
        IntegrityError: a mail does not apply.
    """
    named = mails[0].first("parent-commit")
    base = (commit_of(git_dir, named) if re.fullmatch(r"[0-9a-f]{40,64}", named) else "") or head
    with scratch_repository(git_dir, base) as desk:
        run_git(desk, "read-tree", base)
        tip = base
        for mail in mails:
            tip = _commit(desk, mail, tip)
        run_git(desk, "update-ref", "--no-deref", "HEAD", tip)
        make_bundle(desk, path, ["HEAD"], [base])
    return tip, base


def _commit(desk: Path, mail: Note, parent: str) -> str:
    """Commits a mail on top of `parent`, whose tree must be in the index."""
    if _DELTA.search(mail.content):
        raise IntegrityError("it changes a binary file, but mails may contain only whole binary files")
    text, patch = desk / "text", desk / "patch"
    said = run_git(
        desk, "mailinfo", "--encoding=UTF-8", text, patch, stdin=mail.content.encode(), error=IntegrityError
    )
    fields = dict(line.split(": ", 1) for line in said.decode(errors="replace").splitlines() if ": " in line)
    apply = ("apply", "--cached", "--whitespace=nowarn", patch)
    run_git(desk, *apply, error=IntegrityError, is_strangers=True)  # a packed mail may hide a delta
    _check_binaries(patch.read_bytes())
    tree = run_git(desk, "write-tree").decode().strip()
    when = (str(mail.created_at), "0")
    with suppress(ValueError, OverflowError):
        if day := parsedate_tz(fields.get("Date", "")):
            when = (str(mktime_tz(day)), str((day[9] or 0) // 60))
    author = _person(mail.tag("author")) or _person(
        (fields.get("Author", ""), fields.get("Email", ""), *when)
    )
    committer = _person(mail.tag("committer")) or author
    signature = mail.first("commit-pgp-sig").strip().replace("\n", "\n ")
    message = (
        mail.first("description") or f"{fields.get('Subject', '')}\n\n{text.read_text(errors='replace')}"
    )
    lines = [f"tree {tree}", f"parent {parent}", f"author {author}", f"committer {committer}"]
    lines += [f"gpgsig {signature}"] if signature else []
    commit = "\n".join([*lines, "", message])
    found = run_git(
        desk, "hash-object", "-t", "commit", "-w", "--stdin", stdin=commit.encode(), error=IntegrityError
    )
    return found.decode().strip()


def _check_binaries(patch: bytes) -> None:
    """Raises IntegrityError unless a patch has the bytes of each binary file.

    `git apply` takes the result from the repository if its id exists there, even as a file of a removed commit.
    """
    literals = _LITERAL.findall(patch)
    if len(literals) != len(_BINARY.findall(patch)) or not all(_has_id(*each) for each in literals):
        raise IntegrityError("it lacks the bytes of a binary file")


def _has_id(name: bytes, lines: bytes) -> bool:
    """Whether the lines of a binary patch give the blob with this id. Each starts with a letter for its length."""
    try:
        packed = b"".join(b85decode(line[1:]) for line in lines.splitlines())
        content = zlib.decompressobj().decompress(packed, PATCH_BYTES_MAX)
    except ValueError, zlib.error:
        return False
    blob = b"blob %d\0%b" % (len(content), content)
    return not name.strip(b"0") or object_name(blob, object_format(name.decode())) == name.decode()


def _person(tag: Sequence[str]) -> str:
    """Formats (name, email, seconds since 1970, minutes east of UTC) for a commit; empty if malformed."""
    with suppress(ValueError):
        name, address, seconds, minutes = tag
        east = int(minutes)
        zone = f"{'-' if east < 0 else '+'}{abs(east) // 60:02}{abs(east) % 60:02}"
        return f"{_NO_NAME.sub('', name).strip()} <{_NO_NAME.sub('', address).strip()}> {int(seconds)} {zone}"
    return ""
