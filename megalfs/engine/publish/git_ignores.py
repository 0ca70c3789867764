"""Finds the hidden files that git ignores. Files such as `.env` hold passwords, and `ls` does not show them.

Other ignored files are published, since weights are usually among them. A `.gitignore` counts without a repository too.
"""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from megalfs import on_disk
from megalfs.engine.publish.ignore import IgnoreRule, is_ignored, read_rules

# These hold no secrets, and receivers may need them. `.metadata` lists the shards of a torch checkpoint.
HARMLESS = frozenset({".gitattributes", ".gitignore", ".gitkeep", ".megalfsignore", ".metadata"})


class GitIgnores:
    """The rules for one published directory. It reads them when it meets the first hidden file."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._rules: dict[Path, list[IgnoreRule] | None] = {}

    def hides(self, name: str, *, is_directory: bool) -> bool:
        """Whether a path below the directory is hidden, and git ignores it."""
        if "/." not in f"/{name}" or name.rpartition("/")[2] in HARMLESS:
            return False
        return self._is_ignored(self._top / name, is_directory=is_directory)

    def _is_ignored(self, path: Path, *, is_directory: bool) -> bool:
        rules = self._rules_in(path.parent)
        return rules is None or is_ignored(rules, str(path), is_directory=is_directory)

    def _rules_in(self, directory: Path) -> list[IgnoreRule] | None:
        """The rules for the entries of a directory, by their absolute paths. None if it is ignored itself."""
        if directory not in self._rules:
            self._rules[directory] = self._read(directory)
        return self._rules[directory]

    def _read(self, directory: Path) -> list[IgnoreRule] | None:
        inherited: list[IgnoreRule] = []
        files = [directory / ".gitignore"]
        if _is_work_tree(directory):
            files[:0] = _files_of_repository(directory)
        elif directory != self._top or any(map(_is_work_tree, directory.parents)):
            if self._is_ignored(directory, is_directory=True):
                return None
            inherited = self._rules_in(directory.parent) or []
        prefix = f"{directory}/".replace("//", "/")
        return inherited + [
            rule for file in files if on_disk.is_file(file) for rule in read_rules(file, prefix)
        ]


def _is_work_tree(directory: Path) -> bool:
    return os.path.lexists(directory / ".git")


def _files_of_repository(top: Path) -> list[Path]:
    """The user's own ignore file, and that of the repository."""
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: TID251, PTH111 - as git does
    return [
        top / (_git(top, "config", "--path", "core.excludesFile") or f"{config}/git/ignore"),
        top / (_git(top, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude"),
    ]


def _git(top: Path, *arguments: str) -> str:
    """Empty if git has no answer, as for another user's repository."""
    with suppress(OSError):
        done = subprocess.run(["git", *arguments], cwd=top, capture_output=True, check=False)
        return os.fsdecode(done.stdout).rstrip("\n")
    return ""
