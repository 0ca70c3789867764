"""The notes of repositories, in the file of repositories: they cannot be rebuilt.

What is in the table was verified before it came there; only what belongs to its repository comes there, and of a
stranger no more than his quota.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from megalfs.core.repos.board import places
from megalfs.core.repos.broadcasts import is_about_one
from megalfs.core.repos.copies import missing_copies
from megalfs.core.repos.drafts import sign
from megalfs.core.repos.notes import ANNOUNCEMENT, BROADCAST, EARLY_S_MAX, PATCH, UPDATE, Note, over_quota
from megalfs.core.repos.versions import version_of
from megalfs.errors import BusyError, PolicyError, UsageError

if TYPE_CHECKING:
    from sqlite3 import Connection

    from megalfs.core.node_key import NodeKey
    from megalfs.core.repos.drafts import Draft
    from megalfs.core.repos.notes import NoteAuthor, Tag
    from megalfs.core.repos.repoid import RepoId
    from megalfs.formats.ids import Oid
    from megalfs.store.repo_db import RepoDb

log = logging.getLogger(__name__)

REPO_BYTES_MAX = 64 << 20  # then strangers' notes are refused, and what is here stays


class RepoNotes:
    """The notes of one repository; as `note_exchange.Holder`."""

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
        """
        Args:
            root: the repository's first commit, by which Nostr finds it and its forks.
            maintainers: who may push, the owner among them: they have no quota.
            names: of the repository and its forks, as URLs have them: owners and names.
            now: in seconds since 1970.
        """
        self.maintainers = maintainers
        self._db = db
        self._repo = repo
        self._owner = owner
        self._root = root
        self._names = names
        self._now = now

    def ids(self) -> list[bytes]:
        """Their ids, 32 bytes each, sorted."""
        rows = self._db.rows("SELECT id FROM notes WHERE repo_id = ? ORDER BY id", str(self._repo))
        return [row[0] for row in rows if isinstance(row[0], bytes)]

    def read(self, ids: Iterable[bytes]) -> Iterator[bytes]:
        """Those of the notes that are here, the oldest first."""
        wanted = set(ids)
        ordered = self._db.rows(
            "SELECT id FROM notes WHERE repo_id = ? ORDER BY created_at, id", str(self._repo)
        )
        for (identity,) in ordered:
            if identity in wanted:
                yield from self._events("id = ?", identity)

    def all(self) -> list[Note]:
        """All of them."""
        return [Note.read(event) for event in self._events("1")]

    def _events(self, where: str, *values: object) -> list[bytes]:
        query = f"SELECT event FROM notes WHERE repo_id = ? AND ({where})"  # noqa: S608 - our own constants
        return [row[0] for row in self._db.rows(query, str(self._repo), *values) if isinstance(row[0], bytes)]

    def bundles(self, *, by: NodeKey | None = None) -> set[Oid]:
        """The bundles that its patches name, or those of one node."""
        notes = map(Note.read, self._events("kind IN (?, ?)", PATCH, UPDATE))
        versions = (version_of(note) for note in notes if by in {None, note.node})
        return {version.bundle.oid for version in versions if version and version.bundle is not None}

    def take(self, notes: Sequence[bytes]) -> int:
        """Keeps those that belong here; returns how many are new.

        Raises:
            PolicyError: one is forged; those before it are kept.
            StoreError, BusyError: the file failed.
        """
        taken: list[Note] = []
        forged: PolicyError | None = None
        here = set(self.ids())
        for text in notes:
            try:
                if bytes.fromhex(Note.read(text).id) not in here:
                    taken.append(Note.parse(text))
            except UsageError as error:  # of a newer version, perhaps
                log.debug("a note of %s is passed over: %s", self._repo, error)
            except PolicyError as error:
                forged = error
                break
        count = self._put(taken)
        if forged is not None:
            raise forged
        return count

    def write(self, author: NoteAuthor, draft: Draft) -> Note:
        """Signs a note and keeps it.

        Raises:
            BusyError: its author has as many notes here as a stranger may have, or the repository is full.
            UsageError: it is too long.
        """
        with self._db.writing() as db:
            about = (draft.about or author.pubkey).encode()
            counting = "pubkey = ? OR kind = ? OR instr(event, ?)"  # all of them would take long
            known = [Note.read(event) for event in self._events(counting, author.pubkey, ANNOUNCEMENT, about)]
            place = places(known, self._owner)[-1:]
            common: list[Tag] = [("r", self._root), *(("a", each) for each in place)]
            note = sign(author, draft, repo=self._repo, common=common, known=known, now=int(self._now()))
            kept = self._insert(db, [note])
        if not kept:
            raise BusyError(
                f"{self._repo} takes no more notes from this key", hint="its owner can: megalfs repo allow"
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
        """Writes those that belong here; returns how many stayed."""
        if not notes:
            return 0
        here = {identity.hex() for identity in self.ids()}
        known = [Note.read(event) for event in self._events("kind = ?", ANNOUNCEMENT)]
        place = places([*known, *notes], self._owner)
        kept: list[Note] = []
        for note in notes:
            is_early = note.created_at > self._now() + EARLY_S_MAX
            if note.kind == BROADCAST:
                is_ours = is_about_one(note, self._names)
            else:
                is_ours = note.is_about(self._repo, place, here.__contains__)
            if is_ours and not is_early:
                kept.append(note)
                here.add(note.id)
        with self._db.writing() as db:
            return self._insert(db, kept)

    def _insert(self, db: Connection, notes: Sequence[Note]) -> int:
        """Within the quotas."""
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
        """The Nostr keys of who may push."""
        rows = self._db.rows(
            "SELECT DISTINCT pubkey, node FROM notes WHERE repo_id = ? AND node != ''", str(self._repo)
        )
        bound = {(str(pubkey), str(node)) for pubkey, node in rows} | {
            (each.pubkey, str(each.node)) for each in new
        }
        nodes = {str(key) for key in self.maintainers}
        return {pubkey for pubkey, node in bound if node in nodes}
