"""A person's word that a version stays: a pin, or a label. Either one first stores a version that needs it."""

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from megalfs.engine.chunk.tree import Tree
from megalfs.engine.names.lookup import Names, WithdrawnError, resolve_revision
from megalfs.engine.protocol.names import SignedName, main_name, parse_name
from megalfs.engine.protocol.revisions import chooses_version
from megalfs.engine.store.reasons import PUBLIC
from megalfs.errors import NotFoundError, TemporaryError, UsageError
from megalfs.stored.choosing import version_meant
from megalfs.stored.copying import LostFilesError
from megalfs.stored.core.freeing import Pin
from megalfs.stored.core.lineage import StoredCommit
from megalfs.stored.core.placing import copies_of
from megalfs.stored.counting import in_buckets
from megalfs.stored.holders import NameHolders
from megalfs.stored.reading import borrowed, verified_bytes
from megalfs.stored.storing import Storing
from megalfs.stored.tidying import tidy

if TYPE_CHECKING:
    from megalfs.engine.node.node import PeerNode

PIN_PATH, LABELLED_PATH = "/v1/local/checkpoints/pin", "/v1/local/checkpoints/labelled"


class WantedPin(Struct):
    """Without a revision, it is for the name's version."""

    name: str
    revision: str
    is_pinned: bool


class Labelled(Struct):
    """A label or a channel that has just got a version.

    Attributes:
        stores: the version is stored if it is not yet. A checkpoint is pinned.
    """

    name: str
    stores: bool


async def pin(node: PeerNode, wanted: WantedPin) -> dict[str, Any]:
    """Pins a version on all holders, or unpins it. Returns a JSON object. Its `bucket` alone has the version.

    Raises:
        NotFoundError: there is no such version, or no machine has its files.
        TemporaryError: the machines that have stored the pin lack some of its files.
    """
    holders = await _all_holders(node, wanted.name)
    try:
        commit = await commit_meant(holders, wanted.revision, with_buckets=True)
    except NotFoundError:
        if not wanted.is_pinned:
            raise
        name = f"{wanted.name}@{wanted.revision}" if wanted.revision else wanted.name
        commit = await store_version(node, await _resolved(node, name))
        holders = await _all_holders(node, wanted.name)
    known = holders.run.pins.get(commit.save)
    bucket = known.bucket if known and commit.save not in holders.notes else ""
    was_pinned = holders.run.is_pinned(commit.save)
    await _set_pin(holders, commit, is_pinned=wanted.is_pinned, checks=wanted.is_pinned and not bucket)
    return {
        "name": commit.name, "oid": commit.oid, "step": commit.step, "pinned": wanted.is_pinned,
        "was_pinned": was_pinned, "upload": commit.is_upload, "bucket": bucket,
        "copies": copies_of(commit.files, holders.of_save(commit.save)),
    }  # fmt: skip


async def keep_labelled(node: PeerNode, wanted: Labelled) -> dict[str, Any]:
    """Tells the holders of a new record, so that they spare its version. Returns a JSON object."""
    signed, holders = await _resolved(node, wanted.name), await _all_holders(node, wanted.name)
    commits = [each for each in holders.run.commits.values() if each.oid == str(signed.record.oid)]
    is_archived = any(
        each.bucket and each.oid == str(signed.record.oid) for each in holders.run.pins.values()
    )
    if wanted.stores and not (commits or is_archived):
        await store_version(node, signed)
        return {"stored": True}
    if wanted.stores and commits and not commits[0].is_upload:  # a holder of 0.4.0 knows only pins
        await _set_pin(holders, commits[0], is_pinned=True, checks=False)
    else:
        await tidy(holders)
    return {"stored": bool(commits)}


async def tell_holders(node: PeerNode, name: str) -> None:
    """Gives the holders of a name the records that they lack, such as that of a withdrawn label."""
    holders = NameHolders(node, main_name(name))
    await holders.look()
    await tidy(holders)


async def store_version(node: PeerNode, signed: SignedName) -> StoredCommit:
    """Stores the version of a record. The holders fetch its files from the machines that have them."""
    record = signed.record
    if record.kind != "tree":
        raise UsageError(
            f"'{record.name}' is a single file", hint="only the version of a directory can be stored"
        )
    async with borrowed(node, record.oid, record.size, PUBLIC):
        tree = Tree.decode(await asyncio.to_thread(verified_bytes, node.store, record.oid))
    async with Storing(node, record.name, tree) as storing:
        try:
            await storing.secure()
        except LostFilesError as error:
            raise NotFoundError(
                f"no machine that answers has {error.paths(tree)} of '{record.name}'"
            ) from error
        return await storing.commit(signed)


async def commit_meant(holders: NameHolders, revision: str, *, with_buckets: bool = False) -> StoredCommit:
    """The stored version that a revision means by the last `look`; for "" the name's. Raises NotFoundError."""
    run, name = holders.run, holders.name
    commits = list(run.commits.values())
    if with_buckets:
        commits += [commit for commit, _ in await asyncio.to_thread(in_buckets, holders)]
    if not revision and (run.named is None or run.named.is_withdrawn):
        raise NotFoundError(f"'{name}' has no version now", hint=f"megalfs versions {name}")
    if run.named is not None and not revision:
        return run.current or version_meant(name, run.named.oid, None, commits)
    try:
        return version_meant(name, await holders.spelled(revision), run.current, commits)
    except NotFoundError:
        if commits and chooses_version(f"{name}@{revision}"):
            with suppress(NotFoundError, WithdrawnError):  # the step of a live version is only in its remark
                signed = await _resolved(holders.node, f"{name}@{revision}")
                return version_meant(name, str(signed.record.oid), None, commits)
        raise


async def _resolved(node: PeerNode, name: str) -> SignedName:
    return await resolve_revision(parse_name(name), node.store, Names(node.naming, node.settings.sources))


async def _all_holders(node: PeerNode, name: str) -> NameHolders:
    holders = NameHolders(node, main_name(parse_name(name)))
    await holders.look()
    await holders.look_at_all()
    return holders


async def _set_pin(holders: NameHolders, commit: StoredCommit, *, is_pinned: bool, checks: bool) -> None:
    """`checks`: the machines that store the pin must have the whole version."""
    name, known = holders.name, holders.run.pins.get(commit.save)
    if checks and not copies_of(commit.files, holders.of_save(commit.save)):
        raise TemporaryError(f"this version of '{name}' is not whole", hint="start the nodes of its holders")
    if commit.is_upload and known is None and not is_pinned:
        return  # a holder of 0.4.0 would free it
    seq = max(int(time.time()), known.seq + 1 if known else 0)  # noqa: TID251 - other machines compare it
    await tidy(holders, pins=[Pin(commit.save, commit.oid, seq, is_pinned, commit.step)])
    await holders.look_again()
    having = set()
    for key, machine in holders.machines.items():
        assert machine.survey.book is not None
        if any(each.save == commit.save and each.seq >= seq for each in machine.survey.book.pins):
            having.add(key)
    if checks and not copies_of(
        commit.files, (each for each in holders.of_save(commit.save) if each.key in having)
    ):
        raise TemporaryError(f"not all holders of '{name}' have stored the pin", hint="repeat the command")
