"""The signed states of repositories. They protect from rollbacks: an older state than the newest here is refused."""

from functools import lru_cache

from megalfs.engine.store.repo_db import RepoDb
from megalfs.forge.repos.core.repo_state import SignedState
from megalfs.forge.repos.core.repoid import RepoId

STATES_KEPT = 64  # for each repository: fills the gaps of a node that missed up to that many updates
# One request reads its repository's state several times. Parsing checks the signature and every ref.
_parse = lru_cache(maxsize=4)(SignedState.parse)


class RepoStates:
    """The states of all repositories of a root."""

    def __init__(self, db: RepoDb) -> None:
        self._db = db

    def newest(self, repo: RepoId) -> list[SignedState]:
        """The newest state; after a fork, the states that contradict each other, the highest number first."""
        return self._read("is_fork = 1 ORDER BY seq DESC, hash", repo) or self._read(
            "true ORDER BY seq DESC, hash LIMIT 1", repo
        )

    def at(self, repo: RepoId, seq: int) -> list[SignedState]:
        """The states with one sequence number: several after a fork."""
        return self._read("seq = ?", repo, seq)

    def all(self, repo: RepoId) -> list[SignedState]:
        """All states that are kept."""
        return self._read("true", repo)

    def put(self, signed: SignedState) -> None:
        """Stores a state that follows the newest one, which ends a fork. Drops states beyond STATES_KEPT."""
        repo, seq = str(signed.state.repo), signed.state.seq
        with self._db.writing() as db:
            db.execute("UPDATE states SET is_fork = 0 WHERE repo_id = ?", (repo,))
            db.execute(
                "INSERT OR IGNORE INTO states VALUES (?,?,?,?,0)", (repo, seq, signed.hash, signed.encode())
            )
            db.execute(
                "DELETE FROM states WHERE repo_id = ?1 AND seq <"
                " (SELECT max(seq) FROM states WHERE repo_id = ?1) - ?2",
                (repo, STATES_KEPT),
            )

    def put_fork(self, known: SignedState, new: SignedState) -> None:
        """Stores two states that contradict each other, as the proof. Neither is followed."""
        with self._db.writing() as db:
            for each in (known, new):
                repo, seq = str(each.state.repo), each.state.seq
                db.execute(
                    "INSERT OR REPLACE INTO states VALUES (?,?,?,?,1)", (repo, seq, each.hash, each.encode())
                )

    def _read(self, where: str, repo: RepoId, *values: object) -> list[SignedState]:
        query = f"SELECT record FROM states WHERE repo_id = ? AND {where}"  # noqa: S608 - our own constants
        rows = self._db.rows(query, str(repo), *values)
        return [_parse(row[0]) for row in rows if isinstance(row[0], bytes)]
