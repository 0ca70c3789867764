"""git's configuration for the agent: once per user or system and once per clone.

A repository may not name a transfer agent itself (git-lfs ignores that, for safety). So it spells the URL of its LFS
server as nobody else does (server_url.py), and the user's configuration leads URLs spelled so, and no others, to the
agent. The rest of a clone's life is in one more file that its configuration includes: any commit may be checked out,
also one from before the repository asked for megalfs, and locks go to the server itself.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal, get_args

from megalfs.errors import StoreError
from megalfs.git.gitcmd import git_as_user
from megalfs.git.lfs.lookup import NOBODY
from megalfs.git.lfs.server_url import SCHEMES, spelled_url
from megalfs.git.lfs_settings import CLONES, clone_settings_name
from megalfs.store.files import map_os_errors, write_atomic

Scope = Literal["global", "system", "local"]

AGENT = "megalfs"
# Where the spelled URLs lead. git-lfs asks nobody there but for locks, and nobody listens: that fails at once, once for
# each clone (`_settling_script`).
AGENT_URL = f"http://{NOBODY}/type-that-again/"
# git-lfs takes p2p:// for a host of ssh, but leaves URLs of remote helpers alone; git runs the same helper for both.
_SCHEMES = ("p2p://", "mega://", "megalfs://")
_ALIASES = {
    **{f"url.megalfs::{scheme}": scheme for scheme in _SCHEMES},
    **{f"url.{AGENT_URL}{scheme}/": spelled_url(f"{scheme}://") for scheme in SCHEMES},
}
_LOGIN = f"credential.http://{NOBODY}"
_PARTS = (f"lfs.customtransfer.{AGENT}", f"lfs.{AGENT_URL}", "lfs.megalfs::", _LOGIN, *_ALIASES)
LFSCONFIG = ".lfsconfig"
MEDIA_TYPE = "application/vnd.git-lfs+json"
# git-lfs starts eight agents in turn, and waits until each has answered `init`. So the shell answers, and Python starts
# only for a transfer. `$1` is the pid of git-lfs; `git lfs prune` needs the agent's own answer.
_EARLY_ANSWER = (
    "c=; test -r /proc/$1/cmdline && read -r c </proc/$1/cmdline; case $c in "
    "*git-lfsfilter-process*|*git-lfspre-push*|*git-lfspull*) read -r MEGALFS_INIT; echo {}; read -r MEGALFS_FIRST; "
    "case $MEGALFS_FIRST in *oid*) export MEGALFS_INIT MEGALFS_FIRST;; *) exit;; esac;; esac"
)
HOOK_BYTES_READ = 1024  # lfs/hook.go of git-lfs
_HOOK = f"""
code=$?
test $code = 0 || exit $code
# Added by megalfs: are there locks on what is pushed? `megalfs lfs uninstall` ends it.
command=$(git config lfs.customtransfer.{AGENT}.prepush) || exit 0
exec sh -c "$command" pre-push "$@"
"""


def stub_path() -> Path:
    """The program that git-lfs starts."""
    return Path(__file__).resolve().parents[1] / "lfs_agent_stub.py"


def git(*argv: str, cwd: Path | None = None) -> str:
    """What git answers.

    Raises:
        NotFoundError: there is no git.
        StoreError: git refused; its own words.
    """
    return git_as_user(*argv, cwd=cwd).decode("utf-8", "surrogateescape")


def _wanted(scope: Scope) -> Mapping[str, str]:
    """Keys and values of an installation. The path is quoted by git-lfs, the arguments are read by a shell."""
    agent, by_url, by_scheme, *_ = _PARTS
    return {
        f"{agent}.path": "sh",
        f"{agent}.args": f"-c {shlex.quote(_agent_script(scope))} sh $PPID",
        f"{agent}.concurrent": "true",
        f"{agent}.prepush": _locks_script(),
        f"{by_url}.standalonetransferagent": AGENT,
        # In a clone without a transfer since, locks go there: git-lfs asks for a login first, which settles the clone.
        f"{by_url}.access": "basic",
        f"{_LOGIN}.helper": _settling_script(scope),
        f"{by_scheme}.standalonetransferagent": AGENT,
        f"{by_scheme}.locksverify": "false",  # there are no locks without a server
        **{f"{alias}.insteadof": prefix for alias, prefix in _ALIASES.items()},
    }


def _agent_script(scope: Scope) -> str:
    """Starts the agent. It may be elsewhere by now, or gone: then git-lfs is rid of it, and its user told.

    git-lfs would say only `EOF`, in every repository that asks for megalfs, for ever.
    """
    python, stub = shlex.quote(sys.executable), shlex.quote(str(stub_path()))
    said = (
        "megalfs is not installed here any more. git-lfs does without it from now on: type that again. "
        "To have it back: pipx install . in a clone of megalfs (or pipx install git+URL), then megalfs lfs install"
    )
    answer = json.dumps({"error": {"code": 32, "message": said}})
    return (
        f"test -x {python} && test -f {stub} && {{ {_EARLY_ANSWER}; exec {python} -I -S {stub}; }}; "
        "megalfs --version >/dev/null 2>&1 && exec megalfs lfs agent; "
        f"{_removing_script(scope)}; read -r _; echo {shlex.quote(answer)}"
    )


def _locks_script() -> str:
    """What git's hook runs before a push (`watch_locks`): it fails when others have locked what is pushed."""
    python, stub = shlex.quote(sys.executable), shlex.quote(str(stub_path()))
    return f'test -x {python} && test -f {stub} && exec {python} -I -S {stub} pre-push "$1"; exit 0'


