"""Access rules: which node may read a repository or a blob, and which node may push.

Four tables of `repos.sqlite` hold the rules. `readers` lists the keys that may read a subject: a repository, a
published path, or a single blob. `restricted` says to which subjects a blob belongs. `writers` lists the keys that
may push to a repository. `invitations` holds the tokens that add a reader. `AccessRules.may_read` decides:

- Our own key and the keys of our cluster read everything.
- A subject without listed readers is open to every node.
- Otherwise its readers and its writers may read it.
- A blob that belongs to no subject is open. Any other blob requires read access to one of its subjects.

A blob gets its readers before it arrives. A peer can cause such an entry with the SHA-256 alone, so the entry is only a
claim. The source that supplies the bytes overrules it: see `restrict` and `inherit`. The entries of a path, `FOUND`
or `GATED` are local decisions, and stay.
"""

from __future__ import annotations

import hashlib
import json
import re
import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set, Sized
from functools import cache
from pathlib import Path
from typing import TypeVar

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.node_key import NodeKey
from megalfs.engine.store.repo_db import RepoDb, now_s
from megalfs.errors import BusyError, NotFoundError, PolicyError
from megalfs.git.repos.core.repoid import RepoId, RepoUrl

ROWS_MAX = 20_000  # in one transaction; requests of peers wait meanwhile
INVITATIONS_MAX = 256  # open at one time, for one repository
# An expired invitation is kept this long, so that a late guest learns the reason.
INVITATION_KEPT_S = 30 * 86400
NO_INVITATION = "no such invitation; ask the owner for another one"
_ESCAPED_BYTE = re.compile(r"\\u(dc[89a-f][0-9a-f])")  # see `_name`

# Subjects whose only reader is our own key. Anyone can make a file with such an id, so `_batches` skips them.
FOUND = Oid(hashlib.sha256(b"megalfs:found:v1").digest())  # the files found in the Hub's caches
GATED = Oid(hashlib.sha256(b"megalfs:gated:v1").digest())  # the files that needed a login
_IS_LOCAL = f"(subject LIKE '/%' OR subject IN ('{FOUND}', '{GATED}'))"

Subject = RepoId | RepoUrl | Oid | Path
_Some = TypeVar("_Some", bound=Subject)


