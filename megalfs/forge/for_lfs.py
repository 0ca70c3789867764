"""All that `megalfs/git/` may use of the forge.

git-lfs stores and serves the large files of shared repositories. `SharedRepos` answers its questions about them. The
other names are the forge's values, and its functions on a git directory.
"""

from functools import partial
from typing import TYPE_CHECKING

from megalfs.forge.repos.bundle_access import of_repo, with_repo
from megalfs.forge.repos.bundles import index_bundle, scratch_repository
from megalfs.forge.repos.core.repo_state import RepoState
from megalfs.forge.repos.core.repoid import SCHEMES, RepoId, RepoUrl
from megalfs.forge.repos.pipes import BUSY_S
from megalfs.forge.repos.repo_queue import RepoQueue
from megalfs.forge.repos.shared import check_present, refs_stamp, shared_refs
from megalfs.forge.repos.table import Repo, Repos
from megalfs.forge.repos.transfer import read_states

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.engine.net.peer.cluster import Cluster
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.root import Root
    from megalfs.syntax.node_key import NodeKey

__all__ = [
    "BUSY_S",
    "SCHEMES",
    "Repo",
    "RepoId",
    "RepoQueue",
    "RepoState",
    "RepoUrl",
    "SharedRepos",
    "index_bundle",
    "of_repo",
    "read_states",
    "refs_stamp",
    "scratch_repository",
    "shared_refs",
    "with_repo",
]


class SharedRepos:
    """The repositories of a root, as git-lfs sees them. It can neither add one nor move its refs. Methods block."""

    def __init__(self, repos: Repos) -> None:
        # Which repositories exist, and what they contain.
        self.all, self.find, self.at = repos.all, repos.find, repos.at
        self.served, self.copy_named = repos.served, repos.copy_named
        self.check_present = partial(check_present, repos=repos)
        self.refs, self.newest_states = repos.refs, repos.states.newest
        # Where other nodes have them.
        self.parse_url, self.known_node = repos.nodes.parse_url, repos.nodes.find
        # Who may read them.
        self.readers, self.set_readers = repos.access.readers, repos.access.set_readers
        self.may_read = repos.access.may_read
        # Which large files each one needs.
        self.keeps_lfs, self.fetched_for_copies = repos.keeps_lfs, repos.fetched_for_copies
        self.large_files, self.put_large_file = repos.large_files, repos.put_large_file
        self.forget_large_files = repos.forget_large_files
        self.close = repos.close

    @classmethod
    def open(cls, root: Root) -> SharedRepos:
        """For a command. The caller closes it."""
        return cls(Repos(root))

    @classmethod
    def for_node(
        cls, store: Store, cluster: Cluster, allow_keys: Callable[[], frozenset[NodeKey]]
    ) -> SharedRepos:
        """For a node that runs without the forge. The caller closes it."""
        return cls(Repos(store.root, store.access.membership, cluster, allow_keys))
