"""`Publisher.push` of DTensors: all ranks of a job publish one version together. It needs torch.

A *rank* is one process of a job. A *DTensor* is a tensor of which each rank has a part. Each tensor is dealt to one
rank (`dealing.py`), which gathers its parts (`gathering.py`) and writes it. Read `step.py` first: it has the phases of
a push. `ranks.py` makes all ranks succeed or fail together.

A rank writes into its own root, and the ranks of one machine may share one. The same names, sizes and number of
ranks give the same files, so a step travels as a difference. A tensor that is no DTensor comes from the lowest rank
that has it, and tied weights are written under each name. Each machine removes its own old steps. In `close`, the
lowest rank of each root waits for the followers.

The gloo group has the job's time-out. The keys of the job's machines join the readers.
"""

from megalfs.training.sharded.ranks import Ranks
from megalfs.training.sharded.step import Contribution, ShardedStep

__all__ = ["Contribution", "Ranks", "ShardedStep"]
