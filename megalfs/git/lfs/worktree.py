"""`megalfs pull` in a git work tree: what `git lfs pull` does, without reading every byte twice.

The pull proves the SHA-256 of each file, so git need not: the object is linked into git-lfs's storage as it
is, and git's index gets the new stat data (git_index.py). Without that the next `git status` would hash every
file that was pulled.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.errors import ConfigError, MegalfsError, NotFoundError, StoreError
from megalfs.formats.pointer import POINTER_BYTES_MAX, Pointer
from megalfs.git.gitcmd import git_as_user
from megalfs.git.lfs.git_index import refresh
from megalfs.git.lfs.lookup import CONFIG_NAME, LfsServers, RepositoryFile, find_sources
from megalfs.git.lfs.objects import Objects, object_path
from megalfs.git.lfs.patterns import Filter
from megalfs.git.lfs.server_url import as_reached, spelled_in
from megalfs.git.lfs.setup import LFSCONFIG, git, installed, remote_name, settle_clone
from megalfs.git.lfs.shared_objects import expect_from
from megalfs.git.lfs_agent_login import log_in
from megalfs.git.lfs_settings import WANTED_KEYS, LfsSettings, is_true, own_environ, parse_listed, storage_at
from megalfs.node.threads import in_daemon_thread
from megalfs.store.index import Place
from megalfs.store.link_file import link_file
from megalfs.store.stamp import ChangedError, Stamp

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.formats.ids import Oid
    from megalfs.node.pull.request import Located
    from megalfs.store.blobs import Store


class WorkTree(Struct, frozen=True):
    """One work tree, and where its LFS objects are: linked work trees share them."""

    top: Path
    storage: Path

    @classmethod
    def find(cls, path: Path) -> WorkTree | None:
        """The work tree that a file or directory is in."""
        directory = path if path.is_dir() else path.parent
        try:
            answer = git("rev-parse", "--show-toplevel", "--git-common-dir", cwd=directory).splitlines()
        except MegalfsError:
            return None
        if len(answer) != 2 or not answer[0]:
            return None  # a bare repository, or inside .git
        top, common = Path(answer[0]), directory / answer[1]
        return cls(top, Path(storage_at(str(common), filter(None, [_config(top, "lfs.storage")]))))

    @property
    def settings(self) -> LfsSettings:
        """What git-lfs finds here, and the agent."""
        listed = committed = ""
        with suppress(StoreError):
            listed = git("config", "--null", "--get-regexp", WANTED_KEYS, cwd=self.top)
        with suppress(StoreError):
            text = self._committed(LFSCONFIG)[0].encode("utf-8", "surrogateescape")
            committed = git_as_user("config", "--null", "--file", "-", "--list", stdin=text).decode(
                "utf-8", "replace"
            )
        return LfsSettings(parse_listed(listed), parse_listed(committed), own_environ())

    def sources(self, settings: Settings) -> LfsServers:
        """Whom to ask, as the agent finds it. Raises UsageError."""
        return find_sources(settings, self.settings.git, *self._committed(CONFIG_NAME), remote=self.remote())

    def named_trackers(self) -> tuple[str, ...]:
        """Those that the repository names."""
        with suppress(ConfigError):
            return RepositoryFile.parse(self._committed(CONFIG_NAME)[0]).trackers
        return ()

    def _committed(self, name: str) -> tuple[str, str]:
        """What the repository itself says in a file, and where; the commit that is checked out may be older than it."""
        path = self.top / name
        if path.is_file() and not path.is_symlink():
            return path.read_text("utf-8", "replace"), f"{name} in the work tree"
        remote = f"refs/remotes/{remote_name(self.top)}/HEAD:"
        for revision, where in ((":", "in the index"), ("HEAD:", "at HEAD"), (remote, "of the remote")):
            with suppress(StoreError):
                text = git_as_user("cat-file", "-p", revision + name, cwd=self.top).decode("utf-8", "replace")
                return text, f"{name} {where}"
        return "", ""

    def keep_to_agent(self, settings: Settings, root: Path) -> None:
        """What the first transfer does in any other clone (`settle_clone`); raises UsageError, StoreError.

        git-lfs itself sees only what is checked out, so it starts no agent in a clone that began at an old commit.
        """
        server = as_reached(spelled_in(self._committed(LFSCONFIG)[0]), self.remote())
        if server and installed():
            common = git("rev-parse", "--git-common-dir", cwd=self.top).rstrip("\n")
            settle_clone(self.top / common / "config", self.sources(settings).lock_server(server), root)

    def offer_agent(self, settings: Settings, root: Path) -> None:
        """As `keep_to_agent`, unless the user has said whom git-lfs asks here; a clone does without it."""
        if not _config(self.top, "lfs.url"):
            with suppress(MegalfsError, OSError):
                self.keep_to_agent(settings, root)

    def remote(self) -> str:
        """The URL of the remote that the current branch follows, or of `origin`; empty when there is none."""
        return _config(self.top, f"remote.{remote_name(self.top)}.url")

    def filter(self, include: Sequence[str], exclude: Sequence[str]) -> Filter:
        """The patterns given, else those of git's configuration or `.lfsconfig`."""
        settings = self.settings
        given = include or [settings.get("lfs.fetchinclude") or ""]
        refused = exclude or [settings.get("lfs.fetchexclude") or ""]
        return Filter(
            tuple(_patterns(given)),
            tuple(_patterns(refused)),
            ignores_case=is_true(settings.get("core.ignorecase") or ""),
        )

    def pointers(self, path: Path, wanted: Filter) -> Iterator[tuple[Path, Pointer]]:
        """The pointer files at or below a path that the filter wants; those of submodules are theirs."""
        for file in [path] if path.is_file() else _files_below(path):
            pointer = _pointer_at(file)
            if pointer is not None and wanted.is_wanted(self.name_of(file)):
                yield file, pointer

    def name_of(self, path: Path) -> str:
        """A path as git names it."""
        return (path.parent.resolve() / path.name).relative_to(self.top.resolve()).as_posix()

    def has_lfs_files(self, paths: Iterable[Path]) -> bool:
        """Whether git-lfs keeps files at or below these paths, pointers or not."""
        wanted = [f":(attr:filter=lfs){path}" for path in paths]
        for argv in ((), ("--with-tree=HEAD",)):  # a clone whose checkout failed has no index
            with suppress(StoreError):
                if git("ls-files", *argv, "--", *wanted, cwd=self.top):
                    return True
        return False

    def prunable(self) -> list[str]:
        """The objects that nothing here needs, by git-lfs's own rules."""
        listed = git("lfs", "prune", "--dry-run", "--verbose", cwd=self.top)
        return sorted(set(re.findall(r"\* ([0-9a-f]{64}) ", listed)))

    def take_in(self, store: Store, pointers: Iterable[Pointer]) -> None:
        """Publishes what git-lfs has already, so that it is not fetched; what is damaged there is left alone."""
        objects, pointers = Objects(store), list(pointers)
        expect_from(self.storage, store, (pointer.oid for pointer in pointers))
        for pointer in pointers:
            path = object_path(self.storage, pointer.oid)
            if not store.holds(pointer.oid) and path.is_file():
                with suppress(MegalfsError):
                    objects.take_in(path, pointer.oid)

    def settle(self, store: Store, files: Iterable[tuple[Path, Oid]]) -> None:
        """After a pull: objects into git-lfs's storage by link, and the files' new state into git's index.

        Args:
            files: those that were wanted; what did not arrive is passed over.

        Raises:
            StoreError: the disk, or git, refused.
        """
        objects, arrived = Objects(store), {}
        for path, oid in files:
            blob = store.at(path)
            if blob is None or blob.oid != oid:
                continue
            arrived[self.name_of(path)] = oid
            objects.give(oid, self.storage)
        # Only where the index names the very object that was proven may git skip looking at the file.
        proven = [name for name, oid in self._index_pointers(store, arrived) if arrived[name] == oid]
        if proven:
            answer = git(
                "rev-parse", "--git-path", "index", "--show-object-format", cwd=self.top
            ).splitlines()
            paths = {os.fsencode(name): self.top / name for name in proven}
            refresh(self.top / answer[0], paths, oid_bytes=20 if answer[1] == "sha1" else 32)

    def _index_pointers(self, store: Store, names: Mapping[str, Oid]) -> Iterator[tuple[str, Oid]]:
        """The objects that the index names at these paths; the x-bit of the index is given to the files."""
        listed = self._git("ls-files", "--stage", "-z").decode("utf-8", "surrogateescape")
        entries = [entry.partition("\t")[::2] for entry in listed.split("\0")[:-1]]
        wanted = [(name, *fields.split()[:2]) for fields, name in entries if name in names]
        contents = self._git("cat-file", "--batch", given="".join(f"{blob}\n" for _, _, blob in wanted))
        for name, mode, _ in wanted:
            header, _, contents = contents.partition(b"\n")
            size = int(header.split()[2])
            pointer, contents = Pointer.parse(contents[:size]), contents[size + 1 :]
            if pointer is not None:
                if mode == "100755":
                    self._make_executable(store, self.top / name, pointer.oid)
                yield name, pointer.oid

    @staticmethod
    def _make_executable(store: Store, path: Path, oid: Oid) -> None:
        found = path.lstat()
        if not found.st_mode & 0o100:
            path.chmod(found.st_mode | (found.st_mode & 0o444) >> 2)
            store.record(Place(path, Stamp.of(path.lstat())), oid, None)

    def _git(self, *argv: str, given: str = "") -> bytes:
        return git_as_user(*argv, cwd=self.top, stdin=given.encode("utf-8", "surrogateescape"))


