"""Writes git's configuration for the agent: once per user or system, and once per clone.

For safety, git-lfs ignores a transfer agent that a repository names. So the repository uses a special spelling for the
URL of its LFS server (server_url.py). The user's configuration routes only URLs with that spelling to the agent.

Each clone's configuration then includes one more file. That file enables the agent at every commit, even one from
before the repository used megalfs. It also sends lock requests to the real server.

git 2.54 and later find the `pre-push` hook in the user's settings, and run it if the work tree has `.lfsconfig`.
For an older git, git-lfs's own hook is extended at the first transfer or by `lfs install`, unless it is behind a
symlink or in `core.hooksPath`. `doctor` reports a missing hook if `.gitattributes` has `lockable` files.
"""

import json
import os
import shlex
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal, get_args

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.errors import StoreError
from megalfs.git.gitcmd import git_as_user
from megalfs.git.lfs.lookup import NOBODY
from megalfs.git.lfs.server_url import SCHEMES, spelled_url
from megalfs.git.lfs_settings import CLONES, clone_settings_name

Scope = Literal["global", "system", "local"]

AGENT = "megalfs"
# The specially spelled URLs are rewritten to this one. git-lfs contacts it only for locks. Nothing listens there, so
# the request fails immediately, once per clone (`_settling_script`).
AGENT_URL = f"http://{NOBODY}/type-that-again/"
# git-lfs mistakes p2p:// for an ssh host, but leaves remote helper URLs alone. git runs the same helper for both.
_SCHEMES = ("p2p://", "mega://", "megalfs://")
_ALIASES = {
    **{f"url.megalfs::{scheme}": scheme for scheme in _SCHEMES},
    **{f"url.{AGENT_URL}{scheme}/": spelled_url(f"{scheme}://") for scheme in SCHEMES},
}
_LOGIN = f"credential.http://{NOBODY}"
_CONFIG_HOOK = f"hook.{AGENT}"
_PARTS = (f"lfs.customtransfer.{AGENT}", f"lfs.{AGENT_URL}", "lfs.megalfs::", _LOGIN, _CONFIG_HOOK, *_ALIASES)
_INCLUDED = f"/{CLONES}/[0-9a-f]+$"  # the paths that `settle_clone` includes
LFSCONFIG = ".lfsconfig"
MEDIA_TYPE = "application/vnd.git-lfs+json"
HOOK_BYTES_READ = 1024  # lfs/hook.go of git-lfs
_COMMAND = f"command=$(git config lfs.customtransfer.{AGENT}.prepush)"
_CHECK = f'if {_COMMAND}; then sh -c "$command" pre-push "$@" || exit; fi'
_OLD_CHECK = f'{_COMMAND} || exit 0\nexec sh -c "$command" pre-push "$@"'  # it skips lines that users append
_HOOK = f"""
code=$?
test $code = 0 || exit $code
# Added by megalfs: checks the locks of the pushed files. `megalfs lfs uninstall` turns this off.
{_CHECK}
"""


def stub_path() -> Path:
    """The program that git-lfs starts."""
    return Path(__file__).resolve().parents[1] / "lfs_agent_stub.py"


def starter_path() -> Path:
    """The program that starts agents faster."""
    return Path(__file__).resolve().parents[3] / "megalfs_ext" / "agent-starter"


def git(*argv: str, cwd: Path | None = None) -> str:
    """The output of git.

    Raises:
        NotFoundError: git is not installed.
        StoreError: git failed; the error has git's message.
    """
    return git_as_user(*argv, cwd=cwd).decode("utf-8", "surrogateescape")


