"""The access lists of repositories and published paths, and the keys that may push.

They are tables of `repos.sqlite`. `readers` lists the keys of a private subject, and `opened` the subjects that were
made public. A row `all:ID` there is the user's word that a member of a cluster serves a repository to every node.
`writers` lists the keys that may push to a repository, and may read it too. `invitations` holds the tokens
that add a reader. `reasons.py` decides from these lists who may read a blob.
"""

import re
from collections.abc import Callable, Iterable, Set
from pathlib import Path
from typing import Protocol

from megalfs.engine.store.reasons import EVERYONE, NOBODY, Readers
from megalfs.engine.store.repo_db import RepoDb, now_s
from megalfs.errors import BusyError, NotFoundError, PolicyError
from megalfs.syntax.node_key import CLUSTER_KEY, NodeKey

OF_CLUSTER = NodeKey.parse(
    CLUSTER_KEY
)  # among the readers of a repository that a member shares without a word
INVITATIONS_MAX = 256  # open at one time, for one repository
# An expired invitation is kept this long, so that a late guest learns the reason.
INVITATION_KEPT_S = 30 * 86400
NO_INVITATION = "no such invitation; ask the owner for another one"
_ESCAPED_BYTE = re.compile(r"\\u(dc[89a-f][0-9a-f])")  # see `subject_text`


class Repository(Protocol):
    """The id of a repository. Its text is its subject."""

    @property
    def digest(self) -> bytes:
        """The hash that the id encodes."""


