"""Resolves a TARGET that may be a name: a signed name, a short oid, an earlier pull, or a member's file name."""

import asyncio
from collections.abc import Set
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.lookup import (
    SHORT_OID,
    Names,
    UnknownVersionError,
    add_hosts,
    buckets_of,
    resolve_revision,
)
from megalfs.engine.names.owning import remember
from megalfs.engine.names.refusal import (
    UnacceptedError,
    UnsureError,
    refusal_for_pull,
)
from megalfs.engine.protocol.names import parse_name
from megalfs.engine.protocol.pathrules import escape_for_terminal, name_fault
from megalfs.engine.pull.file_names import (
    at_members,
    at_publisher,
    check_directory,
    earlier_pull,
    only_one,
    unasked,
)
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.targets import Wanted, file_there, files_below, find_short, read_target
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.holdings import hash_again
from megalfs.engine.store.path_marks import BY_NAME
from megalfs.engine.store.pulled import PulledFiles
from megalfs.engine.swarm.questions import MEANING, WantedMeaning
from megalfs.errors import MegalfsError, NotFoundError
from megalfs.syntax.node_key import NodeKey
from megalfs.syntax.sources import Sources

NAME_PARTS_MAX = 3  # of a name that a longer TARGET may begin with


async def resolve(
    text: str, *, cwd: Path, store: Store, names: Names, options: PullOptions
) -> tuple[Wanted, ...]:
    """Resolves one TARGET to blobs. The result is empty for a directory that is already up to date.

    A name means the published blob even if a file or directory of that name exists, since the user wants to update it.
    But a path at which a pull has replaced pointer files is no name.

    Raises:
        UsageError: the text has none of the five forms of a TARGET.
        NotFoundError, TemporaryError: there is no such file, no source knows the name, or no source answered.
        PolicyError: no accepted key signed the name, or it has expired.
    """
    with map_os_errors(f"cannot use {str(cwd / text)!r}"):
        target = await asyncio.to_thread(read_target, text, cwd=cwd)
    if target.kind == "file":
        return (await asyncio.to_thread(file_there, target.path, store),)
    if target.kind != "name":
        return target.wanted
    if await asyncio.to_thread(PulledFiles(store).was_pointer, target.path):
        return await asyncio.to_thread(_former_pointer, target.path, store)
    is_known = bool(await asyncio.to_thread(store.names.all, text))
    if not is_known:
        short = await asyncio.to_thread(find_short, store, text) or await _short_elsewhere(text, names)
        if short is not None:
            return (short,)
    return await _from_any_name(text, target.path, cwd, store, names, options, is_known=is_known)


async def directory_above(text: str, store: Store, names: Names) -> tuple[Wanted, str] | None:
    """Reads a TARGET as a path inside a signed name, or inside a directory that a member has published.

    Returns:
        That directory, and the rest of the path.
    """
    parts = text.split("/")
    for count in range(min(len(parts) - 1, NAME_PARTS_MAX), 0, -1):
        name, inside = "/".join(parts[:count]), "/".join(parts[count:])
        with suppress(NotFoundError, UnsureError, UnacceptedError):
            return await _from_name(name, store, names), inside
        if count == 1 and not (names.naming.cluster.is_alone or names.followed):
            files = [each for each in await names.members.files(name) if each.blob.kind == "tree"]
            return (only_one(name, files, names.named), inside) if files else None
    return None


async def _from_any_name(
    text: str, path: Path, cwd: Path, store: Store, names: Names, options: PullOptions, *, is_known: bool
) -> tuple[Wanted, ...]:
    """Tries a signed name, then the path of an earlier pull, then a member's file name."""
    try:
        return (await _from_name(text, store, names),)
    except UnknownVersionError:
        raise
    except NotFoundError:
        is_again = await asyncio.to_thread(earlier_pull, text, store.root, cwd, options.dest)
        if is_again and (found := await _from_file_name(text, cwd, store, names, options)):
            return (found,)
        here = None if is_known else await asyncio.to_thread(_pulled_to, path, store)
        if here is not None:
            return here if names.naming.cluster.is_alone else tuple(map(unasked, here))
        if (found := await _from_file_name(text, cwd, store, names, options)) is None:
            raise
    except UnsureError:
        found = None
        with suppress(NotFoundError):
            found = await _from_file_name(text, cwd, store, names, options)
        if found is None:
            raise
    except UnacceptedError as error:
        signers, found = {each.signed.key for each in error.offers}, None
        with suppress(NotFoundError):  # a stranger's signature must not hide a member's file
            found = await _from_file_name(text, cwd, store, names, options, signers=signers)
        if found is None:
            refusal = await refusal_for_pull(
                text,
                error,
                names.naming.peers,
                names.naming.calls,
                names.naming.announcer,
                names.sources,
                options.repeated,
            )
            await add_hosts(refusal, text, names)
            raise refusal from error
    return (found,)


