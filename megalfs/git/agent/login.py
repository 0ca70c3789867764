"""Finds the user's login for an LFS server as git-lfs would, in a process that can prompt the user.

The node lacks the user's terminal, `GIT_ASKPASS`, ssh agent and repository settings. So the git-lfs agent gets the
login for the node. Like the rest of the agent, this module imports little of the standard library.
"""

import os
import subprocess
from collections.abc import Sequence


def log_in(
    server: str, operation: str, remote: str = "", directory: str = ".", refused: Sequence[str] = ()
) -> dict[str, object]:
    """Returns a login in the format of `git-lfs-authenticate`: the `header` to send, and perhaps `href`.

    If both are missing, no login was found. `credential` is set if git's helpers must be told whether the login worked.
    `error` is set if ssh failed.

    Args:
        operation: `download` or `upload`.
        remote: the git remote. Its URL may contain the login, as in CI.
        refused: header values that the server refused.
    """
    urls = [_git(directory, "ls-remote", "--get-url", url).strip() for url in (server, remote) if url]
    if server.startswith("ssh://"):
        return _by_ssh(server, operation, directory, urls[-1])
    name, _, value = _git(directory, "config", "--get-urlmatch", "http.extraheader", server).partition(":")
    if name.strip().lower() == "authorization":
        return {"header": {"Authorization": value.strip()}}
    place, user, asked = _parts(server)[:2], "", server
    for url in _with_logins(directory, remote, place):
        name, colon, password = _parts(url)[2].partition(":")
        written = _basic(_unquoted(name), _unquoted(password))
        if colon and written["header"]["Authorization"] not in refused:
            return {**written}
        user = name
    for url in urls:  # as git's own settings rewrite them
        *found, login = _parts(url)
        if tuple(found) == place:
            asked = _without_login(url)  # with credential.useHttpPath git knows the login by the remote's URL
            user, colon, password = (login or user).partition(":")
            if colon:
                return {**_basic(_unquoted(user), _unquoted(password))}
    found_here = _in_netrc(place[1], _unquoted(user))
    if found_here and found_here["header"]["Authorization"] not in refused:
        return {**found_here}
    return _by_helpers(asked, _unquoted(user), directory)


def _with_logins(directory: str, remote: str, place: tuple[str, str]) -> list[str]:
    """The URLs in the settings of git-lfs that contain a login for this scheme and host."""
    keys = ("--get-regexp", r"^(lfs\.(push)?url|remote\..*\.(lfs|lfspush|push)url)$")
    listed = _git(directory, "config", *keys) + _git(directory, "config", "--file", ".lfsconfig", *keys)
    entries = (line.partition(" ") for line in listed.splitlines())
    urls = [url for key, _, url in entries if key.startswith(("lfs.", f"remote.{remote}."))]
    return [url for url in urls if _parts(url)[:2] == place and _parts(url)[2]]


def _by_helpers(url: str, user: str, directory: str) -> dict[str, object]:
    """Asks git's credential helpers, which may prompt the user."""
    wanted = f"capability[]=authtype\nurl={url}\n" + (f"username={user}\n" if user else "")
    filled = _git(directory, "credential", "fill", given=wanted + "\n")
    fields = dict(line.partition("=")[::2] for line in filled.splitlines())
    if fields.get("authtype") and fields.get("credential"):
        return {
            "header": {"Authorization": f"{fields['authtype']} {fields['credential']}"},
            "credential": filled,
        }
    if "password" not in fields:
        return {}
    return {**_basic(fields.get("username", ""), fields["password"]), "credential": filled}


def _in_netrc(host: str, user: str) -> dict[str, dict[str, str]]:
    """The login that ~/.netrc has for a host; empty when there is none, or another user's."""
    path = os.path.expanduser("~/.netrc")
    if not os.path.isfile(path):
        return {}
    import netrc

    try:
        found = netrc.netrc(path).authenticators(host.rpartition(":")[0] or host)
    except OSError, ValueError, netrc.NetrcParseError:
        return {}
    if found is None or (user and found[0] != user):
        return {}
    return _basic(found[0], found[2] or "")


def _parts(url: str) -> tuple[str, str, str]:
    """Scheme, host with port, and login."""
    scheme, _, rest = url.partition("://")
    login, _, host = rest.partition("/")[0].rpartition("@")
    return scheme.lower(), host.lower(), login


def _without_login(url: str) -> str:
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    return f"{scheme}://{host.rpartition('@')[2]}{slash}{path}"


def _unquoted(text: str) -> str:
    from urllib.parse import unquote

    return unquote(text)


def _basic(user: str, password: str) -> dict[str, dict[str, str]]:
    from binascii import b2a_base64

    pair = b2a_base64(f"{user}:{password}".encode(), newline=False)
    return {"header": {"Authorization": f"Basic {pair.decode()}"}}


def _by_ssh(server: str, operation: str, directory: str, remote: str) -> dict[str, object]:
    """Asks the server itself, with the ssh that git uses."""
    import json
    import shlex

    place, _, path = server.removeprefix("ssh://").partition("/")
    host, _, port = place.partition(":")
    if host.startswith("-"):  # a repository may name the server, and ssh would read an option
        return {"error": f"not a host name: {host!r}"}
    path = f"/{_unquoted(path)}"
    remote_host, colon, remote_path = remote.partition(":")
    if colon and remote_host.rpartition("@")[2] == host.rpartition("@")[2] and f"/{remote_path}" == path:
        path = remote_path  # in `git@host:team/model.git`, the path is relative to the user's home
    command = f"git-lfs-authenticate {shlex.quote(path)} {operation}"
    ssh = os.environ.get("GIT_SSH_COMMAND") or ""
    program = "" if ssh else os.environ.get("GIT_SSH") or ""
    ssh = ssh or (shlex.quote(program) if program else _git(directory, "config", "core.sshcommand").strip())
    is_plink = os.path.basename(program).lower().startswith(("plink", "tortoiseplink"))
    words = [*(["-P" if is_plink else "-p", port] if port else []), host, command]
    answer, said = _run(directory, ["sh", "-c", f'{ssh or "ssh"} "$@"', "ssh", *words])
    try:
        found = json.loads(answer)
    except ValueError:
        found = None
    return found if isinstance(found, dict) else {"error": (said or answer or "no answer").strip()[-300:]}


def _git(directory: str, *argv: str, given: str = "") -> str:
    return _run(directory, ["git", *argv], given)[0]


def _run(directory: str, argv: list[str], given: str = "") -> tuple[str, str]:
    """Returns a program's stdout (empty if it fails) and stderr. The program may prompt on the terminal."""
    try:
        done = subprocess.run(argv, input=given.encode(), capture_output=True, check=False, cwd=directory)
    except OSError as error:
        return "", str(error)
    answer = done.stdout.decode("utf-8", "replace") if done.returncode == 0 else ""
    return answer, done.stderr.decode("utf-8", "replace")
