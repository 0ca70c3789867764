"""How git-lfs finds its settings: in git's configuration, in the repository's `.lfsconfig`, and in the environment.

Everything that needs one of them asks here, so that megalfs and git-lfs agree. The rules are those of git-lfs 3
(`config/`, `lfsapi/endpoint_finder.go` and `lfshttp/` of its source): a value of git's configuration wins over one of
`.lfsconfig`, of which only harmless keys count, and a key for a URL wins over the general one.

The agent of git-lfs imports this file, so it needs the standard library only.
"""

import os

TYPE_CHECKING = False  # `typing` costs 8 ms
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from urllib.parse import SplitResult

# The pattern for `git config --get-regexp`: every key that git-lfs or the node reads.
WANTED_KEYS = r"^((megalfs|lfs|http|url|remote)\..*|include\.path|core\.(sharedrepository|ignorecase))$"
WANTED_VARIABLES = (
    "GIT_LFS_SET_LOCKABLE_READONLY",
    "GIT_SSL_NO_VERIFY",
    "GIT_SSL_CAINFO",
    "GIT_SSL_CAPATH",
    *(f"{name}_proxy" for name in ("http", "https", "no")),
    *(f"{name}_PROXY" for name in ("HTTP", "HTTPS", "NO")),
)
COMMITTED_KEYS = frozenset(
    f"lfs.{name}"
    for name in (
        "allowincompletepush",
        "fetchexclude",
        "fetchinclude",
        "gitprotocol",
        "locksverify",
        "pushurl",
        "skipdownloaderrors",
        "url",
    )
)
LOCKING_HOSTS = frozenset({"github.com"})  # git-lfs verifies locks on these hosts by default
DEFAULT_PORTS = {"http": 80, "https": 443, "ssh": 22}
CLONES = "lfs/clones"  # below the root: the settings that clones include to use megalfs
PERSONA_KEY = "megalfs-persona.root"  # in the git configuration of a persona's clones
PERSONA_COPIES = "~/.config/megalfs/personas"  # see `Persona.included`


def decoded(content: bytes) -> str:
    """The text of a committed file, without a byte order mark. Its parser refuses other encodings than UTF-8."""
    return content.decode("utf-8", "replace").removeprefix("\ufeff")  # the codec utf-8-sig is one more import


def parse_listed(listed: str) -> dict[str, list[str]]:
    """Reads what `git config --null` lists; git-lfs ignores keys without a value."""
    found: dict[str, list[str]] = {}
    for entry in listed.split("\0")[:-1]:
        key, newline, value = entry.partition("\n")
        if newline:
            found.setdefault(key, []).append(value)
    return found


def is_committed(key: str) -> bool:
    """Whether git-lfs takes this key from `.lfsconfig`."""
    parts = key.split(".")
    if parts[0] == "remote":
        return len(parts) > 2 and parts[-1] == "lfsurl"
    return key in COMMITTED_KEYS or (len(parts) > 2 and parts[-1] == "access")


def is_true(text: str) -> bool:
    """A boolean as git-lfs reads it."""
    return text.lower() in {"true", "1", "on", "yes", "t"}


def clone_settings_name(url: str) -> str:
    """The name of the include file for clones that use this LFS server."""
    from hashlib import sha256  # costs more than the rest of this file

    return sha256(url.encode()).hexdigest()[:16]


def own_environ() -> dict[str, str]:
    """The variables of this process that say how a host is reached."""
    return {name: os.environ[name] for name in WANTED_VARIABLES if name in os.environ}


