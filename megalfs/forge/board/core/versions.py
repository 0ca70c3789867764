"""The versions of a patch. A version's commits are in a bundle, at the author's URL, or in mails.

megalfs uses bundles, which holders pass on. Other Nostr clients publish the output of `git format-patch` with one note
per commit (kind 1617), or a URL to fetch from (kind 1618).
"""

import re
from collections.abc import Iterable, Mapping

from msgspec import Struct

from megalfs.engine.formats.ids import Oid
from megalfs.errors import UsageError
from megalfs.forge.board.core.notes import BROADCAST, MAIL, Note
from megalfs.forge.repos.core.refs import parse_commit
from megalfs.forge.repos.core.repo_state import BundleRef

SERIES_MAX = 100  # mails of one patch
URLS_MAX = 4
SCHEMES = ("https://", "p2p://")
_SUBJECT = re.compile(
    r"^Subject: (?:\[[^]\n]*\] ?)*(.*(?:\n[ \t].*)*)\n?((?:.*\n)*?)(?:---\n|diff --git |\Z)", re.MULTILINE
)


class PatchVersion(Struct, frozen=True):
    """One version of a patch: the commits from `base` to `tip`. Without a bundle, both fields may be empty."""

    tip: str
    base: str
    bundle: BundleRef | None = None
    urls: tuple[str, ...] = ()
    mails: tuple[Note, ...] = ()


def version_of(note: Note) -> PatchVersion | None:
    """The commits that a note refers to; None if it names no commits that can be fetched."""
    bundle = note.tag("bundle")
    try:
        tip = parse_commit(note.first("c"))
        base = note.first("merge-base") and parse_commit(note.first("merge-base"))
        if bundle:
            found = BundleRef(Oid.parse(bundle[0]), int(bundle[1]))
            return PatchVersion(tip, parse_commit(base), found) if found.size > 0 else None
    except UsageError, IndexError, ValueError:
        return None
    urls = [
        url for url in (*note.tag("clone"), *note.tag("u")) if url.startswith(SCHEMES) and url.isprintable()
    ]
    return PatchVersion(tip, base, urls=tuple(urls[:URLS_MAX])) if urls else None


# --- mails ----------------------------------------------------------------------------------------------------


def is_revision(mail: Note) -> bool:
    """Whether a mail starts a new version of the patch that it replies to."""
    return mail.kind == MAIL and "root-revision" in mail.all("t")


def next_mails(notes: Iterable[Note]) -> dict[tuple[str, str], Note]:
    """Maps (author, id of a mail) to the next mail of that series."""
    mails = (
        note for note in notes if note.kind == MAIL and "root" not in note.all("t") and not is_revision(note)
    )
    return {(mail.pubkey, mail.marked("reply") or mail.root): mail for mail in mails}


def series_of(first: Note, following: Mapping[tuple[str, str], Note]) -> PatchVersion:
    """The version that consists of `first` and the mails that follow it."""
    mails = [first]
    while len(mails) < SERIES_MAX and (mail := following.get((first.pubkey, mails[-1].id))) is not None:
        mails.append(mail)
    mails = [mail for mail in mails if "cover-letter" not in mail.all("t")]
    ends = [mails[-1].first("commit"), mails[0].first("parent-commit")] if mails else ["", ""]
    try:
        tip, base = (end and parse_commit(end) for end in ends)
    except UsageError:
        tip, base = "", ""
    return PatchVersion(tip, base, mails=tuple(mails))


def subject_of(note: Note) -> tuple[str, str]:
    """The subject and the body of an issue or patch."""
    if note.first("subject"):
        return note.first("subject"), note.content
    message = note.content if note.kind != BROADCAST else f"{note.first('i')}\n{note.content}"
    if note.kind == MAIL:
        found = _SUBJECT.search(message)
        message = note.first("description") or (f"{found[1]}\n{found[2]}" if found else message)
    subject, _, text = message.strip().partition("\n")
    return subject, text.strip()
