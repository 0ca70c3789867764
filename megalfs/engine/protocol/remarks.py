"""A remark says who published a version, and why. It is signed apart, since a name record has fixed fields."""

import operator
from contextlib import suppress
from typing import Annotated

from msgspec import Meta, Struct

from megalfs.engine.protocol.names import SignedName
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.statements import Statement, read_statement, sign_statement
from megalfs.errors import UsageError

MESSAGE_CHARS_MAX = 400
_KIND = "remark"


class Remark(Struct, frozen=True):
    """It belongs to the record with the same key, name and `seq`.

    Attributes:
        by: `USER@HOST`.
        label: the version's. The record of the name `NAME@LABEL` is the label itself.
        step: of the training.
    """

    name: str
    seq: int
    by: Annotated[str, Meta(max_length=255)]
    message: Annotated[str, Meta(max_length=MESSAGE_CHARS_MAX)] = ""
    label: Annotated[str, Meta(max_length=255)] = ""
    step: int | None = None

    @property
    def is_of_label(self) -> bool:
        """Whether its record is a label, which never moves."""
        return bool(self.label) and self.name.endswith(f"@{self.label}")


def parse_message(text: str) -> str:
    """Checks the text of `--message`; raises UsageError."""
    if len(text) > MESSAGE_CHARS_MAX:
        raise UsageError(f"a message has at most {MESSAGE_CHARS_MAX} characters, but this has {len(text)}")
    return text.encode(errors="replace").decode()


def clean_message(text: str) -> str:
    """Makes a message of another program's text."""
    return parse_message("".join(filter(str.isprintable, text))[:MESSAGE_CHARS_MAX])


def parse_step(step: int | None) -> int | None:
    """Checks a step, which may be a number of numpy or torch; raises UsageError."""
    with suppress(TypeError):
        if step is None or 0 <= (step := int(operator.index(step))) < 10**18:
            return step
    raise UsageError(f"a step is a whole number from 0, not {step!r:.40}")


def sign_remark(
    private: SigningKey,
    signed: SignedName,
    *,
    by: str,
    message: str,
    label: str = "",
    step: int | None = None,
) -> Statement[Remark]:
    """The remark of a record."""
    return sign_statement(
        private, _KIND, Remark(signed.record.name, signed.record.seq, by[:255], message, label, step)
    )


def read_remark(line: bytes) -> Statement[Remark]:
    """As `read_statement`."""
    return read_statement(line, _KIND, Remark)
