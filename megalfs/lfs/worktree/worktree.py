"""`megalfs pull` in a git work tree: what `git lfs pull` does, without reading every byte twice.

The pull proves the SHA-256 of each file, so git need not: the object is linked into git-lfs's storage as it
is, and git's index gets the new stat data (git_index.py). Without that the next `git status` would hash every
file that was pulled.
"""

import json
import logging
import os
import re
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import batched
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.formats.pointer import Pointer
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.publish.ingest import take_up
from megalfs.engine.pull.patterns import Filter
from megalfs.engine.pull.targets import files_below, pointer_at
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.index import Place
from megalfs.engine.writing.link_file import link_file
from megalfs.errors import ConfigError, MegalfsError, NotFoundError, StoreError
from megalfs.forge.repos.shared_objects import reasons_in
from megalfs.git.agent.login import log_in
from megalfs.git.gitcmd import git_as_user
from megalfs.git.lfs.lookup import CONFIG_NAME, LfsServers, RepositoryFile, find_sources, later_trackers
from megalfs.git.lfs.objects import Objects, object_path, storage_of
from megalfs.git.lfs.server_url import as_reached, server_of, spelled_in, ssh_url, usual_server
from megalfs.git.lfs.setup import AGENT, LFSCONFIG, git, installed, remote_name, settle_clone, watch_locks
from megalfs.git.lfs_settings import (
    WANTED_KEYS,
    LfsSettings,
    decoded,
    is_true,
    own_environ,
    parse_listed,
    storage_at,
)
from megalfs.lfs.worktree.pointer_files import (
    PointerFile,
    mark_changing,
    mark_unchanged,
    replaceable,
    unsettled,
)

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.store.reasons import Reasons
    from megalfs.git.lfs.client.client import LfsClient
    from megalfs.syntax.sources import Sources

log = logging.getLogger(__name__)

PATTERNS_PER_COMMAND = 200


