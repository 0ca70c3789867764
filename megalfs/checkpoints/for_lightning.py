"""The callback for Lightning."""

import sys
from importlib import import_module
from typing import Any

RESUME = "trainer.fit(model, ckpt_path=checkpoints.restore(DIRECTORY)) resumes it"
# Lightning is published under two names, and a trainer takes only the callbacks of its own.
_PACKAGE = "lightning.pytorch" if "lightning.pytorch" in sys.modules else "pytorch_lightning"
ModelCheckpoint: Any = import_module(f"{_PACKAGE}.callbacks").ModelCheckpoint


class Saver(ModelCheckpoint):  # type: ignore[misc]
    """Saves each checkpoint that it writes in the background."""

    def __init__(self, checkpoints: Any, **options: Any) -> None:
        super().__init__(**options)
        self._checkpoints = checkpoints
        self._step: int | None = None

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """Fails now if the first save would."""
        super().on_train_start(trainer, module)
        self._checkpoints.check(trainer.global_step, RESUME)

    def _save_checkpoint(self, trainer: Any, filepath: str) -> None:
        super()._save_checkpoint(trainer, filepath)
        if self._step != trainer.global_step:  # `save_last` writes a step twice
            self._step = trainer.global_step
            self._checkpoints.save(filepath, step=self._step, wait=False)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        """Waits for the last save."""
        super().on_train_end(trainer, module)
        self._checkpoints.close()
