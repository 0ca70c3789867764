"""Signs and withdraws names, and lists their earlier records.

A record's `seq` is the signing time in seconds, or the previous `seq` plus one. `expires` counts from `seq`. So a
publisher whose clock is behind does not replace a valid record by one that has expired on all other machines.
"""

import logging
import os
import pwd
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Self

from msgspec.structs import replace

from megalfs.engine.formats.ids import SIZE_MAX
from megalfs.engine.protocol.names import (
    NAME_LIFE_S,
    NameRecord,
    SignedName,
    main_name,
    owner_command,
    parse_name,
)
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.engine.protocol.remarks import Remark, sign_remark
from megalfs.engine.protocol.revisions import chooses_version, label_name, without_main
from megalfs.engine.store.handing import hand_blob
from megalfs.engine.store.name_history import (
    has_history,
    has_named,
    read_history,
    read_remarks,
    remember_name,
    remember_remarks,
)
from megalfs.engine.store.name_owners import NameOwners
from megalfs.errors import NotFoundError, PolicyError, UsageError

if TYPE_CHECKING:
    from megalfs.engine.protocol.signing import SigningKey
    from megalfs.engine.store.blobs import Store

log = logging.getLogger(__name__)

CLOCK_S = 60  # clocks of machines differ by seconds
CLOCK_SET_S = 1_735_689_600  # 2025-01-01; an earlier date comes from a clock that was never set


def sign_name(
    store: Store,
    meaning: NameRecord,
    *,
    is_withdrawn: bool = False,
    send: Callable[[SignedName], None] | None = None,
    private: SigningKey | None = None,
) -> SignedName:
    """Signs and stores the next record of a name; see `next_record` and `store_signed`.

    Args:
        private: instead of this host's key.
    """
    private = private or store.root.identity.load_or_create_key()
    signed = next_record(store, meaning, private, is_withdrawn=is_withdrawn)
    store_signed(store, [signed], send)
    return signed


def next_record(
    store: Store,
    meaning: NameRecord,
    private: SigningKey,
    *,
    is_withdrawn: bool = False,
    after: int = 0,
    is_shared: bool = False,
) -> SignedName:
    """Signs the next record of a name, and stores nothing.

    Args:
        meaning: supplies name, oid, size, manifest, kind and `is_part`. Its dates are ignored.
        is_withdrawn: withdraw the name, by a record that is already expired.
        after: the `seq` of another key's record, which this one replaces.
    """
    known = store.names.get(private.public, meaning.name)
    now_s = int(time.time())  # noqa: TID251 - a record's dates are read on other machines
    if known is not None and known.record.seq > now_s + CLOCK_S and not _is_counted(store, known.record):
        log.warning(
            "this machine's clock is behind, or was ahead earlier: it says %s, and '%s' was published at %s",
            _date(now_s),
            escape_for_terminal(meaning.name),
            _date(known.record.seq),
        )
    elif now_s < CLOCK_SET_S and not is_withdrawn:
        log.warning(
            "this machine's clock says %s, so others will refuse '%s' as expired; set the clock and publish again",
            _date(now_s),
            escape_for_terminal(meaning.name),
        )
    # Using the clock keeps a root that lost its records from restarting below a seq that peers have seen.
    seq = max(now_s, after + 1, known.record.seq + 1 if known is not None else 0)
    if seq > SIZE_MAX - 2 * NAME_LIFE_S:
        raise PolicyError("no record can follow the name's last one", hint=owner_command(meaning.name, "KEY"))
    record = NameRecord(
        name=meaning.name,
        oid=meaning.oid,
        size=meaning.size,
        manifest=meaning.manifest,
        kind=meaning.kind,
        seq=seq,
        expires=min(seq, now_s),
    )
    if not is_withdrawn:
        is_back = _goes_back(store, meaning, known if known and known.record.seq >= after else None)
        record = replace(
            record,
            expires=seq + NAME_LIFE_S,
            is_rollback=is_back,
            is_part=meaning.is_part,
            is_shared=is_shared,
        )
    return SignedName.sign(private, record)


def _is_counted(store: Store, record: NameRecord) -> bool:
    """Whether a `seq` says nothing about this machine's clock. More than one version a second run ahead of it."""
    earlier = read_history(store.root, record.name, last=4)
    return record.is_shared or any(each.record.seq == record.seq - 1 for each in earlier)


def name_meant(store: Store, name: str) -> str:
    """NAME for `NAME@main`, unless this root knows an open channel `main`."""
    if without_main(name) == name:
        return name
    is_open = any(not each.record.is_withdrawn for each in store.names.all(name))
    return name if is_open else without_main(name)


def store_signed(
    store: Store, records: Sequence[SignedName], send: Callable[[SignedName], None] | None = None
) -> None:
    """Stores records that this host has signed.

    Args:
        send: gets the records first. If it raises, nothing changes here, and the command can be repeated.
    """
    if send is not None:
        for signed in records:
            send(signed)
    for signed in records:
        record = signed.record
        if (known := store.names.get(signed.key, record.name)) and not has_history(store.root, record.name):
            remember_name(store.root, known)  # signed by a release that kept no history
        if not record.is_withdrawn:
            hand_blob(store.root, record.oid, record.kind)
        store.names.put(signed)
        store.sidecars.touch_name(signed.key.raw, record.name)


def _goes_back(store: Store, meaning: NameRecord, known: SignedName | None) -> bool:
    """Whether a name's next record is a rollback. One that only renews a rollback is a rollback too."""
    if known is not None and known.record.oid == meaning.oid:
        return known.record.is_rollback
    return has_named(store.root, meaning.name, meaning.oid)


def _date(at: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at))


