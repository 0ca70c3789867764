"""Finds the files that a `git push` sends, and checks whether other users have locked any.

git-lfs checks no locks when it uses an agent, whatever `lfs.URL.locksverify` says. It also starts no agent for files
that it does not track. So the agent checks before it sends the first object, and the pre-push hook checks after git-lfs
has run. git passes the pushed refs only to git-lfs, so this module reads them from the command line of the ancestor git
process.

A server that answers the check of locks with 404 or 501 has no locks, and the push goes on. Any other error stops
the push. A 404 also stops it if the forge redirects the repository, as after a rename.
"""

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Protocol

    from megalfs.git.lfs_settings import LfsSettings

    class Git(Protocol):
        """Returns the output of git; None if it fails."""

        def __call__(self, *argv: str) -> str | None: ...


PARENTS_MAX = 8
TIPS_MAX = 1000
WITH_VALUE = {"-o", "--push-option", "--repo", "--receive-pack", "--exec", "--recurse-submodules"}
EVERYTHING = {"--all", "--branches"}
REMOTE_TIPS_MAX = 10_000  # these fit on a command line
MATCHING = ("", ":", "")  # this refspec pushes each branch that the remote has too
# This alias runs git with its trace on stdout. git-lfs shows the status of an HTTP response nowhere else.
TRACED = 'alias.megalfs-traced=!f() { GIT_TRACE=1 git "$@" 2>&1; true; }; f'


