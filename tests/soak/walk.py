"""Random walks: users take ordinary steps in a seeded order, and each step checks a promise of the manual."""

import argparse
import secrets
import shutil
import tempfile
import traceback
from contextlib import ExitStack
from pathlib import Path
from random import Random


class Walk:
    """One round. A subclass has the methods `begin`, `step` and `finish`."""

    def __init__(self, directory, seed):
        self.directory, self.random, self.steps = directory, Random(seed), []

    def choose(self, *choices):
        """A random choice, which becomes part of the step's description."""
        self.steps[-1] += f" {(choice := self.random.choice(choices))}"
        return choice

    def move_and_link(self, path):
        """Moves a directory as to another disk, and links it back."""
        old, new = path.resolve(), path.with_name(f"disk{len(self.steps)}")
        shutil.copytree(old, new, symlinks=True)
        shutil.rmtree(old)
        old.symlink_to(new)

    def run(self, steps):
        with ExitStack() as stack:
            self.begin(stack)
            try:
                for _ in range(steps):
                    self.step()
                self.finish()
            except Exception as error:
                error.add_note("\n".join(self.steps))
                raise

    @classmethod
    def main(cls):
        """Runs many rounds. A failed one prints its steps, and keeps its directory."""
        parser = argparse.ArgumentParser()
        parser.add_argument("--rounds", type=int, default=20)
        parser.add_argument("--steps", type=int, default=60)
        parser.add_argument("--seed", type=int, default=secrets.randbits(32))
        args, code = parser.parse_args(), 0
        for seed in range(args.seed, args.seed + args.rounds):
            directory = Path(tempfile.mkdtemp(prefix=f"walk-{seed}-"))
            try:
                cls(directory, seed).run(args.steps)
            except Exception as error:  # noqa: BLE001 - the other rounds go on
                code = 1
                print(f"seed {seed} failed in {directory}:", *traceback.format_exception(error), flush=True)
            else:
                shutil.rmtree(directory)
                print(f"seed {seed} passed", flush=True)
        return code
