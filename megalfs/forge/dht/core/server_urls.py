"""The grammar of `gittorrent://` URLs.

gittorrent://HOST/PATH      HOST has a dot or a port: the repository at https://HOST/PATH
gittorrent::URL             the repository at any git URL of a server
gittorrent://WORD/REPO      the same as p2p://WORD/REPO: a key, its SHA-1, or a name
"""

import hashlib
import re
from collections.abc import Mapping

from msgspec import Struct

from megalfs.errors import UsageError
from megalfs.forge.dht.core.dht import target_of

SCHEME = "gittorrent://"
PREFIX = "gittorrent::"
SHARED = ("refs/heads/", "refs/tags/")

_USER = r"(?:(?!-)[^/?#\s]*@)?"
_HOST = r"(?P<host>[A-Za-z0-9_][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.]+\])"
_URL = re.compile(
    rf"(?P<scheme>https|http|ssh|git)://{_USER}{_HOST}(?::(?P<port>[0-9]{{1,5}}))?/(?P<path>.+)"
)
_SCP = re.compile(rf"(?:\w[\w.-]*@)?(?!file:|ext:){_HOST}:(?![:-]|//)(?P<path>.+)")
_DEFAULT_PORTS = {"https": 443, "http": 80, "ssh": 22, "git": 9418}


def p2p_url(text: str) -> str | None:
    """The `p2p://` spelling of a `gittorrent://` URL that names a key; None for any other URL."""
    rest = text.removeprefix(SCHEME)
    host = rest.partition("/")[0].rpartition("@")[2].removeprefix("did:key:")
    return f"p2p://{rest}" if rest != text and not {".", ":"} & set(host) else None


class ServerUrl(Struct, frozen=True):
    """A repository on a git server. `text` may contain a login and is only for git; `str()` has none."""

    text: str
    scheme: str
    host: str
    port: int
    path: str

    @classmethod
    def parse(cls, text: str) -> ServerUrl:
        """Raises UsageError for local paths, other remote helpers and options. The message never repeats the URL."""
        text = text.removeprefix(PREFIX)
        if text.startswith(SCHEME):
            text = f"https://{text.removeprefix(SCHEME)}"
        found = _URL.fullmatch(text) or _SCP.fullmatch(text)
        parts = found.groupdict() if found and text.isprintable() else {}
        scheme = parts.get("scheme", "ssh")
        port = int(parts.get("port") or _DEFAULT_PORTS[scheme])
        if not parts or not 0 < port < 1 << 16:
            raise UsageError(
                "gittorrent needs a repository on a server",
                hint="gittorrent://HOST/OWNER/REPO, or gittorrent::URL with https, http, ssh or git",
            )
        return cls(text, scheme, parts["host"].lower(), port, parts["path"])

    @property
    def authority(self) -> str:
        """The host, and the port unless it is the default."""
        return self.host if self.port == _DEFAULT_PORTS[self.scheme] else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.scheme}://{self.authority}/{self.path.partition('?')[0].rstrip('/')}"

    __repr__ = __str__

    @property
    def target(self) -> bytes:
        """Where mirrors are announced: the SHA-1 of `host/path` in lower case, without `.git` and a last slash."""
        return target_of(str(self).partition("://")[2].lower().removesuffix(".git").encode())

    @property
    def lfs_url(self) -> str:
        """The LFS server, as git-lfs would derive it from the plain URL."""
        if self.scheme == "ssh":
            return self.text
        base = f"https://{self.host}/{self.path}" if self.scheme == "git" else self.text
        return f"{base.rstrip('/').removesuffix('.git')}.git/info/lfs"


def shared_in(listing: bytes) -> dict[str, str]:
    """The branches and tags in the output of `git ls-remote`."""
    lines = (line.partition("\t") for line in listing.decode(errors="surrogateescape").split("\n"))
    return {
        ref: oid
        for oid, _, ref in lines
        if ref.startswith(SHARED) and not ref.endswith("^{}") and not oid.startswith("ref:")
    }


def refs_digest(refs: Mapping[str, str]) -> str:
    """A digest by which two processes compare their lists of refs."""
    return hashlib.sha256(ascii(sorted(refs.items())).encode()).hexdigest()
