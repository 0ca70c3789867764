"""Finds logins where other tools keep them: Docker's and Podman's files, their helpers, Ollama's key, `.netrc`."""

import base64
import hashlib
import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
from msgspec import Struct

from megalfs import on_disk
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import ConfigError, NotAuthorisedError
from megalfs.syntax.text import decode_text

DOCKER_HUB = "registry-1.docker.io"
HELPER_S_MAX = 60.0  # a helper may ask a cloud, or wait for a key ring
_DOCKER_HUB_KEY = "https://index.docker.io/v1/"
_DOCKER_HUB_HOSTS = frozenset({"docker.io", "index.docker.io", DOCKER_HUB})
_TOKEN_USER = "<token>"  # noqa: S105 - a helper's user name for an identity token
_NAMES_LOGIN = re.compile(r"(?:NETRC|GOOGLE_APPLICATION_CREDENTIALS|(?:AWS|AZURE)_\w+_FILE)\Z")
_NETRC_WORD = re.compile(r'"((?:[^"\\]|\\.)*)"|(\S+)')
_API_PATH = re.compile(r"\Av[12](?:/|\Z)")
_NO_LOGIN = "credentials not found"


class Login(Struct, frozen=True):
    """A password, or one of Docker's two tokens: an identity token buys access tokens, and a registry token is one."""

    user: str = ""
    password: str = ""
    identity_token: str = ""
    registry_token: str = ""

    @property
    def basic(self) -> str:
        """The value of `Authorization` for the password."""
        return "Basic " + base64.b64encode(f"{self.user}:{self.password}".encode()).decode()

    def __repr__(self) -> str:
        return "Login(...)"


class _Auth(Struct):
    auth: str = ""
    username: str = ""
    password: str = ""
    identitytoken: str = ""
    registrytoken: str = ""


class _DockerConfig(Struct, rename="camel"):
    auths: dict[str, _Auth] | None = None
    cred_helpers: dict[str, str] | None = None
    creds_store: str | None = None


class _Secret(Struct, rename="pascal"):
    username: str = ""
    secret: str = ""


def may_log_in(url: str) -> bool:
    """Whether a login may be sent to a URL: it is encrypted, or stays on this machine."""
    parts = urlsplit(url)
    return parts.scheme == "https" or parts.hostname == "localhost" or is_loopback(parts.hostname or "")


def home_of(environ: Mapping[str, str]) -> Path:
    """The user's home directory."""
    return Path(environ.get("HOME") or Path.home())


def registry_login(environ: Mapping[str, str], host: str, repository: str = "") -> Login | None:
    """The login of `docker login`, `oras login` or `podman login` for a repository. Blocks.

    Raises:
        ConfigError: a file is malformed.
        NotAuthorisedError: a credential helper fails.
    """
    for name, text in _docker_configs(environ):
        if not text.strip():
            continue
        try:
            config = msgspec.json.decode(text, type=_DockerConfig)
            helper = _best(config.cred_helpers or {}, host, repository)
            login = _login_of(_best(config.auths or {}, host, repository) or _Auth())
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise ConfigError(f"{name} is malformed: {error}", hint="log in to the registry again") from error
        helper = config.creds_store if helper is None else helper
        if found := (helper and _ask_helper(helper, host, environ)) or login:
            return found
    return None