class WorkTreePull(Struct, frozen=True):
    """Pointer files of one work tree that are to be replaced, and whom to ask."""

    tree: WorkTree
    files: tuple[tuple[Path, Pointer], ...]
    sources: LfsServers
    durable: bool

    @classmethod
    def plan(
        cls, targets: Sequence[str], *, include: Sequence[str], exclude: Sequence[str], settings: Settings
    ) -> WorkTreePull | None:
        """What the targets mean when all are paths of one work tree; None for anything else.

        Raises:
            UsageError: what the repository or git's configuration says is no peer or URL.
        """
        paths = [Path(target).absolute() for target in targets]
        if not paths or not all(path.exists() for path in paths):
            return None
        tree = WorkTree.find(paths[0])
        if tree is None or any(WorkTree.find(path) != tree for path in paths[1:]):
            return None
        wanted = tree.filter(include, exclude)
        files = tuple(dict.fromkeys(found for path in paths for found in tree.pointers(path, wanted)))
        if not files and not (wanted.include or wanted.exclude) and not tree.has_lfs_files(paths):
            return None  # nothing here is a pointer; what else it may be is not git's business
        return cls(tree, files, tree.sources(settings), settings.durable)

    @property
    def targets(self) -> list[str]:
        """One file for each object; `settle` makes the others from it."""
        first: dict[Oid, Path] = {}
        for path, pointer in self.files:
            first.setdefault(pointer.oid, path)
        return [str(path) for path in first.values()]

    async def locate(self) -> tuple[dict[Oid, Located], list[str]]:
        """Where the repository's LFS servers and buckets have the objects, and what they refused."""
        from megalfs.git.lfs.client import LfsClient
        from megalfs.git.lfs.origins import locate

        async def ask(server: str, operation: str) -> bytes:
            top = str(self.tree.top)
            return json.dumps(
                await in_daemon_thread(log_in, server, operation, self.tree.remote(), top)
            ).encode()

        client = LfsClient(ask)
        try:
            return await locate(client, self.sources.servers, (pointer for _, pointer in self.files))
        finally:
            await client.close()

    def prepare(self, store: Store, settings: Settings) -> None:
        """Takes up what git-lfs has already, and has git-lfs ask megalfs from now on, unless its user said whom."""
        self.tree.offer_agent(settings, store.root.path)
        self.tree.take_in(store, (pointer for _, pointer in self.files))

    def settle(self, store: Store) -> None:
        """As `WorkTree.settle`, for what arrived."""
        for path, pointer in self.files:
            blob = store.at(path)
            if blob is None and str(path) not in self.targets and _pointer_at(path) == pointer:
                with suppress(NotFoundError, ChangedError), store.open(pointer.oid) as opened:
                    link_file(
                        opened.path, path, mode="auto", to_work_tree=True, replace=True, durable=self.durable
                    )
                    store.record(Place(path, Stamp.of(path.lstat())), pointer.oid, None)
        self.tree.settle(store, ((path, pointer.oid) for path, pointer in self.files))


def _files_below(directory: Path) -> Iterator[Path]:
    for folder, folders, files in os.walk(directory):
        is_other = Path(folder) != directory
        if is_other and ".git" in (*folders, *files):
            folders.clear()  # a submodule, or another repository
            continue
        folders[:] = sorted(name for name in folders if name != ".git")
        yield from (Path(folder) / name for name in sorted(files))


def _pointer_at(path: Path) -> Pointer | None:
    with suppress(OSError):
        if not path.is_symlink() and path.stat().st_size <= POINTER_BYTES_MAX:
            return Pointer.parse(path.read_bytes())
    return None


def _patterns(texts: Iterable[str]) -> list[str]:
    return [part.strip() for text in texts for part in text.split(",") if part.strip()]


def _config(top: Path, key: str) -> str:
    """One value of git's configuration."""
    with suppress(StoreError):
        return git("config", "--get", key, cwd=top).rstrip("\n")
    return ""
