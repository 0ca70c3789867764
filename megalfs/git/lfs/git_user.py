"""The user on whose behalf LFS requests are made. That user's git settings for hosts apply to each request."""

import re
import ssl
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path
from urllib.parse import urlsplit

from msgspec import Struct

from megalfs.engine.net import reach
from megalfs.engine.net.authorities import named_paths, trust
from megalfs.engine.net.web.routes import Route
from megalfs.errors import ConfigError
from megalfs.git.lfs_settings import LfsSettings, is_true, own_environ, without_login

BATCH_OBJECTS = 100  # the default of git-lfs
BATCH_OBJECTS_MAX = 1000  # the links for more may not fit into one response
_CUSTOM = re.compile(r"lfs\.customtransfer\.(?!megalfs\.)([^.]+)\.path")


class GitUser(Struct, frozen=True):
    """The user who ran git, with the settings of the repository.

    Attributes:
        ref: the full name of the pushed branch, for servers that grant write access per branch.
        runs_custom: an agent of ours is there to start the user's other transfer agents.
        is_anonymous: requests have none of the user's headers, cookies and certificates.
    """

    settings: LfsSettings
    ref: str = ""
    runs_custom: bool = False
    is_anonymous: bool = False

    @property
    def batch_objects(self) -> int:
        """The most objects in one request of the Batch API."""
        text = self.settings.get("lfs.transfer.batchsize") or ""
        return min(int(text) if re.fullmatch("[0-9]{1,18}", text) else 0, BATCH_OBJECTS_MAX) or BATCH_OBJECTS

    def custom_agents(self, operation: str) -> tuple[str, ...]:
        """The names of the user's other transfer agents for `upload` or `download`."""
        if not self.runs_custom or is_true(self.settings.get("lfs.basictransfersonly") or ""):
            return ()
        names = (found[1] for key in self.settings.git if (found := _CUSTOM.fullmatch(key)))
        directions = (
            (name, self.settings.get(f"lfs.customtransfer.{name}.direction") or "both") for name in names
        )
        return tuple(name for name, direction in directions if direction.lower() in {operation, "both"})

    def route(self, url: str) -> Route:
        """The user's headers, TLS context and proxies for a URL. Blocks while it reads certificates."""
        settings, url = self.settings, without_login(url)
        proxy = settings.proxy(url)
        if proxy:
            reach.name([proxy if "://" in proxy else f"http://{proxy}"])
        headers = {} if self.is_anonymous else settings.headers(url)
        cookies = "" if self.is_anonymous else _cookies(settings.cookie_file(url), url)
        if cookies and "cookie" not in {name.lower() for name in headers}:
            headers["Cookie"] = cookies
        context = None
        if urlsplit(url).scheme == "https":
            authorities = settings.authorities(url)
            certificate = ("", "") if self.is_anonymous else settings.certificate(url)
            stamps = tuple(map(_stamp, filter(None, (*authorities, *certificate))))
            context = _context(settings.is_verified(url), authorities, certificate, stamps)
        return Route(headers, context, {"http": proxy, "https": proxy, "no": settings.no_proxy})


GIT_USER: ContextVar[GitUser] = ContextVar("git_user")


def git_user() -> GitUser:
    """The user of the current task. The default is the user who runs this process."""
    return GIT_USER.get(None) or GitUser(LfsSettings({}, environ=own_environ()))


def _stamp(path: str) -> tuple[int, int]:
    """A value that changes when a file is written or replaced."""
    with suppress(OSError):
        found = Path(path).stat()
        return found.st_ino, found.st_ctime_ns
    return 0, 0


@lru_cache(maxsize=64)
def _context(
    is_verified: bool,
    authorities: tuple[str, str],
    certificate: tuple[str, str],
    _: object,
) -> ssl.SSLContext | None:
    """The TLS context for the user's settings; None for the default. Raises ConfigError.

    The last argument invalidates the cache when a file changes, since a node outlives a certificate.
    """
    if is_verified and not any((*authorities, *certificate)):
        return None
    file, directory = authorities
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # git-lfs also ignores a missing file silently.
    if not ((file or directory) and trust(context, Path(file or directory))):
        context.load_default_certs()
        for path in named_paths():
            trust(context, Path(path))
    if not is_verified:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if all(certificate):
        try:
            context.load_cert_chain(*certificate, password="")  # else OpenSSL waits at a prompt
        except OSError as error:
            raise ConfigError(
                f"cannot load http.sslCert {certificate[0]!r} with http.sslKey {certificate[1]!r}: {error}",
                hint="megalfs needs both files in PEM format, and a key without a passphrase",
            ) from error
    return context


def _cookies(path: str, url: str) -> str:
    """The Cookie header from a file as curl writes it: domain, subdomains, path, secure, expiry, name and value."""
    parts, found = urlsplit(url), []
    with suppress(OSError):
        for line in Path(path).read_text("utf-8", "replace").splitlines() if path else []:
            fields = line.removeprefix("#HttpOnly_").split("\t")
            if len(fields) != 7 or line.startswith("# "):
                continue
            domain, with_subdomains, at, is_secure, _, name, value = fields
            host, domain = parts.hostname or "", domain.lstrip(".")
            is_host = host == domain or (with_subdomains == "TRUE" and host.endswith(f".{domain}"))
            if is_host and parts.path.startswith(at) and (is_secure != "TRUE" or parts.scheme == "https"):
                found.append(f"{name}={value}")
    return "; ".join(found)
