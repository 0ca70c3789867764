"""Copies a run's milestones to its bucket, in a thread of the job's coordinator.

A milestone is pinned until its upload has ended. So the next job takes up what a killed one has left.
"""

import logging
from contextlib import suppress

from megalfs.checkpoints.group import Alone
from megalfs.checkpoints.machine import StrPath, errands_of, own_rank
from megalfs.checkpoints.restoring import Restoring
from megalfs.engine.chunk.tree import Tree
from megalfs.engine.net.threads import start_daemon
from megalfs.errors import MegalfsError
from megalfs.stored.bucket import Milestones
from megalfs.stored.choosing import Wish
from megalfs.stored.committing import Terms
from megalfs.stored.core.freeing import Pin
from megalfs.stored.core.lineage import StoredCommit
from megalfs.stored.holders import NameHolders
from megalfs.stored.reading import whole_file
from megalfs.stored.saves import Saves
from megalfs.stored.tidying import tidy

log = logging.getLogger(__name__)


class MilestoneUploads:
    """The uploads of one run."""

    def __init__(self, terms: Terms, root: StrPath | None) -> None:
        self._terms, self._root = terms, root

    def begin(self) -> None:
        """Uploads in the background, and warns of a failure."""
        start_daemon(self.finish)

    def finish(self) -> None:
        """Uploads every milestone that waits, after the uploads that are running. Raises the first failure."""
        name, failures = self._terms.name, []
        with (
            errands_of(self._root) as errands,
            Saves(errands.node.store, errands.node.settings).turn(name, "upload"),
        ):
            holders = NameHolders(errands.node, name, job=[own_rank(self._root).address])
            run = errands.start(holders.look()).result()
            for commit in sorted(run.commits.values(), key=lambda each: each.order):
                pin = run.pins.get(commit.save)
                waits = commit.is_milestone and not commit.is_upload and run.is_pinned(commit.save)
                if not waits or (pin and pin.bucket):
                    continue
                try:
                    if (best := run.commits.get(commit.best or "")) and best != commit:
                        self._upload(
                            best, saved_s=commit.seq
                        )  # a job that resumes from the bucket needs it too
                    self._upload(commit, saved_s=commit.seq)
                except MegalfsError as error:
                    log.warning(
                        "step %s of %s is not in %s: %s", commit.step, name, self._terms.to, error.line
                    )
                    failures.append(error)
                    continue
                done = Pin(commit.save, commit.oid, 0, False, commit.step, self._terms.to)
                with suppress(MegalfsError):  # the next upload finds the files there, and tries again
                    errands.start(holders.look()).result()
                    errands.start(tidy(holders, pins=[done])).result()
        if failures:
            raise failures[0]

    def _upload(self, commit: StoredCommit, *, saved_s: int) -> None:
        terms = self._terms
        wish = Wish(name=terms.name, version=commit.oid, fallback=False, to="", wait_s=terms.wait_s)
        bucket = Milestones(terms.to, terms.name)
        with Restoring(Alone(), wish, self._root) as restoring:
            entries = list(restoring.chosen.entries.values())
            for each in entries:
                blocks = restoring.read({each.path: whole_file(each.size)}, stores=False)
                bucket.put_file(each.oid, each.size, (view for _, _, view in blocks), saved_s=saved_s)
            bucket.put_version(commit, Tree.of(entries))
