"""A push: checks, then the objects and a snapshot into storage, then one transaction for all refs."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs import on_disk
from megalfs.errors import BusyError, ConfigError, NotAuthorisedError, PolicyError, StoreError, UsageError
from megalfs.forge.mango.contract import PUSH_REFS_MAX, REF_BYTES_MAX
from megalfs.forge.mango.core.ethereum import address_of
from megalfs.forge.mango.core.snapshots import (
    HEAD,
    IPFS,
    MEGALFS,
    SYMBOLIC,
    MangoSnapshot,
    SnapshotEntry,
    StorageName,
    check_limits,
    default_branch,
    encode_object,
    usable_refs,
)
from megalfs.forge.mango.ethereum_rpc import RevertedError
from megalfs.forge.mango.history import OBJECT_BYTES_MAX, remember_packs
from megalfs.forge.personas import Persona
from megalfs.forge.repos.bundles import kinds_of
from megalfs.forge.repos.table import Repo, Repos
from megalfs.git.gitcmd import git_as_user, run_git

if TYPE_CHECKING:
    from megalfs.forge.mango.account import MangoAccount
    from megalfs.forge.mango.contract import ContractState
    from megalfs.forge.mango.history import MangoHistory
    from megalfs.forge.mango.local_repository import LocalRepository

TRIES = 8
FETCH_FIRST = "fetch first"  # git knows these words and "non-fast forward", and adds its usual advice
_WHO_HAS_IT = {
    IPFS: "only your IPFS node has the data until another node pins it",
    MEGALFS: "only this machine has the data until another one clones it; `megalfs node start` serves it",
}


class RefUpdate(Struct, frozen=True):
    """One ref of a push. An empty `new` deletes it."""

    ref: str
    new: str
    is_forced: bool


class MangoPush:
    """One `git push`. `listed` is the state that git has seen."""

    def __init__(
        self, account: MangoAccount, history: MangoHistory, local: LocalRepository, listed: ContractState
    ) -> None:
        self._account, self._history, self._local, self._listed = account, history, local, listed
        self._old = _branches_and_tags(listed)
        self._version = int(_git_choice("mango.snapshot", "2", "1"))
        networks = (IPFS, MEGALFS) if account.settings.ipfs else (MEGALFS, IPFS)
        self._network = _git_choice("mango.storage", *networks)
        self._stored_bytes = 0

    def run(self, updates: Sequence[RefUpdate], *, is_atomic: bool, is_dry_run: bool) -> dict[str, str]:
        """Returns the reason for each ref that was rejected. Raises MegalfsError if the whole push fails."""
        if len(updates) > PUSH_REFS_MAX:
            raise UsageError(
                f"this push has {len(updates)} refs; the limit is {PUSH_REFS_MAX}",
                hint="push them in several parts",
            )
        self._local.check_format(self._old.values())
        secret, state = self._writer_key(), self._listed
        added: list[SnapshotEntry] = []
        stored_tips: set[str] = set()
        base: set[SnapshotEntry] = set()  # what `added` builds on; a chain reorganisation may remove some
        for _ in range(TRIES):
            updates = [update for update in updates if not self._is_done(update, state)]
            rejected = self._rejections(updates, state)
            if rejected and is_atomic:
                return {update.ref: "atomic push failed" for update in updates} | rejected
            refs = {update.ref: update.new for update in updates if update.ref not in rejected}
            tips = [*filter(None, refs.values())]
            self._check_public(tips)
            if not refs or is_dry_run:
                return rejected
            entries = self._history.entries(state.snapshot_count)
            self._check_compatible(entries)
            if not (stored_tips.issuperset(tips) and base.issubset(entries)):
                added, stored_tips, base = self._store_objects(tips, entries), set(tips), set(entries)
            try:
                self._commit(secret, state, refs, [*entries, *added])
            except RevertedError:
                before, state = state, self._history.contract.state()
                if state == before:
                    raise
                self._old = _branches_and_tags(state)
            else:
                remember_packs(self._local, [entry.git_name for entry in added if entry.is_pack])
                return rejected
        raise BusyError(f"this push lost the race against other pushes {TRIES} times", hint="push again")

    def _writer_key(self) -> bytes:
        secret, contract = self._account.secret(), self._history.contract
        if not contract.is_writer(address := address_of(secret)):
            raise NotAuthorisedError(
                f"{address} is not a writer of this contract",
                hint=f"its owner can run: megalfs mango grant mango://{contract.address} {address}",
            )
        return secret

    def _is_done(self, update: RefUpdate, state: ContractState) -> bool:
        """Whether another transaction, such as that of an interrupted push, has made this change meanwhile."""
        return self._listed.refs.get(update.ref, "") != update.new == state.refs.get(update.ref, "")

    def _rejections(self, updates: Sequence[RefUpdate], state: ContractState) -> dict[str, str]:
        rejected = {update.ref: why for update in updates if (why := self._rejection(update, state))}
        accepted = {update.ref: update.new for update in updates if update.ref not in rejected}
        after = [name for name, value in {**state.refs, **accepted}.items() if value]
        for ref in accepted.keys() & after:
            for other in after:
                if other.startswith(f"{ref}/") or ref.startswith(f"{other}/"):  # no clone could hold both
                    rejected[ref] = f"conflicts with {other!r}"
        return rejected

    def _rejection(self, update: RefUpdate, state: ContractState) -> str | None:
        """A contract cannot read history, so the rules of a git server are applied here."""
        ref, new, old = update.ref, update.new, self._old.get(update.ref)
        if state.refs.get(ref) != self._listed.refs.get(ref):
            return FETCH_FIRST
        if not new:
            return None if old else "remote ref does not exist"
        if not usable_refs([(ref, new)]) or len(ref.encode()) > REF_BYTES_MAX:
            return f"only branches and tags with names of up to {REF_BYTES_MAX} bytes are accepted"
        kinds = self._local.kinds(filter(None, [old, new]))
        if ref.startswith("refs/heads/") and kinds.get(new) != "commit":
            return "a branch must point to a commit"
        if not old or update.is_forced or self._local.succeeds("merge-base", "--is-ancestor", old, new):
            return None
        return "non-fast forward" if old in kinds else FETCH_FIRST

    def _check_public(self, tips: Sequence[str]) -> None:
        """Refuses the history of a private repository, also from a clone, and commits that would expose a persona."""
        if not tips:
            return
        if persona := Persona.at(self._account.root_path):
            persona.check_commits(self._local.common_dir, tips, self._old.values())
        roots = self._local.lines("rev-list", "--max-parents=0", "--stdin", stdin=tips)
        with closing(Repos(self._account.root())) as repos:
            shared = repos.at(self._local.common_dir.resolve())
            private = [
                repo for repo in ([shared] if shared else repos.all()) if repos.access.readers(repo.id)
            ]
        has_readers = any(shared or _has_history(repo, roots) for repo in private)
        is_invited = self._local.succeeds("config", "--get-regexp", r"^remote\..*\.url$", "[?&]invite=")
        if has_readers or (is_invited and not shared):
            raise PolicyError(
                "this repository is private, and everything in mango is public",
                hint="to make it public: megalfs repo add --reader all",
            )

    def _check_compatible(self, entries: Sequence[SnapshotEntry]) -> None:
        self._local.check_format(entry.git_name for entry in entries)
        if self._version == 1 and (self._network != IPFS or any(entry.is_pack for entry in entries)):
            raise UsageError("mango.snapshot=1 needs IPFS, and a contract that has no packs yet")

    def _store_objects(self, tips: Sequence[str], entries: Sequence[SnapshotEntry]) -> list[SnapshotEntry]:
        revisions = [*tips, *(f"^{name}" for name in self._local.kinds(self._old.values()))]
        shallow = self._local.common_dir / "shallow"
        cuts = set(shallow.read_text(encoding="ascii").split()) if on_disk.exists(shallow) else set()
        if cuts and cuts.intersection(self._local.lines("rev-list", "--stdin", stdin=revisions)):
            raise UsageError(
                "this clone is shallow, so the history would be incomplete", hint="git fetch --unshallow"
            )
        pack = self._local.make_pack(revisions)  # also for version 1, since this checks the objects
        if pack is None:
            return []
        if self._version == 1:
            return list(self._store_singly(revisions, {entry.git_name for entry in entries}))
        path, checksum = pack
        return [SnapshotEntry(checksum, self._count(self._history.storage.put(self._network, path)))]

    def _store_singly(self, revisions: Sequence[str], known: set[str]) -> Iterator[SnapshotEntry]:
        names = self._local.lines("rev-list", "--objects", "--no-object-names", "--stdin", stdin=revisions)
        check_limits(entries=len(known.union(names)))
        for name, kind in self._local.kinds(name for name in names if name not in known).items():
            encoded = encode_object(kind, self._local.content(kind, name))
            if len(encoded) > OBJECT_BYTES_MAX:
                raise PolicyError(
                    f"with mango.snapshot=1 an object has at most {OBJECT_BYTES_MAX} bytes: {name}"
                )
            stored = self._count(self._history.storage.put_bytes(IPFS, encoded))
            yield SnapshotEntry(name, StorageName(IPFS, stored.name))

    def _commit(
        self, secret: bytes, state: ContractState, refs: Mapping[str, str], entries: Sequence[SnapshotEntry]
    ) -> None:
        after = usable_refs({**state.refs, **refs}.items())
        if HEAD not in after and (branch := default_branch(after)):
            after[HEAD] = SYMBOLIC + branch
            refs = {**refs, HEAD: after[HEAD]}
        snapshot = MangoSnapshot(self._version, after, tuple(entries)).encode()
        stored = self._count(self._history.storage.put_bytes(self._network, snapshot))
        gas = self._history.contract.push(secret, state, refs, stored)
        self._account.say(
            f"snapshot {state.snapshot_count} is public: {self._stored_bytes} bytes to {self._network}, {gas} gas"
        )
        self._account.say(_WHO_HAS_IT[self._network])

    def _count(self, stored: StorageName) -> StorageName:
        self._stored_bytes += stored.size
        return stored


def _branches_and_tags(state: ContractState) -> dict[str, str]:
    return {name: value for name, value in usable_refs(state.refs.items()).items() if name != HEAD}


def _has_history(repo: Repo, roots: Sequence[str]) -> bool:
    """Whether a branch or tag of a repository begins with one of these commits.

    `repo.root` is not enough: it is random if the repository was shared while empty, and it omits orphan branches.
    """
    if repo.root in roots:
        return True
    with suppress(StoreError):  # the directory is gone
        if repo.path and (here := kinds_of(Path(repo.path), roots)):
            words = ("for-each-ref", "--count=1", *(f"--contains={oid}" for oid in here))
            return bool(run_git(Path(repo.path), *words, "refs/heads", "refs/tags"))
    return False


def _git_choice(name: str, *choices: str) -> str:
    """A setting of git. The first choice is the default."""
    value = choices[0]
    with suppress(StoreError):
        value = git_as_user("config", "--get", name).decode(errors="replace").strip()
    if value not in choices:
        raise ConfigError(f"git's setting {name} is {value[:40]!r}; {' or '.join(choices)} is expected")
    return value