def _wanted(scope: Scope) -> Mapping[str, str]:
    """Keys and values of an installation. git-lfs gives the agent's path and arguments to a shell as one command."""
    agent, by_url, by_scheme, *_ = _PARTS
    return {
        f"{agent}.path": "true",  # that shell runs the script, which saves the start of a second one
        f"{agent}.args": f"; {_agent_script(scope)}",
        f"{agent}.concurrent": "true",
        f"{agent}.prepush": _locks_script(),
        f"{_CONFIG_HOOK}.command": _config_hook_script(),  # first: git fails while an event has no command
        f"{_CONFIG_HOOK}.event": "pre-push",
        f"{by_url}.standalonetransferagent": AGENT,
        # Until a clone's first transfer, lock requests go to AGENT_URL. git-lfs then asks for a login first, and the
        # credential helper configures the clone.
        f"{by_url}.access": "basic",
        f"{_LOGIN}.helper": _settling_script(scope),
        f"{by_scheme}.standalonetransferagent": AGENT,
        f"{by_scheme}.locksverify": "false",  # there are no locks without a server
        **{f"{alias}.insteadof": prefix for alias, prefix in _ALIASES.items()},
    }


def _agent() -> str:
    """The shell command that runs the agent of this installation."""
    return shlex.join([sys.executable, "-I", "-S", str(stub_path())])


def _is_here() -> str:
    """A shell test that this installation still exists."""
    return f"test -x {shlex.quote(sys.executable)} && test -f {shlex.quote(str(stub_path()))}"


def _agent_script(scope: Scope) -> str:
    """The script that starts the agent, even if megalfs has moved.

    If megalfs is gone, the script removes it from git's configuration and tells the user. Otherwise git-lfs would keep
    failing with only `EOF` in every repository that uses megalfs.
    """
    starter = shlex.quote(str(starter_path()))
    said = (
        "megalfs is not installed here any more. git-lfs does without it from now on: type that again. "
        "To have it back: pipx install . in a clone of megalfs (or pipx install git+URL), then megalfs lfs install"
    )
    answer = json.dumps({"error": {"code": 32, "message": said}})
    return (
        f"{_is_here()} && {{ test -x {starter} && exec {starter} $PPID {_agent()}; exec {_agent()}; }}; "
        "megalfs --version >/dev/null 2>&1 && exec megalfs lfs agent; "
        f"{_removing_script(scope)}; read -r _; echo {shlex.quote(answer)}"
    )


def _locks_script() -> str:
    """The script for the pre-push hook (`watch_locks`). It fails if another user has locked a pushed file."""
    return f'{_is_here()} && exec {_agent()} pre-push "$1"; exit 0'


def _config_hook_script() -> str:
    """The hook that git 2.54 and later run for every push. It checks locks where `watch_locks` has added no check."""
    spelled = "|".join(spelled_url(f"{scheme}:") for scheme in SCHEMES)
    return (
        f"f() {{ grep -qsE '({spelled})//' {LFSCONFIG} && command -v git-lfs >/dev/null && "
        f'! grep -qs {AGENT}.prepush "$(git rev-parse --git-path hooks/pre-push)" && {_locks_script()}; }}; f'
    )


def _settling_script(scope: Scope) -> str:
    """A script that acts as a credential helper, and runs `megalfs lfs install` in the clone."""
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
    """Whether git starts the agent of this very installation."""
    script = installed().get(f"{_PARTS[0]}.args", "")
    return _agent() in script


def is_complete() -> bool:
    """Whether the keys are those of this version. An older version wrote fewer, and other scripts."""
    return installed() in map(_wanted, get_args(Scope))


def installed(scope: Scope | None = None) -> Mapping[str, str]:
    """Which of the keys are set, in one scope or in effect."""
    found = {}
    for key in _wanted("global"):
        with suppress(StoreError):
            found[key] = git("config", *([f"--{scope}"] if scope else []), "--get", key).rstrip("\n")
    return found


def install(scope: Scope) -> bool:
    """Writes the keys; False if all of them were already set."""
    wanted, found = _wanted(scope), installed(scope)
    for key, value in wanted.items():
        if found.get(key) != value:
            git("config", f"--{scope}", "--replace-all", key, value)
    return found != wanted


