"""Finds the blobs and trees that a command's TARGETs mean, apart from those of schemes."""

import asyncio
import logging
import shlex
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.names.lookup import Names
from megalfs.engine.names.refusal import UnsureError
from megalfs.engine.net.retries import Patience, Retries
from megalfs.engine.protocol.pathrules import escape_for_terminal, path_fault
from megalfs.engine.pull.name_targets import directory_above, resolve
from megalfs.engine.pull.options import PullOptions, lister_of
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.pull.trees import Trees, is_tree
from megalfs.engine.store.path_marks import BY_PEER
from megalfs.errors import MegalfsError, NotFoundError, TemporaryError, UsageError

if TYPE_CHECKING:
    from megalfs.engine.pull.outcome import Outcome
    from megalfs.engine.store.blobs import Store


log = logging.getLogger(__name__)


NAMES_RETRY_S = 1.0


class Resolver:
    """Resolves the TARGETs of one command, and applies `--include` and `--exclude` to single files."""

    def __init__(
        self,
        store: Store,
        options: PullOptions,
        cwd: Path,
        targets: Sequence[str],
        outcome: Outcome,
        trees: Trees,
    ) -> None:
        self._store = store
        self._options = options
        self._cwd = cwd
        self._targets = targets
        self._outcome = outcome
        self._trees = trees

    async def resolve(self, names: Names) -> list[Wanted]:
        """Raises UsageError for a malformed TARGET. Other failures go to the outcome."""
        targets = [each for each in self._targets if lister_of(each, self._options.schemes) is None]
        wanted: list[Wanted] = []
        has_found = False
        patient_until = asyncio.get_running_loop().time() + self._options.wait_peers_s
        for target in targets:
            try:
                found = await self._read(target, names, patient_until)
            except UsageError as error:
                error.hint = self._dest_hint(target) or error.hint
                raise
            except MegalfsError as error:
                error.hint = self._dest_hint(target) or error.hint
                self._outcome.fail(target, error)
                continue
            if not found:
                self._outcome.notes.append(f"{target}: no pointer files there, nothing to do")
                self._outcome.notes += filter(None, [self._dest_hint(target)])
            wanted += [self._with_source(each) for each in found if self._is_selected(each, target)]
            has_found |= bool(found)
        if has_found and not wanted and len(targets) == len(self._targets):
            self._outcome.fail(targets[0], NotFoundError("--include and --exclude select no file"))
        return wanted

    def _with_source(self, wanted: Wanted) -> Wanted:
        """A link or an oid comes by its own peer, or else by the only peer that the user has named."""
        named = self._options.sources.peers
        peers = wanted.sources.peers or (named if len(named) == 1 else ())
        return wanted if wanted.source or not peers else replace(wanted, source=f"{BY_PEER}{peers[-1]}")

    def _is_selected(self, wanted: Wanted, target: str) -> bool:
        """Filters see a single file by its name, and pointer files by their paths in the directory TARGET."""
        selects = self._options.selects
        if selects is None or is_tree(self._store, wanted):
            return True
        if wanted.name == str(wanted.oid):
            log.warning("--include and --exclude apply to %s only if it is a directory", wanted.name)
            return True
        top = one_spelling(self._cwd / target)
        if wanted.target is not None and top in wanted.target.parents:
            return selects(str(wanted.target.relative_to(top)))
        return selects(wanted.name)

    def _dest_hint(self, target: str) -> str | None:
        """The last of several TARGETs may be meant as the destination, as with cp."""
        is_last = len(self._targets) > 1 and target == self._targets[-1]
        if not is_last or self._options.dest is not None or ":" in target:
            return None
        return f"every argument is a TARGET; to name the destination, type -o {shlex.quote(target)}"

    async def _resolve(self, target: str, names: Names) -> tuple[Wanted, ...]:
        """A TARGET that means nothing else may be a file inside a published directory."""
        try:
            return await resolve(target, cwd=self._cwd, store=self._store, names=names, options=self._options)
        except NotFoundError, UnsureError:
            is_path = "/" in target and path_fault(target) is None and ":" not in target
            if not is_path or (found := await directory_above(target, self._store, names)) is None:
                raise
        directory, inside = found
        entries = (
            (await self._trees.load(directory, is_kept=False)).entries if directory.kind == "tree" else ()
        )
        top = escape_for_terminal(target.removesuffix(f"/{inside}"))
        if (entry := next((each for each in entries if each.path == inside), None)) is None:
            is_folder = any(each.path.startswith(f"{inside}/") for each in entries)
            words = ["--include", f"{inside}/"] if is_folder else ["-n"]
            raise NotFoundError(
                f"'{top}' has no file '{escape_for_terminal(inside)}'",
                hint=f"megalfs pull {shlex.join([top, *map(escape_for_terminal, words)])}",
            )
        name = inside.rpartition("/")[2]
        return (
            replace(
                directory,
                oid=entry.oid,
                name=name,
                in_tree=inside,
                size=entry.size,
                manifest=None,
                kind="blob",
            ),
        )

    async def _read(self, target: str, names: Names, patient_until: float) -> tuple[Wanted, ...]:
        """Resolves one TARGET. Retries temporary errors, since the node that knows a name may still be starting."""
        patience = Patience(patient_until - asyncio.get_running_loop().time(), pause_s_max=NAMES_RETRY_S)
        retries = Retries(patience, is_passing=lambda error: isinstance(error, TemporaryError))
        return await retries.run_async(partial(self._resolve, target, names))
