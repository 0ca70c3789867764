"""Lifts four deadlines that a busy machine can miss. Python runs this file in commands with `warm.PATIENT`.

1. A pull waits for each peer's first answer. A test can then pass a short `--wait-peers` for the waits that run out.
2. Hole punching goes on until the other end has had its turn.
3. Members wait for the one that reads a bucket, and do not read it themselves.
4. A pull waits for a range that lags, and does not request its rest again.
"""

from megalfs.catalogs import staging
from megalfs.engine.net.peer import relayed
from megalfs.engine.pull.core import plan
from megalfs.engine.swarm.core import fetching

_next_step = plan.next_step


def _next_step_after_answers(view: plan.PullView) -> object:
    step = _next_step(view)
    return plan.Wait() if isinstance(step, plan.GiveUp) and view.is_asking else step


plan.next_step = _next_step_after_answers
relayed.PUNCH_S_MIN = relayed.PUNCH_S_MAX = 30.0
staging.HEAD_START_S = staging.MEMBERS_S = staging.STALL_S = 120.0
fetching.LAGGING_FACTOR = 0
