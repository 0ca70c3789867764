"""Lightning starts two ranks with `ddp_spawn`, after this process has restored. The arguments are two steps."""

import sys

import lightning
import torch

import megalfs


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def on_train_start(self):
        assert self.global_step == int(sys.argv[1])

    def training_step(self, _batch):
        return -self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


if __name__ == "__main__":
    checkpoints = megalfs.Checkpoints("spawned")
    trainer = lightning.Trainer(
        callbacks=[checkpoints.lightning_callback(dirpath="out", every_n_train_steps=2)], max_steps=int(sys.argv[2]),
        accelerator="cpu", devices=2, strategy="ddp_spawn", logger=False, enable_progress_bar=False,
    )  # fmt: skip
    trainer.fit(Module(), torch.utils.data.DataLoader(range(64)), ckpt_path=checkpoints.restore("out"))
