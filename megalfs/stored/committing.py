"""The cluster's side of one save. The job's coordinator calls `begin` and `commit`, and every rank calls `add_file`.

A commit has three steps. The holders store the note; then the name follows it; then older saves are freed. A failure
before the second step leaves the previous version.
"""

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.engine.formats.profile import AVERAGE_BYTES_MIN, Profile
from megalfs.engine.names.member_signer import MemberSigner
from megalfs.engine.net.socks import host_name
from megalfs.engine.protocol.bulk import BULK_BYTES_MAX
from megalfs.engine.protocol.codec import CALL_BYTES_MAX
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.protocol.remarks import sign_remark
from megalfs.engine.protocol.statements import sign_statement
from megalfs.engine.publish.ingest import publish
from megalfs.engine.store.naming import store_signed
from megalfs.errors import MegalfsError, PolicyError, TemporaryError
from megalfs.stored.bucket import Milestones
from megalfs.stored.copying import Copying, files_of, waiting
from megalfs.stored.core.lineage import (
    VERSIONS_MAX,
    Named,
    StoredCommit,
    Succession,
    Turn,
    save_id,
    succession,
)
from megalfs.stored.core.placing import SPARES, copies_of, place
from megalfs.stored.equal_files import EqualFiles
from megalfs.stored.holders import NameHolders
from megalfs.stored.messages import STATEMENT, TREE, CommitNote, StoredFile, WantedHold, flat_name
from megalfs.stored.saves import Saves
from megalfs.stored.tidying import tidy
from megalfs.syntax.hostport import HostPort

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.protocol.signing import SigningKey

PROFILE = Profile.around(AVERAGE_BYTES_MIN)  # a rank that needs a part of a tensor fetches whole chunks
BOOK_BYTES_MAX = CALL_BYTES_MAX * 3 // 4


class Terms(Struct, frozen=True, kw_only=True):
    """What the user has asked for. `wait_s` limits each wait without progress."""

    name: str
    copies: int
    keep: int
    every: int | None
    to: str
    overwrite: bool
    wait_s: float


class About(Struct, frozen=True):
    """What the user has said of one version; see `StoredCommit`."""

    step: int | None
    message: str
    path: str
    is_milestone: bool
    is_best: bool = False


class RankShare(Struct, frozen=True):
    """Tells one rank where its files are, and which machines copy them."""

    rank: int
    save: str
    source: str
    holders: tuple[HostPort, ...]


class Intent(Struct, frozen=True):
    """One save, as its coordinator knows it. `job` has the key and the address of each rank's node."""

    terms: Terms
    turn: Turn
    about: About
    job: Sequence[tuple[str, str]]

    def holders(self, node: PeerNode) -> NameHolders:
        """The run's machines, with those of the job."""
        return NameHolders(node, self.terms.name, job=(address for _, address in self.job))


async def check(
    holders: NameHolders,
    terms: Terms,
    turn: Turn,
    about: About,
    *,
    remedy: str = "",
    oid: str = "",
) -> Succession:
    """Looks at the run. Raises PolicyError unless this job may save its next version."""
    run = await holders.look()
    named = run.named
    if named is None and terms.to and turn.seen is None and not terms.overwrite:
        # A lost cluster may have had the run.
        stored = await asyncio.to_thread(Milestones(terms.to, terms.name).commits, "")
        named = next((Named(each.seq, each.oid) for each in stored), None)
    commits = list(run.commits.values())
    found = succession(
        turn,
        named,
        commits,
        keep=terms.keep,
        overwrite=terms.overwrite,
        step=about.step,
        oid=oid,
        is_best=about.is_best,
    )
    if found.refusal:
        hint = "; ".join(filter(None, [remedy, found.remedy]))
        raise PolicyError(f"'{terms.name}' {found.refusal}", hint=hint or None)
    return found


