"""Points a name to a version that is published already. A version is an entry in the answer of `versions_of`."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from megalfs.engine.cluster.signers import is_member, signer_for
from megalfs.engine.protocol.names import NameRecord, SignedName, main_name
from megalfs.engine.protocol.revisions import chooses_version, waiting_name
from megalfs.engine.store.name_history import remember_name
from megalfs.engine.store.naming import known_records
from megalfs.errors import NotFoundError, UsageError
from megalfs.keep.core.keep import has_publisher, typed_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from megalfs.config import Settings
    from megalfs.engine.store.blobs import Store


def check_publishable(*names: str) -> None:
    """Raises UsageError for a name that follows the Hub or an address."""
    for each in (each for each in names if not has_publisher(each)):
        followed = "the Hub" if each.startswith("hf/") else typed_name(each)
        raise UsageError(f"'{each}' follows {followed}, and cannot be published")


def chosen_version(answer: dict[str, Any], name: str, version: str = "") -> dict[str, Any]:
    """The entry for `NAME@REV`, or for the first digits of a version of NAME. Raises NotFoundError."""
    hint = f"megalfs versions {name.partition('@')[0]}"
    found = [each for each in answer["versions"] if version or chooses_version(name) or each["is_newest"]]
    if len(found) == 1:
        return dict(found[0])
    what = f"{'more than one' if found else 'no'} version of '{name}' begins with {version}"
    raise NotFoundError(what if version else f"'{name}' is not published", hint=hint)


def is_in_cluster(found: dict[str, Any]) -> bool:
    """Whether machines have all files of a version."""
    return bool(found["machines"]) and found.get("copies") != 0


def check_held(found: dict[str, Any], source: str) -> dict[str, Any]:
    """Returns a version. Raises NotFoundError if neither the cluster nor a bucket has a complete copy."""
    if not is_in_cluster(found) and not found.get("bucket"):
        raise NotFoundError(f"no machine has the version {found['oid'][:12]} of '{source}' in full any more")
    return found


def name_version(
    store: Store,
    settings: Settings,
    name: str,
    found: dict[str, Any],
    *,
    message: str,
    label: str,
    send: Callable[[SignedName], None] | None = None,
) -> SignedName:
    """Signs the next record of a name. The version keeps its step, and by default its message."""
    earlier = SignedName.parse(found["record"].encode())
    signer = signer_for(settings, label=label).about(
        step=found.get("step"), message=message or found["message"]
    )
    signer.check(store, name)
    if earlier not in known_records(store, earlier.record.name):
        if not is_member(settings):
            raise NotFoundError(
                f"only another user's node has seen this version of '{earlier.record.name}'",
                hint="run this as the user who publishes the name",
            )
        remember_name(store.root, earlier)  # so that the new record is a rollback
    signed = signer.sign(store, replace(earlier.record, name=name), send=send)
    if earlier.record.name == waiting_name(name):
        _end_waiting(store, settings, earlier.record)
    return signed


def _end_waiting(store: Store, settings: Settings, released: NameRecord) -> None:
    """An upload that a person has released no longer blocks those of other machines."""
    signer = signer_for(settings)
    with suppress(NotFoundError):  # it has ended already
        if signer.current(store, released.name).oid == released.oid:
            signer.sign(store, released, is_withdrawn=True)


def label_version(
    store: Store, settings: Settings, found: dict[str, Any], label: str, *, message: str
) -> SignedName:
    """Signs a label, and moves no name."""
    signer = signer_for(settings, label=label).about(
        step=found.get("step"), message=message or found["message"]
    )
    record = SignedName.parse(found["record"].encode()).record
    if not is_member(settings) and not known_records(store, record.name):
        raise NotFoundError(
            f"only another user's node has seen this version of '{record.name}'",
            hint="run this as the user who publishes the name",
        )
    signer.check(store, main_name(record.name))
    return signer.give_label(store, record)
