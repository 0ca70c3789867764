"""The code, and the calls between a receiver and a sender.

A code is a public number and three secret words. The number only finds the sender: trackers list it like a blob. The
whole code is the password of a SPAKE2 exchange whose identities are the two keys that TLS has proven, so a relay in the
middle cannot complete it. The receiver proves the shared secret first. Each side makes or accepts one proof.

    send-begin      both SPAKE2 messages
    send-open       the receiver's proof; the link, with the sender's proof
    send-report     progress, and finally the outcome
    send-stop       the only call of the sender: it ends before the transfer does
"""

import hashlib
import hmac
import re
import secrets
from difflib import get_close_matches
from typing import Annotated, Literal

from mnemonic import Mnemonic
from msgspec import Meta, Struct
from spake2 import SPAKE2_A, SPAKE2_B  # type: ignore[import-untyped]

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.remote_calls import Callers, RemoteCall
from megalfs.engine.swarm.calls import Digest32
from megalfs.errors import RemoteProtocolError, UsageError
from megalfs.syntax.node_key import NodeKey

WORD_COUNT = 3  # of BIP 39's 2,048 English words: one guess succeeds once in 8 billion times

PakeMessage = Annotated[bytes, Meta(min_length=33, max_length=33)]
ReceiverState = Literal["pulling", "done", "declined", "failed"]


class SendCode(Struct, frozen=True):
    """`4821-guitar-lemon-river`."""

    number: int
    words: tuple[str, ...]

    @classmethod
    def new(cls) -> SendCode:
        """A random code."""
        known = Mnemonic("english").wordlist
        return cls(1000 + secrets.randbelow(9000), tuple(secrets.choice(known) for _ in range(WORD_COUNT)))

    @classmethod
    def parse(cls, text: str) -> SendCode:
        """Ignores case and punctuation. A misspelt word raises UsageError, and so does not use up the one guess."""
        parts = re.findall(r"[0-9]+|[^\W\d_]+", text.lower())
        if len(parts) != 1 + WORD_COUNT or not re.fullmatch(r"[0-9]{4}", parts[0]):
            is_link = text.startswith("megalfs:")
            raise UsageError(
                f"a code is four digits and {WORD_COUNT} words, such as 4821-guitar-lemon-river",
                hint="megalfs pull takes a link"
                if is_link
                else "megalfs send prints it on the other machine",
            )
        known = Mnemonic("english").wordlist
        for word in parts[1:]:
            if word not in known:
                near = " or ".join(get_close_matches(word, known))
                raise UsageError(f"{word!r} is not a code word", hint=near and f"did you mean {near}?")
        return cls(int(parts[0]), tuple(parts[1:]))

    @property
    def topic(self) -> Oid:
        """The id under which trackers list the sender. It does not depend on the words."""
        return Oid(hashlib.sha256(f"megalfs send {self.number}".encode()).digest())

    def __str__(self) -> str:
        return "-".join([str(self.number), *self.words])


class KeyExchange:
    """One side of SPAKE2. `message` goes to the other side."""

    def __init__(self, code: SendCode, sender: NodeKey, receiver: NodeKey, *, is_sender: bool) -> None:
        side = SPAKE2_A if is_sender else SPAKE2_B
        self._state = side(f"megalfs send 1 {code}".encode(), idA=sender.raw, idB=receiver.raw)
        self.message: bytes = self._state.start()

    def finish(self, message: bytes) -> bytes:
        """The secret. Both sides get the same one only with the same code and the same keys."""
        try:
            return bytes(self._state.finish(message))
        except Exception as error:  # the library's errors have no common class
            raise RemoteProtocolError("malformed key exchange") from error


def receiver_proof(secret: bytes) -> bytes:
    """Shows that the receiver knows the code."""
    return hmac.digest(secret, b"receiver", "sha256")


def sender_proof(secret: bytes, link: str) -> bytes:
    """Shows that the link comes from a sender that knows the code."""
    return hmac.digest(secret, b"sender " + link.encode(), "sha256")


class SendBegin(Struct):
    """Request and response of `send-begin`."""

    number: int
    message: PakeMessage


class SendOpen(Struct):
    """Request and response of `send-open`. Only the response has a link."""

    proof: Digest32
    link: str = ""


class SendReport(Struct):
    """Request and response of `send-report`. A receiver declines if it cannot write the target and fetched nothing."""

    state: ReceiverState
    bytes_verified: Annotated[int, Meta(ge=0)] = 0


class SendStop(Struct):
    """Request and response of `send-stop`."""


BEGIN = RemoteCall("send-begin", SendBegin, SendBegin, Callers.ANYONE)
OPEN = RemoteCall("send-open", SendOpen, SendOpen, Callers.ANYONE)
REPORT = RemoteCall("send-report", SendReport, SendReport, Callers.ANYONE)
STOP = RemoteCall("send-stop", SendStop, SendStop, Callers.ANYONE)
