"""Stores a directory's version that no job has saved: an upload, or a version that a person pins.

The files go to their holders first. Then the holders store the note, and only then does an upload move its name.
"""

import asyncio
import hashlib
import secrets
import shutil
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Self

from msgspec.structs import replace

from megalfs.engine.chunk.tree import Tree
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.syncs import sync_files
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.socks import host_name
from megalfs.engine.net.threads import in_daemon_thread, wait_for_loop
from megalfs.engine.protocol.names import NameRecord, SignedName, main_name
from megalfs.engine.protocol.revisions import split_revision
from megalfs.engine.protocol.statements import sign_statement
from megalfs.engine.publish.ingest import publish_many
from megalfs.engine.publish.name_readers import readers_of_name
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.name_history import remarks_on
from megalfs.engine.store.reasons import OPENED, PUBLIC, Reasons, copy_for
from megalfs.errors import MegalfsError, PolicyError, TemporaryError, UsageError
from megalfs.stored.copying import Copying, files_of
from megalfs.stored.core.lineage import VERSIONS_MAX, StoredCommit, save_id
from megalfs.stored.core.placing import SPARES, copies_of, homes
from megalfs.stored.equal_files import EqualFiles
from megalfs.stored.holders import NameHolders
from megalfs.stored.messages import FILES_MAX, STATEMENT, TREE, CommitNote, StoredFile, WantedTidy, flat_name
from megalfs.stored.records import followed_key, mover_key
from megalfs.stored.saves import Saves
from megalfs.stored.tidying import spread, tidy

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

WAIT_S = 30.0  # without progress; the copies that still lack are then left to the repair


async def prepare(node: PeerNode, name: str) -> None:
    """Frees what a killed upload has left on this machine. Raises PolicyError if a name can take no more versions."""
    name, holders = main_name(name), NameHolders(node, main_name(name))
    if await asyncio.to_thread(Saves(node.store, node.settings).has_killed, name):
        await holders.look()
        await tidy(holders, frees_killed=True)
    holders = holders.of_one(save_id(0, "0" * 8), (), node.key.public)
    await holders.find()
    _check_count(holders)


def check_file_count(count: int) -> None:
    """Raises UsageError if a version has too many files to be stored."""
    if count >= FILES_MAX:
        raise UsageError(f"a stored version has fewer than {FILES_MAX:,} files", hint="pack the small ones")


def _check_count(holders: NameHolders, *, besides: str = "") -> None:
    ids = {save for each in holders.machines.values() for save in each.ids if save != besides}
    if len(ids - holders.removed) >= VERSIONS_MAX:
        raise PolicyError(
            f"'{holders.name}' has {VERSIONS_MAX:,} versions, which is the limit",
            hint=f"megalfs prune {holders.name} --keep N",
        )