def uninstall(scope: Scope, root: Path) -> bool:
    """Removes only our keys, and the files that this user's clones include; False if no key was set."""
    found = installed(scope)
    if scope != "local":
        shutil.rmtree(root / CLONES, ignore_errors=True)
    else:
        with suppress(StoreError):  # the clone has made no transfer yet
            git("config", "--local", "--unset-all", "include.path", _INCLUDED)
    for key in reversed(list(found)):
        git("config", f"--{scope}", "--unset-all", key)
    for section in _PARTS:
        if any(key.rpartition(".")[0] == section for key in found):
            with suppress(StoreError):  # git removed the section with its last key
                git("config", f"--{scope}", "--remove-section", section)
    return bool(found)


def settle_clone(config: Path, url: str, root: Path) -> None:
    """Makes one clone use the agent at every commit, and `url` as its lock server.

    The clone includes a file in the root. git ignores a missing include, so `uninstall` can undo this for all clones at
    once.

    Raises:
        StoreError: another process is writing the configuration.
    """
    watch_locks(config.parent)
    included = clone_settings(url, root)
    text = (
        "# Clones include this to use megalfs, with a server for locks. `megalfs lfs uninstall` removes it.\n"
        f"[lfs]\n\turl = {_quoted(url)}\n\tstandalonetransferagent = {AGENT}\n"
    )
    if not on_disk.is_file(included):
        with map_os_errors(f"cannot write {str(included)!r}"):
            included.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(included, text.encode(), durable=True)
    with map_os_errors(f"cannot read {str(config)!r}"):
        may_include = CLONES.encode() in config.read_bytes()  # a new clone needs no call of git
    if may_include and _value(config.parent, "--file", str(config), "--get", "include.path", _INCLUDED):
        git("config", "--file", str(config), "--replace-all", "include.path", str(included), _INCLUDED)
    else:
        _put_first(config, f"[include]\n\tpath = {_quoted(str(included))}\n")


def _quoted(value: str) -> str:
    """A value as git's configuration files spell it."""
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'


def watch_locks(git_dir: Path) -> None:
    """Extends the pre-push hook to check the locks of files that git-lfs does not track.

    git-lfs checks no locks in a clone with an agent, and starts no agent for a push of only such files. It recognises
    its own hook by the first 1024 bytes, and `git lfs install` fails if they differ. So our code comes after them.
    """
    hook = git_dir / "hooks" / "pre-push"
    with suppress(OSError, UnicodeDecodeError, StoreError):  # the user's own hook may be any program
        text = hook.read_text("utf-8")
        own, extended = text.rstrip(), text.replace(_OLD_CHECK, _CHECK)
        if own.endswith('git lfs pre-push "$@"') and len(own) < HOOK_BYTES_READ:
            extended = own.ljust(HOOK_BYTES_READ) + _HOOK
        if extended != text and not on_disk.is_symlink(hook):  # a team's hook may be a file of the work tree
            write_atomic(hook, extended.encode(), mode=hook.stat().st_mode & 0o777, durable=True)


def _put_first(config: Path, text: str) -> None:
    """Prepends text to a git configuration file, so that the user's own settings override it."""
    config = config.resolve()  # git too keeps a symlink
    lock = config.with_name(f"{config.name}.lock")  # git's own lock file
    with map_os_errors(f"cannot write {str(config)!r}"):
        fd = os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, config.stat().st_mode & 0o777)
        try:
            with os.fdopen(fd, "wb") as file:
                with suppress(OSError):  # the umask may have removed a shared repository's bits
                    shutil.copymode(config, lock)
                # git accepts a byte order mark only at the start.
                rest = config.read_bytes().removeprefix(b"\xef\xbb\xbf")
                file.write(text.encode("utf-8", "surrogateescape") + rest)
            lock.replace(config)
        except BaseException:  # after the rename, a lock file belongs to another process
            lock.unlink(missing_ok=True)
            raise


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
