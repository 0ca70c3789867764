"""Deals the files of a directory to the ranks that see them, and joins what the ranks have hashed."""

import fnmatch
from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec import Struct

from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import UsageError

_OF_TRAINER = (
    *("trainer_state.json", "training_args.bin", "optimizer.pt", "scheduler.pt", "scaler.pt", "README.md"),
    *("model.safetensors*", "model-*-of-*.safetensors", "pytorch_model.bin*", "pytorch_model-*-of-*.bin"),
    *("*adapter_model.*", "*config.json", "tokenizer.*"),
)
_OF_ACCELERATE = (
    *(
        "model.safetensors",
        "model_[0-9].safetensors",
        "pytorch_model.bin",
        "pytorch_model_[0-9].bin",
        "scaler.pt",
    ),
    *(
        f"{kind}{number}.bin"
        for kind in ("optimizer", "scheduler", "sampler", "dl_state_dict")
        for number in ("", "_[0-9]")
    ),
    "custom_checkpoint_*.pkl",
)
# A file that marks a framework's checkpoint, and the files that this framework may write on each machine. They differ
# in times, ranks and running statistics. On a shared disk only the first rank would have written them.
ON_EACH_MACHINE = {
    "trainer_state.json": _OF_TRAINER,
    "training_args.bin": _OF_TRAINER,
    "random_states_*.pkl": _OF_ACCELERATE,
    "*mp_rank_*_model_states.pt": ("*mp_rank_*_model_states.pt",),  # DeepSpeed
}


class Seen(Struct, frozen=True, order=True):
    """A file, as one rank sees it. Ranks of one machine, or of one shared disk, see equal ones.

    Attributes:
        identity: its inode and its times.
    """

    size: int
    path: str
    identity: tuple[int, ...]


class Dealt(Struct, frozen=True):
    """A file that one rank must take.

    Attributes:
        is_sole: no other file has its path, so its copies can be made at once.
        is_twin: another rank stores a file with its path in the same root, so this one is only compared.
    """

    path: str
    is_sole: bool
    is_twin: bool


class DiskView(Struct, frozen=True):
    """The files that some ranks see alike.

    Attributes:
        written: the paths of those that this job has written.
    """

    ranks: Sequence[int]
    files: Sequence[Seen]
    written: frozenset[str]


def deal(roots: Sequence[str], views: Sequence[DiskView]) -> list[list[Dealt]]:
    """Gives each file that counts to the least loaded rank that sees it, the largest first.

    Args:
        roots: each rank's root.
        views: in the order of their lowest ranks.
    """
    seers = _counting(views)
    counts, load = Counter(file.path for file in seers), [0] * len(roots)
    dealt: list[list[Dealt]] = [[] for _ in roots]
    stored: set[tuple[str, str]] = set()
    for file in sorted(seers, reverse=True):
        rank = min((rank for view in seers[file] for rank in view.ranks), key=load.__getitem__)
        load[rank] += file.size + 1
        dealt[rank].append(Dealt(file.path, counts[file.path] == 1, (roots[rank], file.path) in stored))
        stored.add((roots[rank], file.path))
    return dealt


def _counting(views: Sequence[DiskView]) -> dict[Seen, list[DiskView]]:
    """The files that count, with their views. Rivals at one path that both count must have equal bytes."""
    rivals: dict[str, dict[Seen, list[DiskView]]] = {}
    for view in views:
        for file in view.files:
            rivals.setdefault(file.path, {}).setdefault(file, []).append(view)
    patterns = [
        pattern
        for mark, patterns in ON_EACH_MACHINE.items()
        if fnmatch.filter(rivals, mark)
        for pattern in patterns
    ]
    counting: dict[Seen, list[DiskView]] = {}
    for path, files in rivals.items():
        written = [file for file, seers in files.items() if any(path in each.written for each in seers)]
        winners = written or list(files)
        if any(fnmatch.fnmatchcase(path, each) for each in patterns):
            winners = winners[:1]
        counting |= {file: files[file] for file in winners}
    return counting


def joined(of_ranks: Sequence[Iterable[TreeEntry]]) -> list[TreeEntry]:
    """One entry for each path. Raises UsageError if two ranks have different files there."""
    found: dict[str, tuple[int, TreeEntry]] = {}
    for rank, entries in enumerate(of_ranks):
        for entry in entries:
            first, known = found.setdefault(entry.path, (rank, entry))
            if known.oid != entry.oid:
                raise UsageError(
                    f"the ranks {first} and {rank} have different files at '{escape_for_terminal(entry.path)}'",
                    hint="let one rank write it, or put the rank into its name",
                )
    return [entry for _, entry in found.values()]