class Signer:
    """Signs names with this host's key. `engine/cluster/signers.py` chooses another kind for a member of a cluster."""

    def __init__(self, *, message: str = "", label: str = "") -> None:
        """
        Args:
            message: for the remark of each record.
            label: each version that it names also gets this label.
        """
        self._message = message
        self._label = label
        self._step: int | None = None
        self._checked: set[str] = set()  # a trainer signs one name many times a second

    def about(self, *, step: int | None, message: str) -> Self:
        """The signer of one step of a training. It shares what this one learns."""
        signer = copy(self)
        signer._step, signer._message = step, message  # noqa: SLF001 - its own class
        return signer

    @property
    def _has_remark(self) -> bool:
        return bool(self._message or self._label) or self._step is not None

    def check(self, store: Store, name: str) -> None:
        """Comes before any work for a new version. Warns if this root follows another key for the name."""
        self._check_revision(store, name)
        own = store.root.identity.public_key()
        if (owner := NameOwners(store.root).of(name)) and owner.key != own:
            log.warning(
                "'%s' belongs to %s here, so machines that follow that key ignore this version;"
                " to change that on each: %s",
                escape_for_terminal(name),
                owner.did,
                owner_command(name, own),
            )

    def current(self, store: Store, name: str) -> NameRecord:
        """The record of a name that this signer can replace.

        Raises:
            NotFoundError: there is none, or it is withdrawn.
        """
        known = store.names.get(store.root.identity.public_key(), name)
        if known is None or known.record.is_withdrawn:
            raise not_published(name)
        return known.record

    def sign(
        self,
        store: Store,
        meaning: NameRecord,
        *,
        is_withdrawn: bool = False,
        send: Callable[[SignedName], None] | None = None,
    ) -> SignedName:
        """As `sign_name`. Raises PolicyError if that would move a label."""
        if not is_withdrawn:
            self._check_revision(store, meaning.name)
        if self._label and not is_withdrawn:
            self.give_label(store, meaning, send)
        return self._sign(store, meaning, is_withdrawn=is_withdrawn, send=send)

    def give_label(
        self, store: Store, meaning: NameRecord, send: Callable[[SignedName], None] | None = None
    ) -> SignedName:
        """Signs only this signer's label for a version. Raises PolicyError if that would move it."""
        self._check_revision(store, main_name(meaning.name))
        label = label_name(meaning.name, self._label)
        if others := {each.record.oid for each in self.history(store, label)[0]} - {meaning.oid}:
            shown = f"the label '{escape_for_terminal(label)}' is the version {str(min(others))[:12]}"
            raise PolicyError(f"{shown}, and never moves", hint="choose another label")
        return self._sign(store, replace(meaning, name=label), is_withdrawn=False, send=send)

    def history(self, store: Store, name: str) -> tuple[list[SignedName], list[Remark]]:
        """The known records and remarks of a name."""
        return known_records(store, name), [each.content for each in read_remarks(store.root, name)]

    def is_label(self, store: Store, name: str) -> bool:
        """Whether a name is a label."""
        return main_name(name) != name and any(each.is_of_label for each in self.history(store, name)[1])

    def _check_revision(self, store: Store, name: str) -> None:
        """Keeps channels, labels and the spellings of versions apart."""
        if name in self._checked:
            return
        shown, label = escape_for_terminal(name), self._label and label_name(name, self._label)
        if self.is_label(store, name):
            raise PolicyError(f"'{shown}' is a label, which never moves", hint="choose another channel")
        if chooses_version(name) and not self.history(store, name)[0]:
            raise UsageError(f"the channel '{shown}' is refused: it is spelled as a version or a step")
        if (meant := name_meant(store, name)) != name:
            raise UsageError(f"'{shown}' is no channel", hint=f"type '{escape_for_terminal(meant)}'")
        if label and (label == name or (self.history(store, label)[0] and not self.is_label(store, label))):
            raise PolicyError(f"'{escape_for_terminal(label)}' is a channel", hint="choose another label")
        self._checked.add(name)

    def _sign(
        self,
        store: Store,
        meaning: NameRecord,
        *,
        is_withdrawn: bool,
        send: Callable[[SignedName], None] | None,
    ) -> SignedName:
        private = store.root.identity.load_or_create_key()
        signed = sign_name(store, meaning, is_withdrawn=is_withdrawn, send=send, private=private)
        self._remark(store, private, signed, is_wanted=self._has_remark)
        return signed

    def _remark(self, store: Store, private: SigningKey, signed: SignedName, *, is_wanted: bool) -> bytes:
        """Signs and stores the remark of a record. Returns its line."""
        if not is_wanted:
            return b""
        user = str(os.getuid())
        with suppress(KeyError):
            user = pwd.getpwuid(os.getuid()).pw_name
        # Every reader of a version gets a remark with a step, so that one names no user.
        by = f"{user}@{os.uname().nodename}" if self._step is None else os.uname().nodename
        remark = sign_remark(
            private, signed, by=by, message=self._message, label=self._label, step=self._step
        )
        remember_remarks(store.root, signed.record.name, [remark])
        return remark.line


def is_published(store: Store, name: str) -> bool:
    """Whether this root has published a name and has not withdrawn it. Any text may be passed."""
    try:
        parse_name(name)
    except UsageError:
        return False
    known = store.names.get(store.root.identity.public_key(), name)
    return known is not None and not known.record.is_withdrawn


def not_published(name: str) -> NotFoundError:
    """The error for a name without a record."""
    return NotFoundError(f"the name '{escape_for_terminal(name)}' is not published here", hint="megalfs ls")


def known_records(store: Store, name: str) -> list[SignedName]:
    """Returns every record of a name that this root has seen, oldest first."""
    return list(dict.fromkeys([*read_history(store.root, name), *store.names.all(name)]))
