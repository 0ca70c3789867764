"""Nodes that this root has heard of: their addresses, the user's names for their keys, and their faults."""

from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.store.repo_db import RepoDb, now_s
from megalfs.errors import UsageError
from megalfs.forge.repos.core.repoid import RepoId, RepoUrl, key_hash_in
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

NODES_MAX = 10_000
FAULTS_MAX = 1000

_SELECT = "SELECT id, alias, addresses, http, node_type, version, updated_at FROM nodes"


class KnownNode(Struct, frozen=True):
    """A node's latest description of itself. `updated_at` is in seconds since 1970."""

    key: NodeKey
    alias: str
    addresses: tuple[HostPort, ...]
    http: tuple[HostPort, ...]
    node_type: str
    version: str
    updated_at: int


class Fault(Struct, frozen=True):
    """A rule that a peer broke, and how often."""

    peer: str
    repo: str
    reason: str
    count: int


class KnownNodes:
    """The known nodes of one root."""

    def __init__(self, db: RepoDb) -> None:
        self._db = db

    def put(self, node: KnownNode) -> None:
        """Stores a node's description of itself. Above NODES_MAX the node with the oldest record is dropped."""
        addresses, http = (" ".join(map(str, each)) for each in (node.addresses, node.http))
        with self._db.writing() as db:
            db.execute(
                "INSERT INTO nodes (id, alias, addresses, http, node_type, version, created_at, updated_at)"
                " VALUES (?1,?2,?3,?4,?5,?6,?7,?7) ON CONFLICT (id) DO UPDATE SET alias=?2, addresses=?3,"
                " http=?4, node_type=?5, version=?6, updated_at=?7",
                (str(node.key), node.alias, addresses, http, node.node_type, node.version, node.updated_at),
            )
            db.execute(
                "DELETE FROM nodes WHERE id IN (SELECT id FROM nodes ORDER BY updated_at DESC LIMIT -1 OFFSET ?)",
                (NODES_MAX,),
            )

    def put_address(self, key: NodeKey, address: HostPort) -> None:
        """Stores the address of a node that has not yet described itself."""
        known = self.find(key)
        if known is None or not (known.updated_at or known.addresses == (address,)):
            self.put(KnownNode(key, "", (address,), (), "", "", 0))

    def prefer_address(self, key: NodeKey, address: HostPort) -> None:
        """Stores an address from the user before the node's own, until the node describes itself again."""
        known = self.find(key)
        if known is None or not known.updated_at:
            self.put_address(key, address)
        else:
            self.put(replace(known, addresses=tuple(dict.fromkeys([address, *known.addresses]))))

    def put_key(self, key: NodeKey) -> None:
        """Stores a key without an address, so that `key_with` finds it."""
        if self.find(key) is None:
            self.put(KnownNode(key, "", (), (), "", "", 0))

    def key_with(self, sha1: bytes) -> NodeKey | None:
        """Finds a key by its SHA-1 among known nodes, repository owners and named keys."""
        rows = self._db.rows(
            "SELECT id FROM nodes UNION SELECT creator FROM repos UNION SELECT key FROM petnames"
        )
        return next((key for row in rows if (key := NodeKey.parse(str(row[0]))).sha1 == sha1), None)

    def all(self) -> list[KnownNode]:
        """Every known node, the latest record first."""
        return [_node(row) for row in self._db.rows(f"{_SELECT} ORDER BY updated_at DESC")]

    def find(self, key: NodeKey) -> KnownNode | None:
        """The record of one node."""
        return next(map(_node, self._db.rows(f"{_SELECT} WHERE id = ?", str(key))), None)

    # --- names that the user gave to keys ----------------------------------------------------------------

    def set_name(self, name: str, key: NodeKey) -> None:
        """Assigns a user-chosen name to a key. An existing name is reassigned."""
        with self._db.writing() as db:
            db.execute("INSERT OR REPLACE INTO petnames VALUES (?, ?)", (name, str(key)))

    def remove_name(self, name: str) -> bool:
        """Removes a name. Returns whether it existed."""
        with self._db.writing() as db:
            return db.execute("DELETE FROM petnames WHERE name = ?", (name,)).rowcount > 0

    def names(self) -> dict[str, NodeKey]:
        """All names that the user gave to keys."""
        rows = self._db.rows("SELECT name, key FROM petnames ORDER BY name")
        return {str(name): NodeKey.parse(str(key)) for name, key in rows}

    def parse_url(self, text: str) -> RepoUrl:
        """Parses the URL of a repository, in which a name of the user's may replace the key.

        Raises:
            UsageError: it is not a URL of a repository, or its name is unknown.
        """
        names = self.names()
        if (key_hash := key_hash_in(text)) and (key := self.key_with(bytes.fromhex(key_hash))):
            names[key_hash] = key
        try:
            return RepoUrl.of_repository(text, names=names)
        except UsageError as error:
            name = text.partition("://")[2].partition("/")[0]
            called = [node.key for node in self.all() if name and node.alias == name]
            if len(called) == 1:  # nodes choose their alias freely, so the user has to confirm the key
                error.hint = f"megalfs name set {name} {called[0]}, if you know this key"
            raise

    # --- faults ------------------------------------------------------------------------------------------

    def put_fault(self, peer: str, repo: str, reason: str) -> None:
        """Counts a fault of a peer."""
        with self._db.writing() as db:
            db.execute(
                "INSERT INTO faults VALUES (?1,?2,?3,1,?4) ON CONFLICT DO UPDATE SET count=count+1, updated_at=?4",
                (peer, repo, reason, now_s()),
            )
            db.execute(
                "DELETE FROM faults WHERE rowid IN"
                " (SELECT rowid FROM faults ORDER BY updated_at DESC LIMIT -1 OFFSET ?)",
                (FAULTS_MAX,),
            )

    def faults(self, repo: RepoId) -> list[Fault]:
        """The faults of peers with one repository, the latest first."""
        rows = self._db.rows(
            "SELECT peer, repo_id, reason, count FROM faults WHERE repo_id = ? ORDER BY updated_at DESC",
            str(repo),
        )
        return [Fault(str(peer), str(of), str(why), int(str(count))) for peer, of, why, count in rows]


def _node(row: tuple[object, ...]) -> KnownNode:
    key, alias, addresses, http, node_type, version, updated_at = row
    return KnownNode(
        NodeKey.parse(str(key)),
        str(alias),
        _addresses(str(addresses)),
        _addresses(str(http)),
        str(node_type),
        str(version),
        int(str(updated_at)),
    )


def _addresses(text: str) -> tuple[HostPort, ...]:
    try:
        return tuple(HostPort.parse(each) for each in text.split())
    except UsageError:
        return ()
