"""Asks a member which version of a checkpoint a step or some digits mean. Only its holders know its ancestors."""

from typing import Annotated

from msgspec import Meta, Struct

from megalfs.engine.protocol.remote_calls import Callers, RemoteCall


class WantedStep(Struct):
    """The two parts of `NAME@REV`."""

    name: Annotated[str, Meta(max_length=255)]
    revision: Annotated[str, Meta(max_length=64)]


class Step(Struct):
    """The signed records of the versions that are meant, and that machines still have."""

    is_checkpoint: bool
    records: list[bytes] = []


STEP = RemoteCall("checkpoint-step", WantedStep, Step, Callers.MEMBERS)
