"""Patches are proposed commits. Holders pass them on as bundles, and keep them as refs in their copies.

    megalfs patch open   -> bundles the commits that the repository lacks, and writes a note that names the bundle
    a node gets the note -> fetches the bundle, checks it, and keeps its tip as refs/patches/<short id>
    a maintainer         -> git fetch origin refs/patches/a3f09c1, git merge, git push
    the owner's node     -> marks the patch as merged

So a maintainer needs only git, and the author may be offline. Only open patches are kept.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.net.tasks import Tasks
from megalfs.engine.net.threads import for_asker
from megalfs.errors import IntegrityError, MegalfsError, NotFoundError, TemporaryError
from megalfs.forge.board.core.board import Item, fold
from megalfs.forge.board.core.drafts import merged
from megalfs.forge.board.core.versions import PatchVersion
from megalfs.forge.board.mails import bundle_mails
from megalfs.forge.board.note_authors import load_note_author
from megalfs.forge.board.patch_refs import has_changes, patch_refs, take_patch
from megalfs.forge.repos.bundle_access import adopt_bundle, delete_bundles, may_use, restrict_bundles
from megalfs.forge.repos.bundles import PATCH_BYTES_MAX, commit_of, has_objects
from megalfs.forge.repos.core.repo_state import BundleRef
from megalfs.forge.repos.core.repoid import RepoId
from megalfs.forge.repos.repo_queue import RepoQueue
from megalfs.forge.repos.shared import PATCHES, check_present
from megalfs.forge.repos.transfer import OFFER_BUNDLES
from megalfs.git.gitcmd import run_git

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.net.peer.stream import Stream
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.blobs import Store
    from megalfs.forge.repos.bundle_sources import BundleSources
    from megalfs.forge.repos.p2p import P2p
    from megalfs.forge.repos.table import Repo, Repos
    from megalfs.forge.repos.transfer import BundleTransfer
    from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

PATCHES_BYTES_MAX = 512 << 20  # per repository; beyond it, the latest patches are kept
BUNDLE_S_MAX = 600.0  # a download blocks the other patches; after the timeout it is resumed later
OFFERED_MAX = 10_000


class _Made(Struct, frozen=True):
    """The result of applying mails to `head`. `tip` is empty if they do not apply."""

    last: str  # the id of the last mail
    head: str
    tip: str


class PatchKeeper:
    """Maintains the patches of a node's repositories, one repository at a time."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        key: SigningKey,
        now: Callable[[], float],
        repos: Repos,
        p2p: P2p,
        sources: BundleSources,
        transfer: BundleTransfer,
        noted: Callable[[], None],
    ) -> None:
        """
        Args:
            noted: called after a note was written.
        """
        self._store = store
        self._key = key
        self._repos = repos
        self._sources = sources
        self._transfer = transfer
        self._noted = noted
        self._made: dict[tuple[RepoId, str], _Made] = {}
        self._lacking: dict[RepoId, tuple[str, frozenset[str]]] = {}  # (branch head, tips not merged into it)
        # A note has no effect if an earlier one is dated far ahead. It must not be written again and again.
        self._marked: set[tuple[str, int, str]] = set()
        # Repositories with new notes or moved branches.
        self.queue = RepoQueue(settings, now, "patches", self._keep)
        self._tasks = Tasks()
        self._taking = asyncio.Lock()  # all imports use the same temporary ref
        self._refused: set[PatchVersion] = set()  # they are damaged, or too costly to read
        self._offered: dict[tuple[NodeKey, Oid], int] = {}  # with the number of notes at that time
        p2p.register(OFFER_BUNDLES, self._accept_bundles)

    def start(self) -> None:
        """Starts processing `queue`."""
        self._tasks.keep_running(self.queue.run)

    async def close(self) -> None:
        """Cancels the running tasks."""
        await self._tasks.close()

    async def _keep(self, repo: RepoId) -> None:
        """Updates a repository's patch refs to match its notes. A failing patch does not block the others."""
        row = await asyncio.to_thread(self._repos.find, repo)
        if row is None:
            return
        await asyncio.to_thread(restrict_bundles, self._store, self._repos, row)
        author = load_note_author(self._store.root, self._key)
        if await asyncio.to_thread(self._repos.notes(row).add_places, author):
            self._noted()
        if row.path:
            await asyncio.to_thread(check_present, row, self._repos)
        items = await asyncio.to_thread(self._patches, row)
        if await asyncio.to_thread(self._close_merged, row, items):
            self._noted()
            return  # the new note queues this repository again
        failure: MegalfsError | None = None
        refs = await asyncio.to_thread(patch_refs, row)
        for item in _newest([item for item in items if item.is_open]):
            try:
                await self._bring(row, item, refs.get(f"{PATCHES}{item.short}", ""))
            except MegalfsError as error:
                log.info("patch %s of %s: %s", item.short, row.name, error)
                failure = error
        async with self._taking:  # git may be reading a bundle that a peer has offered
            await asyncio.to_thread(self._forget, row, refs)
        # A maintainer may have pushed the changes before the patch arrived here.
        has_new = await asyncio.to_thread(patch_refs, row) != refs
        if has_new and await asyncio.to_thread(self._close_merged, row, items):
            self._noted()
        if failure is not None:
            raise failure

    def _patches(self, row: Repo) -> list[Item]:
        notes = self._repos.notes(row)
        return [item for item in fold(notes.all(), notes.maintainers).items if item.is_patch]

    async def _bring(self, row: Repo, item: Item, known: str, offerer: Stream | None = None) -> None:
        """Stores the newest version of a patch, and sets its ref if we have a copy of the repository.

        Args:
            known: the current commit of that ref.
            offerer: an open stream to a peer that has the bundle.
        """
        version, ref = item.versions[-1], f"{PATCHES}{item.short}"
        is_known = known != "" and known == self._tip(row, item)
        if version.bundle is not None:
            path = await self._bundle(row, item, version.bundle, offerer)
            if row.path and not is_known:
                if version in self._refused:
                    return
                try:
                    async with self._taking:
                        await asyncio.to_thread(take_patch, row, path, version, ref)
                except IntegrityError:
                    self._refused.add(version)
                    raise
        elif version.mails and row.path and not is_known:
            async with self._taking:
                await asyncio.to_thread(self._take_mails, row, item, ref)

    async def _bundle(self, row: Repo, item: Item, bundle: BundleRef, offerer: Stream | None) -> Path:
        """Fetches a patch's bundle and returns its path. Without a copy, only the user's own bundles are kept."""
        path = self._repos.bundle_path(str(bundle.oid))
        is_own = item.author.node == self._key.public
        if not await asyncio.to_thread(self._hold, row, bundle.oid, is_own=is_own) and row.path:
            try:
                async with asyncio.timeout(BUNDLE_S_MAX):
                    await self._fetch(row, item, bundle, path, offerer)
            except TimeoutError as error:
                raise TemporaryError("the download of its bundle timed out") from error
            await asyncio.to_thread(adopt_bundle, self._store, self._repos, row.id, bundle.oid)
        return path

    def _hold(self, row: Repo, oid: Oid, *, is_own: bool) -> bool:
        """Serves a bundle to the repository's readers. Returns False if a peer must send it first."""
        store, is_usable = self._store, may_use(self._store, self._repos, row.id, oid)
        if is_usable and store.holds(oid):
            return True
        if not ((is_usable or is_own) and on_disk.exists(self._repos.bundle_path(str(oid)))):
            return False
        adopt_bundle(store, self._repos, row.id, oid)
        return store.holds(oid)

    async def _fetch(
        self, row: Repo, item: Item, bundle: BundleRef, path: Path, offerer: Stream | None
    ) -> None:
        if offerer is not None:
            while not await self._transfer.take_bundle(offerer, row.id, bundle, path):
                pass  # the resumed bytes were not of this bundle, so start again
            return
        failure: MegalfsError = TemporaryError("no known peer has its bundle")
        authors = [item.author.node] if item.author.node else []
        for peer in dict.fromkeys([*authors, *self._sources.holders(row.id)]):
            try:
                await self._transfer.fetch_bundle(peer, row.id, bundle, path)
                return
            except MegalfsError as error:
                failure = error
        raise failure

    # --- nodes that cannot be dialled -----------------------------------------------------------------------

    def met(self, peer: NodeKey, repo: RepoId, bundles: set[Oid], count: int) -> None:
        """Offers the user's patch bundles to a peer that has their notes, since it may be unable to dial us.

        Args:
            count: the number of notes. A new note may reopen a patch whose bundle the peer has deleted.
        """
        self._tasks.start(self._offer_bundles(peer, repo, bundles, count))

    async def _offer_bundles(self, peer: NodeKey, repo: RepoId, bundles: set[Oid], count: int) -> None:
        try:
            held = await asyncio.to_thread(self._held, repo, bundles)
            if any(self._offered.get((peer, oid)) != count for oid in held):
                await self._transfer.offer_bundles(peer, repo, held)
        except MegalfsError as error:
            log.debug("%s did not accept the patches of %s: %s", peer, repo, error)
            return
        if len(self._offered) > OFFERED_MAX:
            self._offered.clear()
        self._offered |= {(peer, oid): count for oid in held}

    def _held(self, repo: RepoId, bundles: set[Oid]) -> set[Oid]:
        row = self._repos.find(repo)
        return {oid for oid in bundles if row and self._hold(row, oid, is_own=True)}

    async def _accept_bundles(self, stream: Stream) -> None:
        """Fetches the missing bundles that a peer offers.

        Only the peer's own patches are accepted, because it could stall the transfer of other authors' patches.
        """
        try:
            repo = RepoId.parse(stream.subject)
            row = await for_asker(self._repos.find, repo)
            if (
                row is None
                or not row.path
                or not await for_asker(self._repos.access.may_read, stream.peer, repo)
            ):
                raise NotFoundError(f"no patches of {repo} are kept here")
            await for_asker(check_present, row, self._repos)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept(partial(for_asker, self._repos.check_reader, stream.peer, repo))
        held = await stream.receive()
        refs = await for_asker(patch_refs, row)
        for item in _newest([item for item in await for_asker(self._patches, row) if item.is_open]):
            bundle = item.versions[-1].bundle
            if bundle is not None and bundle.oid.raw in held and item.author.node == stream.peer:
                try:
                    await self._bring(row, item, refs.get(f"{PATCHES}{item.short}", ""), offerer=stream)
                except MegalfsError as error:
                    log.info("patch %s of %s: %s", item.short, row.name, error)
        await stream.finish()
        self.queue.add(repo)

    def _take_mails(self, row: Repo, item: Item, ref: str) -> None:
        """Applies a patch's mails once. After a failure it retries only for new mails or a moved branch."""
        git_dir, version = Path(row.path), item.versions[-1]
        states = self._repos.states.newest(row.id)
        head = commit_of(git_dir, states[0].state.branch if states else "HEAD")
        last, tip = version.mails[-1].id, commit_of(git_dir, ref)
        made = self._made.get((row.id, item.id))
        if (tip and tip == self._tip(row, item)) or made == _Made(last, head, ""):
            return
        path = self._repos.bundle_path(f"mails-{last}")
        try:
            tip, base = bundle_mails(git_dir, version.mails, head, path)
            take_patch(row, path, PatchVersion(tip, base), ref)
        except IntegrityError as error:
            log.info("patch %s of %s does not apply: %s", item.short, row.name, error)
            tip = ""
        finally:
            path.unlink(missing_ok=True)
        self._made[row.id, item.id] = _Made(last, head, tip)

    def _tip(self, row: Repo, item: Item) -> str:
        """The newest commit of a patch. For a mailed patch, this is the commit that was created locally."""
        version = item.versions[-1]
        made = self._made.get((row.id, item.id))
        is_made = made is not None and version.mails and version.mails[-1].id == made.last
        return made.tip if made is not None and is_made else version.tip

    def _close_merged(self, row: Repo, items: Sequence[Item]) -> bool:
        """Marks open patches as merged if our own repository has their changes."""
        if row.is_external or not row.path:
            return False
        git_dir = Path(row.path)
        states = self._repos.states.newest(row.id)
        head = commit_of(git_dir, states[0].state.branch) if states else ""
        if not head:
            return False
        before, lacking = self._lacking.get(row.id, ("", frozenset()))
        lacking = lacking if before == head else frozenset()
        tips = {item.id: self._tip(row, item) for item in items if item.is_open}
        here = set(has_objects(git_dir, sorted({*tips.values()} - lacking - {""})))
        in_head = {tip for tip in here if has_changes(git_dir, head, tip)}
        self._lacking[row.id] = head, lacking | here - in_head
        found = [item for item in items if tips.get(item.id) in in_head and _moment(item) not in self._marked]
        notes = self._repos.notes(row)
        for item in found:
            notes.write(load_note_author(self._store.root, self._key), merged(item, head))
            self._marked.add(_moment(item))
            log.info("patch %s of %s is merged", item.short, row.name)
        return bool(found)

    def _forget(self, row: Repo, refs: Iterable[str]) -> None:
        """Deletes the refs and bundles of patches that are no longer open. Our own bundles are kept."""
        items = self._patches(row)  # read again: one may have been opened during the downloads
        wanted = {f"{PATCHES}{item.short}" for item in items if item.is_open}
        gone = "".join(f"delete {ref}\n" for ref in refs if ref not in wanted)
        if gone:
            run_git(Path(row.path), "update-ref", "--stdin", stdin=gone.encode())
        # Versions with the same commits have the same bundle, even in different patches.
        needed = {item.versions[-1].bundle for item in items if item.is_open}
        needed |= {
            each.bundle for item in items if item.author.node == self._key.public for each in item.versions
        }
        kept = {bundle.oid for bundle in needed if bundle}
        named = {each.bundle.oid for item in items for each in item.versions if each.bundle}
        delete_bundles(self._store, self._repos, row.id, named - kept)


def _moment(item: Item) -> tuple[str, int, str]:
    """A value that changes when a patch gets a new version or status."""
    return item.id, len(item.versions), item.status_note.id if item.status_note else ""


def _newest(items: Sequence[Item]) -> Iterator[Item]:
    """The latest patches that fit a repository's quota. An oversized patch is skipped and uses none of it."""
    size = 0
    for item in items:
        bundle = item.versions[-1].bundle
        more = bundle.size if bundle else 0
        if more <= min(PATCH_BYTES_MAX, PATCHES_BYTES_MAX - size):
            size += more
            yield item
