"""The jobs of test_trainer_ways.py. Each rank is a fork on one machine's root, so torch is imported once."""

import json
import logging
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import warnings
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
import torch

import megalfs

MACHINES = json.loads(os.environ["MACHINES"])
ROWS = [{"x": torch.ones(2)}] * 200


def rank():
    return int(os.environ["RANK"])


def job(name, machines, work, **options):
    """Runs `work` with one rank on each machine."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]

    def run(at):
        os.environ |= MACHINES[machines[at]] | dict.fromkeys(["RANK", "NODE_RANK", "GROUP_RANK"], str(at))
        os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo"}
        os.environ |= {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        (directory := Path(os.environ["HOME"], name)).mkdir(exist_ok=True)
        os.chdir(directory)
        work(megalfs.Checkpoints(name, **options))

    print(name, "on", machines, flush=True)
    ranks = [multiprocessing.get_context("fork").Process(target=run, args=[at]) for at in range(2)]
    for each in ranks:
        each.start()
    for each in ranks:
        each.join()
    assert [each.exitcode for each in ranks] == [0, 0], name


def across(name, work, first, then, **options):
    job(name, "ab", partial(work, **first), **options)
    job(name, "cb", partial(work, **then))


def refused(text):
    return pytest.raises(megalfs.MegalfsError, match=text) if text else nullcontext()


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x, labels=None):
        return {"loss": -self.weight.sum(), "logits": x}


def with_trainer(checkpoints, *, start, last=4, best=None, term=(), looks=False, search=False, **options):
    """`term` has the ranks that get SIGTERM in step 3."""
    import transformers as tf

    class Watch(tf.TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            assert state.global_step == start
            state.is_hyper_param_search = (
                search  # as `hyperparameter_search` sets it, which needs optuna or Ray
            )

        def on_optimizer_step(self, args, state, control, **_):
            if state.global_step == 2 and rank() in term:  # what the handler's timer calls
                signal.getsignal(signal.SIGTERM).__self__._enable_checkpoint()

    options = {"save_steps": 2} | options
    if best:
        options |= {"eval_strategy": "steps", "eval_steps": 2, "metric_for_best_model": "score"}
    arguments = tf.TrainingArguments(
        Path("out").absolute(), max_steps=last, per_device_train_batch_size=1, use_cpu=True, ddp_backend="gloo",
        report_to=[], disable_tqdm=True, enable_jit_checkpoint=bool(term), **options,
    )  # fmt: skip
    rows = [each | {"labels": torch.ones(1)} for each in ROWS]
    trainer = tf.Trainer(
        Net(), arguments, train_dataset=rows, eval_dataset=rows[:2],
        callbacks=[Watch(), checkpoints.trainer_callback()],
        compute_metrics=lambda _: {"score": -abs(trainer.state.global_step - best)},
    )  # fmt: skip
    restored = checkpoints.restore(arguments.output_dir)
    ends = pytest.raises(RuntimeError if rank() else SystemExit) if term == [0] else nullcontext()
    with refused("hyperparameter_search" if search else ""), ends:
        trainer.train(resume_from_checkpoint=looks or restored)
    if best and start:
        from safetensors.torch import load_file

        assert trainer.state.best_model_checkpoint.endswith(f"out/checkpoint-{best}")
        assert (
            load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")["weight"]
            == trainer.model.weight
        )


def trainer():
    from transformers import Trainer  # noqa: F401 - once, before the forks

    run = partial(across, work=with_trainer)
    run("steps", first={"start": 0, "last": 3}, then={"start": 3, "looks": True})
    for name, options in {
        "each-node": {"save_on_each_node": True, "save_total_limit": 1},
        "only-model": {"save_only_model": True},
        "best": {"best": 2, "load_best_model_at_end": True, "save_total_limit": 1},
    }.items():
        run(name, first={"start": 0} | options, then={"start": 4, "last": 6} | options, keep=1)
    run("sigterm", first={"start": 0, "last": 9, "term": [0, 1]}, then={"start": 3})
    run("sigterm-of-one", first={"start": 0, "last": 9, "term": [0]}, then={"start": 2}, wait=8)
    job("search", "ab", partial(with_trainer, start=0, search=True))


def with_lightning(
    checkpoints,
    *,
    start,
    last=4,
    best=None,
    event=None,
    others=(),
    plugins=(),
    refusal="",
    final=False,
    term=(),
    **options,
):
    """`event` is called on each rank after step 3. The ranks in `term` get SIGTERM in that step.

    The loss is lowest in the step `best`.
    """
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def on_train_start(self):
            assert self.global_step == start

        def on_train_batch_start(self, *_):
            if self.global_step == 3 and event:
                event(self.trainer)

        def training_step(self, batch):
            if self.global_step == 2 and rank() in term:
                signal.raise_signal(signal.SIGTERM)
            self.log("loss", float(abs(self.global_step + 1 - (best or 0))))
            return self.net(batch["x"])["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1.0)

    saver = checkpoints.lightning_callback(**{"dirpath": "out", "every_n_train_steps": 2} | options)
    trainer = lightning.Trainer(
        callbacks=[saver, *(each() for each in others)], plugins=[each() for each in plugins], max_steps=last,
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", logger=False, enable_progress_bar=False,
        enable_model_summary=False,
    )  # fmt: skip
    with refused(refusal), pytest.raises(SystemExit if term else Ended) if event or term else nullcontext():
        trainer.fit(Module(), torch.utils.data.DataLoader(ROWS), ckpt_path=checkpoints.restore("out"))
    if final:
        trainer.save_checkpoint("final.ckpt")
    if best and start:
        tracker = next(each for each in trainer.checkpoint_callbacks if each.monitor)
        assert torch.load(tracker.best_model_path)["global_step"] == best


class Ended(Exception):  # noqa: N818 - it stands for any end of a job
    pass


def fail(_trainer):
    raise Ended


def fail_in_turn(trainer):
    """The second rank fails only when the first has given up waiting for it."""
    if rank():
        with pytest.raises(RuntimeError):
            trainer.strategy.barrier()
    raise Ended


def requeue(trainer):
    Path("scontrol").write_text("#!/bin/sh\n")
    Path("scontrol").chmod(0o755)
    os.environ |= {"SLURM_JOB_ID": "7", "PATH": str(Path.cwd())}
    trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGUSR1, None)
    os._exit(0)  # Slurm ends the job


def lightning():
    from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
    from lightning.pytorch.plugins import AsyncCheckpointIO

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    run, tracker = (
        partial(across, work=with_lightning),
        partial(ModelCheckpoint, monitor="loss", every_n_train_steps=1),
    )
    for name, options in {
        "last": {"save_last": True, "save_top_k": 0},
        "async": {"save_last": True, "plugins": [AsyncCheckpointIO]},
        "monitor": {"best": 2, "monitor": "loss", "save_last": True},
        "other-monitor": {"best": 1, "others": [partial(tracker, dirpath="best")]},
    }.items():
        run(name, first={"start": 0} | options, then={"start": 4, "last": 8} | options, keep=1)
    run("by-hand", first={"start": 0, "last": 3, "final": True}, then={"start": 3})
    run("requeue", first={"start": 0, "event": requeue}, then={"start": 3})
    run("exception", first={"start": 0, "event": fail, "save_on_exception": True}, then={"start": 3})
    on_exception = {"start": 0, "event": fail, "others": [partial(OnExceptionCheckpoint, "out")]}
    run("on-exception", first=on_exception, then={"start": 3})
    for term in ([0], [1], [0, 1]):
        first = {"start": 0, "last": 9, "term": term, "save_on_exception": True}
        run(f"sigterm-{''.join(map(str, term))}", first=first, then={"start": 3})
    of_one = {"start": 0, "event": fail_in_turn, "save_on_exception": True}
    run("exception-of-one", first=of_one, then={"start": 2}, wait=8)
    for refusal, options in {
        "save_weights_only": {"save_weights_only": True},
        "no directory": {"dirpath": "memory://out"},
        "several callbacks": {"monitor": "loss", "others": [tracker]},
    }.items():
        job("refused", "ab", partial(with_lightning, start=0, refusal=refusal, **options))


def with_accelerate(checkpoints, *, start, path=None, **project):
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    accelerator, net = Accelerator(cpu=True, project_config=ProjectConfiguration("out", **project)), Net()
    net, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    count = torch.optim.lr_scheduler.StepLR(optimizer, 9)
    accelerator.register_for_checkpointing(count)
    if restored := checkpoints.restore("out" if path else "out/checkpoints"):
        accelerator.load_state(restored)
        accelerator.project_configuration.iteration = count.last_epoch
    assert count.last_epoch == start
    for step in (start + 1, start + 2):
        accelerator.backward(net(None)["loss"])
        optimizer.step()
        count.step()
        count.rank = rank()  # so that the machines' files differ
        checkpoints.save(accelerator.save_state(path), step=step, wait=False)
    accelerator.end_training()


def restore_apart(checkpoints):
    """Without a process group, each rank chooses alone."""
    checkpoints.restore("out", version=f"step-{3 + rank()}")
    torch.distributed.init_process_group("gloo")
    with refused("the ranks have restored different versions"):
        checkpoints.save("out/last", step=5)


def spawn():
    for machine, steps in (("a", ["0", "2"]), ("c", ["2", "4"])):
        environ = MACHINES[machine] | {"PYTHONPATH": os.environ["PYTHONPATH"], "GLOO_SOCKET_IFNAME": "lo"}
        argv = [sys.executable, Path(__file__).with_name("spawned_lightning.py"), *steps]
        subprocess.run(argv, env=environ, cwd=environ["HOME"], check=True)


def accelerate():
    import accelerate  # noqa: F401 - once, before the forks

    for name, options in {
        "one-directory": {"path": "out/last"},
        "each-node": {"path": "out/last", "save_on_each_node": True},
        "automatic": {"automatic_checkpoint_naming": True, "total_limit": 1},
    }.items():
        across(f"accelerate-{name}", with_accelerate, {"start": 0} | options, {"start": 2} | options)
    job("accelerate-one-directory", "ab", restore_apart)


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    globals()[sys.argv[1]]()