async def _from_file_name(
    name: str,
    cwd: Path,
    store: Store,
    names: Names,
    options: PullOptions,
    *,
    signers: Set[NodeKey] = frozenset(),
) -> Wanted | None:
    """What a member has published under this file name. None if any of the name's `signers` is a member."""
    cluster = names.naming.cluster
    if cluster.is_alone or names.followed or "/" in name:
        return None
    if (await asyncio.to_thread(names.naming.rulings.of, name)).owner:
        return None
    if signers and (await names.members.signers(name)).records:
        return None
    if earlier := await asyncio.to_thread(earlier_pull, name, store.root, cwd, options.dest):
        return await at_publisher(earlier, names.members)
    begun, files = await at_members(name, names.members, store.root, cwd=cwd, dest=options.dest)
    if not files:
        return begun
    wanted = only_one(name, files, names.named)
    if options.dest is not None and not options.is_dest_directory:
        await asyncio.to_thread(check_directory, name, wanted, store.root, cwd / options.dest)
    return wanted


def _former_pointer(path: Path, store: Store) -> tuple[Wanted, ...]:
    """The blob of a file that has replaced a pointer. A directory needs no work."""
    if on_disk.is_dir(path):
        return ()
    if store.oid_at(path) is None:
        hash_again(store, path)
    return (file_there(path, store),)


def _pulled_to(path: Path, store: Store) -> tuple[Wanted, ...] | None:
    """Resolves a path that turned out not to be a name. Returns None if no pull created anything there."""
    if not on_disk.exists(path):
        return None
    if not on_disk.is_dir(path):
        return (file_there(path, store),)
    is_tree = store.index.directory_at(path.absolute()) is not None
    if not is_tree and any(store.at(each) is not None for each in files_below(path)):
        return ()
    return None


async def _short_elsewhere(text: str, names: Names) -> Wanted | None:
    """Resolves an oid prefix at the peers that the user named. No other peer is trusted to do that."""
    if SHORT_OID.match(text) is None:
        return None
    for peer in names.sources.peers:
        if str(peer) in names.sources.strangers:
            continue
        with suppress(MegalfsError):
            meant = await names.naming.calls.ask(peer, MEANING, WantedMeaning(text.lower()))
            oid = Oid.parse(meant.oid)
            if str(oid).startswith(text.lower()) and name_fault(meant.name) is None:
                return Wanted(oid=oid, name=meant.name, kind="tree" if meant.kind == "tree" else "blob")
    return None


async def _from_name(text: str, store: Store, names: Names) -> Wanted:
    signed = await resolve_revision(parse_name(text), store, names)
    name, record, settings = signed.record.name, signed.record, names.naming.settings
    owner = None if names.named else (await asyncio.to_thread(names.naming.rulings.of, name)).owner
    is_accepted = bool(names.chosen or names.named)
    if is_accepted and not names.is_dry:
        await asyncio.to_thread(remember, store, settings, signed, is_chosen=bool(names.chosen))
    # Only a key that the user has named may replace the proof of the SHA-256.
    is_trusted = signed.key in names.followed or not (owner or settings.follows_members)
    return Wanted(
        oid=record.oid,
        name=text.rpartition("/")[2],
        size=record.size,
        manifest=record.manifest,
        kind=record.kind,
        sources=Sources(
            keys=frozenset([signed.key] if is_trusted else []), origins=await buckets_of(text, signed, names)
        ),
        source=f"{BY_NAME}{name}",
        note=f"{escape_for_terminal(name)} is {record.oid}, signed by {signed.key} (seq {record.seq})",
    )
