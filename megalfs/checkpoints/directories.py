"""`megalfs.Checkpoints`: versions of a directory of which each machine of a job holds a part."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from megalfs.checkpoints.job import TrainingJob
from megalfs.checkpoints.machine import StrPath
from megalfs.checkpoints.saving import terms_of


class Checkpoints:
    """Saves a trainer's directories on the machines of a cluster, and restores them on any of its machines.

    In a job with torch's default process group, all ranks must call the methods in the same order. An error of any rank
    is raised on all of them.
    """

    def __init__(
        self,
        name: str,
        *,
        copies: int = 2,
        keep: int = 2,
        every: int | None = None,
        to: str = "",
        overwrite: bool = False,
        wait: float | str = 60.0,
        root: StrPath | None = None,
    ) -> None:
        """
        Args:
            copies: the number of machines that have every file before the name moves.
            keep: the number of versions that stay: the newest, and its ancestors.
            every: a version whose step is a multiple of this is a milestone, and is pinned.
            to: `s3://BUCKET/PREFIX`. Milestones are copied there, and are then no longer pinned.
            overwrite: save over versions that this job has not restored, and give them up; or go back to a lower step.
            wait: how long to wait for machines, or for copies that make no progress.
        """
        terms = terms_of(name, copies=copies, keep=keep, every=every, to=to, overwrite=overwrite, wait=wait)
        self._job = TrainingJob(terms, root)

    def save(
        self,
        path: StrPath,
        *,
        step: int | None = None,
        message: str = "",
        best: bool = False,
        wait: bool = True,
    ) -> str | None:
        """Makes one version of what all machines have at a path. The files may be changed once it returns.

        Args:
            path: a directory, or one file. It need not exist on every machine.
            best: this version stays, and is restored beside later ones, until another is saved as the best.
            wait: if False, it returns after a local copy. The next call, or `close`, raises a failure. A process that
                ends before either waits for the save, and exits with 1 if that fails.

        Returns:
            The oid of the version; None without `wait`.

        Raises:
            PolicyError: this job has not restored the name's version, or the step is below that version's.
            UsageError: no machine has a file, or two have written different ones at one path.
            TemporaryError, SpaceError: too few machines can take the copies.
        """
        if wait:
            return self._job.save(path, step=step, message=message, is_best=best)
        self._job.begin_save(path, step=step, message=message, is_best=best)
        return None

    def restore(
        self,
        directory: StrPath,
        *,
        version: str | None = None,
        include: str | Sequence[str] = (),
        fallback: bool = False,
    ) -> str | None:
        """Puts one version, whole and verified, into a directory on every machine.

        Args:
            directory: gets the version under the name that it was saved with, such as `checkpoint-500`. The best
                version comes beside it, with the suffix `.best` if their names are equal.
            version: `step-500`, a label, or the first digits of a version. By default it is the name's.
            include: patterns of the files that this rank needs, as for `megalfs pull`. By default it needs all.
            fallback: if files of the name's version are on no machine that answers, take the newest whole ancestor.

        Returns:
            The path of the version; None if the cluster says that the name has none.

        Raises:
            NotFoundError: the wanted version is unknown, or freed.
            TemporaryError: files are missing, or too few machines answer to know that there is no version.
        """
        patterns = (include,) if isinstance(include, str) else tuple(include)
        target = self._job.restore(Path(directory), patterns, version=version or "", fallback=fallback)
        return None if target is None else str(target)

    def check(self, step: int, resume: str) -> None:
        """Raises PolicyError if a job that is at `step` could not save. `resume` is the line that the error names."""
        self._job.check(step, resume)

    def trainer_callback(self) -> Any:
        """A callback for the `Trainer` of transformers. It saves each checkpoint that the trainer writes."""
        from megalfs.checkpoints.for_transformers import TrainerSaver

        return TrainerSaver(self._job)

    def lightning_callback(self, **options: Any) -> Any:
        """Lightning's `ModelCheckpoint` with these options. It saves each checkpoint that its trainer writes."""
        from megalfs.checkpoints.for_lightning import Saver

        return Saver(self._job, **options)

    def close(self) -> None:
        """Waits for the last save and for the uploads, and raises a failure of either."""
        self._job.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is None:  # otherwise the other ranks may be elsewhere
            self.close()
