"""Personas: separate identities of one user. Each is a root below `ROOT/personas`, with its own key and settings.

persona.toml    its settings; the user's and the system's files do not apply
gitconfig       its name for commits. git includes it in each repository with a remote at p2p://KEY@...

git ignores a missing include, and would then commit under the user's name. So repositories include a copy of
`gitconfig` outside the root, which stays when the root is moved or deleted.
"""

import os
import re
import secrets
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from msgspec import Struct

from megalfs import on_disk
from megalfs.config import PERSONA_FILE, load_with_sources
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.net import socks
from megalfs.engine.store.root import REPOS_NAME, Root
from megalfs.errors import BusyError, MegalfsError, NotFoundError, PolicyError, StoreError, UsageError
from megalfs.git.gitcmd import git_as_user, parse_git_version, run_git, set_socks_proxy
from megalfs.git.lfs_settings import PERSONA_COPIES, PERSONA_KEY
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

DIRECTORY = "personas"
GIT_MIN = (2, 36)  # an older git ignores includeIf.hasconfig, and would commit under the user's own name
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9_-]{0,62})")
_OWN_KEY = re.compile(r"(?:megalfs::)?(?:(?:p2p|mega|megalfs|gittorrent)://)?([\w:]+)@[^/]+/")
_SIGNED_COMMIT = re.compile(rb"^gpgsig", re.MULTILINE)  # rev-list indents the message
_SIGNED_TAG = re.compile(rb"^-----BEGIN (?:PGP|SSH|SIGNED) ", re.MULTILINE)