class WorkTree(Struct, frozen=True):
    """One work tree, and where its LFS objects are: linked work trees share them."""

    top: Path
    storage: Path

    @classmethod
    def find(cls, path: Path) -> WorkTree | None:
        """The work tree that a file or directory is in."""
        directory = path if on_disk.is_dir(path) else path.parent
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
        """The settings that git-lfs and the agent see in this work tree."""
        listed = committed = ""
        with suppress(StoreError):
            listed = git("config", "--null", "--get-regexp", WANTED_KEYS, cwd=self.top)
        with suppress(StoreError):
            text = self._committed(LFSCONFIG)[0].encode("utf-8", "surrogateescape")
            committed = git_as_user("config", "--null", "--file", "-", "--list", stdin=text).decode(
                "utf-8", "replace"
            )
        directory = self.top  # git-lfs uses the top only when it starts outside the work tree
        with suppress(OSError):
            directory = Path.cwd() if Path.cwd().is_relative_to(self.top) else self.top
        return LfsSettings(parse_listed(listed), parse_listed(committed), own_environ(), str(directory))

    def remotes(self, settings: Settings) -> LfsServers:
        """The repository's sources, as the agent finds them. Raises UsageError."""
        found, name = self.settings, remote_name(self.top)
        text, where = self._committed(CONFIG_NAME)
        later = later_trackers(self.top, name, text)
        configured = found.server(is_push=False) or found.remote_server(name, is_push=False)
        return find_sources(
            settings, found.git, text, where, remote=self.remote(), configured=configured, later=later
        )

    def forge(self, remotes: LfsServers, *, is_asked: bool = False) -> Sequence[str]:
        """The LFS servers of the repository. If it names none, that is the remote's own server.

        Args:
            is_asked: leave that server out if a peer or tracker is known.
        """
        if remotes.servers or (is_asked and remotes.sources):
            return remotes.servers
        server = usual_server(self.settings, remote_name(self.top), self.top, is_push=False)
        is_remote = server.lower().startswith("http") and remotes.is_server(server)
        return [ssh_url(self.remote()) or server] if is_remote else []

    @asynccontextmanager
    async def client(self, before_prompt: Callable[[], None] = lambda: None) -> AsyncIterator[LfsClient]:
        """A client for LFS servers, with the logins, headers, proxies and certificates of this work tree."""
        from megalfs.git.lfs.client.client import LfsClient
        from megalfs.git.lfs.client.logins import REFUSED
        from megalfs.git.lfs.git_user import GIT_USER, GitUser

        async def ask(server: str, operation: str) -> bytes:
            before_prompt()
            found = await in_daemon_thread(
                log_in, server, operation, remote_name(self.top), str(self.top), REFUSED.get(())
            )
            return json.dumps(found).encode()

        client, token = LfsClient(ask), GIT_USER.set(GitUser(self.settings))
        try:
            yield client
        finally:
            GIT_USER.reset(token)
            await client.close()

    def repository_file(self) -> RepositoryFile:
        """The content of `.megalfs.toml` in the work tree; empty if it is missing or invalid."""
        with suppress(ConfigError, OSError):
            return RepositoryFile.parse(decoded((self.top / CONFIG_NAME).read_bytes()))
        return RepositoryFile()

    def _committed(self, name: str) -> tuple[str, str]:
        """The text of a committed file, and where it was found. The checked-out commit may predate the file."""
        path = self.top / name
        if on_disk.is_file(path) and not on_disk.is_symlink(path):
            return decoded(path.read_bytes()), f"{name} in the work tree"
        remote = f"refs/remotes/{remote_name(self.top)}/HEAD:"
        for revision, where in ((":", "in the index"), ("HEAD:", "at HEAD"), (remote, "of the remote")):
            with suppress(StoreError):
                text = decoded(git_as_user("cat-file", "-p", revision + name, cwd=self.top))
                return text, f"{name} {where}"
        return "", ""

    def keep_to_agent(self, settings: Settings, root: Path) -> None:
        """Runs `settle_clone`, as a clone's first transfer normally does; raises UsageError, StoreError.

        git-lfs itself sees only what is checked out, so it starts no agent in a clone that began at an old commit.
        """
        server = as_reached(spelled_in(self._committed(LFSCONFIG)[0]), self.remote())
        if server and installed():
            settle_clone(self._common_dir() / "config", self.remotes(settings).lock_server(server), root)

    def offer_agent(self, settings: Settings, root: Path) -> None:
        """As `keep_to_agent`, unless the user has set `lfs.url`. Ignores errors, since the clone works anyway."""
        with suppress(MegalfsError, OSError):
            if not _config(self.top, "lfs.url"):
                self.keep_to_agent(settings, root)
            elif _config(self.top, "lfs.standalonetransferagent") == AGENT:
                watch_locks(self._common_dir())  # git-lfs may have written its hook since

    def _common_dir(self) -> Path:
        return self.top / git("rev-parse", "--git-common-dir", cwd=self.top).rstrip("\n")

    def remote(self) -> str:
        """The URL of the remote that the current branch follows, or of `origin`; empty when there is none."""
        url = _config(self.top, f"remote.{remote_name(self.top)}.url")
        return url and self.settings.rewritten(url, is_push=False)

    def filter(self, include: Sequence[str], exclude: Sequence[str]) -> Filter:
        """The patterns given, else those of git's configuration or `.lfsconfig`."""
        settings = self.settings
        given = include or [settings.get("lfs.fetchinclude") or ""]
        refused = exclude or [settings.get("lfs.fetchexclude") or ""]
        return Filter.of(given, refused, ignores_case=is_true(settings.get("core.ignorecase") or ""))

    def pointers(self, path: Path, wanted: Filter) -> Iterator[tuple[str, Path, Pointer]]:
        """The wanted pointer files at or below a path, with git's name for each. Submodules are left out."""
        top = self.top.resolve()
        for file in [path] if on_disk.is_file(path) else _files_below(path):
            name = (file.parent.resolve() / file.name).relative_to(top).as_posix()
            is_wanted = wanted.is_wanted(name) and not on_disk.is_symlink(file)
            if is_wanted and (pointer := pointer_at(file, is_named=file == path)) is not None:
                yield name, file, pointer

    def unsettled(self, paths: Sequence[Path], wanted: Filter) -> dict[str, tuple[Path, Pointer]]:
        """The wanted files at or below these paths that a killed pull may have replaced, by git's name."""
        top = self.top.resolve()
        prefixes = tuple(f"{path.resolve()}/" for path in paths)
        return unsettled(top, lambda name: f"{top}/{name}/".startswith(prefixes) and wanted.is_wanted(name))

    def has_lfs_files(self, paths: Iterable[Path]) -> bool:
        """Whether git-lfs keeps files at or below these paths, pointers or not."""
        wanted = [f":(attr:filter=lfs){path}" for path in paths]
        for argv in ((), ("--with-tree=HEAD",)):  # a clone whose checkout failed has no index
            with suppress(StoreError):
                if git("ls-files", *argv, "--", *wanted, cwd=self.top):
                    return True
        return False

    def prunable(self) -> list[str]:
        """The objects that this clone no longer needs, by git-lfs's own rules."""
        listed = git("lfs", "prune", "--dry-run", "--verbose", cwd=self.top)
        return sorted(set(re.findall(r"\* ([0-9a-f]{64}) ", listed)))

    def take_in(self, store: Store, pointers: Iterable[Pointer], reasons: Reasons) -> None:
        """Publishes the intact objects that git-lfs has here or in a remote directory. They are then not fetched."""
        objects, oids = Objects(store), {pointer.oid for pointer in pointers}
        for storage in self._storages():
            new = [
                oid for oid in oids if not store.holds(oid) and os.access(object_path(storage, oid), os.R_OK)
            ]
            for oid, own in reasons_in(storage, store, new, reasons).items():
                with suppress(MegalfsError):
                    objects.take_in(object_path(storage, oid), oid, own)

    def _storages(self) -> list[Path]:
        """The own storage, and that of a remote which is a directory."""
        url = server_of(remote, self.top) if (remote := self.remote()) else ""
        if not url.startswith("file:"):
            return [self.storage]
        return [self.storage, storage_of(Path(unquote(urlsplit(url).path)))]