def _docker_configs(environ: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """The name and the text of each place for logins, in the order in which they count."""
    yield "DOCKER_AUTH_CONFIG", environ.get("DOCKER_AUTH_CONFIG", "")
    for path in _docker_files(environ):
        yield repr(str(path)), text_of(path)


def _docker_files(environ: Mapping[str, str]) -> Iterator[Path]:
    home = home_of(environ)
    if named := environ.get("REGISTRY_AUTH_FILE"):
        yield Path(named)
    yield Path(environ.get("DOCKER_CONFIG") or home / ".docker", "config.json")
    if running := environ.get("XDG_RUNTIME_DIR"):
        yield Path(running, "containers", "auth.json")
    yield Path(environ.get("XDG_CONFIG_HOME") or home / ".config", "containers", "auth.json")


def text_of(path: Path) -> str:
    """Empty for a file that is missing, or belongs to another user."""
    with map_os_errors(f"cannot read {str(path)!r}"):
        try:
            return decode_text(path.read_bytes(), name=repr(str(path)))
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return ""


def _best[T](entries: Mapping[str, T], host: str, repository: str) -> T | None:
    """The entry with the longest key that begins a repository's name, as in Podman's containers-auth.json(5)."""
    ranked = [(rank, key) for key in entries if (rank := _rank(key, host, repository)) is not None]
    return entries[max(ranked)[1]] if ranked else None


def _rank(key: str, host: str, repository: str) -> tuple[int, bool, bool] | None:
    """None if a key does not match. Docker also writes URLs as keys, and Kubernetes allows `*` in a host."""
    _, is_url, rest = key.lower().rpartition("://")
    named, _, path = rest.partition("/")
    named = DOCKER_HUB if named in _DOCKER_HUB_HOSTS else named
    if named != host and not (named.count(".") == host.count(".") and fnmatchcase(host, named)):
        return None
    path = (_API_PATH.sub("", path) if is_url else path).strip("/")
    if not path or f"{repository.lower()}/".startswith(f"{path}/"):
        return len(path), named == host, not is_url
    # Docker ignores the path of a URL. But its login by browser keeps two tokens below the URL of Docker Hub.
    return (-1, named == host, False) if is_url and host != DOCKER_HUB else None


def _login_of(auth: _Auth) -> Login | None:
    user, password = auth.username, auth.password
    if auth.auth:
        user, _, password = base64.b64decode(auth.auth).decode().partition(":")
    login = Login(user, password, auth.identitytoken, auth.registrytoken)
    return None if login == Login() else login


def _ask_helper(name: str, host: str, environ: Mapping[str, str]) -> Login | None:
    """Follows the protocol of docker/docker-credential-helpers."""
    program, server = f"docker-credential-{name}", _DOCKER_HUB_KEY if host == DOCKER_HUB else host
    is_done, said = _run([program, "get"], server, environ)
    if is_done:
        with suppress(msgspec.MsgspecError):
            found = msgspec.json.decode(said, type=_Secret)
            if found.username == _TOKEN_USER:
                return Login(identity_token=found.secret)
            return Login(found.username, found.secret) if found.secret else None
        said = "its answer is malformed"
    if _NO_LOGIN in said:
        return None
    raise NotAuthorisedError(f"{program} gave no login for {host}: {escape_for_terminal(said[:300])}")


def gcloud_token(environ: Mapping[str, str]) -> str:
    """A token of the account of `gcloud auth login`. Blocks; raises NotAuthorisedError."""
    is_done, said = _run(["gcloud", "auth", "print-access-token", "--quiet"], "", environ)
    if not (is_done and said):
        raise NotAuthorisedError(
            f"gcloud gave no login: {escape_for_terminal(said[:300])}", hint="gcloud auth login"
        )
    return said


def _run(argv: list[str], given: str, environ: Mapping[str, str]) -> tuple[bool, str]:
    """Whether a program has succeeded, with its output or its complaint."""
    try:
        done = subprocess.run(
            argv, input=given.encode(), capture_output=True, env=environ, timeout=HELPER_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return False, getattr(error, "strerror", None) or str(error)
    said = done.stdout + (done.stderr if done.returncode else b"")
    return not done.returncode, said.decode(errors="replace").strip()


def ollama_signature(environ: Mapping[str, str], url: str) -> str | None:
    """Signs the request for a token with the user's key, as `getAuthorizationToken` in Ollama's server/auth.go does."""
    if not (text := text_of(home_of(environ) / ".ollama" / "id_ed25519")):
        return None
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    try:
        key = serialization.load_ssh_private_key(text.encode(), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        return None
    if not isinstance(key, Ed25519PrivateKey):
        return None
    no_body = base64.b64encode(hashlib.sha256().hexdigest().encode()).decode()
    public = key.public_key().public_bytes(serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH)
    signature = key.sign(f"GET,{url},{no_body}".encode())
    return f"{public.split()[1].decode()}:{base64.b64encode(signature).decode()}"


def netrc_login(environ: Mapping[str, str], url: str) -> Login | None:
    """The login of a URL's host. A `default` entry is ignored, since it would go to every server."""
    path = Path(environ.get("NETRC") or home_of(environ) / ".netrc")
    machines: dict[str, dict[str, str]] = {}
    fields: dict[str, str] = {}
    text = re.sub(r"(?m)^\s*#.*", "", text_of(path))
    words = (bare or re.sub(r"\\(.)", r"\1", quoted) for quoted, bare in _NETRC_WORD.findall(text))
    for word in words:
        if word == "machine":
            fields = machines.setdefault(next(words, "").lower(), {})
        elif word in {"default", "macdef"}:
            fields = {}
        elif word in {"login", "password", "account"}:
            fields.setdefault(word, next(words, ""))
    found = machines.get(urlsplit(url).hostname or "", {})
    return Login(found.get("login", ""), found["password"]) if "password" in found else None


def logins_changed_at(environ: Mapping[str, str]) -> list[int]:
    """The times of the files from which the logins of catalogs come. A new login changes one of them."""
    home = home_of(environ)
    gcloud = Path(environ.get("CLOUDSDK_CONFIG") or home / ".config/gcloud")
    azure = Path(environ.get("AZURE_CONFIG_DIR") or home / ".azure")
    paths = [
        *_docker_files(environ),
        *(home / each for each in (".netrc", ".aws/config", ".aws/credentials", ".ollama/id_ed25519")),
        *(Path(text) for name, text in environ.items() if text and _NAMES_LOGIN.match(name)),
        *on_disk.glob(home / ".aws/sso/cache", "*"),
        *on_disk.glob(gcloud, "*credentials.*"),
        *on_disk.glob(gcloud / "configurations", "*"),
        *(azure / each for each in ("config", "azureProfile.json")),
    ]
    times = []
    for path in paths:
        with suppress(OSError):
            times.append(path.stat().st_mtime_ns)
    return times