class Persona(Struct, frozen=True):
    """One persona, known by its root."""

    path: Path

    @classmethod
    def at(cls, root: Path) -> Persona | None:
        """The persona with this root; None for an ordinary root."""
        return cls(root.absolute()) if os.path.isfile(root / PERSONA_FILE) else None  # noqa: PTH113 - never raises

    @property
    def name(self) -> str:
        """The persona's name, which also appears in its commits and notes."""
        return self.path.name

    @property
    def key(self) -> NodeKey:
        """Its node key."""
        return Root.open(self.path, create=False).identity.public_key()

    @property
    def gitconfig(self) -> Path:
        """Its settings for git."""
        return self.path / "gitconfig"

    @property
    def included(self) -> str:
        """The file that its repositories include: a copy of `gitconfig`, which also includes the original."""
        return f"{PERSONA_COPIES}/{self.name}-{socks.user_of(self.path)[:8]}.gitconfig"

    def update_copy(self) -> None:
        """Writes `included` if it is missing or outdated, as after the root has moved. Raises StoreError."""
        copy = Path(self.included).expanduser()
        with map_os_errors(f"cannot write {str(copy)!r}"):
            before = copy.read_bytes() if on_disk.exists(copy) else b""
            if before == self._copy_text():
                return
            former = _config("--file", str(copy), PERSONA_KEY)
            if former not in {"", str(self.path)} and Persona.at(Path(former)):
                return  # this root is a second one, such as a backup
            git_as_user("config", "--file", str(self.gitconfig), PERSONA_KEY, str(self.path))
            copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not before.endswith(b'gitconfig"\n'):  # the last line marks the end of this first step
                write_atomic(copy, self.gitconfig.read_bytes(), durable=True)
                self._include_copy()
            write_atomic(copy, self._copy_text(), durable=True)

    def _copy_text(self) -> bytes:
        path = str(self.gitconfig).replace("\\", "\\\\").replace('"', '\\"')
        return self.gitconfig.read_bytes() + os.fsencode(f'\n[include]\n\tpath = "{path}"\n')

    def _include_copy(self) -> None:
        """Makes git use `included` for the persona's URLs, and in the repositories that its root knows."""
        from megalfs.forge.repos.table import Repos

        for spelling in (self.key.peer_id, self.key.did):
            section = f"includeIf.hasconfig:remote.*.url:p2p://{spelling}@*/**"
            git_as_user("config", "--global", "--replace-all", f"{section}.path", self.included)
        root = Root.open(self.path, create=False)
        if on_disk.exists(root.host / REPOS_NAME):
            with closing(Repos(root)) as repos:
                known = [Path(repo.path) for repo in repos.all() if not repo.is_external]
                known += [Path(clone.path, ".git") for repo in repos.all() for clone in repos.clones(repo.id)]
            for git_dir in known:
                with suppress(MegalfsError):  # it is gone, or another repository is there now
                    self._include(git_dir, only_again=True)

    def _include(self, git_dir: Path, *, only_again: bool = False) -> None:
        """With `only_again`, git fails unless the repository includes the persona's original `gitconfig`."""
        ours = f"/{DIRECTORY}/{self.name}(/|-[0-9a-zA-Z]{{0,8}}\\.)gitconfig$"
        if only_again:
            run_git(
                git_dir, "config", "--local", "--get", "include.path", f"/{DIRECTORY}/{self.name}/gitconfig$"
            )
        run_git(git_dir, "config", "--local", "--replace-all", "include.path", self.included, ours)

    def bind(self, git_dir: Path) -> None:
        """Makes a repository this persona's, whatever its remotes are."""
        own = self.update_proxy()
        self._include(git_dir)
        if socks.server() not in {None, own}:  # from MEGALFS_SOCKS
            set_socks_proxy(git_dir)

    def is_bound(self, git_dir: Path) -> bool:
        """Whether git acts as this persona in a repository."""
        with suppress(StoreError):  # the key is not set
            return git_as_user(f"--git-dir={git_dir}", "config", PERSONA_KEY) == os.fsencode(f"{self.path}\n")
        return False

    def update_proxy(self) -> HostPort | None:
        """Gives git the SOCKS server of `persona.toml`, and returns it. A proxy is never removed."""
        server = load_with_sources(
            flags={}, environ={}, files=[self.path / PERSONA_FILE], warn=lambda _: None
        )[0].socks
        if server and not _config("--file", str(self.gitconfig), "http.proxy").endswith(str(server)):
            settings = socks.git_settings(socks.proxy_url(server, socks.user_of(self.path)))
            for pair in reversed(
                settings.items()
            ):  # http.proxy last, so that an interrupted update is repeated
                git_as_user("config", "--file", str(self.gitconfig), *pair)
        self.update_copy()
        return server

    def check_commits(self, git_dir: Path, tips: Iterable[str], public: Iterable[str] = ()) -> None:
        """Raises PolicyError if new commits or tags have another name, or a time zone other than +0000.

        It also refuses signatures, unless the persona's gitconfig has a `user.signingKey`.

        Args:
            tips: ids of what is about to be published.
            public: ids of what is published already. Commits fetched from a p2p:// remote count as published too.
        """
        name, email = (_config("--file", str(self.gitconfig), f"user.{each}") for each in ("name", "email"))
        own = re.compile(rf"{re.escape(f'{name} <{email}>')} \d+ \+0000".encode())
        tips, known = set(tips), {*public, *_fetched(git_dir)}
        if not tips:
            return
        asked = "".join(f"{line}\n" for line in [*tips, *(f"^{oid}" for oid in known)]).encode()
        raw = run_git(git_dir, "rev-list", "--ignore-missing", "--header", "--stdin", stdin=asked).split(
            b"\0"
        )
        commits = [each for each in raw if not all(map(own.fullmatch, _signers(each)))]
        kinds = run_git(
            git_dir, "cat-file", "--batch-check", stdin="".join(f"{oid}\n" for oid in tips - known).encode()
        )
        annotated = [line.split()[0] for line in kinds.decode().splitlines() if line.split()[1] == "tag"]
        raw_tags = [run_git(git_dir, "cat-file", "tag", oid) for oid in annotated]
        tags = [each for each in raw_tags if not all(map(own.fullmatch, _signers(each)))]
        for found, noun, hint in (
            (
                commits,
                "commit",
                "TZ=UTC git rebase BASE --exec 'git commit --amend --no-edit --reset-author';"
                " BASE is the last public commit, or --root",
            ),
            (tags, "tag", "TZ=UTC git tag --force --annotate NAME NAME^{}"),
        ):
            if found:
                count = f"1 {noun} has" if len(found) == 1 else f"{len(found)} {noun}s have"
                raise PolicyError(
                    f"{count} a name other than {name} <{email}>, or a time zone other than +0000", hint=hint
                )
        is_signed = any(map(_SIGNED_COMMIT.search, raw)) or any(map(_SIGNED_TAG.search, raw_tags))
        if is_signed and not _config("--file", str(self.gitconfig), "user.signingKey"):
            raise PolicyError(
                f"a new commit or tag is signed, and {name} has no signing key of its own",
                hint="TZ=UTC git rebase BASE --exec 'git commit --amend --no-edit --no-gpg-sign',"
                " or TZ=UTC git tag --force --annotate --no-sign NAME NAME^{}",
            )