class AccessRules:
    """The access rules of one root."""

    def __init__(self, db: RepoDb, is_ours: Callable[[NodeKey | None], bool]) -> None:
        """
        Args:
            is_ours: whether a key belongs to our cluster, which may read everything.
        """
        self._db = db
        self._is_ours = is_ours

    # --- decisions ---------------------------------------------------------------------------------------

    def may_read(self, key: NodeKey | None, what: RepoId | Oid) -> bool:
        """Whether a node may read a repository or a blob.

        Args:
            key: the key that the connection has proven; None without proof.
        """
        if self._is_ours(key):
            return True
        if isinstance(what, RepoId):
            return self._is_admitted(key, str(what))
        subjects = [
            str(row[0]) for row in self._db.rows("SELECT subject FROM restricted WHERE oid = ?", str(what))
        ]
        return not subjects or any(self._is_admitted(key, subject) for subject in subjects)

    def readable(self, key: NodeKey | None, oids: Sequence[Oid]) -> list[Oid]:
        """As `may_read`, for many blobs in few queries. Keeps their order."""
        if self._is_ours(key):
            return list(oids)
        lists: dict[Oid, frozenset[str]] = {}
        for start in range(0, len(oids), ROWS_MAX):
            lists |= self.access_lists(oids[start : start + ROWS_MAX])
        name = str(key) if lists and key is not None else None
        return [oid for oid in oids if oid not in lists or name in lists[oid]]

    def readers_of(self, oids: Iterable[Oid]) -> frozenset[NodeKey] | None:
        """The keys outside our cluster that may read every private blob of `oids`; None: no blob is private."""
        lists = set(self.access_lists(oids).values())
        return frozenset(map(NodeKey.parse, frozenset.intersection(*lists))) if lists else None

    def access_lists(self, oids: Iterable[Oid]) -> dict[Oid, frozenset[str]]:
        """The private ones of many blobs, each with the keys that `may_read` admits. Takes one query."""
        by_text = {str(oid): oid for oid in oids}
        rows = self._db.rows(
            "SELECT group_concat(oid),"
            " (SELECT group_concat(key) FROM readers WHERE subject = restricted.subject),"
            " (SELECT group_concat(key) FROM writers WHERE repo_id = restricted.subject)"
            " FROM restricted WHERE oid IN (SELECT value FROM json_each(?)) GROUP BY subject",
            json.dumps(list(by_text)),
        )
        public = {each for blobs, readers, _ in rows if readers is None for each in str(blobs).split(",")}
        joined = cache(lambda keys, *more: keys.union(*(each.split(",") for each in more if each)))
        found: dict[Oid, frozenset[str]] = {}
        for blobs, readers, writers in rows:
            for oid in (by_text[each] for each in str(blobs).split(",") if each not in public):
                found[oid] = joined(found.get(oid, frozenset()), readers, writers)
        return found

    def _is_admitted(self, key: NodeKey | None, subject: str) -> bool:
        if not self._db.rows("SELECT 1 FROM readers WHERE subject = ? LIMIT 1", subject):
            return True
        listed = (
            "SELECT 1 FROM readers WHERE subject = ?1 AND key = ?2"
            " UNION SELECT 1 FROM writers WHERE repo_id = ?1 AND key = ?2"
        )
        return key is not None and bool(self._db.rows(listed, subject, str(key)))

    # --- access lists ------------------------------------------------------------------------------------

    def set_readers(self, subject: Subject, keys: Iterable[NodeKey]) -> None:
        """Replaces the keys that may read a subject, its owner among them. Without keys it is open to every node.

        A blob that is opened this way leaves all its other subjects too.
        """
        self.set_readers_of_all([subject], keys)

    def set_readers_of_all(self, subjects: Iterable[Subject], keys: Iterable[NodeKey]) -> None:
        """As `set_readers` for each subject. Each transaction waits for the disk, so it takes many of them."""
        listed = [str(key) for key in keys]
        for batch in _batches(subjects, listed):
            with self._db.writing() as db:
                _replace_readers(db, batch, listed)

    def restrict_found(self, oids: Iterable[Oid], own: NodeKey, *, new: Set[Oid]) -> None:
        """Keeps found files for the cluster. `new` is as for `restrict`."""
        with self._db.writing() as db:
            _replace_readers(db, [FOUND], [str(own)])
            _add(db, FOUND, oids, new=new)

    def restrict_gated(
        self, oids: Iterable[Oid], own: NodeKey, keys: Iterable[NodeKey], *, new: Set[Oid]
    ) -> None:
        """Sets the readers of blobs that needed a login. `new` is as for `restrict`."""
        listed = [str(key) for key in {own, *keys}]
        for batch in _batches(oids, listed):
            with self._db.writing() as db:
                _replace_readers(db, [GATED], [str(own)])
                _add(db, GATED, batch, new=(oid for oid in batch if oid in new))
                _replace_readers(db, batch, listed)

    def set_gated_readers(self, keys: Set[NodeKey]) -> None:
        """Replaces the readers that `restrict_gated` has recorded. `keys` includes our own."""
        rows = self._db.rows(
            "SELECT oid, group_concat(key) FROM restricted JOIN readers ON readers.subject = oid"
            " WHERE restricted.subject = ? GROUP BY oid",
            str(GATED),
        )
        listed = set(map(str, keys))
        outdated = [Oid.parse(str(oid)) for oid, old in rows if set(str(old).split(",")) != listed]
        self.set_readers_of_all(outdated, keys)

    def inherit(self, oids: Iterable[Oid], own: NodeKey, keys: Iterable[NodeKey]) -> None:
        """Applies a source's access list to blobs that are not here yet.

        A claim stays if it admits no other keys. Otherwise only the keys on both lists remain.
        """
        allowed = frozenset(map(str, {own, *keys}))
        is_within = cache(lambda listed: all(self._is_ours(NodeKey.parse(key)) for key in listed - allowed))
        for batch in _batches(oids, allowed):
            with self._db.writing() as db:
                claimed, groups = self.access_lists(batch), defaultdict(list)
                for oid in batch:
                    if oid not in claimed or not (is_within(claimed[oid]) or self.is_local(oid)):
                        groups[claimed.get(oid, allowed)].append(oid)
                for listed, group in groups.items():
                    db.executemany("DELETE FROM restricted WHERE oid = ?", ((str(oid),) for oid in group))
                    _replace_readers(db, group, sorted(listed & allowed | {str(own)}))

    def is_local(self, oid: Oid) -> bool:
        """Whether a blob's readers are a local decision, which no peer changes."""
        return bool(self._db.rows(f"SELECT 1 FROM restricted WHERE oid = ? AND {_IS_LOCAL}", str(oid)))  # noqa: S608

    def readers(self, subject: Subject) -> tuple[NodeKey, ...]:
        """The keys that may read a subject; empty where every node may."""
        rows = self._db.rows("SELECT key FROM readers WHERE subject = ? ORDER BY key", _name(subject))
        return tuple(NodeKey.parse(str(row[0])) for row in rows)

    def private_paths(self) -> list[Path]:
        """The paths that have readers."""
        rows = self._db.rows("SELECT DISTINCT subject FROM readers WHERE subject >= '/' AND subject < '0'")
        return [Path(_ESCAPED_BYTE.sub(lambda found: chr(int(found[1], 16)), str(row[0]))) for row in rows]

    def set_writers(self, repo: RepoId, keys: Iterable[NodeKey]) -> None:
        """Replaces the keys that may push, besides the creator."""
        with self._db.writing() as db:
            db.execute("DELETE FROM writers WHERE repo_id = ?", (str(repo),))
            db.executemany(
                "INSERT OR IGNORE INTO writers VALUES (?, ?)", [(str(repo), str(key)) for key in keys]
            )

    def writers(self, repo: RepoId) -> tuple[NodeKey, ...]:
        """The keys that may push, besides the creator."""
        rows = self._db.rows("SELECT key FROM writers WHERE repo_id = ? ORDER BY key", str(repo))
        return tuple(NodeKey.parse(str(row[0])) for row in rows)

    # --- which blobs belong to a subject -----------------------------------------------------------------

    def restrict(self, subject: Subject, oids: Iterable[Oid], *, new: Iterable[Oid] = ()) -> None:
        """Adds blobs to a subject that has their bytes. The subject grants them only to nodes that may read it.

        Args:
            new: the blobs that this subject brings to the store. Claims on them are dropped.
        """
        with self._db.writing() as db:
            _add(db, subject, oids, new=new)

    def restrict_pending(self, repo: RepoId | Oid, oids: Iterable[Oid]) -> list[Oid]:
        """Claims blobs for a private repository or tree before their first byte arrives. An open one claims nothing.

        A blob that already belongs to another subject is not added, or else any repository could admit its own
        readers to a foreign blob by naming it. One exception: copies do not keep a blob from a repository of ours.

        Returns:
            The blobs that were added.
        """
        if not self.readers(repo):
            return []
        is_foreign = not self._db.rows("SELECT 1 FROM repos WHERE id = ? AND is_external = 0", str(repo))
        with self._db.writing() as db:
            insert = (
                "INSERT OR IGNORE INTO restricted SELECT ?1, ?2 WHERE NOT EXISTS (SELECT 1 FROM restricted"
                " LEFT JOIN repos ON id = subject WHERE oid = ?1 AND coalesce(is_external, 0) <= ?3)"
            )
            return [
                oid for oid in oids if db.execute(insert, (str(oid), str(repo), int(is_foreign))).rowcount > 0
            ]

    def release_pending(self, repo: RepoId, oid: Oid, *, is_here: bool) -> None:
        """Removes a blob from a repository for which it did not arrive.

        Args:
            is_here: the blob arrived otherwise. Then it keeps its last subject, so that it stays private.
        """
        with self._db.writing() as db:
            db.execute(
                "DELETE FROM restricted WHERE oid = ?1 AND subject = ?2 AND"
                " (NOT ?3 OR EXISTS (SELECT 1 FROM restricted WHERE oid = ?1 AND subject != ?2))",
                (str(oid), str(repo), int(is_here)),
            )

    def add_readers_of(self, repo: RepoId, oid: Oid) -> None:
        """Admits a repository's readers to a private blob, after a node that has the blob uploaded it there."""
        if self._db.rows("SELECT 1 FROM restricted WHERE oid = ? LIMIT 1", str(oid)):
            self.restrict(repo, [oid])

    def blobs_of(self, subject: Subject) -> list[Oid]:
        """The blobs that belong to a subject."""
        rows = self._db.rows("SELECT oid FROM restricted WHERE subject = ?", _name(subject))
        return [Oid.parse(str(row[0])) for row in rows]

    def is_restricted_to(self, subject: Subject, oid: Oid) -> bool:
        """Whether a blob belongs to a subject."""
        row = "SELECT 1 FROM restricted WHERE oid = ? AND subject = ?"
        return bool(self._db.rows(row, str(oid), _name(subject)))

    # --- invitations -------------------------------------------------------------------------------------

    def invite(self, repo: RepoId, token: bytes, *, for_s: float) -> None:
        """Creates an invitation: the first node that proves the token within `for_s` becomes a reader.

        Raises:
            BusyError: the repository has too many open invitations.
        """
        now = now_s()
        with self._db.writing() as db:
            db.execute("DELETE FROM invitations WHERE expires < ?", (now - INVITATION_KEPT_S,))
            where = "WHERE repo_id = ? AND key = '' AND expires > ?"
            (count,) = db.execute(f"SELECT count(*) FROM invitations {where}", (str(repo), now)).fetchone()  # noqa: S608
            if count >= INVITATIONS_MAX:
                raise BusyError(f"the repository already has {count} open invitations")
            values = (token, str(repo), now + round(for_s))
            db.execute("INSERT INTO invitations (token, repo_id, expires) VALUES (?, ?, ?)", values)

    def use_invitation(self, repo: RepoId, guest: NodeKey, is_proven: Callable[[bytes], bool]) -> bool:
        """Makes a guest a reader. Returns False if it has used the invitation before, or the repository is public.

        Args:
            is_proven: whether the guest has proven that it knows a token.

        Raises:
            NotFoundError: there is no such invitation.
            PolicyError: it has expired, or another guest has used it.
        """
        with self._db.writing() as db:
            rows = db.execute(
                "SELECT token, expires, key FROM invitations WHERE repo_id = ?", (str(repo),)
            ).fetchall()
            found = next((row for row in rows if is_proven(row[0])), None)
            if found is None:
                raise NotFoundError(NO_INVITATION)
            token, expires, user = found
            if user == str(guest) or not self.readers(repo):
                return False
            if user:
                raise PolicyError("this invitation was used by another key; ask the owner for another one")
            if expires <= now_s():
                raise PolicyError("this invitation has expired; ask the owner for another one")
            db.execute("UPDATE invitations SET key = ? WHERE token = ?", (str(guest), token))
            db.execute("INSERT OR IGNORE INTO readers VALUES (?, ?)", (str(repo), str(guest)))
            return True


