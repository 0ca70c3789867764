"""The spelling of `NAME@REV`. REV is a channel, a label, the first digits of a version, or a checkpoint's step.

A channel and a label are both names with records of their own. A label's record has a remark that says so, and
signers then refuse to move it. Digits and steps have no record: they choose among the records of NAME.
`NAME@main` is NAME, as at the Hub, unless an older release has opened a channel `main`.
"""

import re
import shlex

from megalfs.engine.protocol.names import main_name, parse_name
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import UsageError

MAIN = "main"
_DIGITS = re.compile(r"[0-9a-fA-F]{7,64}")
_STEP = re.compile(r"step-([0-9]{1,18})")
_LABEL = re.compile(r"\w[\w.+-]{0,99}")


def split_revision(name: str) -> tuple[str, str]:
    """`("llama", "v2")` for `llama@v2`, and `("llama", "")` for `llama`."""
    return (name, "") if main_name(name) == name else name.rpartition("@")[::2]


def without_main(name: str) -> str:
    """`llama` for `llama@main`, and any other name as it is."""
    return main_name(name) if split_revision(name)[1] == MAIN else name


def step_of(revision: str) -> int | None:
    """500 for `step-500`; None for any other kind of revision."""
    return int(found[1]) if (found := _STEP.fullmatch(revision)) else None


def chooses_version(name: str) -> bool:
    """Whether a name ends with the spelling of a version's digits, or of a step."""
    revision = split_revision(name)[1]
    return step_of(revision) is not None or _DIGITS.fullmatch(revision) is not None


def label_name(name: str, label: str) -> str:
    """The name of a label's record. The channels of a name share its labels. Raises UsageError."""
    shown = escape_for_terminal(label[:80])
    if not _LABEL.fullmatch(label):
        raise UsageError(f"the label '{shown}' is refused: it has up to 100 letters, digits and . _ + -")
    if chooses_version(found := parse_name(f"{main_name(name)}@{label}")):
        raise UsageError(f"the label '{shown}' is refused: it is spelled as a version or a step")
    if label == MAIN:
        raise UsageError(f"the label '{MAIN}' is refused: NAME@{MAIN} is the name's newest version")
    return found


def in_place_warning(label: str) -> str:
    """What a person must know of `NAME@LABEL`, if its files are served in place."""
    shown = escape_for_terminal(label)
    return f"{shown} is served in place, so overwriting its files ends it; megalfs pin {shlex.quote(shown)} stores it"


def waiting_name(name: str) -> str:
    """The channel that holds an unfinished upload to a name, or to a channel of it."""
    main, channel = split_revision(name)
    return f"{main}@waiting-{channel}" if channel else f"{main}@waiting"


def is_waiting(channel: str) -> bool:
    """Whether a channel is one of `waiting_name`."""
    return channel.partition("-")[0] == "waiting"