def _signers(raw: bytes) -> list[bytes]:
    """Name, address and time of the author, committer or tagger of a raw object."""
    return re.findall(rb"^(?:author|committer|tagger) (.*)$", raw.partition(b"\n\n")[0], re.MULTILINE)


def _fetched(git_dir: Path) -> list[str]:
    """The tips of the branches that came from p2p:// remotes."""
    with suppress(StoreError):  # there is no such remote
        keys = run_git(
            git_dir, "config", "--name-only", "--get-regexp", r"^remote\..*\.url$", "^(p2p|mega|megalfs):"
        )
        refs = [
            f"refs/remotes/{key.removeprefix('remote.').removesuffix('.url')}"
            for key in os.fsdecode(keys).split()
        ]
        return run_git(git_dir, "for-each-ref", "--format=%(objectname)", *refs).decode().split()
    return []


def _config(*argv: str) -> str:
    with suppress(StoreError, NotFoundError):
        return os.fsdecode(git_as_user("config", *argv)).rstrip("\n")
    return ""


def _directory(home: Path) -> Path:
    return home.absolute().parent if Persona.at(home) else home.absolute() / DIRECTORY


def all_personas(home: Path) -> list[Persona]:
    """The personas of a root, by name."""
    return [Persona(file.parent) for file in sorted(on_disk.glob(_directory(home), f"*/{PERSONA_FILE}"))]


def persona_named(home: Path, name: str) -> Persona:
    """Raises NotFoundError if there is none."""
    found = next((each for each in all_personas(home) if each.name == name), None)
    if found is None:
        raise NotFoundError(f"there is no persona {name[:80]!r}", hint="megalfs persona list")
    return found


def own_key_in(url: str) -> NodeKey | None:
    """The key that a URL names before its `@`, if any."""
    if found := _OWN_KEY.match(url):
        with suppress(UsageError):
            return NodeKey.parse(found[1])
    return None


def choose_persona(home: Path, words: Sequence[str], paths: Sequence[Path] = ()) -> Persona | None:
    """Chooses the persona that a URL among `words` names before its `@`.

    Falls back to the root's own persona, then to that of `paths`, and then to the current repository's.

    Raises:
        NotFoundError: git is too old, or the repository's persona is gone.
        UsageError: `paths` belong to different identities.
    """
    for each in all_personas(home):
        with suppress(StoreError):  # a read-only home; `persona_of` refuses a clone that has lost its persona
            each.update_copy()
    for key in filter(None, map(own_key_in, words)):
        for persona in all_personas(home):
            if persona.key == key:
                _check_git()
                return persona
    if own := Persona.at(home):
        return own
    here = persona_of(Path()) or _of_bare(home, Path())
    directories = {path if on_disk.is_dir(path) else path.parent for path in paths}
    owners = {persona_of(each) or _of_bare(home, each) or here for each in directories}
    if len(owners) > 1:
        raise UsageError(
            "these paths belong to different identities", hint="type one command for each persona's clone"
        )
    return next(iter(owners), here)