def _batches(subjects: Iterable[_Some], listed: Sized) -> Iterator[list[_Some]]:
    """Splits subjects that each get an access list into transactions."""
    ordered, step = sorted(set(subjects) - {FOUND, GATED}, key=_name), max(1, ROWS_MAX // (1 + len(listed)))
    return (ordered[start : start + step] for start in range(0, len(ordered), step))


def _replace_readers(db: sqlite3.Connection, subjects: Sequence[Subject], listed: Sequence[str]) -> None:
    names = [(_name(each),) for each in subjects]
    blobs = [(str(each),) for each in subjects if isinstance(each, Oid)]
    db.executemany("DELETE FROM readers WHERE subject = ?", names)
    rows = ((name, key) for (name,) in names for key in listed)
    db.executemany("INSERT OR IGNORE INTO readers VALUES (?, ?)", rows)
    if listed:
        db.executemany("INSERT OR IGNORE INTO restricted VALUES (?1, ?1)", blobs)
    else:
        db.executemany("DELETE FROM restricted WHERE oid = ?", blobs)


def _add(db: sqlite3.Connection, subject: Subject, oids: Iterable[Oid], *, new: Iterable[Oid]) -> None:
    name, local = _name(subject), f"SELECT 1 FROM restricted WHERE oid = ?1 AND {_IS_LOCAL}"  # noqa: S608
    drop = f"DELETE FROM restricted WHERE oid = ?1 AND NOT EXISTS ({local})"  # noqa: S608
    db.executemany(drop, [(str(oid),) for oid in new])
    db.executemany("INSERT OR IGNORE INTO restricted VALUES (?, ?)", [(str(oid), name) for oid in oids])


def _name(subject: Subject) -> str:
    """A subject as text. A file name need not be UTF-8, but SQLite's text must be."""
    return str(subject).encode("utf-8", "backslashreplace").decode("utf-8")
