"""The records of a name, its channels and its labels, as holders need them. `engine/names/` decides which count."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING

from megalfs.engine.names.core.ruling import would_follow
from megalfs.engine.protocol.names import NameRecord, SignedName, main_name
from megalfs.engine.protocol.revisions import split_revision
from megalfs.engine.store.operator import operator_of
from megalfs.errors import MegalfsError
from megalfs.stored.core.lineage import VERSIONS_MAX, Named

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.names.owning import Rulings
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.blobs import Store
    from megalfs.syntax.node_key import NodeKey

_parsed = lru_cache(4 * VERSIONS_MAX)(SignedName.parse)  # a signature takes 0.1 ms


def accepts(rulings: Rulings, name: str, signer: NodeKey) -> bool:
    """Whether this machine would follow a key's version of a name. Blocks."""
    return would_follow(rulings.of(name), rulings.trust(name), signer)


def followed_key(rulings: Rulings, name: str) -> NodeKey:
    """A key whose versions of a name this machine follows. Blocks."""
    ruling = rulings.of(name)
    if ruling.owner is not None:
        return ruling.owner
    return rulings.trust(name).own if ruling.latest is None else ruling.latest.key


def mover_key(rulings: Rulings, settings: Settings, own: SigningKey, name: str) -> SigningKey | None:
    """This machine's key, or else the operator's, if it may move a name. Blocks."""
    if accepts(rulings, name, own.public):
        return own
    operator = operator_of(settings)
    return operator if operator is not None and accepts(rulings, name, operator.public) else None


def family_of(store: Store, name: str) -> list[SignedName]:
    """This root's records of a name, its channels and its labels. Blocks."""
    return [each for each in store.names.all() if _belongs(each, name) and not each.record.is_echo]


def parsed_records(lines: Iterable[bytes], name: str) -> list[SignedName]:
    """The valid records of a name, its channels and its labels among some lines."""
    found = []
    for line in lines:
        with suppress(MegalfsError):  # a forged one counts as none
            found.append(_parsed(line))
    return [each for each in found if _belongs(each, name)]


def _belongs(signed: SignedName, name: str) -> bool:
    return name in {signed.record.name, main_name(signed.record.name)}


def newest_records(rulings: Rulings, records: Iterable[SignedName]) -> dict[str, SignedName]:
    """The record that prevails for each name. Without an owner every key counts, which errs towards keeping. Blocks."""
    by_name: dict[str, list[SignedName]] = {}
    for each in records:
        by_name.setdefault(each.record.name, []).append(each)
    decided = {
        name: rulings.of(name, records=found, believed={each.key for each in found})
        for name, found in by_name.items()
    }
    return {name: each.latest for name, each in decided.items() if each.latest is not None}


def revisions_of(records: Mapping[str, SignedName]) -> dict[str, str]:
    """A label or channel for each version that has one, by oid."""
    return {
        str(signed.record.oid): split_revision(name)[1]
        for name, signed in sorted(records.items())
        if main_name(name) != name and not signed.record.is_withdrawn
    }


def named_by(record: NameRecord) -> Named:
    """What the rules need of a record."""
    return Named(record.seq, str(record.oid), record.is_rollback, record.is_withdrawn)
