"""`git-remote-mango`: the conversation with git (gitremote-helpers(7)). stdout is git's, so messages go to stderr."""

import codecs
import os
import sys
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

from megalfs import config
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.net import socks
from megalfs.errors import MegalfsError, NotFoundError, UsageError
from megalfs.forge.mango.account import MangoAccount
from megalfs.forge.mango.contract import ContractState
from megalfs.forge.mango.core.snapshots import HEAD, MangoUrl, default_branch, usable_refs
from megalfs.forge.mango.history import MangoHistory
from megalfs.forge.mango.local_repository import LocalRepository
from megalfs.forge.mango.storage import MangoStorage
from megalfs.forge.repos.core.refs import object_format
from megalfs.git.gitcmd import check_git, git_as_user
from megalfs.remotes.remote_helper import EXIT_FAILED, choose_root, say

PROBLEMS_SHOWN_MAX = 5
_OPTIONS = frozenset({"verbosity", "object-format", "dry-run", "atomic", "cas", "force-if-includes"})
_PARTIAL_OPTIONS = frozenset({"depth", "deepen-since", "deepen-not", "filter"})
_ENVIRON = os.environ  # noqa: TID251 - an entry point


def entry() -> NoReturn:
    """The console script: `git-remote-mango <remote> <url>`."""
    try:
        if len(sys.argv) != 3:
            raise UsageError("git runs this program; it needs a remote and a URL")
        check_git()
        choose_root("")  # in a persona's repository: its key, settings and SOCKS server
        socks.enforce()
        git_dir = Path(_ENVIRON["GIT_DIR"]).absolute() if _ENVIRON.get("GIT_DIR") else None
        # `git gc` removes what a killed helper leaves in `objects`. A linked work tree has no such directory.
        places = [git_dir / "objects", git_dir] if git_dir else []
        parent = next((place for place in places if os.access(place, os.W_OK)), None)
        with map_os_errors("mango"), TemporaryDirectory(prefix="tmp_mango_", dir=parent) as scratch:
            MangoHelper(MangoUrl.parse(sys.argv[2]), git_dir, Path(scratch)).converse()
    except MegalfsError as error:
        _report(error)
        sys.exit(EXIT_FAILED)
    except KeyboardInterrupt:
        sys.exit(EXIT_FAILED)
    sys.exit(0)


def _report(error: MegalfsError) -> None:
    say(str(error))
    if error.hint:
        say(f"hint: {error.hint}")


class MangoHelper:
    """Answers the commands of one git process."""

    def __init__(self, url: MangoUrl, git_dir: Path | None, scratch: Path) -> None:
        self._url, self._git_dir, self._scratch = url, git_dir, scratch
        self._options: dict[str, str] = {}
        self._leases: dict[str, str] = {}
        settings = config.load(flags={}, environ=_ENVIRON)
        self._account = MangoAccount(
            config.root_path(_ENVIRON), settings, config.api_proxies(_ENVIRON), self._note
        )
        self._history = MangoHistory(
            self._account.contract(url.address), MangoStorage(self._account, scratch)
        )

    def converse(self) -> None:
        """Returns when git ends the conversation."""
        for line in _lines():
            match line.split(" ", 2):
                case ["capabilities"]:
                    answer = ["fetch", "push", "option", "object-format", ""]
                case ["option", name, *value]:
                    answer = [self._option(name, "".join(value))]
                case ["list", "for-push"] if self._url.snapshot is not None:
                    raise UsageError(
                        "an earlier snapshot cannot be changed", hint="remove ?snapshot= from the URL"
                    )
                case ["list", *purpose]:
                    answer = [*self._list(with_head=not purpose), ""]
                case ["fetch", _, _]:
                    self._fetch({each.split()[1] for each in (line, *_lines())})
                    answer = [""]
                case ["push", *_]:
                    answer = [*self._push([each.removeprefix("push ") for each in (line, *_lines())]), ""]
                case _:
                    raise UsageError(f"git sent an unknown command: {line[:80]!r}")
            sys.stdout.buffer.write("".join(f"{each}\n" for each in answer).encode(errors="surrogateescape"))
            sys.stdout.buffer.flush()

    def _note(self, line: str) -> None:
        if self._options.get("verbosity") != "0":
            say(line)

    @cached_property
    def _state(self) -> ContractState:
        """The state that the URL means. It is read once, so `fetch` and `push` see what `list` has shown."""
        state, index = self._history.contract.state(), self._url.snapshot
        if index is None:
            return state
        if index >= state.snapshot_count:
            raise NotFoundError(
                f"no snapshot {index}: the contract has {state.snapshot_count}, numbered from 0"
            )
        return ContractState(self._history.refs_at(index), index + 1)

    @cached_property
    def _local(self) -> LocalRepository:
        if self._git_dir is None:
            raise UsageError("not in a git repository")
        return LocalRepository(self._git_dir, self._scratch)

    def _option(self, name: str, value: str) -> str:
        if name == "cas":  # --force-with-lease; git quotes a name that is not ASCII as C does
            if value.startswith('"'):
                value = (
                    codecs.decode(value[1:-1].encode(), "unicode_escape")
                    .encode("latin-1")
                    .decode(errors="replace")
                )
            ref, _, self._leases[ref] = value.rpartition(":")
        elif name in _PARTIAL_OPTIONS and name not in self._options:
            self._note(f"mango always fetches the whole history; the option {name} has no effect")
        self._options[name] = value
        return "ok" if name in _OPTIONS else "unsupported"

    def _list(self, *, with_head: bool) -> Iterator[str]:
        refs = usable_refs(self._state.refs.items())
        branch = default_branch(refs)
        refs.pop(HEAD, None)
        formats = set(map(object_format, refs.values()))
        if len(formats) > 1:
            raise UsageError("the contract mixes SHA-1 and SHA-256 names, which git cannot use")
        if "object-format" in self._options:
            yield from (f":object-format {name}" for name in formats)
        if branch and with_head:
            yield f"@{branch} HEAD"
        yield from (f"{value} {name}" for name, value in sorted(refs.items()))

    def _fetch(self, tips: set[str]) -> None:
        try:
            self._history.fetch(self._local, tips, self._state.snapshot_count)
        finally:
            for problem in self._history.problems[:PROBLEMS_SHOWN_MAX]:
                say(f"warning: {problem}")
            self._history.problems.clear()

    def _push(self, refspecs: Sequence[str]) -> list[str]:
        from megalfs.forge.mango.push import MangoPush, RefUpdate

        updates = []
        for refspec in refspecs:
            source, _, ref = refspec.removeprefix("+").rpartition(":")
            new = source and git_as_user("rev-parse", "--verify", "--end-of-options", source).decode().strip()
            has_lease = ref in self._leases and self._leases[ref] == self._state.refs.get(ref)
            updates.append(RefUpdate(ref, new, refspec.startswith("+") or has_lease))
        try:
            rejected = MangoPush(self._account, self._history, self._local, self._state).run(
                updates,
                is_atomic=self._options.get("atomic") == "true",
                is_dry_run=self._options.get("dry-run") == "true",
            )
        except MegalfsError as error:
            _report(error)
            rejected = {update.ref: "see above" for update in updates}
        return [
            f"error {each.ref} {rejected[each.ref]}" if each.ref in rejected else f"ok {each.ref}"
            for each in updates
        ]


def _lines() -> Iterator[str]:
    """git's lines up to the next empty one."""
    while line := sys.stdin.buffer.readline().rstrip(b"\n"):
        yield line.decode(errors="surrogateescape")
