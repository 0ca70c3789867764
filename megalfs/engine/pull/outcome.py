"""Collects what becomes of one command's TARGETs, and turns their failures into one error."""

import logging
from pathlib import Path

from megalfs.engine.pull.job import Jobs
from megalfs.errors import (
    MegalfsError,
    PartialError,
)

log = logging.getLogger(__name__)


class Outcome:
    """The jobs of a command, the TARGETs that got none, and the notes for the user."""

    def __init__(self) -> None:
        self.jobs = Jobs()
        self.failed_targets: list[tuple[str, MegalfsError]] = []
        self.notes: list[str] = []

    def fail(self, target: str, error: MegalfsError) -> None:
        """Notes a TARGET that has failed before it had jobs. The other TARGETs go on."""
        self.failed_targets.append((target, error))

    def raise_failures(self) -> None:
        """Raises the error of a single file, or PartialError if some of several files have failed."""
        failed = self.failed_targets + [
            (str(job.path), job.error) for job in self.jobs if job.error is not None
        ]
        if not failed:
            return
        count, errors = len(self.failed_targets) + len(self.jobs), [error for _, error in failed]
        if count == 1:
            raise errors[0]
        for name, error in failed:
            is_named = Path(name).is_absolute() and name in str(error)
            log.warning("%s", error if is_named else f"{name}: {error}")
        if len(failed) == count and len({error.exit_code for error in errors}) == 1:
            raise errors[0]
        text = f"{len(failed)} of {count} files could not be pulled: {errors[0]}"
        partial = PartialError(text, hint=errors[0].hint)
        partial.files = [job.facts() for job in self.jobs if job.has_arrived]
        raise partial
