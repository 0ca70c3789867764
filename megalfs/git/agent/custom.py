"""Runs the user's other transfer agents, such as the Hub's `multipart`, if an LFS server chooses one.

The node lacks the user's environment and terminal, so our agent starts them, as git-lfs would. Its manual
describes the protocol under "Adding Custom Transfer Agents to LFS".
"""

import json
import os
import shlex
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from typing import Any

    from megalfs.git.lfs_settings import LfsSettings

END_S_MAX = 30.0  # git-lfs waits as long
SAID_BYTES = 300


class CustomAgent:
    """One transfer agent. Its process starts at the first transfer, and serves the later ones. Use `close`."""

    def __init__(self, name: str, settings: LfsSettings, remote: str) -> None:
        path, args = (settings.get(f"lfs.customtransfer.{name}.{key}") or "" for key in ("path", "args"))
        self._command = f"{shlex.quote(path)} {args}"
        self._remote = remote
        self._process: subprocess.Popen[bytes] | None = None

    def transfer(
        self, request: Mapping[str, object], reach: Callable[[int], None], *, is_concurrent: bool
    ) -> dict[str, str]:
        """Returns the `path` of a download, or an `error`. An agent that is not concurrent ends afterwards."""
        try:
            if self._process is None:
                self._start(str(request["event"]), is_concurrent=is_concurrent)
            self._send(request)
            while (reply := self._read()).get("event") == "progress":
                reach(int(reply.get("bytesSoFar") or 0))
            if (reply.get("event"), reply.get("oid")) != ("complete", request["oid"]):
                raise ValueError(f"unexpected message {str(reply)[:SAID_BYTES]}")
        except (OSError, ValueError, TypeError) as error:
            return {"error": "; ".join(filter(None, (str(error), self.close())))}
        if not is_concurrent:
            self.close()
        return {"path": os.path.abspath(str(reply.get("path") or ""))}

    def close(self) -> str:
        """Ends the process, and returns the last line of its stderr."""
        if (process := self._process) is None:
            return ""
        self._process = None
        with self._stderr, process:
            with suppress(subprocess.TimeoutExpired):
                process.communicate(b'{"event":"terminate"}\n', END_S_MAX)
            process.kill()
            self._stderr.seek(max(0, os.fstat(self._stderr.fileno()).st_size - SAID_BYTES))
            return self._stderr.read().decode(errors="replace").strip().rpartition("\n")[2]

    def _start(self, operation: str, *, is_concurrent: bool) -> None:
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115 - see `close`
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(
            ["sh", "-c", self._command], stdin=pipe, stdout=pipe, stderr=self._stderr
        )
        init = {"event": "init", "operation": operation, "remote": self._remote}
        self._send({**init, "concurrent": is_concurrent, "concurrenttransfers": 8})  # the default of git-lfs
        self._read()

    def _send(self, message: Mapping[str, object]) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(message).encode() + b"\n")
        self._process.stdin.flush()

    def _read(self) -> dict[str, Any]:
        """The next message. Raises ValueError if there is none, or if it reports an error."""
        assert self._process is not None
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise ValueError("it ended without an answer")
        match json.loads(line):
            case {"error": {**error}}:
                raise ValueError(str(error.get("message"))[:SAID_BYTES])
            case dict(message):
                return message
            case _:
                raise ValueError(f"unexpected message {line[:SAID_BYTES]!r}")
