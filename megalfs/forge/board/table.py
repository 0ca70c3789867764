"""The notes of repositories. They cannot be rebuilt, so they are stored in the repository database.

A note is stored only if it is verified and belongs to its repository. Authors other than maintainers have a quota.
"""

import logging
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from megalfs.errors import BusyError, PolicyError, UsageError
from megalfs.forge.board.core.board import places
from megalfs.forge.board.core.broadcasts import is_about_one
from megalfs.forge.board.core.copies import missing_copies
from megalfs.forge.board.core.drafts import sign
from megalfs.forge.board.core.notes import (
    ANNOUNCEMENT,
    BROADCAST,
    COPY,
    EARLY_S_MAX,
    PATCH,
    UPDATE,
    Note,
    over_quota,
)
from megalfs.forge.board.core.versions import version_of

if TYPE_CHECKING:
    from sqlite3 import Connection

    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.repo_db import RepoDb
    from megalfs.forge.board.core.drafts import Draft
    from megalfs.forge.board.core.notes import NoteAuthor, Tag
    from megalfs.forge.repos.core.repoid import RepoId
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

REPO_BYTES_MAX = 64 << 20  # above this, only maintainers add notes; existing notes stay


class RepoNotes:
    """The notes of one repository. Implements `note_exchange.Holder`."""

    def __init__(
        self,
        db: RepoDb,
        repo: RepoId,
        *,
        owner: NodeKey,
        root: str,
        maintainers: Collection[NodeKey],
        names: Container[tuple[NodeKey, str]],
        now: Callable[[], float],
    ) -> None:
        """Opens the notes of a repository.

        Args:
            root: the repository's first commit, by which Nostr finds it and its forks.
            maintainers: the keys that may push, including the owner. They have no quota.
            names: the owner and name of the repository and of each fork, as in URLs.
            now: returns seconds since 1970.
        """
        self.maintainers = maintainers
        self._db = db
        self._repo = repo
        self._owner = owner
        self._root = root
        self._names = names
        self._now = now

    def ids(self) -> list[bytes]:
        """The sorted ids of all notes, 32 bytes each."""
        rows = self._db.rows("SELECT id FROM notes WHERE repo_id = ? ORDER BY id", str(self._repo))
        return [row[0] for row in rows if isinstance(row[0], bytes)]

    def read(self, ids: Iterable[bytes]) -> Iterator[bytes]:
        """The stored notes among `ids`, oldest first."""
        wanted = set(ids)
        ordered = self._db.rows(
            "SELECT id FROM notes WHERE repo_id = ? ORDER BY created_at, id", str(self._repo)
        )
        for (identity,) in ordered:
            if identity in wanted:
                yield from self._events("id = ?", identity)

    def all(self) -> list[Note]:
        """All notes of the repository."""
        return [Note.read(event) for event in self._events("1")]

    def _events(self, where: str, *values: object) -> list[bytes]:
        query = f"SELECT event FROM notes WHERE repo_id = ? AND ({where})"  # noqa: S608 - our own constants
        return [row[0] for row in self._db.rows(query, str(self._repo), *values) if isinstance(row[0], bytes)]

    def bundles(self, *, by: NodeKey | None = None) -> set[Oid]:
        """The bundles that patches refer to; with `by`, only that node's patches count."""
        notes = map(Note.read, self._events("kind IN (?, ?)", PATCH, UPDATE))
        versions = (version_of(note) for note in notes if by in {None, note.node})
        return {version.bundle.oid for version in versions if version and version.bundle is not None}

    def take(self, notes: Sequence[bytes]) -> int:
        """Stores the notes that belong to this repository. Returns how many are new.

        Raises:
            PolicyError: a note is forged. The notes before it are stored.
            StoreError, BusyError: the database failed.
        """
        taken: list[Note] = []
        forged: PolicyError | None = None
        here = set(self.ids())
        for text in notes:
            try:
                if bytes.fromhex(Note.read(text).id) not in here:
                    taken.append(Note.parse(text))
            except UsageError as error:  # perhaps written by a newer version
                log.debug("skipped a note of %s: %s", self._repo, error)
            except PolicyError as error:
                forged = error
                break
        count = self._put(taken)
        if forged is not None:
            raise forged
        return count

    def write(self, author: NoteAuthor, draft: Draft) -> Note:
        """Signs and stores a note.

        Raises:
            BusyError: the author's quota is used up, or the repository is full.
            UsageError: the note is too long.
        """
        with self._db.writing() as db:
            about = (draft.about or author.pubkey).encode()
            counting = "node = ? OR kind = ? OR instr(event, ?)"  # reading all notes would be slow
            known = [Note.read(event) for event in self._events(counting, author.did[1], ANNOUNCEMENT, about)]
            place = places(known, self._owner)[-1:]
            common: list[Tag] = [("r", self._root), *(("a", each) for each in place)]
            note = sign(author, draft, repo=self._repo, common=common, known=known, now=int(self._now()))
            kept = self._insert(db, [note])
        if not kept:
            raise BusyError(
                f"{self._repo} takes no more notes from this key",
                hint="ask its owner to run: megalfs repo allow",
            )
        return note

    def add_places(self, author: NoteAuthor) -> int:
        """Writes copies of an author's notes that lack the repository's place on Nostr; returns how many."""
        known = [Note.read(event) for event in self._events("kind = ?", ANNOUNCEMENT)]
        place = places(known, self._owner)
        if not place:
            return 0
        with self._db.writing() as db:
            return self._insert(db, list(missing_copies(author, self.all(), place[-1])))

    def _put(self, notes: Sequence[Note]) -> int:
        """Stores the notes that belong to this repository. Returns how many were kept."""
        if not notes:
            return 0
        here = {identity.hex() for identity in self.ids()}
        known = [Note.read(event) for event in self._events("kind = ?", ANNOUNCEMENT)]
        place = places([*known, *notes], self._owner)
        kept: list[Note] = []
        waiting = [note for note in notes if note.created_at <= self._now() + EARLY_S_MAX]
        # A reply of another client belongs here only if the note that it answers does, and may precede it.
        for note in sorted(waiting, key=lambda note: (note.root != "", note.created_at, note.first(COPY))):
            if note.kind == BROADCAST:
                is_ours = is_about_one(note, self._names)
            else:
                is_ours = note.is_about(self._repo, place, here.__contains__)
            if is_ours:
                kept.append(note)
                here.add(note.id)
        with self._db.writing() as db:
            return self._insert(db, kept)

    def _insert(self, db: Connection, notes: Sequence[Note]) -> int:
        """Inserts notes and enforces the quotas. Returns how many were kept."""
        repo = str(self._repo)
        strangers = {note.pubkey for note in notes} - self._trusted(notes)
        (size,) = db.execute("SELECT sum(length(event)) FROM notes WHERE repo_id = ?", (repo,)).fetchone()
        is_full = (size or 0) >= REPO_BYTES_MAX
        kept = {note.id: note for note in notes if not (is_full and note.pubkey in strangers)}
        db.executemany(
            "INSERT OR IGNORE INTO notes VALUES (?,?,?,?,?,?,?)",
            [
                (
                    repo,
                    bytes.fromhex(each.id),
                    each.kind,
                    each.pubkey,
                    str(each.node or ""),
                    each.created_at,
                    each.encode(),
                )
                for each in kept.values()
            ],
        )
        for pubkey in strangers:
            sizes = db.execute(
                "SELECT created_at, lower(hex(id)), length(event) FROM notes WHERE repo_id = ? AND pubkey = ?",
                (repo, pubkey),
            )
            for identity in over_quota(sizes.fetchall()):
                kept.pop(identity, None)
                db.execute("DELETE FROM notes WHERE repo_id = ? AND id = ?", (repo, bytes.fromhex(identity)))
        return len(kept)

    def _trusted(self, new: Iterable[Note]) -> set[str]:
        """The Nostr keys of the maintainers."""
        rows = self._db.rows(
            "SELECT DISTINCT pubkey, node FROM notes WHERE repo_id = ? AND node != ''", str(self._repo)
        )
        bound = {(str(pubkey), str(node)) for pubkey, node in rows} | {
            (each.pubkey, str(each.node)) for each in new
        }
        nodes = {str(key) for key in self.maintainers}
        return {pubkey for pubkey, node in bound if node in nodes}