async def begin(node: PeerNode, intent: Intent) -> list[RankShare]:
    """Frees the run's killed saves, and gives each rank its share.

    Raises:
        PolicyError: the name is another machine's, or this job may not save over it.
        TemporaryError: too few machines answer.
    """
    terms, holders = intent.terms, intent.holders(node)
    copying = Copying(holders, "", terms.copies)

    async def find_machines() -> None:
        await check(holders, terms, intent.turn, intent.about)
        await (signer := MemberSigner(node.settings, shares=True)).learn(
            terms.name, node.naming, holders.members
        )
        await asyncio.to_thread(signer.check, node.store, terms.name)
        await copying.find_takers()
        if silent := {address for key, address in intent.job if key not in holders.machines}:
            raise TemporaryError(f"the node at {min(silent)} does not answer", hint="megalfs doctor, there")
        if (error := copying.too_few()) is not None:
            raise error

    await waiting(terms.wait_s).run_async(find_machines)
    await tidy(holders, frees_killed=True)
    if len(holders.run.commits) >= VERSIONS_MAX:
        hint = f"let to= move the milestones to a bucket, or unpin some and type: megalfs prune {terms.name} --keep N"
        raise PolicyError(f"'{terms.name}' has {VERSIONS_MAX:,} versions, which is the limit", hint=hint)
    if len(msgspec.msgpack.encode(holders.book)) > BOOK_BYTES_MAX:
        raise PolicyError(f"'{terms.name}' has too many milestones", hint="go on under another name")
    machines = [
        replace(each, files=frozenset(str(at) for at, (key, _) in enumerate(intent.job) if key == each.key))
        for each in copying.takers()
    ]
    last = holders.run.current  # only its size says how much a rank will write
    sizes = dict.fromkeys(map(str, range(len(intent.job))), 1 + (last.size if last else 0) // len(intent.job))
    takers: dict[str, list[HostPort]] = {}
    for key, ranks in place(sizes, machines, terms.copies).items():
        for rank in ranks:
            takers.setdefault(rank, []).append(HostPort.parse(holders.machines[key].address))
    save = save_id(holders.run.named.seq if holders.run.named else 0, secrets.token_hex(4))
    return [
        RankShare(
            at,
            save,
            holders.machines[key].address if key in holders.machines else address,
            tuple(takers.get(str(at), ())),
        )
        for at, (key, address) in enumerate(intent.job)
    ]


async def make_room(holders: NameHolders) -> None:
    """Frees the run's killed saves."""
    await holders.look()
    await tidy(holders, frees_killed=True)


async def add_file(node: PeerNode, name: str, share: RankShare, path: str, *, is_early: bool) -> TreeEntry:
    """Publishes a file that is written and synced. If `is_early`, its holders begin to fetch it."""
    file = await _add(node, name, share, flat_name(path), is_early=is_early)
    return TreeEntry(path, False, Oid(file.oid), file.size)


async def _add(node: PeerNode, name: str, share: RankShare, file_name: str, *, is_early: bool) -> StoredFile:
    saves = Saves(node.store, node.settings)
    path = saves.folder(name, share.save) / file_name
    published = await asyncio.to_thread(publish, node.store, path, is_signed=True, profile=PROFILE)
    file = StoredFile(file_name, published.oid.raw, published.size)
    await asyncio.to_thread(EqualFiles(node.store, saves).share, path.parent, [file])
    if (
        is_early and file.size > BULK_BYTES_MAX
    ):  # `commit` repeats a request that fails, and sends small files together
        holders, wanted = (
            NameHolders(node, name),
            WantedHold(name, share.save, [file], [share.source], wait_s=0),
        )
        await asyncio.gather(*(holders.hold(each, wanted) for each in share.holders))
    return file


async def commit(node: PeerNode, intent: Intent, share: RankShare, entries: list[TreeEntry]) -> StoredCommit:
    """Makes the files of all ranks the name's next version.

    Raises:
        PolicyError: another job has moved the name, or a later save of this job has.
        TemporaryError, SpaceError: the files or the record are on too few machines.
    """
    terms, name, saves = intent.terms, intent.terms.name, Saves(node.store, node.settings)
    await asyncio.to_thread(saves.write, name, share.save, TREE, Tree.of(entries).encode())
    listing, holders = await _add(node, name, share, TREE, is_early=False), intent.holders(node)
    copying = Copying(holders, share.save, terms.copies)
    await holders.find()
    await copying.find_takers()
    await copying.secure(files := files_of(Oid(listing.oid), listing.size, entries), wait_s=terms.wait_s)

    async def follow_earlier_saves() -> None:
        if await asyncio.to_thread(saves.has_earlier, name, intent.turn):
            raise TemporaryError("an earlier save of this job is still running")

    with suppress(TemporaryError):  # that one then fails
        await waiting(terms.wait_s).run_async(follow_earlier_saves)
    signer = MemberSigner(node.settings, shares=True)
    await signer.learn(name, node.naming, holders.members)
    follows = await check(holders, terms, intent.turn, intent.about, oid=listing.oid.hex())
    while copies_of(len(files), holders.of_save(share.save)) < terms.copies:  # a holder has gone meanwhile
        await copying.secure(files, wait_s=terms.wait_s)
        follows = await check(holders, terms, intent.turn, intent.about, oid=listing.oid.hex())
    having = {each.key for each in holders.of_save(share.save) if each.files}
    meaning = NameRecord(
        name=name, oid=Oid(listing.oid), size=listing.size, manifest=None, kind="tree", seq=0, expires=0
    )
    records = await asyncio.to_thread(signer.next_records, node.store, meaning)
    note = _note(
        node.key,
        intent,
        share.save,
        follows,
        records,
        entries,
        [holders.machines[key].address for key in having],
    )
    if silent := having - await holders.tell(having, "stage", note):
        raise TemporaryError(f"{holders.machines[min(silent)].name} has not stored the record of '{name}'")

    await holders.tell(holders.machines, "follow", note)
    with suppress(PolicyError):  # a competing record has arrived, which `check` finds
        await asyncio.to_thread(store_signed, node.store, records)
    await signer.fix_owner(records[0], node.naming)
    run = await holders.look()
    if (
        run.named is not None
        and run.named.oid != note.commit.oid
        and (run.current is None or run.current.job != intent.turn.job)
    ):
        raise PolicyError(f"another job has moved '{name}' to {run.named.oid[:12]} at the same time")
    with suppress(MegalfsError):  # the version is saved, and the nodes free the rest
        await tidy(holders)
    return note.commit


def _note(
    key: SigningKey,
    intent: Intent,
    save: str,
    follows: Succession,
    records: Sequence[SignedName],
    entries: Sequence[TreeEntry],
    peers: Sequence[str],
) -> CommitNote:
    record, about, turn = records[0].record, intent.about, intent.turn
    content = StoredCommit(
        name=record.name, save=save, oid=str(record.oid), seq=record.seq, tree_size=record.size, files=len(entries) + 1,
        size=sum(each.size for each in entries), copies=intent.terms.copies, by=host_name()[:255],
        step=about.step, path=about.path, is_milestone=about.is_milestone, job=turn.job, branch=turn.branch,
        began=turn.began, earlier=follows.earlier, ancestors=follows.ancestors, passed=follows.passed,
        best=save if about.is_best else follows.best, is_for_bucket=about.is_milestone and bool(intent.terms.to),
    )  # fmt: skip
    remark = sign_remark(key, records[-1], by=host_name(), message=about.message, step=about.step)
    line = sign_statement(key, STATEMENT, content).line
    return CommitNote(line, [each.encode() for each in records], sorted(peers)[:SPARES], remark.line)