class Push:
    """One push to a remote, of some refs."""

    def __init__(
        self,
        git: Git,
        remote: str,
        specs: Sequence[str] = (),
        *,
        is_everything: bool = False,
        is_lfs: bool = False,
    ) -> None:
        """`is_lfs` means `git lfs push`, which has its own rules for the target."""
        self._is_lfs = is_lfs
        self._git = git
        self._remote = remote
        self._specs = [spec.lstrip("+").partition(":") for spec in specs]
        self._is_everything = is_everything

    @classmethod
    def above(cls, pid: int, git: Git, remote: str) -> Push:
        """Reads the push from the command line of a process or its ancestors. Defaults to the current branch."""
        for _ in range(PARENTS_MAX):
            words = _read(f"/proc/{pid}/cmdline").split("\0")[:-1]
            if words and words[0].rpartition("/")[2] in {"git", "git-lfs"} and "push" in words:
                specs = _given(words)[1:] + (["refs/tags/*"] if "--tags" in words else [])
                if {"-d", "--delete"} & set(words):
                    specs = [f":{spec}" for spec in specs]
                specs = specs or _configured(git, remote, is_mirror="--mirror" in words)
                is_lfs = words[0].endswith("git-lfs")
                return cls(git, remote, specs, is_everything=bool(EVERYTHING & set(words)), is_lfs=is_lfs)
            fields = _read(f"/proc/{pid}/stat").rpartition(")")[2].split()
            if len(fields) < 2 or fields[1] in {"0", "1"}:
                break
            pid = int(fields[1])
        return cls(git, remote)

    @property
    def ref(self) -> str:
        """The target branch; empty if it is unknown, as when several are pushed."""
        if self._is_everything or len(self._specs) > 1 or MATCHING in self._specs:
            return ""
        source, _, target = self._specs[0] if self._specs else ("HEAD", "", "")
        if "*" in source:
            return ""
        if target.startswith(("refs/", "heads/", "tags/")):
            return f"refs/{target.removeprefix('refs/')}"
        local = (self._git("rev-parse", "--symbolic-full-name", source) or "").strip()
        if target:
            return f"refs/{'tags' if local.startswith('refs/tags/') else 'heads'}/{target}"
        if self._specs and source in {"HEAD", "@"} and not self._is_lfs:
            return local
        return self._mapped(local) or self._upstream(local) or local

    def _config(self, *argv: str) -> str:
        return (self._git("config", *argv) or "").strip()

    def _mapped(self, local: str) -> str:
        """The target of a ref by `remote.NAME.push`; empty if that names none."""
        for spec in [] if self._is_lfs else self._config("--get-all", f"remote.{self._remote}.push").split():
            source, _, target = spec.lstrip("+").partition(":")
            start, star, end = source.partition("*")
            if source == local or (star and local.startswith(start) and local.endswith(end)):
                target = (target or source).replace("*", local.removeprefix(start).removesuffix(end))
                return target if target.startswith("refs/") else f"refs/heads/{target}"
        return ""

    def _upstream(self, local: str) -> str:
        """The upstream of a branch, if `push.default` makes it the target."""
        branch, mode = f"branch.{local.removeprefix('refs/heads/')}", self._config("push.default")
        if self._is_lfs and mode in {"", "simple"} and self._config(f"{branch}.remote") == self._remote:
            mode = "upstream"
        return self._config(f"{branch}.merge") if mode in {"upstream", "tracking"} else ""

    def _sources(self, tips: Mapping[str, str] | None = None) -> list[str]:
        if self._is_everything:
            return ["--branches"]
        named = [f"--glob={source}" if "*" in source else source for source, _, _ in self._specs if source]
        if MATCHING in self._specs:
            named += (
                ["--branches"] if tips is None else [ref for ref in tips if ref.startswith("refs/heads/")]
            )
        return named if self._specs else ["HEAD"]

    def commits(self) -> list[str]:
        """The pushed tips, and the remote's tips prefixed with `^`. Empty if there are too many to pass on."""
        found = (
            self._git("rev-parse", "--revs-only", *self._sources(), "--not", f"--remotes={self._remote}")
            or ""
        ).split()
        return found if len(found) <= TIPS_MAX else []

    def widest_range(self) -> list[str]:
        """As `commits`, but it includes all that git-lfs may push. git-lfs ignores branches that the remote deleted."""
        if self._is_lfs and self._is_everything:
            return (self._git("rev-parse", "--all") or "").split()
        lasting = (f"refs/remotes/{self._remote}/{name}" for name in ("HEAD", "main", "master"))
        known = (self._git("for-each-ref", "--format=%(objectname)", *lasting) or "").split()
        excluded = known or [f"--remotes={self._remote}"]
        return (self._git("rev-parse", "--revs-only", *self._sources(), "--not", *excluded) or "").split()

    def paths(self, tips: Mapping[str, str] | None = None) -> set[str]:
        """The files that the push changes. Without the remote's `tips`, the result may include extra files."""
        wanted = self._sources(tips)
        if not wanted:
            return set()
        # List only a merge's own changes. The rest belong to commits that are listed too, or that the remote has.
        how = ("-c", "log.showRoot=true", "log", "-z", "--format=", "--name-only", "--no-renames", "-c")
        # Signature output would be glued to the first file name. An invalid revision must not hide the other refs.
        more = ("--no-show-signature", "--ignore-missing", *(f"^{tip}" for tip in (tips or {}).values()))
        listed = self._git(*how, *more, *wanted, "--not", f"--remotes={self._remote}", "--") or ""
        return set(filter(None, listed.replace("\n", "").split("\0")))

    def refusal(self, settings: LfsSettings) -> str:
        """A message that lists the pushed files locked by other users; empty if the push may proceed."""
        if not settings.may_verify_locks(self._remote):
            return ""
        from pathlib import Path

        from megalfs.git.lfs import server_url

        remote = settings.remote_url(self._remote, is_push=True)
        named = [settings.server(is_push=True), settings.remote_server(self._remote, is_push=True)]
        usual = server_url.server_of(remote, Path.cwd())  # a directory or a p2p:// remote has no locks
        servers = [*filter(None, named)] or ([usual] if usual.startswith("http") else [])
        if not any(settings.is_verifying_locks(each, *server_url.aliases(each, remote)) for each in servers):
            return ""
        # With --json, git-lfs would hide that the server did not answer.
        command: tuple[str, ...] = ("lfs", "locks", "--verify", f"--remote={self._remote}")
        listing = self._git(*command)
        if listing is None:
            listing = self._git(*command)  # the first call configured the clone; see setup.py
        own = server_url.server_beside(servers[0], remote)
        if listing is None and own.startswith(("http", "ssh")) and own != servers[0]:
            # A forge lists locks only to writers, so the owner of a fork can ask only the fork.
            command = ("-c", f"lfs.url={own}", *command)
            listing = self._git(*command)
        if listing is None and not self._lacks_locks(command, remote if own else ""):
            return (
                "the server did not list its locks; try: git lfs locks, or after a rename: megalfs lfs init-repo, "
                "or for a server without locks: git config lfs.locksverify false"
            )
        theirs = [line[2:].split("\t") for line in (listing or "").splitlines() if line[:2] == "  "]
        owners = {path.rstrip(): owner.rstrip() for path, owner, *_ in theirs}
        locked = sorted(self.paths() & owners.keys()) if owners else []
        if locked:  # a URL, a mirror and a new remote have no remote-tracking branches
            locked = sorted(self.paths(self._tips(remote)) & owners.keys())
        return ", ".join(f"{path} is locked by {owners[path]}" for path in locked)

    def _tips(self, url: str) -> dict[str, str] | None:
        """The commit of each branch and tag at the remote; None if the remote does not answer."""
        listed = self._git("ls-remote", "--heads", "--tags", "--refs", "--", url)
        if listed is None:
            return None
        lines = (line.partition("\t") for line in listed.splitlines()[:REMOTE_TIPS_MAX])
        return {ref: tip for tip, _, ref in lines if ref}

    def _lacks_locks(self, command: Sequence[str], remote: str) -> bool:
        """Whether the server has no locking API. git-lfs concludes that from the status 404 or 501.

        Args:
            remote: the URL of the git remote, if it is on the server's host.
        """
        trace = (self._git("-c", TRACED, "megalfs-traced", *command) or "").splitlines()
        ends = (line.partition("trace git-lfs: HTTP: ")[2] for line in reversed(trace))
        status = next(filter(str.isdecimal, ends), "")
        if status == "404" and remote.startswith("http"):
            # The old name of a renamed repository may give 404 too, but the forge redirects git from there.
            return self._git("-c", "http.followRedirects=false", "ls-remote", remote, "HEAD") is not None
        return status in {"404", "501"}


def _configured(git: Git, remote: str, *, is_mirror: bool) -> list[str]:
    """The refspecs of a push that names none. An empty list means the current branch."""
    if specs := (git("config", "--get-all", f"remote.{remote}.push") or "").split():
        return specs
    if is_mirror or git("config", "--bool", f"remote.{remote}.mirror") == "true\n":
        return ["refs/*"]
    return [":"] if git("config", "push.default") == "matching\n" else []


def _given(words: Sequence[str]) -> list[str]:
    """Remote and refs of a command line: the words behind `push` that belong to no flag."""
    found: list[str] = []
    is_value = False
    for word in words[words.index("push") + 1 :]:
        if not is_value and not word.startswith("-"):
            is_tag = found[1:][-1:] == ["tag"]  # `git push origin tag v1`
            found = [*found[:-1], f"refs/tags/{word}"] if is_tag else [*found, word]
        is_value = word in WITH_VALUE
    return found


def _read(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except OSError:
        return ""