class LfsSettings:
    """The settings of one repository."""

    def __init__(
        self,
        git: Mapping[str, Sequence[str]],
        committed: Mapping[str, Sequence[str]] | None = None,
        environ: Mapping[str, str] | None = None,
        directory: str = "",
    ) -> None:
        """
        Args:
            git: keys and values of git's configuration, as `git config` lists them.
            committed: keys and values of `.lfsconfig`.
            environ: the environment of the shell in which the user ran git.
            directory: the working directory of git-lfs, where relative paths begin.
        """
        self.git = git
        self.committed = {key: values for key, values in (committed or {}).items() if is_committed(key)}
        self.environ = environ or {}
        self._directory = directory

    def all(self, key: str) -> list[str]:
        """Every value of a key. For a single-valued key, the last one counts."""
        return [*self.committed.get(key, ()), *self.git.get(key, ())]

    def get(self, key: str) -> str | None:
        """The value of a key; None when it is not set."""
        return next(reversed(self.all(key)), None)

    def all_for(self, url: str, section: str, name: str) -> list[str]:
        """The values of `SECTION.URL.NAME` for the URL that fits best, else those of `SECTION.NAME`."""
        best, best_key = (0, 0, 0), ""
        for key in {**self.committed, **self.git}:
            if (
                key.startswith(f"{section}.")
                and key.endswith(f".{name}")
                and len(key) > len(section + name) + 2
            ):
                fit = _fit(url, key[len(section) + 1 : -len(name) - 1])
                if fit > best:
                    best, best_key = fit, key
        return self.all(best_key or f"{section}.{name}")

    def get_for(self, url: str, section: str, name: str) -> str | None:
        """The last value of `all_for`."""
        return next(reversed(self.all_for(url, section, name)), None)

    # --- servers ------------------------------------------------------------------------------------------------

    def users(self, key: str) -> str | None:
        """The value that the user set for a key, ignoring the include file of `settle_clone`."""
        included = {
            path.rpartition("/")[2] for path in self.git.get("include.path", ()) if f"/{CLONES}/" in path
        }
        given = self.git.get(key, ())
        if key == "lfs.url":  # the file sets no other URL
            given = [each for each in given if clone_settings_name(each) not in included]
        return next(reversed(given), None)

    def rewritten(self, url: str, *, is_push: bool) -> str:
        """A URL after `url.BASE.insteadOf`, and `pushInsteadOf` for a push; remote helpers are left out."""
        for name in (("pushinsteadof",) if is_push else ()) + ("insteadof",):
            prefix, base = "", ""
            for key in self.git:
                if key.startswith("url.") and key.endswith(f".{name}") and "::" not in key:
                    for each in self.git[key]:
                        if url.startswith(each) and len(each) > len(prefix):
                            prefix, base = each, key[4 : -len(name) - 1]
            if prefix:
                return base + url[len(prefix) :]
        return url

    def remote_url(self, remote: str, *, is_push: bool) -> str:
        """The URL of a git remote. git-lfs passes the remote's name, or the URL if it has no name."""
        if is_push and (url := self.get(f"remote.{remote}.pushurl")):
            # As in git, pushInsteadOf applies only to remotes without a pushurl.
            return self.rewritten(url, is_push=False)
        return self.rewritten(self.get(f"remote.{remote}.url") or remote, is_push=is_push)

    def server(self, *, is_push: bool) -> str:
        """The LFS server that is set for all remotes, with its scheme in lower case; empty if there is none."""
        for key in (("lfs.pushurl",) if is_push else ()) + ("lfs.url",):
            if url := self.users(key) or next(reversed(self.committed.get(key, ())), ""):
                scheme, colon, rest = url.partition(":")
                return f"{scheme.lower()}{colon}{rest}"
        return ""

    def remote_server(self, remote: str, *, is_push: bool) -> str:
        """The LFS server that is set for a remote; empty when there is none."""
        names = ("lfspushurl", "lfsurl") if is_push else ("lfsurl",)
        return next((url for name in names if (url := self.get(f"remote.{remote}.{name}"))), "")

    def may_verify_locks(self, remote: str) -> bool:
        """False if `is_verifying_locks` holds for no server. The agent then saves the imports that parse URLs."""
        settings = [(key, value.lower()) for key in {**self.committed, **self.git} for value in self.all(key)]
        if any(key.endswith(".locksverify") and is_true(value) for key, value in settings):
            return True
        text = f"{self.remote_url(remote, is_push=True)} {settings}".lower()
        return any(host in text for host in LOCKING_HOSTS)

    def is_verifying_locks(self, url: str, *aliases: str) -> bool:
        """Whether a push to this LFS server must respect the locks of others. `aliases` are its other URLs."""
        general = self.get("lfs.locksverify")
        values = (self.get_for(each, "lfs", "locksverify") for each in (url, *aliases))
        configured = next((each for each in values if each != general), general)
        return is_true(configured) if configured is not None else _split(url).hostname in LOCKING_HOSTS

    @property
    def protects_lockable(self) -> bool:
        """Whether lockable files are read-only until they are locked."""
        configured = (self.environ.get("GIT_LFS_SET_LOCKABLE_READONLY"), self.get("lfs.setlockablereadonly"))
        return all(is_true(each or "true") for each in configured)

    # --- how a host is reached ----------------------------------------------------------------------------------

    def headers(self, url: str) -> dict[str, str]:
        """What `http.extraHeader` adds to a request; an empty value clears the earlier ones, as in git."""
        found: dict[str, str] = {}
        for line in self.all_for(url, "http", "extraheader"):
            name, colon, value = line.partition(":")
            if not line:
                found = {}
            elif colon:
                known = next((each for each in found if each.lower() == name.strip().lower()), name.strip())
                found[known] = f"{found[known]}, {value.strip()}" if known in found else value.strip()
        return found

    def activity_timeout_s(self, url: str, default_s: float) -> float:
        """How long a connection may be silent. git-lfs reads 0 as no limit, which is a day here."""
        configured = self.get_for(url, "lfs", "activitytimeout") or ""
        return (int(configured) or 86400) if configured.isdecimal() else default_s

    def proxy(self, url: str) -> str:
        """The proxy for a URL, without regard to `no_proxy`; empty if there is none."""
        configured = self.get_for(url, "http", "proxy")
        names = ["HTTPS_PROXY", "https_proxy"] if url.lower().startswith("https:") else []
        variables = (self.environ.get(name) for name in (*names, "HTTP_PROXY", "http_proxy"))
        return configured or next(filter(None, variables), "")

    @property
    def no_proxy(self) -> str:
        """The hosts that are reached without a proxy."""
        return self.environ.get("NO_PROXY") or self.environ.get("no_proxy") or ""

    def is_verified(self, url: str) -> bool:
        """Whether the certificate of a host is verified."""
        configured = self.get_for(_host_url(url), "http", "sslverify")
        is_off = (configured or "").lower() == "false" or not is_true(self.get("http.sslverify") or "true")
        return not (is_off or is_true(self.environ.get("GIT_SSL_NO_VERIFY", "")))

    def authorities(self, url: str) -> tuple[str, str]:
        """The file and directory of the trusted CAs for a host. If both are empty, the system's CAs apply."""
        file = self.environ.get("GIT_SSL_CAINFO") or self.get_for(_host_url(url), "http", "sslcainfo") or ""
        directory = self.environ.get("GIT_SSL_CAPATH") or self.get("http.sslcapath") or ""
        return self._path(file), "" if file else self._path(directory)

    def certificate(self, url: str) -> tuple[str, str]:
        """The files of the client certificate and its key for a host; both empty if there is none."""
        found = [self.get_for(_host_url(url), "http", name) or "" for name in ("sslcert", "sslkey")]
        return (self._path(found[0]), self._path(found[1])) if all(found) else ("", "")

    def cookie_file(self, url: str) -> str:
        """The file with the cookies that a host gets; empty when there is none."""
        return self._path(self.get_for(_host_url(url), "http", "cookiefile") or "")

    def _path(self, path: str) -> str:
        """A path of the configuration, as git-lfs reads it. An empty path stays empty."""
        return path and os.path.join(self._directory, os.path.expanduser(path))