def persona_of(directory: Path) -> Persona | None:
    """The persona of the repository around a directory. A submodule inherits that of its superproject.

    Raises:
        NotFoundError: that persona's root is gone.
    """
    path = None
    with suppress(StoreError, NotFoundError):  # there is no repository, or no git
        found = git_as_user("-C", str(directory), "rev-parse", "--absolute-git-dir")
        own = Path(os.fsdecode(found).removesuffix("\n"))
        for git_dir in (own, *(above.parent for above in own.parents if above.name == "modules")):
            with suppress(StoreError):  # the key is not set
                root = git_as_user(f"--git-dir={git_dir}", "config", PERSONA_KEY)
                path = Path(os.fsdecode(root).removesuffix("\n"))
                break
    if path is None:
        return None
    if (persona := Persona.at(path)) is None:
        raise NotFoundError(
            f"this repository belongs to the persona {path.name}, whose root {str(path)!r} is gone",
            hint=f"set MEGALFS_ROOT to its new place; to act under your own name, delete its file in {PERSONA_COPIES}",
        )
    return persona


def _of_bare(home: Path, directory: Path) -> Persona | None:
    """The persona of a bare repository that git does not discover, because of `safe.bareRepository`.

    A stranger's commit may have written that repository. So it can choose only among the user's own personas.
    """
    if not os.path.isfile(directory / "HEAD"):  # noqa: PTH113 - never raises
        return None
    return next((each for each in all_personas(home) if each.is_bound(directory)), None)


def _check_git() -> None:
    if (found := parse_git_version(git_as_user("version"))) < GIT_MIN:
        raise NotFoundError(
            f"personas need git 2.36 or newer: git {found[0]}.{found[1]} would commit under your own name",
            hint="install a newer git",
        )


def create_persona(home: Path, name: str, server: HostPort | None) -> Persona:
    """Makes a root with a key, and has the user's git commit under the persona's name in its clones.

    Raises:
        UsageError: the name is invalid.
        BusyError: the persona exists.
    """
    if not _NAME.fullmatch(name):
        raise UsageError(
            f"not a name for a persona: {name[:80]!r}", hint="up to 63 letters, digits, '_' and '-'"
        )
    _check_git()
    Root.open(home, create=True)
    persona = Persona(_directory(home) / name)
    if Persona.at(persona.path):
        raise BusyError(f"the persona {name} exists", hint="a key is never replaced; choose another name")
    user = secrets.token_hex(8)
    with map_os_errors(f"cannot write {str(persona.path)!r}"):
        persona.path.parent.mkdir(mode=0o700, exist_ok=True)
        Root.open(persona.path, create=True).identity.load_or_create_key()
        write_atomic(persona.path / socks.USER_FILE, f"{user}\n".encode(), durable=True)
        settings = {PERSONA_KEY: str(persona.path)}
        for role in ("user", "author", "committer"):
            settings |= {f"{role}.name": name, f"{role}.email": f"{name}@persona.invalid"}
        settings |= {f"{command}.gpgSign": "false" for command in ("commit", "tag", "push")}
        settings |= socks.git_settings(socks.proxy_url(server, user)) if server else {}
        for pair in settings.items():
            git_as_user("config", "--file", str(persona.gitconfig), *pair)
        persona.update_copy()
        # The usual ports stay with the user's own node, which the user's programs expect there.
        own = {"socks": server or "", "listen": "0.0.0.0:0", "addr": "127.0.0.1:0" if server else ""}
        lines = ["# The settings of this persona. No other file applies.", "discover = false"]
        lines += [f'{setting} = "{value}"' for setting, value in own.items()]
        write_atomic(persona.path / PERSONA_FILE, "\n".join([*lines, ""]).encode(), durable=True)
    return persona
