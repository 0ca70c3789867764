"""The milestones of a run in an S3 bucket. They need no key of the cluster that has saved them.

PREFIX/<oid>                                  a file, or the list of a version's files
PREFIX/checkpoints/<name>/<seq>-step-<step>   the version's `StoredCommit` as JSON, which is written last

A rollback repeats an earlier record under a later seq.
"""
# ruff: noqa: SLF001

import hashlib
import io
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.web.s3 import PART_BYTES_MIN, Bucket, _parts_of
from megalfs.engine.protocol.statements import STATEMENT_BYTES_MAX, sign_statement
from megalfs.errors import IntegrityError, MegalfsError, NotAuthorisedError, NotFoundError
from megalfs.stored.copying import Copying, files_of
from megalfs.stored.core.lineage import STEP, StoredCommit, newest_of
from megalfs.stored.fetching import LOST_S, SaveFetches
from megalfs.stored.holders import NameHolders
from megalfs.stored.messages import STATEMENT, CommitNote, StoredFile
from megalfs.stored.saves import Saves
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from megalfs.engine.cluster.errands import Errands

RECORDS_MAX = 100_000
FRESH_S = 3600  # a bucket's rules count in days
ARCHIVES = {"GLACIER", "DEEP_ARCHIVE"}  # the storage classes whose objects S3 does not hand out


