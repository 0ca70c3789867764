"""What a set of notes amounts to: issues and patches with their comments, labels and status.

Depends on the set alone, and on who may push: whoever has the same notes sees the same board. Ids are shown and typed
as their first seven digits, like those of commits; there are no numbers, since two who are offline would both take 17.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

from megalfs.core.node_key import NodeKey
from megalfs.core.repos.broadcasts import begins_item
from megalfs.core.repos.copies import originals
from megalfs.core.repos.notes import (
    ANNOUNCEMENT,
    BROADCAST,
    CLOSED,
    COMMENT,
    DRAFT,
    ISSUE,
    LABEL,
    MAIL,
    MERGED,
    OPEN,
    PATCH,
    UPDATE,
    Note,
)
from megalfs.core.repos.versions import (
    PatchVersion,
    is_revision,
    next_mails,
    series_of,
    subject_of,
    version_of,
)
from megalfs.errors import NotFoundError, UsageError

SHORT_DIGITS, DIGITS_MIN = 7, 4
STATUSES = {OPEN: "open", MERGED: "merged", CLOSED: "closed", DRAFT: "draft"}
LABELS, HIDDEN = "#t", "megalfs"  # the namespaces (NIP-32) of labels that people give, and of ours
HIDDEN_WORD = "hidden"
UNDONE = "undone"  # the tag of a label note that takes back an earlier one


class Author(Struct, frozen=True):
    """Who wrote a note. `name` is what he calls himself, which proves nothing; the keys do."""

    pubkey: str
    node: NodeKey | None
    name: str


class Comment(Struct, frozen=True):
    """`created` in seconds since 1970."""

    id: str
    author: Author
    created: int
    text: str


class Item(Struct, frozen=True, kw_only=True):
    """An issue, or a patch: that has versions, the newest last."""

    id: str
    kind: int  # of the note that began it
    short: str
    author: Author
    created: int
    subject: str
    text: str
    status: str
    labels: tuple[str, ...]
    comments: tuple[Comment, ...]
    is_hidden: bool
    versions: tuple[PatchVersion, ...] = ()
    revision: str = ""  # the pull request as which other programs have continued a patch of mails
    branch: str = ""
    merge_commit: str = ""
    status_note: Note | None = None  # the note that set `status`

    @property
    def is_patch(self) -> bool:
        """Whether it brings commits."""
        return bool(self.versions)

    @property
    def is_open(self) -> bool:
        """Whether it is still to be done."""
        return self.status in {"open", "draft"} and not self.is_hidden


class Board(Struct, frozen=True):
    """All of it, the newest first.

    `missing` are notes that a later one of the same author names, and that are not here: somebody keeps them back, or
    they are still under way. `forked` are nodes that wrote two notes after the same one: a key is on two machines, or
    somebody tells two stories.
    """

    items: tuple[Item, ...]
    missing: tuple[str, ...]
    forked: tuple[Author, ...]

    def find(self, text: str) -> Item:
        """The item with an id, or the only one whose id begins so.

        Raises:
            UsageError: too short to be meant, or several begin so.
            NotFoundError: none does.
        """
        identity = find_id([item.id for item in self.items], text)
        return next(item for item in self.items if item.id == identity)


def find_id(ids: Iterable[str], text: str) -> str:
    """The only id that begins so.

    Raises:
        UsageError: too short to be meant, or several begin so.
        NotFoundError: none does.
    """
    if len(text) < DIGITS_MIN or text.strip("0123456789abcdef"):
        raise UsageError(f"not an id: {text[:80]!r}", hint="the digits that the list shows")
    found = [identity for identity in ids if identity.startswith(text)]
    if not found:
        raise NotFoundError(f"nothing with the id {text[:80]!r} is here")
    if len(found) > 1:
        raise UsageError(f"{len(found)} ids begin with {text!r}", hint="type more digits")
    return found[0]


def places(notes: Iterable[Note], owner: NodeKey) -> list[str]:
    """By what `a` tags on Nostr name a repository, as its owner announced it there; the latest last."""
    found = [note for note in notes if note.kind == ANNOUNCEMENT and note.node == owner]
    return [f"{ANNOUNCEMENT}:{note.pubkey}:{note.first('d')}" for note in sorted(found, key=_age)]


def fold(notes: Iterable[Note], maintainers: Container[NodeKey]) -> Board:
    """Makes a board of notes.

    Args:
        maintainers: the owner, and who may push beside him. They and the author of an item set its status; only they
            hide and label.
    """
    notes = list(notes)
    talk = _Threads(sorted(notes, key=_age), maintainers, originals(notes))
    writers = {note.first("did"): talk.author(note) for note in talk.notes if note.node}
    before = Counter((note.first("did"), note.first("prev")) for note in talk.notes if note.node)
    here = {note.id for note in talk.notes}
    return Board(
        tuple(talk.items()),
        tuple(sorted({prev for _, prev in before if prev and prev not in here})),
        tuple(writers[did] for did in sorted({did for (did, _), count in before.items() if count > 1})),
    )


class _Threads:
    """Notes, the oldest first, by what they are about and by what their authors may say."""

    def __init__(
        self, notes: Sequence[Note], maintainers: Container[NodeKey], firsts: Mapping[str, str]
    ) -> None:
        """
        Args:
            firsts: the first note of each copy.
        """
        self.notes = notes = [note for note in notes if note.id not in firsts]
        self._firsts = firsts
        self._authors = _authors(notes)
        self._maintainers = maintainers
        self._about: defaultdict[str, list[Note]] = defaultdict(list)
        for note in notes:
            self._about[self._root(note)].append(note)
        self._next_mails = next_mails(notes)
        self._marks = self._marks_of(
            note for note in notes if note.kind == LABEL and self._is_maintainer(note)
        )
        continuing = list(self._continuing())
        self._revisions = dict(continuing)  # the last one counts
        self._is_revision = {note.id for _, note in continuing}

    def _root(self, note: Note) -> str:
        """The id of the issue or patch that a note is about, also where it names the copy."""
        return self._firsts.get(note.root, note.root)

    def _marks_of(self, notes: Iterable[Note]) -> dict[tuple[str, str, str], bool]:
        """Whether a label holds, as the latest note says: by what is labelled, the namespace, and the word."""
        return {
            (self._root(note), tag[2], tag[1]): (UNDONE,) not in note.tags
            for note in notes
            for tag in note.tags
            if tag[0] == "l" and len(tag) == 3
        }

    def _continuing(self) -> Iterator[tuple[str, Note]]:
        """Patches of mails, by id, and the pull requests that continue them: these name them in `e` (NIP-34)."""
        mails = {note.id: note for note in self.notes if note.kind == MAIL and _begins(note)}
        for note in self.notes:
            root = mails.get(self._root(note)) if note.kind == PATCH else None
            if root is not None and self._is_by_author(note, root):
                yield root.id, note

    def author(self, note: Note) -> Author:
        """Who wrote it."""
        return self._authors[note.pubkey, note.first("did")]

    def _is_maintainer(self, note: Note) -> bool:
        node = self.author(note).node
        return node is not None and node in self._maintainers

    def _is_by_author(self, note: Note, root: Note) -> bool:
        """Whether one person wrote both, perhaps with another Nostr key."""
        node = self.author(root).node
        return note.pubkey == root.pubkey or (node is not None and self.author(note).node == node)

    def _is_hidden(self, identity: str) -> bool:
        return self._marks.get((identity, HIDDEN, HIDDEN_WORD), False)

    def items(self) -> list[Item]:
        """Issues and patches, the newest first; a patch whose commits nobody can fetch is none."""
        roots = [note for note in self.notes if _begins(note) and note.id not in self._is_revision]
        shorts = _short_ids([note.id for note in roots])
        found = ((root, self._versions(root)) for root in reversed(roots))
        return [
            self._item(root, shorts[root.id], versions)
            for root, versions in found
            if versions or not _is_patch(root)
        ]

    def _item(self, root: Note, short: str, versions: tuple[PatchVersion, ...]) -> Item:
        revision = self._revisions.get(root.id)
        said = self._about[root.id]
        if revision is not None:
            said = sorted([*said, *self._about[revision.id]], key=_age)
        status = self._status(root, said, revision)
        comments = [note for note in said if self._is_comment(note, root) and not self._is_hidden(note.id)]
        subject, text = subject_of(root)
        return Item(
            id=root.id,
            kind=root.kind,
            short=short,
            author=self.author(root),
            created=root.created_at,
            subject=subject,
            text=text,
            status=_status_text(status, root),
            labels=self._labels(root),
            comments=tuple(
                Comment(note.id, self.author(note), note.created_at, note.content) for note in comments
            ),
            is_hidden=self._is_hidden(root.id),
            versions=versions,
            revision=revision.id if revision else "",
            branch=(revision or root).first("branch-name"),
            status_note=status,
            merge_commit=status.first("merge-commit") if status else "",
        )

    def _status(self, root: Note, said: Sequence[Note], revision: Note | None) -> Note | None:
        """The last word on an item. Programs that continue a patch close the mails, and go on with the pull request."""
        words = [
            note
            for note in said
            if note.kind in STATUSES and (self._is_by_author(note, root) or self._is_maintainer(note))
        ]
        if revision is not None and not any(note.kind == MERGED for note in words[-1:]):
            words = [note for note in words if revision.id in note.all("e")]
        return words[-1] if words else None

    def _is_comment(self, note: Note, root: Note) -> bool:
        """What an author says of other commits is one too, for who has read the first ones."""
        is_update = note.kind == UPDATE and note.content != "" and self._is_by_author(note, root)
        return note.kind == COMMENT or is_update

    def _labels(self, root: Note) -> tuple[str, ...]:
        # there they are for programs
        labels = dict.fromkeys(root.all("t"), True) if root.kind != MAIL else {}
        labels |= {
            word: holds
            for (of, space, word), holds in self._marks.items()
            if (of, space) == (root.id, LABELS)
        }
        return tuple(sorted(word for word, holds in labels.items() if holds))

    def _versions(self, root: Note) -> tuple[PatchVersion, ...]:
        """The commits of a patch that its author signed, the oldest version first."""
        if not _is_patch(root):
            return ()
        said = [note for note in self._about[root.id] if self._is_by_author(note, root)]
        if root.kind == MAIL:
            series = [series_of(first, self._next_mails) for first in [root, *filter(is_revision, said)]]
            mails = [version for version in series if version.mails]
            revision = self._revisions.get(root.id)
            return (*mails, *(self._versions(revision) if revision else ()))
        notes = [root, *(note for note in said if note.kind == UPDATE)]
        return tuple(version for note in notes if (version := version_of(note)) is not None)


def _is_patch(root: Note) -> bool:
    return root.kind in {PATCH, MAIL} or (root.kind == BROADCAST and root.first("a") == "request")


def _begins(note: Note) -> bool:
    """Whether it is an issue or a patch, not something about one."""
    is_first_mail = note.kind == MAIL and "root" in note.all("t") and not is_revision(note)
    return note.kind in {ISSUE, PATCH} or is_first_mail or begins_item(note)


def _authors(notes: Iterable[Note]) -> dict[tuple[str, str], Author]:
    """By Nostr key and node. Who has one Nostr key on two machines is two nodes, which may do different things.

    What other programs write names no node: it is by the one that showed that key last.
    """
    authors: dict[tuple[str, str], Author] = {}
    for note in notes:
        did = note.tag("did")
        if not did:
            authors.setdefault((note.pubkey, ""), Author(note.pubkey, None, ""))
            continue
        author = authors.get((note.pubkey, did[0]))
        if author is None or did[2] not in {"", author.name}:
            author = Author(note.pubkey, note.node, did[2])
        authors[note.pubkey, did[0]] = authors[note.pubkey, ""] = author
    return authors


def _status_text(status: Note | None, root: Note) -> str:
    """NIP-34 has one kind for a patch that is merged and for an issue that is resolved."""
    text = STATUSES[status.kind if status else OPEN]
    return "closed" if text == "merged" and not _is_patch(root) else text


def _short_ids(ids: Sequence[str]) -> dict[str, str]:
    """Of each id its first digits, as many as no other one has."""
    ordered = sorted(ids)
    shorts: dict[str, str] = {}
    for index, identity in enumerate(ordered):
        beside = ordered[max(0, index - 1) : index] + ordered[index + 1 : index + 2]
        common = max((_common(identity, other) for other in beside), default=0)
        shorts[identity] = identity[: max(SHORT_DIGITS, common + 1)]
    return shorts


def _common(one: str, other: str) -> int:
    return next((at for at, (a, b) in enumerate(zip(one, other, strict=True)) if a != b), len(one))


def _age(note: Note) -> tuple[int, str]:
    return note.created_at, note.id