class AccessRules:
    """The access lists of one root."""

    def __init__(
        self,
        db: RepoDb,
        is_member: Callable[[], bool],
        is_ours: Callable[[NodeKey | None], bool] = lambda _: False,
        allow_keys: Callable[[], Set[NodeKey]] = frozenset,
        *,
        is_withheld: Callable[[NodeKey | None, Repository], bool] = lambda *_: False,
    ) -> None:
        """
        Args:
            is_member: whether the root belongs to a cluster.
            is_ours: whether a key belongs to our cluster, which may read everything.
            is_withheld: whether a member counts as a stranger, since a repository is a former cluster's.
        """
        self.db = db
        self.is_member = is_member
        self._is_ours = is_ours
        self._is_withheld = is_withheld
        self._allow_keys = allow_keys

    def may_read(self, key: NodeKey | None, repo: Repository) -> bool:
        """Whether a node may read the history and the notes of a repository that is known here.

        Args:
            key: the key that the connection has proven; None without proof.
        """
        is_ours = self._is_ours(key) and not self._is_withheld(key, repo)
        if is_ours or (keys := self._audience(str(repo))) is EVERYONE:
            return True
        return key is not None and (str(key) in keys or (CLUSTER_KEY in keys and key in self._allow_keys()))

    def closed_repositories(self) -> list[str]:
        """The ids of the repositories that are not public."""
        ids = (str(row[0]) for row in self.db.rows("SELECT id FROM repos"))
        return [each for each in ids if self._audience(each) is not EVERYONE]

    def audience(self, subject: str) -> Readers:
        """The keys that may read the blobs of a repository or a forge. An unknown one has none."""
        # A repository gets its readers before its row.
        known = "SELECT 1 FROM repos WHERE id = ?1 UNION SELECT 1 FROM opened WHERE subject = ?1"
        is_known = bool(self.db.rows(known, subject))
        keys = self._audience(subject) if subject.startswith("did:") else EVERYONE
        return NOBODY if keys is EVERYONE and not is_known else keys

    def _audience(self, repo: str) -> Readers:
        """On a member, a public repository is for the cluster and for its owner, who takes patches and notes."""
        if keys := self._listed(repo):
            return keys if CLUSTER_KEY not in keys or self.is_member() else keys - {CLUSTER_KEY}
        if not self.is_member() or self.is_open_to_all(repo):
            return EVERYONE
        owners = self.db.rows("SELECT creator FROM repos WHERE id = ?", repo)
        return frozenset({CLUSTER_KEY, *(str(row[0]) for row in owners)})

    def is_open_to_all(self, repo: Repository | str) -> bool:
        """Whether the user has typed `--reader all` for a repository, and has named no readers since."""
        return bool(self.db.rows("SELECT 1 FROM opened WHERE subject = ?", f"all:{repo}"))

    def open_to_all(self, repo: Repository) -> None:
        """Records the word `--reader all`."""
        with self.db.writing() as db:
            db.execute("INSERT OR IGNORE INTO opened VALUES (?)", (f"all:{repo}",))

    def close_unlisted(self, repo: Repository, owner: NodeKey, allow_keys: Set[NodeKey]) -> bool:
        """Gives our own public repository the readers of this machine, so that its states bind its copies too.

        Returns whether it has become private.
        """
        is_closed = self.is_member() and not self.is_open_to_all(repo)
        if not (is_closed or allow_keys) or self.readers(repo):
            return False
        self.set_readers(repo, {owner, OF_CLUSTER} if is_closed else {owner, *allow_keys})
        return True

    def _listed(self, repo: str) -> frozenset[str]:
        query = "SELECT key FROM readers WHERE subject = ?1 UNION SELECT key FROM writers WHERE repo_id = ?1"
        query += " AND EXISTS (SELECT 1 FROM readers WHERE subject = ?1)"
        return frozenset(str(row[0]) for row in self.db.rows(query, repo))

    def paths(self) -> dict[str, Readers]:
        """The readers of each path that was published with `--reader`."""
        where = "WHERE subject >= '/' AND subject < '0'"
        query = f"SELECT subject, group_concat(key) FROM readers {where} GROUP BY subject"  # noqa: S608 - constant
        rows = self.db.rows(f"SELECT subject, NULL FROM opened {where} UNION ALL {query}")  # noqa: S608
        return {
            path_of(str(path)): frozenset(str(keys).split(",")) if keys else EVERYONE for path, keys in rows
        }

    def readers(self, subject: Repository | Path) -> tuple[NodeKey, ...]:
        """The keys that are listed for a subject; empty if it is not private."""
        rows = self.db.rows("SELECT key FROM readers WHERE subject = ? ORDER BY key", subject_text(subject))
        return tuple(NodeKey.parse(str(row[0])) for row in rows)

    def set_readers(self, subject: Repository | Path, keys: Iterable[NodeKey]) -> None:
        """Replaces the keys that may read a subject, its owner among them. Without keys it is open to every node."""
        name, listed = subject_text(subject), list(map(str, keys))
        with self.db.writing() as db:
            if db.execute("DELETE FROM readers WHERE subject = ?", (name,)).rowcount and not listed:
                db.execute("INSERT OR IGNORE INTO opened VALUES (?)", (name,))
            elif listed:
                db.execute("DELETE FROM opened WHERE subject IN (?1, 'all:' || ?1)", (name,))
                db.executemany("INSERT OR IGNORE INTO readers VALUES (?, ?)", [(name, key) for key in listed])

    def set_path_readers(self, spellings: Iterable[Path], keys: Iterable[NodeKey]) -> None:
        """As `set_readers`, for a path. New readers also apply to the paths below it that were made public."""
        listed = list(map(str, keys))
        with self.db.writing() as db:
            for name in map(subject_text, spellings):
                db.execute("DELETE FROM readers WHERE subject = ?", (name,))
                db.executemany("INSERT OR IGNORE INTO readers VALUES (?, ?)", [(name, key) for key in listed])
                if listed:  # "0" follows "/" in ASCII
                    below = "subject = ?1 OR (subject > ?1 || '/' AND subject < ?1 || '0')"
                    db.execute(f"DELETE FROM opened WHERE {below}", (name,))  # noqa: S608 - constant
                else:
                    db.execute("INSERT OR IGNORE INTO opened VALUES (?)", (name,))

    def name_readers(self, name: str) -> list[NodeKey] | None:
        """The keys that `set_name_readers` has set; None if it was never called."""
        query = "SELECT key FROM readers WHERE subject = ?1 UNION SELECT NULL FROM opened WHERE subject = ?1"
        rows = self.db.rows(query, f"name:{name}")
        return [NodeKey.parse(str(key)) for (key,) in rows if key] if rows else None

    def opened_names(self) -> set[str]:
        """The names that are open to every node."""
        rows = self.db.rows("SELECT subject FROM opened WHERE subject GLOB 'name:*'")
        return {str(subject).removeprefix("name:") for (subject,) in rows}

    def set_name_readers(self, name: str, keys: Iterable[NodeKey]) -> None:
        """Replaces the readers that the next version of a name gets. Without keys it is open to every node."""
        subject, listed = f"name:{name}", list(map(str, keys))
        with self.db.writing() as db:
            db.execute("DELETE FROM readers WHERE subject = ?", (subject,))
            db.execute("DELETE FROM opened WHERE subject = ?", (subject,))
            db.executemany("INSERT OR IGNORE INTO readers VALUES (?, ?)", [(subject, key) for key in listed])
            if not listed:
                db.execute("INSERT INTO opened VALUES (?)", (subject,))

    def set_forge(self, servers: str, *, is_open: bool) -> bool:
        """Records whether LFS servers give objects without a login. Returns whether that is news."""
        if is_open == bool(self.db.rows("SELECT 1 FROM opened WHERE subject = ?", servers)):
            return False
        order = (
            "INSERT OR IGNORE INTO opened VALUES (?)" if is_open else "DELETE FROM opened WHERE subject = ?"
        )
        with self.db.writing() as db:
            db.execute(order, (servers,))
        return True

    def set_writers(self, repo: Repository, keys: Iterable[NodeKey]) -> None:
        """Replaces the keys that may push, besides the creator."""
        with self.db.writing() as db:
            db.execute("DELETE FROM writers WHERE repo_id = ?", (str(repo),))
            db.executemany(
                "INSERT OR IGNORE INTO writers VALUES (?, ?)", [(str(repo), str(key)) for key in keys]
            )

    def writers(self, repo: Repository) -> tuple[NodeKey, ...]:
        """The keys that may push, besides the creator."""
        rows = self.db.rows("SELECT key FROM writers WHERE repo_id = ? ORDER BY key", str(repo))
        return tuple(NodeKey.parse(str(row[0])) for row in rows)

    # --- invitations -------------------------------------------------------------------------------------

    def invite(self, repo: Repository, token: bytes, *, for_s: float) -> None:
        """Creates an invitation: the first node that proves the token within `for_s` becomes a reader.

        Raises:
            BusyError: the repository has too many open invitations.
        """
        now = now_s()
        with self.db.writing() as db:
            db.execute("DELETE FROM invitations WHERE expires < ?", (now - INVITATION_KEPT_S,))
            where = "WHERE repo_id = ? AND key = '' AND expires > ?"
            (count,) = db.execute(f"SELECT count(*) FROM invitations {where}", (str(repo), now)).fetchone()  # noqa: S608
            if count >= INVITATIONS_MAX:
                raise BusyError(f"the repository already has {count} open invitations")
            values = (token, str(repo), now + round(for_s))
            db.execute("INSERT INTO invitations (token, repo_id, expires) VALUES (?, ?, ?)", values)

    def use_invitation(self, repo: Repository, guest: NodeKey, is_proven: Callable[[bytes], bool]) -> bool:
        """Makes a guest a reader. Returns False if it has used the invitation before, or the repository is public.

        Args:
            is_proven: whether the guest has proven that it knows a token.

        Raises:
            NotFoundError: there is no such invitation.
            PolicyError: it has expired, or another guest has used it.
        """
        with self.db.writing() as db:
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


def subject_text(subject: Repository | Path | str) -> str:
    """A subject as text. A file name need not be UTF-8, but SQLite's text must be."""
    return str(subject).encode("utf-8", "backslashreplace").decode("utf-8")


def path_of(text: str) -> str:
    """Undoes `subject_text`."""
    return _ESCAPED_BYTE.sub(lambda found: chr(int(found[1], 16)), text)
