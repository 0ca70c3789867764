"""What the node must know of the repository in which git-lfs runs."""

import os

from megalfs.git import lfs_settings

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from typing import Any


NAME_S_MAX = 10.0  # `git lfs ls-files` can hang after one of its git processes has failed
CONFIG_BYTES_MAX = 64 << 10
COMMITTED = (".megalfs.toml", ".lfsconfig")
# The permission masks of shared repositories. Other repositories use the user's umask.
SHARED = {
    "group": 0o007,
    "true": 0o007,
    "1": 0o007,
    "all": 0o002,
    "world": 0o002,
    "everybody": 0o002,
    "2": 0o002,
}


def git(*argv: str, given: str = "") -> str | None:
    """The output of git; None if it fails. Importing `subprocess` would take longer than all calls of a clone."""
    (stdin, feed), (answer, stdout) = os.pipe(), os.pipe()
    with open(answer, "rb") as output:
        try:
            with open(feed, "wb", buffering=0) as source:  # the input is a few lines, which the pipe holds
                os.set_blocking(feed, False)
                source.write(given.encode())
            actions = [
                (os.POSIX_SPAWN_DUP2, stdin, 0),
                (os.POSIX_SPAWN_DUP2, stdout, 1),
                (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
            ]
            pid = os.posix_spawnp("git", ["git", *argv], os.environ, file_actions=actions)
        finally:
            os.close(stdin)
            os.close(stdout)
        text = output.read().decode("utf-8", "surrogateescape")
    return text if os.waitpid(pid, 0)[1] == 0 else None


class Repository:
    """What the node must know of the repository; found once, at the first transfer."""

    def __init__(self) -> None:
        self.context: dict[str, object] = {}

    def settings(self) -> lfs_settings.LfsSettings:
        """The settings that git-lfs sees."""
        found: Any = self.look()
        return lfs_settings.LfsSettings(found["git"], found["committed"])

    def look(self) -> dict[str, object]:
        """Finds the LFS storage and the sources. `cwd` is the top of the work tree, or a bare repository."""
        if not self.context:
            found = (git("rev-parse", "--git-common-dir", "--git-dir") or ".git\n.git").splitlines()
            common, git_dir = map(os.path.abspath, found)
            settings = lfs_settings.parse_listed(
                git("config", "--null", "--get-regexp", lfs_settings.WANTED_KEYS) or ""
            )
            storage = lfs_settings.storage_at(common, settings.get("lfs.storage", ()))
            mask = mask_of(settings.get("core.sharedrepository", [""])[-1])
            make_directory(storage + "/megalfs", mask)
            (text, where), (lfsconfig, _) = committed_files(is_settled="lfs.url" in settings)
            listed = git("config", "--null", "--file", "-", "--list", given=lfsconfig) if lfsconfig else ""
            self.context = {
                "storage": storage,
                "common": common,
                "git_dir": git_dir,
                "top": os.getcwd(),
                "mode": 0o666 & ~mask,
                "git": settings,
                "committed": lfs_settings.parse_listed(listed or ""),
                "environ": lfs_settings.own_environ(),
                "text": text,
                "where": where,
                "lfsconfig": lfsconfig,
                "runs_custom": True,
            }
        return self.context


def mask_of(shared: str) -> int:
    """The permissions that new files in a repository lack, as git-lfs reads `core.sharedRepository`."""
    umask = os.umask(0o077)
    os.umask(umask)
    if shared.startswith("0") and shared.isdecimal():
        return 0o666 & ~int(shared, 8)
    return SHARED.get(shared.lower(), umask)


def make_directory(path: str, mask: int) -> None:
    """Creates our directory in git-lfs's storage. The node that writes there may belong to another user."""
    if not os.path.isdir(path):
        os.makedirs(path, exist_ok=True)
        os.chmod(path, 0o777 & ~mask | os.stat(os.path.dirname(path)).st_mode & 0o2000)


def committed_files(*, is_settled: bool) -> list[tuple[str, str]]:
    """The text of each file in `COMMITTED`, and where it was found.

    During a clone there is neither a work tree nor an index, and a commit may be older than both files.

    Args:
        is_settled: the clone has used these files before. If it was made by `git init`, it has no `origin/HEAD`.
    """
    decoded, found = lfs_settings.decoded, {}
    for name in COMMITTED:
        if os.path.isfile(name) and not os.path.islink(name):
            with open(name, "rb") as file:
                found[name] = (decoded(file.read(CONFIG_BYTES_MAX)), f"{name} in the work tree")
    revisions = {"": "in the index", "HEAD": "at HEAD", "origin/HEAD": "of the remote"}
    if is_settled:
        revisions |= {"main": "at main", "master": "at master"}
    for revision, where in revisions.items():
        missing = [name for name in COMMITTED if name not in found]
        if not missing:
            break
        answer = git("cat-file", "--batch", given="".join(f"{revision}:{name}\n" for name in missing)) or ""
        for name in missing if answer else []:
            header, _, answer = answer.partition("\n")
            if not header.endswith(" missing"):
                size = int(header.split(" ")[2])
                content = answer.encode("utf-8", "surrogateescape")
                found[name] = (decoded(content[: min(size, CONFIG_BYTES_MAX)]), f"{name} {where}")
                answer = content[size + 1 :].decode("utf-8", "surrogateescape")
    return [found.get(name, ("", "")) for name in COMMITTED]


def file_name(oid: str) -> str:
    """The file name of an object. It is looked up only for error messages."""
    import subprocess

    for revision in ("HEAD", "--all"):
        command, null = ["git", "lfs", "ls-files", "--long", revision], subprocess.DEVNULL
        with subprocess.Popen(command, stdin=null, stdout=subprocess.PIPE, stderr=null) as listing:
            try:
                listed = listing.communicate(timeout=NAME_S_MAX)[0]
            except subprocess.TimeoutExpired:
                listing.terminate()  # git passes this signal on to git-lfs
                break
        for line in listed.decode("utf-8", "surrogateescape").splitlines():
            if line.startswith(oid):
                return line[len(oid) + 3 :]
    return "a file of this repository"
