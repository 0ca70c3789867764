"""Builds the notes for actions on issues and patches, with the kinds and tags of NIP-34, 22 and 32."""

from collections.abc import Iterable, Sequence

from msgspec import Struct

from megalfs.errors import UsageError
from megalfs.forge.board.core.board import HIDDEN, HIDDEN_WORD, LABELS, MERGED_TIP, UNDONE, Item
from megalfs.forge.board.core.notes import (
    CLOSED,
    COMMENT,
    COPY,
    EARLY_S_MAX,
    ISSUE,
    LABEL,
    MERGED,
    OPEN,
    PATCH,
    UPDATE,
    Note,
    NoteAuthor,
    Tag,
)
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.repos.core.repoid import RepoId

SUBJECT_CHARS_MAX = 500
LABEL_CHARS_MAX = 50


class Draft(Struct, frozen=True):
    """A note before it is signed; `about` is the id of the note that it answers."""

    kind: int
    content: str
    tags: tuple[Tag, ...]
    about: str = ""


def issue(message: str, labels: Iterable[str]) -> Draft:
    """Opens an issue. The first line is the subject, as in a commit. Raises UsageError if it is empty."""
    subject, text = _parts(message)
    tags = (("t", word) for word in _labels(labels))
    return Draft(ISSUE, text, (("subject", subject), *tags, ("alt", f"issue: {subject}")))


def patch(message: str, version: PatchVersion, *, branch: str, clone: str) -> Draft:
    """Opens a patch whose commits can be fetched from `clone`."""
    subject, text = _parts(message)
    tags = (("subject", subject), ("branch-name", branch), ("clone", clone), ("alt", f"patch: {subject}"))
    return Draft(PATCH, text, (*tags, *_version(version)))


def update(of: Item, version: PatchVersion, message: str, *, clone: str) -> Draft:
    """Adds a version to a patch. Its commits can be fetched from `clone`."""
    tags = (("E", of.id), ("P", of.author.pubkey), ("clone", clone), *_version(version))
    return Draft(UPDATE, message, tags, of.id)


def comment(of: Item, message: str) -> Draft:
    """Comments on an item."""
    if not message.strip():
        raise UsageError("an empty comment")
    kind = str(of.kind)
    author = of.author.pubkey
    tags = (("E", of.id), ("K", kind), ("P", author), ("e", of.id), ("k", kind), ("p", author))
    return Draft(COMMENT, message, tags, of.id)


def close(of: Item) -> Draft:
    """Closes an issue as done, or a patch as rejected."""
    return _status(CLOSED, of)


def reopen(of: Item) -> Draft:
    """Reopens an item."""
    return _status(OPEN, of)


def merged(of: Item, commit: str) -> Draft:
    """Marks a patch as merged. `commit` is the repository's newest commit."""
    tips = [(MERGED_TIP, version.tip) for version in of.versions[-1:] if version.tip]
    return _status(MERGED, of, ("merge-commit", commit), *tips)


def label(of: Item, words: Sequence[str], *, is_undone: bool) -> Draft:
    """Adds or removes labels. Raises UsageError for an invalid label."""
    return _labelled(of.id, LABELS, _labels(words), is_undone=is_undone)


def hide(identity: str, *, is_undone: bool) -> Draft:
    """Hides a note, or shows it again."""
    return _labelled(identity, HIDDEN, [HIDDEN_WORD], is_undone=is_undone)


def sign(
    author: NoteAuthor, draft: Draft, *, repo: RepoId, common: Sequence[Tag], known: Sequence[Note], now: int
) -> Note:
    """Signs a draft and returns the note.

    Args:
        common: tags that all notes of this repository have.
        known: the stored notes. The new note names this node's previous note. It is dated after the notes
            that it answers, so that all nodes put quick replies in the same order.
        now: in seconds since 1970.
    """
    own = [note for note in known if note.first("did") == author.did[1] and not note.first(COPY)]
    named = {note.first("prev") for note in own}
    last = max((note for note in own if note.id not in named), key=lambda note: note.created_at, default=None)
    answered = (note.created_at for note in known if draft.about and draft.about in {note.id, note.root})
    # A date beyond this comes from our own clock, which was wrong. Peers would refuse a reply after it too.
    later = max((time for time in answered if time < now + 2 * EARLY_S_MAX), default=0) + 1
    prev: tuple[Tag, ...] = (("prev", last.id),) if last else ()
    return author.write(
        kind=draft.kind,
        tags=(*draft.tags, ("repo", str(repo)), *common, *prev),
        content=draft.content,
        now=max(now, later),
    )


def _parts(message: str) -> tuple[str, str]:
    subject, _, text = message.strip().partition("\n")
    if not subject or len(subject) > SUBJECT_CHARS_MAX:
        raise UsageError(
            f"the first line is the subject, and must have 1 to {SUBJECT_CHARS_MAX} characters",
            hint="-m SUBJECT -m TEXT",
        )
    return subject.strip(), text.strip()


def _labels(words: Iterable[str]) -> list[str]:
    """Validates labels, which must be fit for a comma-separated line."""
    found = [word.strip() for word in words]
    for word in found:
        if not 0 < len(word) <= LABEL_CHARS_MAX or "," in word or not word.isprintable():
            raise UsageError(f"not a label: {word[:80]!r}", hint="such as bug, or 'good first issue'")
    return found


def _version(version: PatchVersion) -> tuple[Tag, ...]:
    assert version.bundle is not None
    return (
        ("c", version.tip),
        ("merge-base", version.base),
        ("bundle", str(version.bundle.oid), str(version.bundle.size)),
    )


def _status(kind: int, of: Item, *more: Tag) -> Draft:
    revision = (("e", of.revision, "", "reply"),) if of.revision else ()
    return Draft(kind, "", (("e", of.id, "", "root"), *revision, ("p", of.author.pubkey), *more), of.id)


def _labelled(identity: str, namespace: str, words: Sequence[str], *, is_undone: bool) -> Draft:
    tags = (("L", namespace), *(("l", word, namespace) for word in words), ("e", identity))
    return Draft(LABEL, "", (*tags, (UNDONE,)) if is_undone else tags, identity)
