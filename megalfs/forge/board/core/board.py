"""Builds a board from a set of notes: issues and patches with their comments, labels and status.

The board depends only on the notes and on the keys that may push, so nodes with the same notes show the same board. Ids
are shown and typed as their first seven digits, like commit ids. Items are not numbered, because two offline users
would take the same number.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

from megalfs.errors import NotFoundError, UsageError
from megalfs.forge.board.core.broadcasts import begins_item
from megalfs.forge.board.core.copies import originals
from megalfs.forge.board.core.notes import (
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
from megalfs.forge.board.core.versions import (
    PatchVersion,
    is_revision,
    next_mails,
    series_of,
    subject_of,
    version_of,
)
from megalfs.syntax.node_key import NodeKey

SHORT_DIGITS, DIGITS_MIN = 7, 4
STATUSES = {OPEN: "open", MERGED: "merged", CLOSED: "closed", DRAFT: "draft"}
LABELS, HIDDEN = "#t", "megalfs"  # NIP-32 namespaces: users' labels, and those of megalfs
HIDDEN_WORD = "hidden"
UNDONE = "undone"  # the tag of a label note that takes back an earlier one
MERGED_TIP = "merged-tip"  # the tag that says which version of a patch was merged


class Author(Struct, frozen=True):
    """The author of a note. `name` is self-chosen; only the keys prove an identity."""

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
    """An issue or a patch. Only a patch has versions, the newest last."""

    id: str
    kind: int  # the kind of its root note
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
    revision: str = ""  # the pull request with which another Nostr client continued a mailed patch
    branch: str = ""
    merge_commit: str = ""
    status_note: Note | None = None  # the note that set `status`

    @property
    def is_patch(self) -> bool:
        """Whether the item has commits."""
        return bool(self.versions)

    @property
    def is_open(self) -> bool:
        """Whether it is still to be done."""
        return self.status in {"open", "draft"} and not self.is_hidden


class Board(Struct, frozen=True):
    """All items of a repository, the newest first.

    `missing` lists absent notes that a later note of the same author refers to. They are withheld, or still in transit.
    `forked` lists nodes that wrote two notes with the same predecessor. Such a key is used on two machines, or its
    owner equivocates.
    """

    items: tuple[Item, ...]
    missing: tuple[str, ...]
    forked: tuple[Author, ...]

    def find(self, text: str) -> Item:
        """The only item whose id is `text` or starts with it.

        Raises:
            UsageError: the prefix is too short or ambiguous.
            NotFoundError: no id matches.
        """
        identity = find_id([item.id for item in self.items], text)
        return next(item for item in self.items if item.id == identity)


def find_id(ids: Iterable[str], text: str) -> str:
    """The only id that starts with `text`.

    Raises:
        UsageError: the prefix is too short or ambiguous.
        NotFoundError: no id matches.
    """
    if len(text) < DIGITS_MIN or text.strip("0123456789abcdef"):
        raise UsageError(f"not an id: {text[:80]!r}", hint="use the digits that the list shows")
    found = [identity for identity in ids if identity.startswith(text)]
    if not found:
        raise NotFoundError(f"nothing with the id {text[:80]!r} is here")
    if len(found) > 1:
        raise UsageError(f"{len(found)} ids begin with {text!r}", hint="type more digits")
    return found[0]


def places(notes: Iterable[Note], owner: NodeKey) -> list[str]:
    """The repository's Nostr addresses (values of `a` tags) that its owner announced, the latest last."""
    found = [note for note in notes if note.kind == ANNOUNCEMENT and note.node == owner]
    return [f"{ANNOUNCEMENT}:{note.pubkey}:{note.first('d')}" for note in sorted(found, key=_age)]


def fold(notes: Iterable[Note], maintainers: Container[NodeKey]) -> Board:
    """Builds the board from notes.

    Args:
        maintainers: the owner and the other keys that may push. Only they can hide and label. They and an
            item's author can set its status.
    """
    notes = list(notes)
    threads = _Threads(sorted(notes, key=_age), maintainers, originals(notes))
    writers = {note.first("did"): threads.author(note) for note in threads.notes if note.node}
    before = Counter((note.first("did"), note.first("prev")) for note in threads.notes if note.node)
    here = {note.id for note in threads.notes}
    return Board(
        tuple(threads.items()),
        tuple(sorted({prev for _, prev in before if prev and prev not in here})),
        tuple(writers[did] for did in sorted({did for (did, _), count in before.items() if count > 1})),
    )