def storage_at(common: str, settings: Iterable[str]) -> str:
    """Where git-lfs keeps objects. Unlike git, it does not expand `~` in `lfs.storage`.

    Args:
        common: git's directory that all work trees share.
        settings: the values of `lfs.storage`.
    """
    return os.path.normpath(os.path.join(common, ([*settings] or [""])[-1] or "lfs"))


def _split(url: str) -> SplitResult:
    from urllib.parse import urlsplit

    return urlsplit(url)


def _host_url(url: str) -> str:
    """The URL under which git-lfs looks up TLS settings: only the host, and always https."""
    return f"https://{_split(url).netloc.rpartition('@')[2]}/"


def _fit(url: str, pattern: str) -> tuple[int, int, int]:
    """Scores how well a configured URL matches `url`, by host, path and user; zeros if it does not match."""
    nothing = (0, 0, 0)
    try:
        wanted, given = _split(url), _split(pattern)
        ports = [each.port or DEFAULT_PORTS.get(each.scheme) for each in (wanted, given)]
    except ValueError:
        return nothing
    if not given.scheme or wanted.scheme != given.scheme or ports[0] != ports[1]:
        return nothing
    if given.username is not None and given.username != wanted.username:
        return nothing
    host = _fit_of_host((wanted.hostname or "").split("."), (given.hostname or "").split("."))
    path = _fit_of_path([*filter(None, wanted.path.split("/"))], [*filter(None, given.path.split("/"))])
    return (host, path, given.username is not None) if host and path else nothing


def _fit_of_host(wanted: list[str], given: list[str]) -> int:
    is_fit = len(wanted) == len(given) and all(
        two in {one, "*"} for one, two in zip(wanted, given, strict=True)
    )
    return len(wanted) + 1 - given.count("*") if is_fit else 0


def _fit_of_path(wanted: list[str], given: list[str]) -> int:
    """`repo` also fits `repo.git/info/lfs`, though less well than `repo.git` does."""
    score = 1
    if len(given) > len(wanted):
        return 0
    for index, part in enumerate(given):
        if part == wanted[index]:
            score += 2
        elif wanted[index] == f"{part}.git" and wanted[index + 1 : index + 3] == ["info", "lfs"]:
            score += 1
        else:
            return 0
    return score


def without_login(url: str) -> str:
    """A URL without user and password."""
    parts = _split(url)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