class Storing:
    """One version on its way into the cluster. Call `add` or not, then `secure`, then `move_name` or `commit`.

    Leaving the block without a commit frees the files. Methods raise MegalfsError.

    Attributes:
        copies, lacks_copies: the result of `secure`. One copy is enough where only one machine is known.
    """

    def __init__(self, node: PeerNode, name: str, tree: Tree) -> None:
        """
        Args:
            name: may be a channel or a label. The version then belongs to the book of its main name.
        """
        check_file_count(len(tree.entries))
        self._node, self._name, self._tree, self._listing = node, name, tree, tree.encode()
        self.oid = Oid(hashlib.sha256(self._listing).digest())
        self.copies, self.lacks_copies = 0, False
        self._main = main_name(name)
        self._files = files_of(self.oid, len(self._listing), tree.entries)
        self._saves = Saves(node.store, node.settings)
        # A checkpoint of this name frees the uncommitted saves that have begun before it.
        self._new_save = self._save = save_id(int(time.time()), secrets.token_hex(4))  # noqa: TID251
        self._added: set[str] = set()
        self._holders = NameHolders(node, self._main)
        self._note: CommitNote | None = None  # once it is staged
        self._locks = ExitStack()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self._locks.close()
        if self._note is not None and self._save == self._new_save:
            return
        with suppress(MegalfsError):  # gc frees what is left
            await asyncio.to_thread(self._saves.remove, self._main, self._new_save)
            if self._save == self._new_save:
                wanted = WantedTidy(
                    replace(self._holders.book, peers=sorted(self._holders.peers)), killed=[self._save]
                )
                await asyncio.gather(
                    *(self._holders.tidy(each, wanted) for each in self._holders.machines.values())
                )

    async def add(self, files: Mapping[str, Path]) -> None:
        """Moves new files of the version, by path, into this machine's save. They mend equal ones that are damaged.

        Raises:
            UsageError: a file has other bytes than the tree says.
        """
        await asyncio.to_thread(self._add, files)

    def _add(self, files: Mapping[str, Path]) -> None:
        store, saves = self._node.store, self._saves
        self._locks.enter_context(saves.lock(self._main, self._save))
        folder, paths = saves.folder(self._main, self._save), {flat_name(path): path for path in files}
        with map_os_errors("cannot store the upload"):
            for name, path in paths.items():
                shutil.move(files[path], folder / name)
            (folder / TREE).write_bytes(self._listing)
            places = [folder / each for each in (*paths, TREE)]
            sync_files([*places, folder, folder.parent, saves.directory])
        for each in publish_many(store, places, is_signed=True, why=given(self._reasons())):
            file = self._files[each.path.name]
            if StoredFile(file.name, each.oid.raw, each.size) != file:
                raise UsageError(
                    f"{paths[file.name]!r} does not have the SHA-256 of its commit", hint="upload again"
                )
        self._added = {*paths, TREE}
        EqualFiles(store, saves).share(folder, [self._files[each] for each in self._added])

    def _reasons(self) -> Reasons:
        """The name's readers are those of its new files."""
        store = self._node.store
        if (readers := readers_of_name(store, self._name)) is None:
            return PUBLIC
        store.access.rules.set_name_readers(self._name, readers)
        return copy_for(map(str, readers)) if readers else OPENED

    async def secure(self) -> None:
        """Returns when the setting `copies` is met, or each file has one copy and no further machine takes one.

        Raises:
            LostFilesError: no machine sends some file.
            PolicyError, SpaceError: the name has too many versions, or no machine has room.
        """
        node, copies = self._node, self._node.settings.copies
        earlier = await asyncio.to_thread(self._saves.upload_of, self._main, self.oid)
        if earlier is not None:  # the same files again are no further version
            self._save, self._note = earlier.commit.save, earlier
        signer = await asyncio.to_thread(followed_key, node.rulings, self._main)
        holders = self._holders = self._holders.of_one(self._save, self._files.values(), signer)
        await holders.find()
        if earlier is None:
            _check_count(holders, besides=self._save)
        copying = Copying(
            holders, self._save, copies, unchanged=self._files.keys() - self._added, from_outside=True
        )
        await copying.find_takers()
        await self._spare_laptop(copying)
        sizes = {name: each.size for name, each in self._files.items()}
        holders.prefer(homes(sizes, copying.takers(), copies))
        self.copies = await copying.secure_some(self._files, wait_s=WAIT_S)
        self.lacks_copies = self.copies < copies and not holders.is_one_machine

    async def _spare_laptop(self, copying: Copying) -> None:
        """A machine that only gives the order downloads nothing, unless the cluster has too few others."""
        node, own = self._node, str(self._node.key.public)
        others = {each.host for each in copying.takers() if each.takes and each.key != own}
        if self._added or len(others) < node.settings.copies:
            return
        if not await asyncio.to_thread(
            lambda: all(node.store.holds(each.oid) for each in self._tree.entries)
        ):
            copying.spare(own)

    async def move_name(self, *, message: str, base: int | None, is_part: bool) -> SignedName:
        """Commits, and signs the name's next record. `base` is as in `StoredCommit`."""
        node, loop = self._node, asyncio.get_running_loop()
        meaning = NameRecord(
            name=self._name, oid=self.oid, size=len(self._listing), manifest=None, kind="tree", seq=0, expires=0,
            is_part=is_part,
        )  # fmt: skip
        records: list[SignedName] = []

        def stage(signed: SignedName) -> None:
            if not records:  # a shared name's echo follows
                wait_for_loop(loop, self._stage(signed, base), is_in_no_pool=True)
            records.append(signed)

        signer = signer_for(node.settings, message=message)
        await in_daemon_thread(signer.sign, node.store, meaning, send=stage)
        await self._follow(records[0])
        return records[0]

    async def commit(self, signed: SignedName) -> StoredCommit:
        """Commits a version that has its record already."""
        await self._stage(signed, None)
        return await self._follow(signed)

    async def _stage(self, signed: SignedName, base: int | None) -> None:
        if self._note is not None:
            return
        node, holders, entries = self._node, self._holders, self._tree.entries
        content = StoredCommit(
            name=self._main, save=self._save, oid=str(self.oid), seq=signed.record.seq, tree_size=len(self._listing),
            files=len(self._files), size=sum(each.size for each in entries), copies=node.settings.copies,
            by=host_name()[:255], is_milestone=True, is_upload=True, channel=split_revision(self._name)[1], base=base,
            branch=secrets.token_hex(4),  # without one, it would count as the heir of all earlier checkpoints
        )  # fmt: skip
        having = {each.key for each in holders.of_save(self._save) if each.files}
        key = (
            await asyncio.to_thread(mover_key, node.rulings, node.settings, node.key, self._main) or node.key
        )
        peers = sorted(holders.machines[each].address for each in having)[:SPARES]
        self._note = CommitNote(sign_statement(key, STATEMENT, content).line, [signed.encode()], peers)
        staged = await holders.tell(having, "stage", self._note)
        if not copies_of(
            len(self._files), (each for each in holders.of_save(self._save) if each.key in staged)
        ):
            raise TemporaryError(
                f"the holders of '{self._main}' have not stored its record", hint="try again"
            )

    async def _follow(self, signed: SignedName) -> StoredCommit:
        assert self._note is not None
        holders, note = self._holders, self._note
        if not note.remark and note.records[0] == signed.encode():
            remarks = await asyncio.to_thread(
                remarks_on, self._node.store.root, signed.record.name, str(self.oid)
            )
            note = replace(note, remark=remarks[0].line if remarks else b"")
        await holders.tell(holders.machines, "follow", note)
        await holders.look_again()
        await spread(holders)
        return note.commit
