"""Invitations to private repositories. The first key that clones with such a URL becomes a reader.

    p2p://OWNER/tiny.git?addr=HOST:PORT&invite=TOKEN

The client never sends the token. It sends a proof that is bound to its own key and to the owner's. So the proof is
useless to an eavesdropper, and to a node with a copy that is asked in place of the owner.
"""

import hmac
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from megalfs.engine.net.peer.sealed import derive
from megalfs.engine.net.peer.stream import Stream
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.store.access import NO_INVITATION
from megalfs.engine.swarm.events import tell
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.syntax.node_key import NodeKey

if TYPE_CHECKING:
    from megalfs.forge.repos.core.repoid import RepoUrl
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repo, Repos

SERVICE = RemoteStream("invite", Callers.ANYONE)


def invited_subject(url: RepoUrl, own: NodeKey) -> str:
    """The stream subject with which an invited client proves that it knows the token."""
    return f"{url.repo}#{_proof(url.invite, own, url.peer).hex()}"


def _proof(token: bytes, guest: NodeKey, owner: NodeKey) -> bytes:
    return derive(token, b"invite", guest.raw, owner.raw)


class Invitations:
    """The owner's side."""

    def __init__(self, repos: Repos, p2p: P2p, changed: Callable[[Repo], Awaitable[None]]) -> None:
        """
        Args:
            changed: signs the state of a repository that has a new reader.
        """
        self._repos = repos
        self._own = p2p.key
        self._changed = changed
        p2p.register(SERVICE, self._answer)

    async def _answer(self, stream: Stream) -> None:
        name, _, proof = stream.subject.partition("#")
        try:
            repo = await for_asker(self._admit, stream.peer, name, proof)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        if repo is not None:
            tell(
                "joined",
                f"{stream.peer} became a reader of {repo.name} by invitation",
                key=str(stream.peer),
                repo=str(repo.id),
            )
            await self._changed(repo)
        await stream.accept()
        await stream.finish()

    def _admit(self, guest: NodeKey, name: str, proof: str) -> Repo | None:
        """Adds the guest as a reader and returns the repository; None if the guest was admitted before."""
        try:
            repo = self._repos.served(name)
        except NotFoundError:
            raise NotFoundError(NO_INVITATION) from None  # as for a private repository

        def is_meant(token: bytes) -> bool:
            return hmac.compare_digest(_proof(token, guest, self._own).hex().encode(), proof.encode())

        return repo if self._repos.access.use_invitation(repo.id, guest, is_meant) else None
