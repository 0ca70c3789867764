"""The repositories of a root: our own, copies, and those that other nodes announced.

Access rules are in `access.py`, signed states in `states.py`, and nodes in `known_nodes.py`.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.paths import real_path
from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.access import OF_CLUSTER, AccessRules
from megalfs.engine.store.membership import Membership, repository_mark
from megalfs.engine.store.repo_db import RepoDb, now_s
from megalfs.engine.store.root import REPOS_NAME, Root
from megalfs.errors import BusyError, NotFoundError, PolicyError
from megalfs.forge.board.table import RepoNotes
from megalfs.forge.repos.core.repo_state import RepoState, SignedState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.known_nodes import KnownNodes
from megalfs.forge.repos.state_table import RepoStates
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.net.peer.cluster import Cluster

BRIDGE_SCHEMES = ("matrix:", "mastodon:")
DHT = "dht"  # in place of a relay's URL
LISTED_MAX = 20_000  # repositories known only from announcements
FORMER_NAMES_MAX = 16
LISTED_BYTES_MAX = 64 << 20  # the total size of their states
GONE_MAX = 100_000
# Repositories known only from announcements, with the size of each state.
_UNWANTED = """
    SELECT repo_id, size FROM (
        SELECT id AS repo_id, 0 AS size FROM repos UNION ALL SELECT repo_id, length(record) FROM states)
    WHERE repo_id NOT IN (
        SELECT id FROM repos WHERE is_external = 0 OR is_followed = 1 OR is_discussed = 1 OR path != '')"""
_COLUMNS = (
    "id, name, creator, description, size, latest_commit_at, path, bundle, is_external, root, is_followed"
)

_HAD_NAME = "id IN (SELECT repo_id FROM former_names WHERE name = ?)"


class Repo(Struct, frozen=True, kw_only=True):
    """One row: ours when `path` is a repository of this machine, external when others announced it."""

    id: RepoId
    name: str
    creator: NodeKey
    description: str = ""
    size: int = 0
    latest_commit_at: int = 0
    path: str = ""
    bundle: str = ""
    is_external: bool = False
    root: str = ""
    is_followed: bool = False

    def is_at(self, git_dir: Path) -> bool:
        """Whether its path leads to a git directory. It may have been moved and linked back."""
        if self.path == str(git_dir):
            return True
        return bool(self.path) and not hangs(self.path, besides=git_dir) and real_path(self.path) == git_dir


class Clone(Struct, frozen=True):
    """A work tree that `repo clone` made, and the state of its last update."""

    path: str
    repo: RepoId
    seq: int


class RepoRelay(Struct, frozen=True):
    """A Nostr relay for a repository's notes. With `with_broadcast`, it also gets events of kind 111."""

    repo: RepoId
    url: str
    with_broadcast: bool = False


