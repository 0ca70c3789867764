"""Lists the files that publishing a directory takes, and those that it leaves out.

Symlinks to files are followed, because model caches consist of them. A symlink to a directory of the tree is left out,
since its files are there already. One that leads outside may hold a part of the model, or a whole home directory, so
the user must decide. Temporary files, roots, `.git` and the notes of `hf download --local-dir` are skipped silently.
"""

import errno
import heapq
import os
import stat
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, field

from megalfs.engine.chunk.tree import TREE_BYTES_MAX, TREE_ENTRIES_MAX
from megalfs.engine.disk.foreign import is_client_folder
from megalfs.engine.disk.nfs import refreshed
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import is_lost_and_found, kind_of
from megalfs.engine.disk.stamp import Stamp
from megalfs.engine.disk.takeover import is_temporary
from megalfs.engine.protocol.pathrules import (
    escape_for_terminal,
    is_set_aside,
    parents_of,
    path_fault,
    paths_faults,
)
from megalfs.engine.publish.git_ignores import GitIgnores
from megalfs.engine.publish.ignore import (
    IGNORE_NAME,
    IgnoreRule,
    earlier_rules,
    exclude_rules,
    near_misses,
    read_rules,
    verdict,
)
from megalfs.engine.publish.logins import LOGIN, is_login
from megalfs.engine.publish.omissions import NO_OMISSIONS, TRACED_MAX, Omissions
from megalfs.engine.store.own_secrets import OwnSecrets
from megalfs.engine.store.root import is_root
from megalfs.errors import PolicyError, UsageError

PIPED = "piped"  # the directory of a root that has copies of stdin
DEPTH_MAX = 64
FAULTS_SHOWN_MAX = 20
DOUBLED_BYTES_MIN = 1 << 20
EXCLUDED = "excluded"
SECRET = "a secret of megalfs"  # noqa: S105 - a reason
LINE_BYTES = 69  # of a line in a tree, without its size and its path
_CLOSED = "not readable"
_CHOSEN = frozenset({EXCLUDED, "excluded earlier", "unpublished"})  # the reasons that are the user's filters
_LEADS_NOWHERE = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE})


class Allowed(Struct, frozen=True, kw_only=True):
    """What a publication refuses unless the user allows it.

    Attributes:
        links: symlinks to directories outside the tree. They are followed.
        part: a name for a model that is not whole.
    """

    links: bool = False
    part: bool = False


BY_DEFAULT = Allowed()


class FileFound(Struct, frozen=True, gc=False):
    """One file below a directory; `name` is its path there, joined by `/`."""

    name: str
    stamp: Stamp
    is_executable: bool
    is_link: bool

    @property
    def size(self) -> int:
        """In bytes."""
        return self.stamp.size


