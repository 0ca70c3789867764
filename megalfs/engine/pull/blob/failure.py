"""Chooses the error that the user sees when a pull fails."""

from typing import TYPE_CHECKING

from megalfs.engine.protocol.tally import Tally
from megalfs.engine.pull.blob.sources import BlobSources
from megalfs.engine.pull.core.ranking import PeerAnswer
from megalfs.engine.pull.request import PullRequest
from megalfs.engine.store.readers_text import if_closed, not_listed
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    TemporaryError,
)

if TYPE_CHECKING:
    from megalfs.engine.store.blobs import Store


_AWAY = "the machines that have it may be away; megalfs versions NAME says where a name's versions are"


def no_source(store: Store, request: PullRequest, sources: BlobSources, *, saw_wrong: bool) -> MegalfsError:
    """The reason why no source is left. `saw_wrong` says that wrong bytes or a false manifest arrived."""
    name, oid = request.name, str(request.oid)
    shown = oid if name == oid else f"{name} ({oid[:12]}...)"
    if saw_wrong:
        return IntegrityError(f"no source has the right bytes of {shown}")
    answers, last = sources.offers.answers(), sources.offers.last_error()
    if sources.bucket_error is not None and not (answers and isinstance(sources.bucket_error, NotFoundError)):
        return sources.bucket_error
    if set(answers.values()) == {PeerAnswer.NOT_FOUND}:
        return NotFoundError(
            f"none of the peers asked ({len(answers)}) has {shown}",
            hint=_AWAY
            if sources.are_members
            else f"if the file has changed, ask for a new link; {if_closed(store.root)}",
        )
    if PeerAnswer.NOT_YET in answers.values():
        return TemporaryError(f"{shown}: {last}", hint="try again, or with a longer --wait-peers")
    if isinstance(last, NotAuthorisedError):
        return not_listed(store.root, ", ".join(map(str, answers)))
    why = f": {last}" if last is not None else ""
    hint = last.hint if last is not None else None
    if not answers and sources.silent_trackers:
        silent = sources.silent_trackers.items()
        why = ": " + "; ".join(f"the tracker {url} does not answer: {reason}" for url, reason in silent)
        hint = "check the address, and that megalfs tracker runs there"
    elif not answers and request.sources.trackers and sources.are_members:
        why, hint = ": no member has announced it", _AWAY
    elif not answers and request.sources.trackers and request.is_secret:
        why = ": the model may be gated or private, so foreign trackers are not asked"
        hint = "give the tracker your cluster_secret, or name a machine with --peer HOST:PORT"
    elif not answers and request.sources.trackers:
        why = f": no machine has announced it to {', '.join(request.sources.trackers)}"
        hint = "the machine that serves it needs the same --tracker; or name it with --peer HOST:PORT"
        hint += f"; {if_closed(store.root)}"
    elif not answers:
        hint = "name one with --peer HOST:PORT, --tracker URL or --origin URL"
    return TemporaryError(f"no peer for {shown}{why}", hint=hint)


def explained(error: MegalfsError, name: str, tally: Tally, *, saw_wrong: bool) -> MegalfsError:
    """Wrong bytes outrank a source that merely went away. The error names their senders."""
    if saw_wrong and not isinstance(error, IntegrityError):
        error = IntegrityError(f"no source has the right bytes of {name}: {error}")
    if tally.rejected:
        senders = ", ".join(f"{sender} ({count})" for sender, count in sorted(tally.rejected.items()))
        error = IntegrityError(f"{error}; wrong bytes came from {senders}")
    return error