class WorkTreePull(Struct, frozen=True):
    """The pointer files to replace in one work tree, and the sources of their objects."""

    tree: WorkTree
    files: tuple[PointerFile, ...]
    extended: tuple[PointerFile, ...]  # only git-lfs can run their extensions
    remotes: LfsServers
    durable: bool
    replaced: frozenset[str]  # the names of those `files` that a killed pull may have replaced

    @classmethod
    def plan(
        cls, targets: Sequence[str], *, include: Sequence[str], exclude: Sequence[str], settings: Settings
    ) -> WorkTreePull | None:
        """Plans the pull if all targets are paths in one work tree; else returns None.

        Raises:
            UsageError: the repository or git's configuration has an invalid peer or URL.
        """
        paths = [Path(target).absolute() for target in targets]
        if not paths or not all(on_disk.exists(path) for path in paths):
            return None
        tree = WorkTree.find(paths[0])
        if tree is None or any(WorkTree.find(path) != tree for path in paths[1:]):
            return None
        wanted = tree.filter(include, exclude)
        pointers = {
            name: (file, found) for path in paths for name, file, found in tree.pointers(path, wanted)
        }
        if not pointers and not (wanted.include or wanted.exclude) and not tree.has_lfs_files(paths):
            return None  # the targets may be published names
        if include or exclude:
            below = (
                each for path in paths for each in (files_below(path) if on_disk.is_dir(path) else [path])
            )
            names = [os.path.relpath(each.parent.resolve() / each.name, tree.top) for each in below]
            for pattern in Filter.of(include, exclude, ignores_case=wanted.ignores_case).unmatched(names):
                log.warning("the pattern %r matches no file", pattern)
        left = tree.unsettled(paths, wanted)
        replaced = {
            name: each for name, each in left.items() if name not in pointers and not each[1].extensions
        }
        files = list(
            replaceable(
                tree.top, pointers | replaced, set(paths), protects_lockable=tree.settings.protects_lockable
            )
        )
        plain = tuple(each for each in files if not each.pointer.extensions)
        extended = tuple(each for each in files if each.pointer.extensions)
        return cls(tree, plain, extended, tree.remotes(settings), settings.durable, frozenset(replaced))

    @property
    def missing(self) -> list[PointerFile]:
        """The files that are still pointers."""
        return [file for file in self.files if file.name not in self.replaced]

    @property
    def targets(self) -> list[str]:
        """One file for each object; `settle` makes the others from it."""
        first: dict[Oid, Path] = {}
        for file in self.missing:
            first.setdefault(file.pointer.oid, file.path)
        return [str(path) for path in first.values()]

    def servers(self, named: Sources) -> Sequence[str]:
        """The LFS servers to ask. The remote's own server is left alone if the user names a source."""
        return self.remotes.servers if named else self.tree.forge(self.remotes, is_asked=True)

    def prepare(self, store: Store, settings: Settings, reasons: Reasons) -> None:
        """Takes in the objects that git-lfs has or a killed pull left, and makes the clone use the agent."""
        self.tree.offer_agent(settings, store.root.path)
        self.tree.take_in(store, (file.pointer for file in self.files), reasons)
        for file in self.files:
            if file.name in self.replaced and store.oid_at(file.path) is None:
                take_up(store, file.path, file.pointer.oid, why=given(reasons))
        mark_changing(self.tree.top, self.missing)

    def settle(self, store: Store, reasons: Reasons) -> None:
        """Links the objects that arrived into git-lfs's storage, and updates git's index. Raises StoreError."""
        objects, targets, arrived = Objects(store), set(self.targets), []
        for file in self.files:
            path, oid = file.path, file.pointer.oid
            if str(path) in targets:
                if store.oid_at(path) is None and pointer_at(path) != file.pointer:
                    # A pull of small files only warns if it cannot record them.
                    take_up(store, path, oid, why=given(reasons))
            elif pointer_at(path) == file.pointer:
                with suppress(NotFoundError, ChangedError), store.open(oid) as opened:
                    own = store.access.for_new([oid], reasons)[oid]
                    stamp = link_file(
                        opened.path,
                        path,
                        mode="auto",
                        to_work_tree=True,
                        replace=True,
                        stamp=opened.stamp,
                        durable=self.durable,
                        root=store.root,
                    )
                    store.records.record(Place(path, stamp, own), oid, None)
            if (blob := store.at(path)) is None or blob.oid != oid:
                continue
            objects.give(oid, self.tree.storage)
            found = path.lstat()
            # A file that the user had linked shares its permissions with the original.
            if found.st_mode & 0o777 != file.mode and found.st_nlink == 1 and not on_disk.is_symlink(path):
                path.chmod(file.mode)
                store.records.adopt_bare(path, oid, *given(reasons)(store.access, [(str(path), oid)]))
            arrived.append(file)
        mark_unchanged(self.tree.top, arrived)

    def pull_extended(self, named: Sources) -> None:
        """Lets git-lfs pull the files with extensions. Raises StoreError if one stays a pointer."""
        for file in self.extended:
            for name in file.pointer.extensions:
                # git-lfs would leave an empty file.
                if not _config(self.tree.top, f"lfs.extension.{name}.smudge"):
                    raise StoreError(
                        f"{file.name!r} needs the git-lfs extension {name!r}, which is not configured",
                        hint="git config lfs.extension.NAME.smudge COMMAND",
                    )
        settings = [f"megalfs.peer={each}" for each in named.peers]
        settings += [f"megalfs.tracker={each}" for each in named.trackers]
        flags = [word for each in settings for word in ("-c", each)]
        # A list of patterns cannot quote a comma.
        patterns = [
            "/" + re.sub(r"[\[*?\\]", r"\\\g<0>", each.name).replace(",", "?") for each in self.extended
        ]
        for batch in batched(patterns, PATTERNS_PER_COMMAND, strict=False):
            include = ",".join(batch)
            git(*flags, "lfs", "pull", f"--include={include}", "--exclude=", cwd=self.tree.top)
        for file in self.extended:
            if pointer_at(file.path) == file.pointer:
                raise StoreError(
                    f"git-lfs did not check out {file.name!r}",
                    hint="see why with: git lfs pull",
                )


def _files_below(directory: Path) -> Iterator[Path]:
    for folder, folders, files in os.walk(directory):
        if Path(folder) != directory and ".git" in (*folders, *files):
            folders.clear()  # a submodule, or another repository
            continue
        folders[:] = sorted(name for name in folders if name != ".git")
        yield from (Path(folder) / name for name in sorted(files))


def _config(top: Path, key: str) -> str:
    """One value of git's configuration."""
    with suppress(StoreError):
        return git("config", "--get", key, cwd=top).rstrip("\n")
    return ""