class Repos:
    """The repositories of a root."""

    def __init__(
        self,
        root: Root,
        membership: Membership | None = None,
        cluster: Cluster | None = None,
        allow_keys: Callable[[], frozenset[NodeKey]] = frozenset,
    ) -> None:
        """Opens the repository database of a root.

        Args:
            membership, cluster, allow_keys: those of the running node that serves the repositories.
        """
        if not root.is_current:  # the upgrade reads the access rules in their older form
            from megalfs.engine.store.blobs import Store

            Store(root).close()
        self.directory = root.host / "repos"
        self.directory.mkdir(mode=0o700, exist_ok=True)
        self._db = RepoDb(root.host / REPOS_NAME)
        membership = self.membership = membership or Membership(root)
        own = cluster and cluster.own
        known = () if cluster is None else (cluster.has, allow_keys)
        self.access = AccessRules(
            self._db,
            lambda: membership.is_member,
            *known,
            is_withheld=lambda key, repo: key != own and self._is_former(repo),
        )
        self.states = RepoStates(self._db)
        self.nodes = KnownNodes(self._db)

    def close(self) -> None:
        """Closes the file."""
        self._db.close()

    @property
    def version(self) -> int:
        """A number that changes when another process writes."""
        return self._db.version

    def mirror(self, repo: RepoId) -> Path:
        """Where our copy of an external repository lives: a bare repository that only we write."""
        return self.directory / f"{repo.digest.hex()}.git"

    @property
    def bundles(self) -> Path:
        """The directory of seeded bundles, and of the data received so far of other bundles."""
        directory = self.directory / "bundles"
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    def registry_mark(self, name: str) -> Path:
        """A file that exists if a key's name came from Bitcoin, and the user has not set it since."""
        return self.directory / "registry-names" / f"{name}.json"

    def bundle_path(self, name: str) -> Path:
        """The path of a seeded bundle. It is named after its oid, or after the input that the owner bundled."""
        return self.bundles / f"{name}.bundle"

    # --- repositories ------------------------------------------------------------------------------------

    def add(self, repo: Repo) -> None:
        """Adds or updates one of our repositories.

        Raises:
            BusyError: another of our repositories has that name.
        """
        self._put(repo)

    def learn(self, signed: SignedState) -> None:
        """Updates a repository's row from a signed state. Its path, its kind and whether it is followed stay."""
        known = self.find(signed.state.repo)
        state = signed.state
        if known is None or known.is_external:
            # The creator can add itself at any time, so the list of a sender must have it too.
            self.access.set_readers(state.repo, state.readers and (state.creator, *state.readers))
        self._put(
            Repo(
                id=state.repo,
                name=state.name,
                creator=state.creator,
                description=state.description,
                size=sum(bundle.size for bundle in state.bundles),
                latest_commit_at=state.created,
                path=known.path if known else "",
                bundle=str(state.bundles[-1].oid) if state.bundles else "",
                is_external=known.is_external if known else True,
                root=state.root,
            ),
            keeps_local=True,
        )

    def note_published(self, state: RepoState) -> None:
        """Records the bundles of our own new state. The user may have renamed or removed the repository meanwhile."""
        size = sum(each.size for each in state.bundles)
        bundle = str(state.bundles[-1].oid) if state.bundles else ""
        with self._db.writing() as db:
            db.execute(
                "UPDATE repos SET size = ?, bundle = ?, latest_commit_at = ?, updated_at = ? WHERE id = ?",
                (size, bundle, state.created, now_s(), str(state.repo)),
            )

    def _put(self, repo: Repo, *, keeps_local: bool = False) -> None:
        now = now_s()
        local = "path=excluded.path, is_external=excluded.is_external, is_followed=excluded.is_followed, "
        with self._db.writing() as db:
            taken = db.execute(
                "SELECT 1 FROM repos WHERE name = ? AND id != ? AND is_external = 0",
                (repo.name, str(repo.id)),
            ).fetchone()
            if taken and not repo.is_external:
                raise BusyError(
                    f"another repository of this node is named {repo.name!r}",
                    hint="choose a name with --name",
                )
            if repo.path:  # clones keep requesting the former name
                where = "WHERE id = ? AND name != ?"
                db.execute(
                    f"INSERT OR REPLACE INTO former_names SELECT id, name FROM repos {where}",  # noqa: S608
                    (str(repo.id), repo.name),
                )
                db.execute(
                    "DELETE FROM former_names WHERE rowid IN (SELECT rowid FROM former_names WHERE repo_id = ?"
                    " ORDER BY rowid DESC LIMIT -1 OFFSET ?)",
                    (str(repo.id), FORMER_NAMES_MAX),
                )
            db.execute(
                f"INSERT INTO repos ({_COLUMNS}, created_at, updated_at)"  # noqa: S608 - our own constant
                " VALUES (?,?,?,?,?,?,?,?,?,?,?,?,?)"
                " ON CONFLICT (id) DO UPDATE SET name=excluded.name, description=excluded.description,"
                " size=excluded.size, latest_commit_at=excluded.latest_commit_at, bundle=excluded.bundle,"
                f" root=excluded.root, {'' if keeps_local else local}updated_at=excluded.updated_at",
                (
                    str(repo.id),
                    repo.name,
                    str(repo.creator),
                    repo.description,
                    repo.size,
                    repo.latest_commit_at,
                    repo.path,
                    repo.bundle,
                    int(repo.is_external),
                    repo.root,
                    int(repo.is_followed),
                    now,
                    now,
                ),
            )

    def find(self, repo: RepoId) -> Repo | None:
        """One repository."""
        rows = self._select("WHERE id = ?", str(repo))
        return rows[0] if rows else None

    def all(self) -> list[Repo]:
        """All repositories, ours first, then by name."""
        return self._select("ORDER BY is_external, name, id")

    def of_cluster(self) -> dict[RepoId, int]:
        """The newest state's number for each repository that a member shares with its cluster without a word."""
        rows = self._db.rows(
            "SELECT repo_id, max(seq) FROM states JOIN repos ON id = repo_id"
            " WHERE repo_id IN (SELECT subject FROM readers WHERE key = ?) AND repo_id NOT IN gone GROUP BY repo_id",
            str(OF_CLUSTER),
        )
        return {RepoId.parse(str(repo)): int(str(seq)) for repo, seq in rows if not self._is_former(repo)}

    def _is_former(self, repo: object) -> bool:
        return bool(self.membership.of_former_cluster([repository_mark(repo)]))

    def make_room(self) -> None:
        """Drops a quarter of the repositories known only from announcements, if they exceed the limits.

        The choice is random, so a flood of announcements locks out no repository. Live nodes announce theirs again.
        """
        with self._db.writing() as db:
            db.execute("CREATE TEMP TABLE going AS " + _UNWANTED)
            count, size = db.execute(
                "SELECT count(DISTINCT repo_id), coalesce(sum(size), 0) FROM going"
            ).fetchone()
            if count >= LISTED_MAX or size >= LISTED_BYTES_MAX:
                db.execute("CREATE TEMP TABLE stay AS SELECT DISTINCT repo_id FROM going")
                db.execute("DELETE FROM stay WHERE random() % 4 = 0")  # these are dropped
                db.execute("DELETE FROM going WHERE repo_id IN stay")
                db.execute("DROP TABLE stay")
                # A repository that the user removed keeps its readers, since its large files may still exist.
                db.execute(
                    "DELETE FROM readers WHERE subject IN (SELECT id FROM repos JOIN going ON id = repo_id)"
                )
                db.execute("DELETE FROM repos WHERE id IN (SELECT repo_id FROM going)")
                db.execute("DELETE FROM states WHERE repo_id IN (SELECT repo_id FROM going)")
            db.execute("DELETE FROM gone WHERE rowid <= (SELECT max(rowid) FROM gone) - ?", (GONE_MAX,))
            db.execute("DROP TABLE going")

    def served(self, name: str) -> Repo:
        """Finds a served repository by a URL's name, former name or id. The name is never used as a path.

        Raises:
            NotFoundError: the repository is unknown, or has no local data yet.
        """
        rows = self._select("WHERE path != '' AND (id = ? OR (name = ? AND is_external = 0))", name, name)
        rows = rows or self._select(f"WHERE path != '' AND is_external = 0 AND {_HAD_NAME}", name)
        rows = rows or self._select("WHERE path != '' AND name = ? AND is_external = 1", name)
        if len(rows) != 1:
            raise NotFoundError(f"no repository {name!r} here")
        return rows[0]

    def served_to(self, key: NodeKey | None, name: str) -> Repo:
        """As `served`, for the key that a connection has proven. To other keys a private repository does not exist."""
        repo = self.served(name)
        if not self.access.may_read(key, repo.id):
            raise NotFoundError(f"no repository {name!r} here")
        return repo

    def check_reader(self, key: NodeKey, repo: RepoId) -> None:
        """Raises NotFoundError unless a repository is known here, and a key may read it."""
        if self.find(repo) is None or not self.access.may_read(key, repo):
            raise NotFoundError(f"no state of {repo} here")

    def at(self, path: Path) -> Repo | None:
        """Our repository in a git directory."""
        rows = self._select("WHERE path = ? AND is_external = 0", str(path))
        return next(
            (repo for repo in rows or self._select("WHERE is_external = 0") if repo.is_at(path)), None
        )

    def copy_named(self, creator: NodeKey, name: str) -> Repo | None:
        """Finds an external repository by name, former name or id. None unless exactly one matches."""
        where = "WHERE is_external = 1 AND creator = ? AND"
        rows = self._select(f"{where} ? IN (id, name)", str(creator), name)
        rows = rows or self._select(f"{where} {_HAD_NAME}", str(creator), name)
        return rows[0] if len(rows) == 1 else None

    def follows(self, creator: NodeKey) -> bool:
        """Whether this root follows any repository of `creator`."""
        return bool(self._select("WHERE is_followed = 1 AND creator = ? LIMIT 1", str(creator)))

    def remove(self, repo: RepoId) -> None:
        """Forgets a repository, even if other nodes keep announcing it.

        Its states are kept, so that older states are still refused. Its readers are kept too.
        """
        with self._db.writing() as db:
            public = "SELECT id FROM repos WHERE id = ? AND id NOT IN (SELECT subject FROM readers)"
            db.execute(f"INSERT OR IGNORE INTO opened {public}", (str(repo),))
            db.execute("DELETE FROM repos WHERE id = ?", (str(repo),))
            db.execute("INSERT OR IGNORE INTO gone VALUES (?)", (str(repo),))

    def is_gone(self, repo: RepoId) -> bool:
        """Whether a repository was removed, here or by its owner, and was not requested here since."""
        return bool(self._db.rows("SELECT 1 FROM gone WHERE repo_id = ?", str(repo)))

    def set_gone(self, repo: RepoId, *, is_gone: bool) -> None:
        """Marks a repository that its owner no longer shares, or clears the mark when a user requests it."""
        with self._db.writing() as db:
            order = (
                "INSERT OR IGNORE INTO gone VALUES (?)" if is_gone else "DELETE FROM gone WHERE repo_id = ?"
            )
            db.execute(order, (str(repo),))

    def follow(self, repo: RepoId) -> None:
        """Keeps a repository up to date from now on."""
        with self._db.writing() as db:
            db.execute("UPDATE repos SET is_followed = 1 WHERE id = ?", (str(repo),))

    def keep_lfs(self, repo: RepoId) -> None:
        """Keeps the large files of a copy from now on, regardless of their size."""
        with self._db.writing() as db:
            db.execute("UPDATE repos SET keeps_lfs = 1 WHERE id = ?", (str(repo),))

    def keeps_lfs(self, repo: RepoId) -> bool:
        """Whether `keep_lfs` was called for a repository."""
        return bool(self._db.rows("SELECT 1 FROM repos WHERE id = ? AND keeps_lfs = 1", str(repo)))

    def large_files(self, repo: RepoId) -> set[Oid]:
        """The objects that were fetched for a copy, or imported from our repository since its last check."""
        rows = self._db.rows("SELECT oid FROM large_files WHERE repo_id = ?", str(repo))
        return {Oid.parse(str(row[0])) for row in rows}

    def fetched_for_copies(self, oids: Sequence[Oid]) -> set[Oid]:
        """Returns the given objects that a copy has fetched, and may therefore release."""
        rows = self._db.rows(
            "SELECT oid FROM large_files JOIN repos ON repos.id = repo_id"
            " WHERE is_external AND oid IN (SELECT value FROM json_each(?))",
            json.dumps(list(map(str, oids))),
        )
        return {Oid.parse(str(row[0])) for row in rows}

    def put_large_file(self, repo: RepoId, oid: Oid) -> None:
        """Adds an object to `large_files`."""
        with self._db.writing() as db:
            db.execute(
                "INSERT OR IGNORE INTO large_files SELECT id, ? FROM repos WHERE id = ?",
                (str(oid), str(repo)),
            )

    def forget_large_files(self, repo: RepoId, oids: set[Oid]) -> set[Oid]:
        """Undoes `put_large_file`. Returns the objects that no other repository needs."""
        if not oids:
            return set()
        with self._db.writing() as db:
            rows = [(str(repo), str(oid)) for oid in oids]
            db.executemany("DELETE FROM large_files WHERE repo_id = ? AND oid = ?", rows)
            needed = {oid for (oid,) in db.execute("SELECT oid FROM large_files")}
        return {oid for oid in oids if str(oid) not in needed}

    def set_copy(self, repo: RepoId, path: Path, refs: dict[str, str]) -> None:
        """Records the path and the refs of our copy."""
        with self._db.writing() as db:
            db.execute(
                "UPDATE repos SET path = ?, updated_at = ? WHERE id = ?", (str(path), now_s(), str(repo))
            )
            db.execute("DELETE FROM refs WHERE repo_id = ?", (str(repo),))
            db.executemany(
                "INSERT INTO refs VALUES (?, ?, ?)", [(str(repo), name, oid) for name, oid in refs.items()]
            )

    def refs(self, repo: RepoId) -> dict[str, str]:
        """The refs of our copy of a repository, or of our last announcement of it."""
        rows = self._db.rows("SELECT ref_name, commit_hash FROM refs WHERE repo_id = ?", str(repo))
        return {str(name): str(commit) for name, commit in rows}

    def _select(self, where: str, *values: object) -> list[Repo]:
        rows = self._db.rows(f"SELECT {_COLUMNS} FROM repos {where}", *values)  # noqa: S608 - our own constants
        return [self._at_present_path(_repo(row)) for row in rows]

    def _at_present_path(self, repo: Repo) -> Repo:
        """The root may have been moved or copied since the path of a copy was stored."""
        is_copy = repo.is_external and repo.path.endswith(f"/{repo.id.digest.hex()}.git")
        return replace(repo, path=str(self.mirror(repo.id))) if is_copy else repo

    # --- notes and relays --------------------------------------------------------------------------------

    def notes(self, repo: Repo) -> RepoNotes:
        """The notes of a repository."""
        states = self.states.newest(repo.id)
        delegates = (
            self.access.writers(repo.id)
            if not repo.is_external
            else states[0].state.delegates
            if states
            else ()
        )
        return RepoNotes(
            self._db,
            repo.id,
            owner=repo.creator,
            root=repo.root,
            maintainers=frozenset({repo.creator, *delegates}),
            names=self._family(repo),
            now=now_s,
        )

    def _family(self, repo: Repo) -> set[tuple[NodeKey, str]]:
        """Owners and names of a repository and of those that begin with the same commit."""
        forks = self._select("WHERE root = ?", repo.root) if repo.root else []
        return {(each.creator, name) for each in (repo, *forks) for name in (each.name, str(each.id))}

    def discuss(self, repo: RepoId) -> bool:
        """Starts keeping a repository's notes, even without a copy. False if they were already kept."""
        with self._db.writing() as db:
            return (
                db.execute(
                    "UPDATE repos SET is_discussed = 1 WHERE id = ? AND is_discussed = 0", (str(repo),)
                ).rowcount
                > 0
            )

    def discussed(self) -> list[tuple[Repo, int]]:
        """The repositories whose notes are kept, each with its number of notes."""
        rows = self._db.rows("SELECT repo_id, count(*) FROM notes GROUP BY repo_id")
        counts = {str(repo): int(str(count)) for repo, count in rows}
        found = self._select("WHERE is_external = 0 OR is_followed = 1 OR is_discussed = 1")
        return [(repo, counts.get(str(repo.id), 0)) for repo in found]

    def put_relay(self, relay: RepoRelay) -> None:
        """Publishes the notes of a repository to a relay from now on, and reads them there.

        Raises:
            PolicyError: the repository is private, and relays are public.
        """
        if self.access.readers(relay.repo):
            raise PolicyError(
                "a private repository has no relays: everybody could read its issues and patches"
            )
        with self._db.writing() as db:
            values = (str(relay.repo), relay.url, int(relay.with_broadcast))
            db.execute("INSERT OR REPLACE INTO relays VALUES (?, ?, ?)", values)

    def remove_relay(self, repo: RepoId, url: str) -> bool:
        """Undoes `put_relay`. Returns whether the relay was listed."""
        with self._db.writing() as db:
            return (
                db.execute("DELETE FROM relays WHERE repo_id = ? AND url = ?", (str(repo), url)).rowcount > 0
            )

    def relays(self) -> list[RepoRelay]:
        """The Nostr relays of all public repositories."""
        return [relay for relay in self._public_relays() if not relay.url.startswith(BRIDGE_SCHEMES)]

    def bridges(self) -> list[RepoRelay]:
        """The Matrix rooms and Mastodon accounts of all public repositories."""
        return [relay for relay in self._public_relays() if relay.url.startswith(BRIDGE_SCHEMES)]

    def _public_relays(self) -> list[RepoRelay]:
        rows = self._db.rows(
            "SELECT repo_id, url, with_broadcast FROM relays"
            " WHERE url != ? AND repo_id NOT IN (SELECT subject FROM readers) ORDER BY repo_id, url",
            DHT,
        )
        return [RepoRelay(RepoId.parse(str(repo)), str(url), bool(more)) for repo, url, more in rows]

    def in_dht(self) -> set[RepoId]:
        """The open repositories that the user publishes in the DHT. `relays` leaves these rows out."""
        query = "SELECT repo_id FROM relays WHERE url = ? AND repo_id NOT IN (SELECT subject FROM readers)"
        return {RepoId.parse(str(row[0])) for row in self._db.rows(query, DHT)}

    # --- clones ------------------------------------------------------------------------------------------

    def put_clone(self, clone: Clone) -> None:
        """Notes a clone and the state it is at."""
        with self._db.writing() as db:
            db.execute(
                "INSERT OR REPLACE INTO clones VALUES (?,?,?)", (clone.path, str(clone.repo), clone.seq)
            )

    def clones(self, repo: RepoId) -> list[Clone]:
        """The clones of a repository that were made here."""
        rows = self._db.rows("SELECT path, seq FROM clones WHERE repo_id = ? ORDER BY path", str(repo))
        return [Clone(str(path), repo, seq) for path, seq in rows if isinstance(seq, int)]


def _repo(row: tuple[object, ...]) -> Repo:
    repo, name, creator, description, size, latest, path, bundle, is_external, root, is_followed = row
    return Repo(
        id=RepoId.parse(str(repo)),
        name=str(name),
        creator=NodeKey.parse(str(creator)),
        description=str(description),
        size=int(str(size)),
        latest_commit_at=int(str(latest)),
        path=str(path),
        bundle=str(bundle),
        is_external=bool(is_external),
        root=str(root),
        is_followed=bool(is_followed),
    )
