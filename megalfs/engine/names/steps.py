"""Asks a member which stored version a step or some digits mean. Only its holders know its ancestors."""

from typing import Annotated

from msgspec import Meta, Struct

from megalfs.engine.protocol.remote_calls import Callers, RemoteCall


class WantedStep(Struct):
    """The two parts of `NAME@REV`."""

    name: Annotated[str, Meta(max_length=255)]
    revision: Annotated[str, Meta(max_length=64)]


class Step(Struct):
    """The signed records of the versions that are meant, and that machines or a bucket still have.

    Attributes:
        is_checkpoint: the name has checkpoints, so only its holders know what a step means.
        bucket: the URL of the one that has the version, if the cluster does not.
    """

    is_checkpoint: bool
    records: list[bytes] = []
    bucket: Annotated[str, Meta(max_length=1024)] = ""


STEP = RemoteCall("checkpoint-step", WantedStep, Step, Callers.MEMBERS)
