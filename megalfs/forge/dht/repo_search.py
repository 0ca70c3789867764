"""`megalfs repo find` in the node: the owner, forks and copies of a repository, from gossip and the DHT."""

import asyncio
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from megalfs.errors import NotFoundError, TemporaryError, UsageError
from megalfs.forge.dht.core.dht import commit_target
from megalfs.forge.dht.core.server_urls import ServerUrl, p2p_url
from megalfs.forge.dht.dht_calls import ABOUT, COMMITS, AtTarget
from megalfs.forge.dht.finder import NO_DHT, OTHERS_S, Finder, Visit, belongs_at
from megalfs.forge.dht.mirrors import Mirrors
from megalfs.forge.repos.core.announcements import FileBody, RepoBody
from megalfs.forge.repos.core.repo_state import RepoState
from megalfs.forge.repos.core.repoid import SCHEMES, RepoId
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repos

FAMILIES_MAX = 16  # first commits that one search looks up
_ID = re.compile(r"[0-9A-Fa-f]{40}|[0-9A-Fa-f]{64}")

Record = dict[str, object]


class RepoSearch:
    """One search. It does not store the answers of untrusted nodes."""

    def __init__(self, repos: Repos, p2p: P2p, finder: Finder) -> None:
        self.notes: list[str] = []
        self._repos = repos
        self._p2p = p2p
        self._finder = finder
        self._newest: dict[RepoId, RepoState] = {}
        self._held: dict[tuple[RepoId, NodeKey], RepoState] = {}  # by the node that has it
        self._silence: TemporaryError | None = None

    async def run(self, text: str) -> list[Record]:
        """A record for each repository that a name, id, key, commit or URL means, the highest `seq` first.

        Raises:
            NotFoundError: there is none.
            TemporaryError: this node knows none, and the DHT does not answer.
        """
        text = p2p_url(text) or text
        if ":" in text and not text.startswith(("did:", *SCHEMES)):
            return await self._mirrors(ServerUrl.parse(text))
        await self._read_known()
        target, is_meant = await self._meaning(text)
        if target is not None:
            await self._look_up([target], with_card=True)
        roots = {commit_target(each.root) for each in self._states if is_meant(each) and self._is_open(each)}
        await self._look_up(sorted(root for root in roots if root != target)[:FAMILIES_MAX])
        found = _by_seq(self._newest[repo] for repo in {each.repo for each in self._states if is_meant(each)})
        if not found:
            hint = (
                None
                if target
                else "the DHT cannot be searched by name: give the owner's key, a whole commit id or a URL"
            )
            raise self._silence or NotFoundError(
                f"no repository was found for {text.partition('?')[0][:200]!r}",
                hint=hint if self._finder.is_on else NO_DHT,
            )
        if self._silence is not None:
            self.notes.append(f"{self._silence}; showing only what this node knows")
        return [self._record(state) for state in found]

    @property
    def _states(self) -> list[RepoState]:
        return [*self._newest.values(), *self._held.values()]

    def _is_open(self, state: RepoState) -> bool:
        return not state.readers and not self._repos.access.readers(state.repo)

    async def _meaning(self, text: str) -> tuple[bytes | None, Callable[[RepoState], bool]]:
        """Returns the DHT target that the text names, if any, and a predicate for the matching states."""
        if _ID.fullmatch(text):
            target = commit_target(text)
            private = [
                each
                for each in self._states
                if not self._is_open(each) and text.lower() in (each.root, *each.refs.values())
            ]
            return None if private else target, lambda state: state in private or belongs_at(state, target)
        if text.startswith(SCHEMES):
            url = await self._finder.parse_url(text)
            return url.peer.sha1, lambda state: state.creator == url.peer and _is_named(state, url.repo)
        key = self._repos.nodes.names().get(text)
        with suppress(UsageError):
            key = key or NodeKey.parse(text)
        return key.sha1 if key else None, lambda state: state.creator == key or _is_named(state, text)

    async def _read_known(self) -> None:
        """Adds what this node has, and what other nodes have according to gossip."""
        gossip, repos = self._p2p.gossip.gossip, self._repos
        offered = {
            (each.body.repo, each.key, each.body.seq)
            for each in (*gossip.known("repo"), *gossip.known("file"))
            if isinstance(each.body, RepoBody | FileBody) and each.body.repo is not None
        }

        def read() -> None:
            for row in repos.all():
                for signed in repos.states.newest(row.id)[:1]:
                    self._newest[row.id] = signed.state
                    if row.path:
                        self._add(self._p2p.key, signed.state)
            for repo, key, seq in offered:
                for signed in repos.states.at(repo, seq)[:1] if repo in self._newest else ():
                    self._add(key, signed.state)

        await asyncio.to_thread(read)

    def _add(self, holder: NodeKey, state: RepoState) -> None:
        self._newest[state.repo] = _by_seq([self._newest.get(state.repo, state), state])[0]
        self._held[state.repo, holder] = _by_seq([self._held.get((state.repo, holder), state), state])[0]

    async def _look_up(self, targets: Iterable[bytes], *, with_card: bool = False) -> None:
        async def look_up(target: bytes) -> None:
            async def judge(visit: Visit) -> float | None:
                states = await self._finder.states_in(visit, target)
                for signed in states:
                    self._add(visit.key, signed.state)
                return OTHERS_S if states else None

            also = self._finder.card_addresses(target) if with_card else None
            try:
                await self._finder.visit(ABOUT, [AtTarget(target)], judge, also=also)
            except TemporaryError as error:
                self._silence = error

        if self._finder.is_on and self._silence is None:
            await asyncio.gather(*map(look_up, targets))

    def _record(self, state: RepoState) -> Record:
        forks = _by_seq(
            each for each in self._newest.values() if each.root == state.root and each.repo != state.repo
        )
        held = [(each, key) for (_, key), each in self._held.items() if each.root == state.root]
        held.sort(
            key=lambda pair: (-pair[0].seq, pair[0].repo != state.repo, pair[1] != pair[0].creator, pair[1])
        )
        return {
            "origin": state.creator.peer_id,
            "name": state.name,
            "repo": str(state.repo),
            **_version(state),
            "forks": [{"peer": each.creator.peer_id, **_version(each)} for each in forks],
            "upstreams": [
                _upstream(_url(each), key, _tip(each), each.created, each.seq) for each, key in held
            ],
        }

    async def _mirrors(self, url: ServerUrl) -> list[Record]:
        """The nodes that say they mirror a server's repository. Only a fetch proves that."""
        self._finder.check_on()
        own = [
            each
            for each in await asyncio.to_thread(Mirrors(self._repos).all)
            if each.url.target == url.target
        ]
        tips = {self._p2p.key: ""} if own else {}

        async def judge(visit: Visit) -> float | None:
            tips.update((visit.key, tip) for held in visit.answer.repos for tip in held.heads[:1])
            return OTHERS_S if visit.key in tips else None

        await self._finder.visit(COMMITS, [AtTarget(url.target)], judge)
        if not tips:
            raise NotFoundError(f"no mirror of {url} was found")
        name = str(url).rpartition("/")[2].removesuffix(".git")
        fields: Record = {
            "origin": str(url),
            "name": name,
            "repo": "",
            "url": str(url),
            "latest": "",
            "timestamp": 0,
        }
        upstreams = [_upstream(str(url), key, tip, 0, 0) for key, tip in sorted(tips.items())]
        return [fields | {"seq": 0, "forks": [], "upstreams": upstreams}]


def _by_seq(states: Iterable[RepoState]) -> list[RepoState]:
    return sorted(states, key=lambda state: (-state.seq, state.name, state.creator))


def _is_named(state: RepoState, text: str) -> bool:
    return text == state.name or (text.startswith("did:") and text == str(state.repo))


def _url(state: RepoState) -> str:
    return f"p2p://{state.creator.peer_id}/{state.name}.git"


def _tip(state: RepoState) -> str:
    return state.refs.get(state.branch, "")


def _version(state: RepoState) -> Record:
    return {"url": _url(state), "latest": _tip(state), "timestamp": state.created, "seq": state.seq}


def _upstream(url: str, holder: NodeKey, tip: str, timestamp: int, seq: int) -> Record:
    return {"upstream": url, "peerId": holder.peer_id, "hash": tip, "timestamp": timestamp, "seq": seq}
