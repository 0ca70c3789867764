"""The user's own registrations: the reservation now, and the reveal six blocks later.

The salt and each signed transaction are on the disk before anything is sent. After a crash the same transaction is
sent again, so no step is paid twice.
"""

import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from msgspec import Struct, field

from megalfs import on_disk
from megalfs.engine.disk.records import create_record, read_record, write_record
from megalfs.engine.net.web.json_rpc import RpcError
from megalfs.errors import BusyError, PolicyError
from megalfs.forge.bitcoin.client import REJECTED, SATOSHI_PER_BTC
from megalfs.forge.bitcoin.core import (
    AGE_BLOCKS_MAX,
    AGE_BLOCKS_MIN,
    CONFIRMATIONS_MIN,
    SALT_BYTES,
    SERVICE,
    NameRequest,
)

if TYPE_CHECKING:
    from megalfs.engine.store.root import Root
    from megalfs.forge.bitcoin.chain import NameChain
    from megalfs.syntax.node_key import NodeKey

FEE_SATOSHI_MAX = 50_000
RESERVATION_GAP_S = 3600


class Registration(Struct, frozen=True):
    """A request in progress, with the signed transaction of its reservation. `created` is in seconds since 1970."""

    request: NameRequest = field(name="claim")  # as it is stored
    created: float
    transaction: str


class RegistrationState(Struct, frozen=True):
    """`blocks_left` is the least number of blocks until the next state."""

    state: Literal["reserved", "revealed", "registered"]
    blocks_left: int = 0


def new_request(name: str, key: NodeKey) -> NameRequest:
    """A request with a new salt. Raises UsageError for a name that cannot be registered."""
    return NameRequest(SERVICE, name, key.sha1.hex(), secrets.token_urlsafe(SALT_BYTES))


class Registrar:
    """All methods block, and raise PolicyError for a name that is taken or a fee that is too high."""

    def __init__(self, chain: NameChain, root: Root, *, pays_any_fee: bool = False) -> None:
        self._chain, self._pays_any_fee = chain, pays_any_fee
        self._directory = root.host / "registrations"

    def pending(self) -> list[Registration]:
        """The registrations that are not final yet."""
        found = (
            read_record(path, Registration) for path in sorted(on_disk.glob(self._directory, "*.reservation"))
        )
        return [each for each in found if each is not None]

    def register(self, request: NameRequest, *, height: int, now: float) -> RegistrationState:
        """Starts a registration, or takes the next step of one. `height` is the result of `NameChain.follow`."""
        registration = read_record(self._path(request, "reservation"), Registration)
        if registration is None:
            if state := self._outcome(request):
                return state
            for other in self.pending():
                if 0 <= now - other.created < RESERVATION_GAP_S:
                    raise BusyError(
                        f"{other.request.name} was just reserved; the limit is one reservation an hour"
                    )
            registration = create_record(self._path(request, "reservation"), self._begin(request, now))
        try:
            return self.advance(registration, height)
        except RpcError as error:
            if error.code in REJECTED:  # only the user may decide to pay for another transaction
                self._path(request, "reveal").unlink(missing_ok=True)
                if self._chain.table.reserved_at(registration.request.reservation) is None:
                    write_record(self._path(request, "rejected"), registration)
                    self._path(request, "reservation").unlink(missing_ok=True)
                error.hint = "the same command now makes a new transaction"
            raise

    def _begin(self, request: NameRequest, now: float) -> Registration:
        """Keeps the salt of a reservation that the Bitcoin node rejected, since other nodes may still mine it."""
        earlier = read_record(self._path(request, "rejected"), Registration)
        if earlier is not None and earlier.request.key_hash == request.key_hash:
            request = earlier.request
            if self._chain.table.reserved_at(request.reservation) is not None:
                return earlier
        return Registration(request, now, self._sign(request, request.reservation))

    def advance(self, registration: Registration, height: int) -> RegistrationState:
        """Sends the transaction that is due, also if it was sent before: a mempool may have dropped it."""
        request = registration.request
        if state := self._outcome(request):
            return state
        reserved = self._chain.table.reserved_at(request.reservation)
        if reserved is None:
            self._chain.bitcoin.send(registration.transaction)
            return RegistrationState("reserved", AGE_BLOCKS_MIN)
        age = height + 1 - reserved  # in the next block
        if age < AGE_BLOCKS_MIN:
            return RegistrationState("reserved", AGE_BLOCKS_MIN - age)
        if age > AGE_BLOCKS_MAX:
            self._end(request)
            raise PolicyError(
                f"the reservation of {request.name} has expired", hint="register the name again"
            )
        path = self._path(request, "reveal")
        self._chain.bitcoin.send(
            read_record(path, str) or create_record(path, self._sign(request, request.reveal))
        )
        return RegistrationState("revealed", CONFIRMATIONS_MIN)

    def _outcome(self, request: NameRequest) -> RegistrationState | None:
        """The state of a request whose name is on the chain."""
        owner = self._chain.table.find(request.service, request.name)
        if owner is None:
            return None
        left = max(0, CONFIRMATIONS_MIN - owner.confirmations)
        if not left:
            self._end(request)
        if owner.key_hash != request.key_hash:
            raise PolicyError(f"{request.name} is taken: another key registered it in block {owner.height}")
        return RegistrationState("revealed" if left else "registered", left)

    def _sign(self, request: NameRequest, text: str) -> str:
        transaction, fee = self._chain.bitcoin.sign_text(text)
        if fee > FEE_SATOSHI_MAX and not self._pays_any_fee:
            raise PolicyError(
                f"the fee is {fee / SATOSHI_PER_BTC:.8f} BTC, more than {FEE_SATOSHI_MAX / SATOSHI_PER_BTC} BTC",
                hint=f"to pay it: megalfs name register {request.name} --yes",
            )
        return transaction

    def _end(self, request: NameRequest) -> None:
        for step in ("rejected", "reveal", "reservation"):
            self._path(request, step).unlink(missing_ok=True)

    def _path(self, request: NameRequest, step: str) -> Path:
        return self._directory / f"{request.name}.{step}"