def _settling_script(scope: Scope) -> str:
    """Does what `megalfs lfs install` does in a clone, in the place of a helper that knows a login."""
    install = f"megalfs lfs install{'' if scope == 'global' else f' --{scope}'} >/dev/null 2>&1"
    return (
        f'!f() {{ test "$1" = get || exit; {shlex.quote(sys.executable)} -P -m {install} || {install} || '
        f"{{ {_removing_script(scope)}; }}; echo 'megalfs: locks of this clone are set up now: type that again' >&2; "
        "echo username=nobody; echo password=none; }; f"
    )


def _removing_script(scope: Scope) -> str:
    """Undoes an installation whose program is gone."""
    sections = " ".join(map(shlex.quote, _PARTS))
    return (
        f'for s in {sections}; do git config --{scope} --remove-section "$s" 2>/dev/null; done; '
        f'rm -rf "${{MEGALFS_ROOT:-$HOME/.megalfs}}/{CLONES}"'
    )


def is_current() -> bool:
    """Whether git-lfs would start the agent of this very installation."""
    found = installed()
    return any(found == _wanted(scope) for scope in get_args(Scope))


def installed(scope: Scope | None = None) -> Mapping[str, str]:
    """Which of the keys are set, in one scope or in effect."""
    found = {}
    for key in _wanted("global"):
        with suppress(StoreError):
            found[key] = git("config", *([f"--{scope}"] if scope else []), "--get", key).rstrip("\n")
    return found


def install(scope: Scope) -> bool:
    """Writes the keys; False when all of them stood there already."""
    wanted, found = _wanted(scope), installed(scope)
    for key, value in wanted.items():
        if found.get(key) != value:
            git("config", f"--{scope}", "--replace-all", key, value)
    return found != wanted


def uninstall(scope: Scope, root: Path) -> bool:
    """Removes the keys and nothing else, and what clones of this user include; False when there was none of it."""
    found = installed(scope)
    if scope != "local":
        shutil.rmtree(root / CLONES, ignore_errors=True)
    for key in found:
        git("config", f"--{scope}", "--unset-all", key)
    for section in _PARTS:
        if any(key.rpartition(".")[0] == section for key in found):
            with suppress(StoreError):  # git removed the section with its last key
                git("config", f"--{scope}", "--remove-section", section)
    return bool(found)


def settle_clone(config: Path, url: str, root: Path) -> None:
    """Makes one clone use the agent whatever commit it is at, and `url` as the server that keeps its locks.

    It includes a file of the root, so that `uninstall` ends this for all clones at once: git passes over a file that is
    gone.

    Raises:
        StoreError: somebody else writes the configuration right now.
    """
    watch_locks(config.parent)
    included = clone_settings(url, root)
    text = (
        "# Clones include this to use megalfs, with a server for locks. `megalfs lfs uninstall` removes it.\n"
        f"[lfs]\n\turl = {url}\n\tstandalonetransferagent = {AGENT}\n"
    )
    if not included.is_file():
        with map_os_errors(f"cannot write {str(included)!r}"):
            included.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(included, text.encode())
    ours = f"/{CLONES}/[0-9a-f]+$"
    if _value(config.parent, "--file", str(config), "--get", "include.path", ours):
        git("config", "--file", str(config), "--replace-all", "include.path", str(included), ours)
    else:
        _put_first(config, f"[include]\n\tpath = {included}\n")


def watch_locks(git_dir: Path) -> None:
    """Has git's hook before a push look at the locks of files that git-lfs does not keep.

    git-lfs looks at none in a clone with an agent, and starts no agent where only such files are pushed. It knows its
    own hook by the first 1024 bytes, and refuses `git lfs install` where those are others. So ours stands behind them.
    """
    hook = git_dir / "hooks" / "pre-push"
    with suppress(OSError):
        text = hook.read_text("utf-8")
        own = text.rstrip()
        if own.endswith('git lfs pre-push "$@"') and len(own) < HOOK_BYTES_READ:
            write_atomic(
                hook, (own.ljust(HOOK_BYTES_READ) + _HOOK).encode(), mode=hook.stat().st_mode & 0o777
            )


def _put_first(config: Path, text: str) -> None:
    """Writes above everything else in a file of git's configuration, so that whatever its owner says there wins."""
    lock = config.with_name(f"{config.name}.lock")  # git's own
    with map_os_errors(f"cannot write {str(config)!r}"):
        fd = os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, config.stat().st_mode & 0o777)
        try:
            with os.fdopen(fd, "wb") as file:
                file.write(text.encode("utf-8", "surrogateescape") + config.read_bytes())
            lock.replace(config)
        finally:
            lock.unlink(missing_ok=True)


def clone_settings(url: str, root: Path) -> Path:
    """The file that clones with this server include."""
    return root / CLONES / clone_settings_name(url)


def remote_name(top: Path) -> str:
    """The remote that the current branch follows, else `origin`."""
    with suppress(StoreError):
        branch = git("symbolic-ref", "--short", "-q", "HEAD", cwd=top).rstrip("\n")
        return _value(top, f"branch.{branch}.remote") or "origin"
    return "origin"


def _value(top: Path, *argv: str) -> str:
    """One value of git's configuration; empty when it is not set."""
    with suppress(StoreError):
        return git("config", *argv, cwd=top).rstrip("\n")
    return ""
