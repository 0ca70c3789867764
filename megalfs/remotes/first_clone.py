"""The first fetch into an empty repository: the swarm supplies bundles, and git's protocol adds the tip.

This does for any version of git what `git clone --bundle-uri` does in newer ones. The remote helper unpacks the bundles
before it answers `connect`. It creates temporary refs, which git sends as "haves", and removes them at the end. Only
bundles that the owner's signed state names are used.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.errors import StoreError

ANCESTORS_MAX = 3  # git ls-remote, git remote-p2p, and a wrapper of the console script
PREFIX = "refs/bundles/"
_NO_HEAD = (
    b"ref: refs/heads/.invalid\n"  # in a clone that has just begun, and in every repository with reftable
)
_SHA256_BUNDLE = b"# v3 git bundle\n@object-format=sha256\n"
# A bundle has the full history of all branches, so it is not used with options that request less.
_LESS = frozenset({"depth", "deepen-since", "deepen-not", "filter", "followtags"})


class FirstClone:
    """An empty repository into which git fetches the remote's full history."""

    # not a Struct: that import would be a tenth of the helper's startup
    def __init__(self, repository: Path) -> None:
        self.repository = repository

    @classmethod
    def find(cls, git_dir: str | None, options: Mapping[str, str]) -> FirstClone | None:
        """Returns None unless git is making a first full fetch. `options` are those that git sent the helper."""
        if git_dir is None or _LESS & options.keys() or _only_lists():
            return None
        path = Path(git_dir).absolute()
        objects = path / "objects"
        is_empty = (
            on_disk.is_dir(objects)
            and not on_disk.glob(objects / "pack", "*.pack")
            and not on_disk.glob(objects, "[0-9a-f][0-9a-f]")
            and not on_disk.exists(objects / "info" / "alternates")
        )
        return cls(path) if is_empty else None

    @contextmanager
    def holding(self, bundles: Sequence[Path]) -> Iterator[None]:
        """Unpacks bundles in order, and keeps refs to their tips until the context exits.

        git checks the connectivity of these refs. If a bundle fails, git's protocol fetches the missing objects.
        """
        from megalfs.git.gitcmd import run_git  # imports asyncio: 50 ms that other fetches save

        try:
            with suppress(OSError):  # the fetch reports the cause
                self._prepare_for(bundles[0])
            for index, path in enumerate(bundles):
                # As in git's own clone, objects are not checked unless the user's settings require it.
                run_git(
                    self.repository, "fetch", "--quiet", "--no-tags", "--no-write-fetch-head", "--no-auto-gc",
                    path, f"+refs/*:{PREFIX}{index}/*", settings=(("fetch.fsckObjects", "false"),),
                )  # fmt: skip
        except StoreError as error:
            os.write(2, f"megalfs: {error}; the owner sends what is missing\n".encode())
        yield
        with suppress(StoreError):  # git has set refs of its own by now
            names = run_git(self.repository, "for-each-ref", "--format=delete %(refname)", PREFIX)
            run_git(self.repository, "update-ref", "--stdin", stdin=names)

    def _prepare_for(self, bundle: Path) -> None:
        """Sets the object format of a clone, and creates its reftable. git does both only after the remote's answer.

        Before git 2.45 such a clone cannot be told from an empty repository, whose format must not change.
        """
        from megalfs.git.gitcmd import run_git

        tables = self.repository / "reftable"
        if on_disk.exists(tables) or (self.repository / "HEAD").read_bytes() != _NO_HEAD:
            return
        with bundle.open("rb") as file:
            if file.read(len(_SHA256_BUNDLE)) == _SHA256_BUNDLE:
                run_git(self.repository, "config", "--local", "extensions.objectFormat", "sha256")
        if run_git(self.repository, "rev-parse", "--show-ref-format") == b"reftable\n":
            tables.mkdir()


def is_new_clone(git_dir: str | None) -> bool:
    """Whether this is a repository's first fetch, even if `--reference` or `--bundle-uri` gave it objects."""
    if git_dir is None:
        return False
    if FirstClone.find(git_dir, {}) is not None:
        return True
    path = Path(git_dir).absolute()
    has_head_start = on_disk.exists(path / "objects" / "info" / "alternates") or on_disk.exists(path / PREFIX)
    if not has_head_start or on_disk.exists(path / "packed-refs") or _only_lists():
        return False
    from megalfs.git.gitcmd import run_git

    with suppress(StoreError):  # a newer git creates the refs only after it has heard the remote
        return not run_git(path, "for-each-ref", "--count=1", "refs/heads", "refs/remotes", "refs/tags")
    return True


def _only_lists() -> bool:
    """Whether git only lists refs. git does not tell its helper, so this reads the parents' command lines."""
    pid = os.getppid()
    with suppress(OSError, ValueError):
        for _ in range(ANCESTORS_MAX):
            process = Path("/proc") / str(pid)
            words = (process / "cmdline").read_bytes().split(b"\0")
            if b"ls-remote" in words:
                return True
            pid = int((process / "stat").read_text().rpartition(")")[2].split()[1])
    return False
