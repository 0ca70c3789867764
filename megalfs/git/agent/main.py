"""The agent's side of git-lfs's protocol for custom transfers.

Messages for the user go into `complete.error.message`, the only agent output that git-lfs shows. Modules that only a
push, a prune or a login needs are imported where they are used.
"""

import os
import sys

from megalfs.engine.disk.machine import read_text
from megalfs.git import lfs_settings
from megalfs.git.agent.line import Line
from megalfs.git.agent.node import NODE_POLL_S, root_directory, running_node, socket_lock, start_node
from megalfs.git.agent.parent import GIT_LFS_PID, session_name, tell, tell_left
from megalfs.git.agent.repository import Repository, file_name, git, make_directory, mask_of
from megalfs.git.agent.wire import AgentProgress, FailedError, GitLeftError, NodeLostError, Wire

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from typing import Any

    from megalfs.git.agent.custom import CustomAgent
    from megalfs.git.agent.push import Push


FINISH_S_MAX = 5.0  # for the notes about a push, such as that no other machine has its objects
TRIES_MAX = 4  # a node that ended while we waited is started again


class Agent:
    """One process's part of the protocol."""

    def __init__(self, wire: Wire, root: str, *, is_first: bool) -> None:
        self._wire = wire
        self._root = root
        self._is_first = is_first  # the first agent has time to spare while git-lfs starts the others
        self._line = Line(wire, root)
        self._repository = Repository()
        self._session = session_name()
        self._remote = ""
        self._found_push: Push | None = None
        self._has_uploaded = False
        self._mode = 0o644  # the permissions of objects in this repository
        self._ready = ""  # the directory where the node puts prefetched objects
        self._pruning: list[str] | None = None  # the flags of the prune that is being verified
        self._placeholders: Any = None  # see absent.py
        self._custom: dict[str, CustomAgent] = {}

    def close(self) -> None:
        """Removes the placeholders, and ends the user's other agents."""
        if self._placeholders is not None:
            self._placeholders.__exit__(None, None, None)
        for agent in self._custom.values():
            agent.close()

    def run(self) -> None:
        """Handles messages until git-lfs sends `terminate` or exits."""
        while (message := self._wire.read()) is not None:
            event = message.get("event")
            if event == "init":
                self._init(message)
            elif event in ("download", "upload"):
                self._transfer(str(event), message)
            elif event == "terminate":
                break
        if self._has_uploaded:
            self._finish()

    def _init(self, message: dict[str, object]) -> None:
        if message.get("operation") not in ("download", "upload"):
            self._wire.send(
                {"error": {"code": 2, "message": f"megalfs does not support this request: {message!r}"}}
            )
            return
        self._remote = str(message.get("remote") or "")
        if not self._wire.has_answered_init:  # the starter never answers for a prune
            from megalfs.git.agent.prune import prune_flags

            words = read_text(f"/proc/{GIT_LFS_PID}/cmdline").split("\0")[1:]
            if (flags := prune_flags(words)) is not None:
                self._verify(flags)
                return
            # The lock picks one agent of the run, and lasts until that agent exits.
            if (
                words[:1] in (["push"], ["pre-push"])
                and socket_lock(f"megalfs-push {self._session}") is not None
            ):
                try:
                    self._show_absent()
                except FailedError, NodeLostError, OSError:  # the first transfer reports the error
                    pass
            self._wire.send({})
        # After the answer: a fork takes a millisecond that git-lfs need not wait for.
        try:
            has_started = running_node(self._root) is None and start_node(self._root)
            if has_started or (self._is_first and message["operation"] == "download"):
                self._repository.look()  # the node will ask for it
        except OSError:  # the first transfer reports the error
            pass

    def _show_absent(self) -> None:
        """Makes git-lfs pass on the objects that this clone lacks, unless the user has allowed it to skip them."""
        found, settings = self._repository.look(), self._repository.settings()
        if lfs_settings.is_true(settings.get("lfs.allowincompletepush") or ""):
            return
        commits = self._push().widest_range()
        question = {"event": "absent", "session": self._session, "commits": commits}
        reply = next(self._line.ask(question | {name: found[name] for name in ("git_dir", "storage")}))
        if isinstance(sizes := reply.get("absent"), dict) and sizes:
            from megalfs.git.agent.absent import placeholders

            mask = mask_of(settings.get("core.sharedrepository") or "")
            shown = placeholders(sizes, GIT_LFS_PID, lambda path: make_directory(path, mask))
            shown.__enter__()
            self._placeholders = shown

    def _push(self) -> Push:
        from megalfs.git.agent.push import Push

        self._found_push = self._found_push or Push.above(GIT_LFS_PID, git, self._remote)
        return self._found_push

    def _verify(self, flags: list[str]) -> None:
        """Accepts `init` only if the objects to prune exist elsewhere. git-lfs checks only that the agent starts.

        `git lfs fetch --prune` sends the same `init` for its downloads, so they fail too.
        """
        from megalfs.git.agent.prune import LISTS

        error = "the objects were not verified"
        if LISTS not in os.environ:
            self._pruning = flags
            try:
                reply = self._ask("verify", {}, AgentProgress(self._wire, "", 0))
                error = str(reply.get("error") or "")
            except (FailedError, OSError) as failed:
                error = str(failed)
            self._pruning = None
            if error:
                tell(f"megalfs: {error}\n")
        self._wire.send({"error": {"code": 2, "message": error}} if error else {})

    def _transfer(self, event: str, message: dict[str, object]) -> None:
        oid, size = str(message.get("oid")), message.get("size")
        total = size if isinstance(size, int) else 0
        progress = AgentProgress(self._wire, oid, total)
        try:
            if (reply := self._find_ready(event, oid)) is None:
                # git-lfs gives the other seven agents no work until the first reports a byte.
                progress.reach(1)
                reply = self._ask(event, message, progress)
            if "error" in reply:
                raise FailedError(str(reply["error"]))
            self._ready = str(reply.get("ready") or self._ready)
            self._mode = int(str(reply.get("mode") or self._mode))
            if event == "download":
                self._take(str(reply["path"]))
        except (FailedError, OSError) as error:  # if the agent exited, git-lfs would report only EOF
            text = f"megalfs: {file_name(oid)} ({oid}): {error}"
            self._wire.send({"event": "complete", "oid": oid, "error": {"code": 2, "message": text}})
            return
        place = {"path": reply["path"]} if event == "download" else {}
        self._wire.send(*progress.news(total), {"event": "complete", "oid": oid, **place})

    def _take(self, path: str) -> None:
        """Gives an object the permissions that it has in this repository."""
        try:
            mode = os.stat(path).st_mode
        except OSError:
            raise FailedError(
                f"the node put the file at {path!r}, but git cannot see it: the node has different mounts, "
                "such as those of another job or container; type: megalfs node stop"
            ) from None
        if mode & 0o777 != self._mode:
            os.chmod(path, self._mode)

    def _find_ready(self, event: str, oid: str) -> dict[str, object] | None:
        """The reply for an object in the ready directory, which needs no request. An oid with a slash is invalid."""
        path = f"{self._ready}/{oid}"
        if not self._ready or "/" in oid:
            return None
        if event == "download":
            return {"path": path} if os.access(path, os.F_OK) else None
        try:
            os.unlink(path)
        except OSError:
            return None
        return {"done": True}

    def _ask(self, event: str, message: dict[str, object], progress: AgentProgress) -> dict[str, object]:
        question = {name: message.get(name) for name in ("oid", "size", "path", "action")}
        question |= {"event": event, "session": self._session}
        self._has_uploaded |= event == "upload"
        if self._repository.context:
            question["context"] = self._context()
        lost = ""
        for _ in range(TRIES_MAX):
            try:
                for reply in self._line.ask(question):
                    if reply.get("wants") == "login":
                        self._log_in(reply)
                    elif reply.get("wants") == "transfer":
                        self._run_custom(reply, progress)
                    elif "bytes" not in reply:
                        break
                    else:
                        progress.reach(int(str(reply["bytes"])))
                if "wants" not in reply:
                    return reply
                # The first agent of a run tells the node of the repository, for all of them.
                question["context"] = self._context()
            except NodeLostError as error:
                lost = str(error)
                self._wire.wait(None, NODE_POLL_S)
        raise FailedError(f"the megalfs node of {self._root} does not answer: {lost}; try: megalfs status")

    def _log_in(self, wanted: dict[str, Any]) -> None:
        """Prompts the user, which the node cannot do."""
        from megalfs.git.agent.login import log_in

        server, operation, refused = wanted["server"], wanted["operation"], wanted.get("refused") or ()
        found = log_in(server, operation, self._remote, refused=refused)
        self._reply({"event": "login", "server": server, "login": found})

    def _run_custom(self, wanted: dict[str, Any], progress: AgentProgress) -> None:
        """Passes a transfer to the user's agent that the server chose."""
        from megalfs.git.agent.custom import CustomAgent

        if (name := str(wanted["agent"])) not in self._custom:
            self._custom[name] = CustomAgent(name, self._repository.settings(), self._remote)
        result = self._custom[name].transfer(
            wanted["request"], progress.reach, is_concurrent=wanted["concurrent"]
        )
        self._reply({"event": "transferred", "id": wanted["id"], "result": result})

    def _reply(self, message: dict[str, object]) -> None:
        """Answers the node on a new connection, since the main one is waiting."""
        line = Line(self._wire, self._root)
        next(line.ask({**message, "session": self._session}))
        line.close()

    def _context(self) -> dict[str, object]:
        context = {"remote": self._remote, **self._repository.look()}
        if self._pruning is not None:
            from megalfs.git.agent.prune import pruned_by

            context["pruned"] = pruned_by(self._pruning)
        if self._has_uploaded and "locked" not in context:
            push = self._push()
            refusal = push.refusal(self._repository.settings())
            more = {"ref": push.ref, "commits": push.commits(), "locked": {"": refusal} if refusal else {}}
            self._repository.context |= more
            context |= more
        return context

    def _finish(self) -> None:
        """Prints the notes about a push, once for all its agents. The git-lfs protocol has no message for them."""
        if running_node(self._root) is None:
            return
        try:
            for reply in self._line.ask({"event": "finish", "session": self._session}, FINISH_S_MAX):
                notes = reply.get("notes")
                for line in notes if isinstance(notes, list) else []:
                    tell(f"megalfs: {line}\n", str(self._repository.look()["storage"]))
                return
        except NodeLostError, FailedError, OSError:
            pass