class Milestones:
    """Methods block, and raise as those of `Bucket`."""

    def __init__(self, url: str, name: str) -> None:
        self._blobs, self._records, self._name = Bucket(url), Bucket(f"{url}/checkpoints/{name}"), name

    def commits(self, revision: str) -> list[StoredCommit]:
        """The newest version, and those that may be `revision`."""
        keys = self._keys()
        if revision.startswith(STEP):
            keys = [each for each in keys[:-1] if each.endswith(f"-{revision}")] + keys[-1:]
        return [self._commit(each) for each in (keys if revision else keys[-1:])]

    def commit_of(self, save: str) -> StoredCommit | None:
        """The version that a save has made. Its record follows the one that the save's id begins with."""
        base_seq = int(save.partition("-")[0])
        later = (self._commit(key) for key in self._keys() if key > f"{base_seq + 1:019}")
        return next((each for each in later if each.save == save), None)

    def _keys(self) -> list[str]:
        if (listed := self._records.sizes(RECORDS_MAX)) is None:
            raise NotAuthorisedError(
                f"cannot list {self._records.url}", hint="check that the bucket exists, and the job's login"
            )
        return sorted(listed)

    def _commit(self, key: str) -> StoredCommit:
        try:
            commit = msgspec.json.decode(self._records._read(key, STATEMENT_BYTES_MAX), type=StoredCommit)
        except msgspec.MsgspecError as error:
            raise IntegrityError(
                f"{self._records.url}/{key} is no record of a checkpoint: {error}"
            ) from error
        return msgspec.structs.replace(commit, name=self._name)

    def tree(self, commit: StoredCommit) -> Tree:
        """The list of a version's files."""
        content = self._blobs._read(commit.oid, TREE_BYTES_MAX)
        if hashlib.sha256(content).hexdigest() != commit.oid:
            raise IntegrityError(f"{self._blobs.url}/{commit.oid} is damaged")
        return Tree.decode(content)

    def download(self, errands: Errands, commit: StoredCommit, wanted: Iterable[StoredFile]) -> None:
        """Brings files to this machine, with the job's own login. The ranks of one machine take turns."""
        node = errands.node
        saves = Saves(node.store, node.settings)
        with saves.turn(commit.name, "download"):
            here = set(saves.files(commit.name, commit.save))
            files = [each for each in wanted if each.name not in here]
            sources = Sources(origins=(self._blobs.url,))
            errands.start(SaveFetches(node, saves).bring(commit.name, commit.save, files, sources)).result()

    def bring_back(self, errands: Errands, oid: str, step: int | None, record: bytes) -> None:
        """Stores a milestone in the cluster again, through this machine's node. A pin or the name must keep it."""
        commits = self.commits(oid if step is None else f"{STEP}{step}")
        if (commit := newest_of(each for each in commits if each.oid == oid)) is None:
            raise NotFoundError(f"{self._blobs.url} no longer has the version {oid[:12]} of '{self._name}'")
        node, files = errands.node, files_of(Oid.parse(oid), commit.tree_size, self.tree(commit).entries)
        note = CommitNote(sign_statement(node.key, STATEMENT, commit).line, [record], [])

        async def secure() -> None:
            holders = NameHolders(node, commit.name).of_one(commit.save, files.values(), node.key.public)
            await holders.find()
            await Copying(holders, commit.save, commit.copies).secure_some(files, wait_s=LOST_S)
            await holders.tell(holders.machines, "follow", note)

        with Saves(node.store, node.settings).lock(commit.name, commit.save):
            self.download(errands, commit, files.values())
            errands.start(secure()).result()

    def put_file(self, oid: Oid, size: int, blocks: Iterator[memoryview], *, saved_s: int) -> None:
        """Uploads a file of a milestone that was saved at `saved_s`, unless the bucket has a fresh object of it.

        A bucket's rules archive or delete an object by its age. An old one would take the new milestone along.
        """
        if self._is_fresh(oid, size, since_s=saved_s - FRESH_S):
            return
        at = self._blobs._at(str(oid))
        with self._blobs.asked(str(oid)) as client:
            client.upload_fileobj(io.BufferedReader(_Blocks(blocks)), **at, Config=_parts_of(size))
        if size >= PART_BYTES_MIN:
            # Frees the parts that killed uploads of this file have left. The login may not allow that.
            with suppress(MegalfsError), self._blobs.asked(str(oid)) as client:
                listed = client.list_multipart_uploads(Bucket=at["Bucket"], Prefix=at["Key"])
                for each in listed.get("Uploads", ()):
                    client.abort_multipart_upload(**at, UploadId=each["UploadId"])

    def _is_fresh(self, oid: Oid, size: int, *, since_s: int) -> bool:
        try:
            with self._blobs.asked(str(oid)) as client:
                head = client.head_object(**self._blobs._at(str(oid)))
        except NotFoundError, NotAuthorisedError:  # without the right to list, a missing object is refused
            return False
        if head.get("StorageClass") in ARCHIVES or "ArchiveStatus" in head or "LastModified" not in head:
            return False
        return bool(head.get("ContentLength") == size and head["LastModified"].timestamp() >= since_s)

    def follow_rollback(self, step: int) -> None:
        """Makes the last milestone up to a step the newest record, so that a new cluster goes on from there."""
        keys = self._keys()
        earlier = [each for each in keys if _step_of(each) <= step]
        if keys and not earlier:
            raise NotFoundError(
                f"it has no milestone up to step {step}", hint=f"delete the objects in {self._records.url}"
            )
        if earlier and (meant := max(reversed(earlier), key=_step_of)) != keys[-1]:
            after = int(keys[-1].partition("-")[0]) + 1
            self._records.write(
                f"{after:019}-{STEP}{_step_of(meant)}", self._records._read(meant, STATEMENT_BYTES_MAX)
            )

    def put_version(self, commit: StoredCommit, tree: Tree) -> None:
        """Makes a version visible, after all its files."""
        self._blobs.write(commit.oid, tree.encode())
        self._records.write(f"{commit.seq:019}-{STEP}{commit.step}", msgspec.json.encode(commit))


def _step_of(key: str) -> int:
    digits = key.rpartition("-")[2]
    return int(digits) if digits.isdecimal() else 0


class _Blocks(io.RawIOBase):
    """A file that is read from blocks."""

    def __init__(self, blocks: Iterator[memoryview]) -> None:
        self._blocks, self._left = blocks, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        self._left = self._left or next(self._blocks, self._left)
        count = min(len(buffer), len(self._left))
        buffer[:count], self._left = self._left[:count], self._left[count:]
        return count