class Scan(Struct, frozen=True):
    """The files of a directory, sorted by the bytes of their names, and the reason for each name that is left out.

    The name of a directory that is left out ends with a slash.
    """

    directory: Path
    files: list[FileFound] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)
    # Maps the warning of each mistyped rule to a file name that the rule misses.
    missed: dict[str, str] = field(default_factory=dict)
    hub_notes: list[str] = field(default_factory=list)  # the skipped folders of the Hub's clients
    empty: list[str] = field(default_factory=list)  # directories; a tree lists only files

    def warnings(self) -> list[str]:
        """A line for each rule that misses what it was meant for, for empty directories, and for doubled bytes."""
        lines = [f"{name} is not left out: {why}" for why, name in self.missed.items()]
        if self.empty:
            shown = ", ".join(self.empty[:FAULTS_SHOWN_MAX]) + (
                ", ..." if self.empty[FAULTS_SHOWN_MAX:] else ""
            )
            lines.append(f"empty directories are left out: {shown}; a file such as .gitkeep keeps one")
        links = [file for file in self.files if file.is_link and file.size >= DOUBLED_BYTES_MIN]
        plain = {file.stamp for file in self.files if not file.is_link} if links else set()
        if doubled := [file.name for file in links if file.stamp in plain]:
            folder = self.directory / doubled[0].rpartition("/")[0]
            advice = f"; {folder} alone has each file once" if "snapshots/" in doubled[0] else ""
            lines.append(
                f"symlinks such as {doubled[0]} arrive as copies, so their files take twice the space{advice}"
            )
        return list(map(escape_for_terminal, lines))

    def selects(self, name: str) -> bool:
        """False for a path that the user's filters have left out."""
        paths = (name, *(f"{each}/" for each in parents_of(name)))
        return _CHOSEN.isdisjoint(map(self.left_out.get, paths))

    def samples(self) -> list[str]:
        """Paths by which the directory is recognised after a move: what is left out, then the largest files."""
        left_out = [name.removesuffix("/") for name, why in self.left_out.items() if why in _CHOSEN]
        largest = heapq.nlargest(TRACED_MAX, self.files, key=lambda file: file.size)
        return [*left_out[: TRACED_MAX // 2], *(file.name for file in largest)]

    def count_left_out(self) -> int:
        """Counts files. This reads the directories that are left out; an unreadable one counts as a file."""
        return sum(
            sum(len(files) for _, _, files in os.walk(self.directory / name))
            if name.endswith("/") and why != _CLOSED
            else 1
            for name, why in self.left_out.items()
        )


def scan(
    directory: Path,
    exclude: Sequence[str] = (),
    omissions: Omissions = NO_OMISSIONS,
    *,
    refreshes: bool = False,
    allowed: Allowed = BY_DEFAULT,
) -> Scan:
    """Reads a directory.

    Args:
        exclude: gitignore patterns. They outrank earlier ones, which outrank ignore files. `./x` means `/x`.
        refreshes: bypass the attribute cache of NFS, which costs a request for each file.

    Raises:
        PolicyError: names that a pull would refuse, or that differ only in case.
        UsageError: FIFOs, sockets or devices, symlinks to other directories, or more than a tree can list.
    """
    rules, top = exclude_rules(exclude, directory), os.path.realpath(directory)
    scanner = _Scanner(
        Scan(directory),
        top,
        rules,
        omissions,
        GitIgnores(Path(top)),
        OwnSecrets(omissions.secret_files),
        refreshes,
        allowed,
    )
    earlier = [
        rule
        for each in reversed(Path(top).parents)
        for rule in scanner.earlier_in(str(each), omissions.moved)
    ]
    with map_os_errors(f"cannot read {str(directory)!r}"):
        scanner.read(top, "", [], earlier)
    bad_names = [*scanner.bad_names, *paths_faults(file.name for file in scanner.result.files)]
    if faults := [*bad_names, *scanner.bad_files]:
        shown = "; ".join(faults[:FAULTS_SHOWN_MAX])
        more = f"; and {len(faults) - FAULTS_SHOWN_MAX} more" if len(faults) > FAULTS_SHOWN_MAX else ""
        raise (PolicyError if bad_names else UsageError)(
            f"{str(directory)!r} cannot be published: {shown}{more}",
            hint="rename them, move them away, or leave them out with --exclude",
        )
    if links := scanner.outer_links:
        raise UsageError(
            f"{str(directory)!r} has symlinks to directories outside it: {', '.join(links[:FAULTS_SHOWN_MAX])}",
            hint="--follow-links publishes their files too, --exclude leaves them out",
        )
    scanner.result.files.sort(key=lambda file: file.name.encode("utf-8"))
    return scanner.result


class _Scanner(Struct):
    result: Scan
    top: str  # without symlinks, like the paths of `omissions`
    exclude: list[IgnoreRule]
    omissions: Omissions
    git: GitIgnores
    secrets: OwnSecrets
    refreshes: bool
    allowed: Allowed
    tree_bytes: int = 16  # its first line
    outer_links: list[str] = field(default_factory=list)
    link_places: list[str] = field(
        default_factory=list
    )  # the directories of the symlinks that are being followed
    bad_names: list[str] = field(default_factory=list)
    bad_files: list[str] = field(default_factory=list)

    def earlier_in(self, directory: str, names: Iterable[str]) -> list[IgnoreRule]:
        patterns = self.omissions.patterns_of(directory, names)
        return earlier_rules(patterns, directory) if patterns else []

    def read(
        self, directory: str, prefix: str, inherited: list[IgnoreRule], earlier: list[IgnoreRule]
    ) -> None:
        if prefix.count("/") > DEPTH_MAX:
            raise UsageError(f"{directory!r} is nested deeper than {DEPTH_MAX}")
        entries = {entry.name: entry for entry in os.scandir(directory)}
        if prefix and not entries:
            self.result.empty.append(prefix)
        inherited = inherited + _own_rules(directory, prefix, entries)
        rules, earlier = inherited + self.exclude, earlier + self.earlier_in(directory, entries)
        for last, entry in sorted(entries.items()):
            name, is_link = prefix + last, entry.is_symlink()
            is_directory = self._leads_outside(entry) if is_link else entry.is_dir()
            if last == ".git" or is_temporary(last):
                continue
            if is_client_folder(self.top, name):
                self.result.hub_notes.append(entry.path)
                tokens = (
                    each for each in ("token", "stored_tokens") if os.path.lexists(f"{entry.path}/{each}")
                )
                self.result.left_out.update((f"{name}/{each}", LOGIN) for each in tokens)
            elif why_not := self._ignored(entry, name, inherited, earlier, is_directory=is_directory):
                self.result.left_out[name + ("/" if is_directory else "")] = why_not
            elif is_set_aside(last):
                self.result.left_out[name + ("/" if is_directory else "")] = "set aside"
            elif self.omissions.paths and self._is_unpublished(entry):
                self.result.left_out[name + ("/" if is_directory else "")] = "unpublished"
            elif (fault := path_fault(name)) is not None:
                self.bad_names.append(f"'{escape_for_terminal(name)}': {fault}")
            else:
                for why in near_misses(rules, name, is_directory=is_directory) if rules else ():
                    self.result.missed.setdefault(why, name)
                if not is_directory:
                    self._add(entry, name)
                else:
                    (self._follow if is_link else self._enter)(entry, name, inherited, earlier)

    def _enter(
        self, entry: os.DirEntry[str], name: str, inherited: list[IgnoreRule], earlier: list[IgnoreRule]
    ) -> None:
        if self._may_enter(entry, name):
            self.read(
                os.path.realpath(entry) if entry.is_symlink() else entry.path, f"{name}/", inherited, earlier
            )

    def _leads_outside(self, link: os.DirEntry[str]) -> bool:
        """Whether a symlink leads to a directory outside the tree."""
        return os.path.isdir(link) and not Path(os.path.realpath(link)).is_relative_to(self.top)  # noqa: PTH112 - never raises

    def _follow(
        self, link: os.DirEntry[str], name: str, inherited: list[IgnoreRule], earlier: list[IgnoreRule]
    ) -> None:
        real, places = Path(os.path.realpath(link)), self.link_places
        places.append(str(Path(link).parent))
        if not self.allowed.links:
            self.outer_links.append(f"'{name}'")
        elif any(Path(each).is_relative_to(real) for each in places):
            self.bad_files.append(f"'{name}' is a symlink to a directory above itself")
        elif is_own_directory(real):
            self.bad_files.append(f"'{name}' is a symlink into megalfs's own directory")
        else:
            self._enter(link, name, inherited, earlier)
        places.pop()

    def _ignored(
        self,
        entry: os.DirEntry[str],
        name: str,
        inherited: list[IgnoreRule],
        earlier: list[IgnoreRule],
        *,
        is_directory: bool,
    ) -> str:
        """Why a pattern leaves an entry out; empty if none does. The first list with a matching rule decides."""
        for rules, path, why in (
            (self.exclude, name, EXCLUDED),
            (earlier, f"{self.top.rstrip('/')}/{name}", "excluded earlier"),
            (inherited, name, EXCLUDED),
        ):
            if rules and (is_out := verdict(rules, path, is_directory=is_directory)) is not None:
                return why if is_out else ""
        if self.git.hides(name, is_directory=is_directory):
            return "ignored by git"
        return LOGIN if not is_directory and self._is_login(entry) else ""

    def _is_login(self, entry: os.DirEntry[str]) -> bool:
        """`_add` reports a file that cannot be read, and megalfs's own secrets, which no pattern takes."""
        with suppress(OSError):
            found = entry.stat()
            paths = {entry.path, os.path.realpath(entry) if entry.is_symlink() else entry.path}
            if stat.S_ISREG(found.st_mode) and any(
                is_login(each, found.st_size, found.st_mode) for each in paths
            ):
                return not self.secrets.are_in(entry.path, Stamp.of(found))
        return False

    def _may_enter(self, entry: os.DirEntry[str], name: str) -> bool:
        """`lost+found` belongs to the file system. Any other unreadable directory may hold wanted files."""
        if os.access(entry, os.R_OK | os.X_OK, effective_ids=True):
            return not is_root(Path(entry))
        if is_lost_and_found(entry):
            self.result.left_out[f"{name}/"] = _CLOSED
        else:
            self.bad_files.append(f"'{name}' cannot be read: permission denied")
        return False

    def _is_unpublished(self, entry: os.DirEntry[str]) -> bool:
        """A symlink does not bring back an unpublished file. Marks above the directory itself do not count."""
        paths = {entry.path}
        if entry.is_symlink():
            target = Path(os.path.realpath(entry))
            paths |= {
                str(each) for each in (target, *target.parents) if not Path(self.top).is_relative_to(each)
            }
        return not self.omissions.paths.isdisjoint(paths)

    def _add(self, entry: os.DirEntry[str], name: str) -> None:
        is_link = entry.is_symlink()
        try:
            found = refreshed(entry.path, entry.stat()) if self.refreshes else entry.stat()
        except OSError as error:
            if error.errno in _LEADS_NOWHERE:
                self.result.left_out[name] = "broken symlink" if is_link else "just deleted"
            else:
                self.bad_files.append(f"'{name}' cannot be read: {(error.strerror or str(error)).lower()}")
            return
        mode = found.st_mode
        if stat.S_ISREG(mode) and self.secrets.are_in(entry.path, Stamp.of(found)):
            self.result.left_out[name] = SECRET
        elif stat.S_ISREG(mode):
            is_link |= bool(self.link_places)
            self.result.files.append(FileFound(name, Stamp.of(found), bool(mode & stat.S_IXUSR), is_link))
            self.tree_bytes += LINE_BYTES + len(str(found.st_size)) + len(name.encode())
            self._check_limits()
        elif stat.S_ISDIR(mode):
            self.result.left_out[name] = "symlink to a directory"
        else:
            self.bad_files.append(f"'{name}' is a {'symlink to a ' if is_link else ''}{kind_of(mode)}")

    def _check_limits(self) -> None:
        if len(self.result.files) > TREE_ENTRIES_MAX:
            fault = f"it has more than {TREE_ENTRIES_MAX} files"
        elif self.tree_bytes > TREE_BYTES_MAX:
            fault = f"the list of its files has more than {TREE_BYTES_MAX >> 20} MiB"
        else:
            return
        raise UsageError(
            f"{str(self.result.directory)!r} cannot be published: {fault}",
            hint="publish its subdirectories one by one, or leave files out with --exclude",
        )


def _own_rules(directory: str, prefix: str, names: Collection[str]) -> list[IgnoreRule]:
    """The rules of a directory's ignore file."""
    if IGNORE_NAME in names:
        return read_rules(Path(directory, IGNORE_NAME), prefix)
    if f"{IGNORE_NAME}.txt" in names:  # Notepad adds the suffix, and Explorer hides it
        raise UsageError(
            f"{directory!r} has {IGNORE_NAME}.txt, but no {IGNORE_NAME}",
            hint=f"rename it to {IGNORE_NAME}; otherwise its rules leave nothing out",
        )
    return []


def is_own_directory(real: Path) -> bool:
    """Whether a real path is in a root, which holds a private key. Kept models and copies of stdin do not count."""
    root = next((each for each in (real, *real.parents) if is_root(each)), None)
    return root is not None and {"models", PIPED}.isdisjoint(real.relative_to(root).parts)
