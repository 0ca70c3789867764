"""Calls to a node found in the DHT. Such a node is untrusted: it gets a hash, and never joins our gossip."""

from typing import Annotated

from msgspec import Meta, Struct

from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.swarm.calls import Digest32
from megalfs.forge.dht.core.dht import TARGET_BYTES, TARGETS_MAX

REPOS_MAX = 1000
COMMITS_MAX = 5000
HEADS_MAX = 64
WAITING_MAX = 8

Target = Annotated[bytes, Meta(min_length=TARGET_BYTES, max_length=TARGET_BYTES)]
ObjectId = Annotated[str, Meta(pattern=r"\A([0-9a-f]{40}|[0-9a-f]{64})\Z")]


class AtTarget(Struct, frozen=True):
    """The question of `about` and `commits`: what the node announced at a target, and which of these ids it has."""

    target: Target
    commits: Annotated[tuple[ObjectId, ...], Meta(max_length=COMMITS_MAX)] = ()


class HeldRepo(Struct, frozen=True):
    """One repository in an answer.

    Attributes:
        name, state: for `about`: its name, and its newest signed state if that fits into the answer.
        commits, heads: for `commits`: the wanted ids that it has, and the tips of its branches.
    """

    repo: Digest32
    name: str = ""
    state: bytes = b""
    commits: Annotated[tuple[ObjectId, ...], Meta(max_length=COMMITS_MAX)] = ()
    heads: Annotated[tuple[ObjectId, ...], Meta(max_length=HEADS_MAX)] = ()


class HeldRepos(Struct, frozen=True):
    """The answer. `waiting` lists the keys on whose behalf the node announced the target as a relay."""

    repos: Annotated[tuple[HeldRepo, ...], Meta(max_length=REPOS_MAX)] = ()
    waiting: Annotated[tuple[Digest32, ...], Meta(max_length=WAITING_MAX)] = ()


class AnnounceFor(Struct, frozen=True):
    """A node that cannot be dialled asks its relay to announce targets: the DHT stores only a sender's address."""

    targets: Annotated[tuple[Target, ...], Meta(max_length=TARGETS_MAX)] = ()


ABOUT = RemoteCall("about", AtTarget, HeldRepos, Callers.ANYONE)
COMMITS = RemoteCall("commits", AtTarget, HeldRepos, Callers.ANYONE)
ANNOUNCE_FOR = RemoteCall("dht-announce-for", AnnounceFor, AnnounceFor, Callers.ANYONE)
