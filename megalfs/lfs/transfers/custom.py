"""Transfers by the user's other agents. The node asks its waiting agent to run them (git/agent/custom.py)."""

import asyncio
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import nullcontext

from megalfs.errors import OriginRefusedError
from megalfs.git.lfs.git_user import git_user
from megalfs.git.lfs_settings import is_true

Ask = Callable[[dict[str, object], asyncio.Future[object]], Awaitable[None]]
"""Sends a question to the agent of the current task. Returns when the future has the answer, or the agent is gone."""


class CustomAgentError(OriginRefusedError):
    """The user's own transfer agent failed."""


class CustomTransfers:
    """The transfers that our agents have passed on."""

    def __init__(self, ask: Ask) -> None:
        self._ask = ask
        self._results: dict[str, asyncio.Future[object]] = {}
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def run(self, agent: str, request: dict[str, object]) -> str:
        """As `client.RunCustom`."""
        is_concurrent = is_true(git_user().settings.get(f"lfs.customtransfer.{agent}.concurrent") or "true")
        name = secrets.token_hex(8)
        question = {
            "wants": "transfer",
            "id": name,
            "agent": agent,
            "concurrent": is_concurrent,
            "request": request,
        }
        result = self._results[name] = asyncio.get_running_loop().create_future()
        try:
            async with nullcontext() if is_concurrent else self._turns[agent]:
                await self._ask(question, result)
        finally:
            del self._results[name]
        match result.result() if result.done() else None:
            case {"path": str(path)}:
                return path
            case {"error": str(error)}:
                raise CustomAgentError(f"the transfer agent {agent!r} failed: {error}")
            case _:
                raise CustomAgentError(f"the transfer agent {agent!r} was interrupted")

    def ended(self, name: str, result: object) -> None:
        """Takes an agent's report."""
        if (waiting := self._results.get(name)) is not None and not waiting.done():
            waiting.set_result(result)
