"""The callback for the `Trainer` of transformers."""
# ruff: noqa: ARG002 - the trainer sets the signatures

from pathlib import Path
from typing import Any

from transformers import TrainerCallback  # type: ignore[import-not-found]

RESUME = "trainer.train(resume_from_checkpoint=checkpoints.restore(trainer.args.output_dir)) resumes it"


class Saver(TrainerCallback):  # type: ignore[misc]
    """Saves each `checkpoint-STEP` in the background."""

    def __init__(self, checkpoints: Any) -> None:
        self._checkpoints = checkpoints

    def on_train_begin(self, args: Any, state: Any, control: Any, **_more: Any) -> None:
        """Fails now if the first save would."""
        self._checkpoints.check(state.global_step, RESUME)

    def on_save(self, args: Any, state: Any, control: Any, **_more: Any) -> None:
        """The trainer calls it on every rank, when that has written its files."""
        step = state.global_step
        self._checkpoints.save(Path(args.output_dir, f"checkpoint-{step}"), step=step, wait=False)

    def on_train_end(self, args: Any, state: Any, control: Any, **_more: Any) -> None:
        """Waits for the last save."""
        self._checkpoints.close()