def check_locks(remote: str) -> None:
    """Prints the notes that agents could not. Fails the pre-push hook if another user has locked a pushed file."""
    from megalfs.git.agent.push import Push

    push = Push.above(os.getppid(), git, remote)
    repository = Repository()
    tell_left(str(repository.look()["storage"]))
    if refusal := push.refusal(repository.settings()):
        os.write(2, f"megalfs: {refusal}\n".encode())
        os._exit(1)


def serve(root: str, early: bytes, *, is_first: bool = False) -> None:
    """Runs one agent on the standard streams."""
    is_unanswered = bool(os.environ.pop("MEGALFS_UNANSWERED", "")) and is_first  # forks inherit the variable
    agent = Agent(Wire(early, is_unanswered=is_unanswered), root, is_first=is_first)
    try:
        agent.run()
    except GitLeftError, KeyboardInterrupt:  # the node notices, and keeps the partial
        pass
    finally:
        agent.close()


def main() -> None:
    """Serves one git-lfs process, or checks locks for the pre-push hook."""
    if sys.argv[1:2] == ["pre-push"]:
        check_locks(sys.argv[2])
        return
    early, root = os.fsencode(os.environ.pop("MEGALFS_EARLY", "")), root_directory()
    if listener := os.environ.pop("MEGALFS_LISTENER", ""):
        from megalfs.git.agent.forks import Forks

        forks = Forks(int(listener), lambda messages: serve(root, messages))
        serve(root, early, is_first=True)
        forks.close()
    else:
        serve(root, early)
    os._exit(0)  # nothing is left to clean up, and git-lfs waits for us