class _Threads:
    """Groups notes by item, the oldest first, and checks the permissions of their authors."""

    def __init__(
        self, notes: Sequence[Note], maintainers: Container[NodeKey], firsts: Mapping[str, str]
    ) -> None:
        """
        Args:
            firsts: maps the id of each copy to the id of its original.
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
        """The id of the issue or patch that a note is about. A copy's id resolves to the original's."""
        return self._firsts.get(note.root, note.root)

    def _marks_of(self, notes: Iterable[Note]) -> dict[tuple[str, str, str], bool]:
        """Maps (note id, namespace, label) to whether the label is set. The latest note wins."""
        return {
            (self._root(note), tag[2], tag[1]): (UNDONE,) not in note.tags
            for note in notes
            for tag in note.tags
            if tag[0] == "l" and len(tag) == 3
        }

    def _continuing(self) -> Iterator[tuple[str, Note]]:
        """Pairs the id of a mailed patch with each pull request that continues it (`e` tag, NIP-34)."""
        mails = {note.id: note for note in self.notes if note.kind == MAIL and _begins(note)}
        for note in self.notes:
            root = mails.get(self._root(note)) if note.kind == PATCH else None
            if root is not None and self._is_by_author(note, root):
                yield root.id, note

    def author(self, note: Note) -> Author:
        """The author of a note."""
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
        """Issues and patches, the newest first. Patches whose commits cannot be fetched are left out."""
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
        replies = self._about[root.id]
        if revision is not None:
            replies = sorted([*replies, *self._about[revision.id]], key=_age)
        status = self._status(root, replies, revision, versions)
        comments = [note for note in replies if self._is_comment(note, root) and not self._is_hidden(note.id)]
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

    def _status(
        self, root: Note, replies: Sequence[Note], revision: Note | None, versions: Sequence[PatchVersion]
    ) -> Note | None:
        """The latest valid status note of an item.

        A client that continues a mailed patch closes the mails, so the pull request's status counts then.
        """
        words = [
            note
            for note in replies
            if note.kind in STATUSES and (self._is_by_author(note, root) or self._is_maintainer(note))
        ]
        if versions:
            words = list(_despite_races(words, versions))
        if revision is not None and not any(note.kind == MERGED for note in words[-1:]):
            words = [note for note in words if revision.id in note.all("e")]
        return words[-1] if words else None

    def _is_comment(self, note: Note, root: Note) -> bool:
        """The text of an author's update also counts as a comment, for readers of the earlier commits."""
        is_update = note.kind == UPDATE and note.content != "" and self._is_by_author(note, root)
        return note.kind == COMMENT or is_update

    def _labels(self, root: Note) -> tuple[str, ...]:
        # The `t` tags of a mail are markers for programs, not labels.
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
        replies = [note for note in self._about[root.id] if self._is_by_author(note, root)]
        if root.kind == MAIL:
            series = [series_of(first, self._next_mails) for first in [root, *filter(is_revision, replies)]]
            mails = [version for version in series if version.mails]
            revision = self._revisions.get(root.id)
            return (*mails, *(self._versions(revision) if revision else ()))
        notes = [root, *(note for note in replies if note.kind == UPDATE)]
        return tuple(version for note in notes if (version := version_of(note)) is not None)


def _despite_races(words: Iterable[Note], versions: Sequence[PatchVersion]) -> Iterator[Note]:
    """The status notes of a patch that count, although its author may not have known of a merge.

    Closing does not undo a merge. The merge of an earlier version leaves the newest one on offer.
    """
    earlier = {version.tip for version in versions} - {versions[-1].tip, ""}
    is_merged = False
    for note in words:
        if note.first(MERGED_TIP) not in earlier and not (is_merged and note.kind == CLOSED):
            is_merged = note.kind == MERGED
            yield note


def _is_patch(root: Note) -> bool:
    return root.kind in {PATCH, MAIL} or (root.kind == BROADCAST and root.first("a") == "request")


def _begins(note: Note) -> bool:
    """Whether a note starts an issue or a patch."""
    is_first_mail = note.kind == MAIL and "root" in note.all("t") and not is_revision(note)
    return note.kind in {ISSUE, PATCH} or is_first_mail or begins_item(note)


def _authors(notes: Iterable[Note]) -> dict[tuple[str, str], Author]:
    """Maps (Nostr key, node key) to authors.

    One Nostr key on two machines gives two authors, whose permissions may differ. Notes of other Nostr clients name no
    node. They are attributed to the node that used their Nostr key last.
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
    """Maps each id to its shortest unique prefix of at least `SHORT_DIGITS` digits."""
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
