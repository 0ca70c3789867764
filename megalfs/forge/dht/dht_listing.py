"""Which repositories a node publishes in the DHT, and at which targets.

A repository is published if it is open to everyone, and one of these holds:
- the user typed `megalfs repo relay add dht` for it;
- it is a copy, and its owner's card lists it;
- it is a mirror.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path

from msgspec import Struct

from megalfs.engine.disk.mounts import using
from megalfs.errors import MegalfsError
from megalfs.forge.dht.core.cards import Card
from megalfs.forge.dht.core.dht import TARGETS_MAX, commit_target
from megalfs.forge.dht.mirrors import Mirrors
from megalfs.forge.repos.core.repo_state import SignedState
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.table import Repos
from megalfs.git.gitcmd import run_git
from megalfs.syntax.node_key import NodeKey

TAGS_MAX = 64

_known_refs: dict[Path, tuple[object, list[tuple[str, str]]]] = {}


class Listed(Struct, frozen=True):
    """A published repository.

    Attributes:
        anchors: the targets that do not move: its owner's key and first commit, or its URL.
        heads, tags: object ids, the newest first. An annotated tag has its own id, which is what git asks for.
        signed: its newest state; None for a mirror.
    """

    repo: RepoId
    anchors: tuple[bytes, ...]
    heads: tuple[str, ...]
    tags: tuple[str, ...]
    signed: SignedState | None = None

    @property
    def targets(self) -> set[bytes]:
        """All targets at which it should be announced."""
        return {*self.anchors, *map(commit_target, (*self.heads, *self.tags[:TAGS_MAX]))}


def open_states(repos: Repos) -> Iterator[tuple[Path, SignedState]]:
    """Directory and newest state of each repository that is here and open to everyone. Blocks."""
    for repo in repos.all():
        if repo.path and repos.access.may_read(None, repo.id) and not repos.is_gone(repo.id):
            states = repos.states.newest(repo.id)
            if len(states) == 1 and not states[0].state.readers:
                yield Path(repo.path), states[0]


def listing(repos: Repos, own: NodeKey, card_of: Callable[[NodeKey], Card | None]) -> list[Listed]:
    """What this node publishes. Blocks."""
    chosen, found = repos.in_dht(), []
    for path, signed in open_states(repos):
        state = signed.state
        card = card_of(state.creator) if state.creator != own else None
        if state.repo in chosen or (card is not None and state.name in card.repos):
            anchors = (state.creator.sha1, commit_target(state.root))
            refs = repos.refs(state.repo)
            with suppress(MegalfsError):  # the directory is gone, or hangs
                order = {ref: at for at, (_, ref) in enumerate(_newest_refs(path, signed.hash))}
                pairs = [(refs[ref], ref) for ref in sorted(refs, key=lambda ref: order.get(ref, -1))]
                found.append(Listed(state.repo, anchors, *_split(pairs), signed))
    for mirror in (each for each in Mirrors(repos).all() if repos.access.may_read(None, each.id)):
        with suppress(MegalfsError):
            found.append(
                Listed(mirror.id, (mirror.url.target,), *_split(_newest_refs(mirror.path, mirror.fetched_at)))
            )
    return found


def _newest_refs(git_dir: Path, version: object) -> list[tuple[str, str]]:
    """Ids and names of branches and tags. git is asked again when `version` changes."""
    if git_dir not in _known_refs or _known_refs[git_dir][0] != version:
        with using(git_dir):
            _known_refs[git_dir] = version, _read_refs(git_dir)
    return _known_refs[git_dir][1]


def _read_refs(git_dir: Path) -> list[tuple[str, str]]:
    words = (
        "for-each-ref",
        "--sort=-creatordate",
        "--format=%(objectname) %(refname)",
        "refs/heads",
        "refs/tags",
    )
    return [
        line.partition(" ")[::2]
        for line in run_git(git_dir, *words).decode(errors="replace").split("\n")[:-1]
    ]


def _split(refs: Sequence[tuple[str, str]]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    heads, tags = (
        tuple(oid for oid, ref in refs if ref.startswith(kind)) for kind in ("refs/heads/", "refs/tags/")
    )
    return heads, tags


def in_turns(lists: Sequence[Sequence[bytes]]) -> list[bytes]:
    """The first target of each list, then the second of each, so that a long list does not crowd out the others."""
    return [target for row in zip_longest(*lists) for target in row if target is not None]


def chosen_targets(listed: Sequence[Listed]) -> list[bytes]:
    """At most TARGETS_MAX targets: anchors, then heads, then tags."""
    anchors = in_turns([each.anchors for each in listed])
    heads = in_turns([[*map(commit_target, each.heads)] for each in listed])
    tags = in_turns([[*map(commit_target, each.tags[:TAGS_MAX])] for each in listed])
    return list(dict.fromkeys([*anchors, *heads, *tags]))[:TARGETS_MAX]
