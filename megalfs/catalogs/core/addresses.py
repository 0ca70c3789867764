"""The address of a catalog, as users type it and as `keep` names it. A name has no colon, since it is a path.

s3://models/llama/                  s3/models/llama@latest, and likewise for gs:// and az://
https://host:8443/a/model.gguf      https/host+8443/a/model.gguf@latest
http://host/model.gguf#sha256=HEX   http/host/model.gguf@sha256=HEX
oci://host/team/llama:v2            oci/host/team/llama@v2
ollama://qwen3:8b                   ollama/qwen3@8b
"""

import re
from collections.abc import Iterable
from typing import Self
from urllib.parse import quote, unquote

from msgspec import Struct
from msgspec.structs import replace

from megalfs.catalogs.core.signatures import unsigned
from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import UsageError

OLLAMA_HOST, OLLAMA_NAMESPACE = "registry.ollama.ai", "library"
LATEST = "latest"
BUCKETS = ("s3", "gs", "az")

_HOST = re.compile(r"(?:[\w-][\w.-]{0,252}|\[[0-9a-fA-F:.]+\])(?::[0-9]{1,5})?\Z", re.ASCII)
_BUCKET = re.compile(r"[A-Za-z0-9][\w.-]{0,254}\Z", re.ASCII)
# The OCI distribution specification has these, except for the capitals of Ollama's names.
_REFERENCE = re.compile(
    r"(?P<name>.*?[^/])(?::(?P<tag>\w[\w.-]{0,127}))?(?:@sha256:(?P<digest>[0-9a-f]{64}))?\Z", re.ASCII
)
_REPOSITORY = re.compile(r"\w[\w.-]*(?:/\w[\w.-]*)*\Z", re.ASCII)
_FRAGMENT = re.compile(r"sha256[=:]([0-9a-fA-F]{64})\Z")
_KEPT = re.compile(
    r"(?:s3|gs|az|https)/.+@latest\Z|(?:https?|oci|ollama)/.+@sha256=[0-9a-f]{64}\Z|(?:oci/.+|ollama)/.+@\w[\w.-]*\Z"
)
_URL_SAFE = "%/:=&?~+!$,;'@()*[]"
_FORMS = {
    "s3": "s3://BUCKET/PREFIX/ or s3://BUCKET/KEY",
    "gs": "gs://BUCKET/PREFIX/ or gs://BUCKET/KEY",
    "az": "az://CONTAINER/PREFIX/ or az://CONTAINER/KEY",
    "oci": "oci://HOST/REPOSITORY:TAG or oci://HOST/REPOSITORY@sha256:DIGEST",
    "ollama": "ollama://NAME:TAG",
    "https": "https://HOST/PATH, which may end with #sha256=HEX",
    "http": "http://HOST/PATH, followed by #sha256=HEX",
}


class Address(Struct, frozen=True, kw_only=True):
    """A parsed address.

    Attributes:
        host: with its port; or a bucket.
        path: a key, a prefix, a repository, or the escaped path of a URL. It has no leading slash.
        digest: the SHA-256 of a URL's file, or of a registry's manifest.
    """

    scheme: str
    host: str
    path: str
    tag: str = LATEST
    digest: Oid | None = None
    query: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises UsageError."""
        scheme, _, rest = text.strip().partition("://")
        scheme = scheme.lower()
        if scheme in BUCKETS:
            bucket, _, key = rest.partition("/")
            found = cls(scheme=scheme, host=bucket, path=key) if _BUCKET.match(bucket) else None
        elif scheme in {"oci", "ollama"}:
            found = cls._of_registry(scheme, rest)
        else:
            found = cls._of_url(scheme, rest) if scheme in _FORMS else None
        if found is None:
            form = _FORMS.get(scheme, ", ".join(f"{each}://" for each in _FORMS))
            raise UsageError(f"not an address: '{escape_for_terminal(text[:300])}'", hint=f"type {form}")
        return found

    @classmethod
    def _of_registry(cls, scheme: str, rest: str) -> Self | None:
        if (found := _REFERENCE.match(rest)) is None:
            return None
        name = found["name"]
        if scheme == "ollama" and (missing := 2 - name.count("/")):
            name = "/".join([*(OLLAMA_HOST, OLLAMA_NAMESPACE)[:missing], name]) if missing > 0 else ""
        host, _, repository = name.partition("/")
        if not (_is_host(host) and _REPOSITORY.match(repository)):
            return None
        digest = Oid.parse(found["digest"]) if found["digest"] else None
        return cls(
            scheme=scheme, host=host.lower(), path=repository, tag=found["tag"] or LATEST, digest=digest
        )

    @classmethod
    def _of_url(cls, scheme: str, rest: str) -> Self | None:
        rest, _, fragment = rest.partition("#")
        rest, _, query = rest.partition("?")
        host, _, path = rest.partition("/")
        if "@" in host:
            raise UsageError("a URL must not carry a user name or password", hint="put them into ~/.netrc")
        digest = _FRAGMENT.match(fragment)
        if not _is_host(host) or (fragment and digest is None):
            return None
        if scheme == "http" and digest is None:
            raise UsageError(
                f"http://{host}/{escape_for_terminal(path[:300])} is a URL without TLS and without a hash",
                hint="append #sha256=HEX, or use https",
            )
        path, query = (quote(each, safe=_URL_SAFE, errors="surrogateescape") for each in (path, query))
        return cls(
            scheme=scheme, host=host.lower(), path=path, query=query, digest=digest and Oid.parse(digest[1])
        )

    @classmethod
    def of_kept(cls, name: str) -> Self:
        """The address of a name for which `is_kept_name` holds. Raises UsageError."""
        place, _, version = name.rpartition("@")
        scheme, _, rest = place.partition("/")
        host, slash, path = rest.partition("/")
        is_digest = version.startswith("sha256=")
        if scheme in {"oci", "ollama"}:
            ending = f"@{version.replace('=', ':')}" if is_digest else f":{version}"
        else:
            ending = f"#{version}" if is_digest else ""
        return cls.parse(f"{scheme}://{host.replace('+', ':')}{slash}{path}{ending}")

    @property
    def kept_name(self) -> str:
        """Raises UsageError for a URL that no name can stand for."""
        if self.query:
            raise UsageError("a URL with a query cannot be kept", hint="megalfs pull fetches it once")
        if self.scheme not in BUCKETS and ".." in unquote(
            self.path
        ):  # it could lead out of an allowed prefix
            raise UsageError(f"{self} cannot be kept, since its path has '..'")
        host, slash, path = self._place.partition("/")
        version = self.tag if self.digest is None else f"sha256={self.digest}"
        place = f"{self.scheme}/{host.replace(':', '+')}{slash}{path}"
        return f"{place if self.scheme.startswith('http') else place.rstrip('/')}@{version}"

    @property
    def name(self) -> str:
        """The name of its file or directory on a disk."""
        last = self.path.rstrip("/").rpartition("/")[2] or self.host
        return unquote(last, errors="surrogateescape") if self.scheme.startswith("http") else last

    @property
    def url(self) -> str:
        """A URL with its query, and without its digest."""
        return f"{self.scheme}://{self.host}/{self.path}" + (self.query and f"?{self.query}")

    @property
    def source(self) -> str:
        """What tells it from other sources: the address without a signature. Its query may still hold a key."""
        return replace(self, query=query).url if (query := unsigned(self.query)) else str(self)

    def of_key(self, key: str) -> str:
        """An object of this bucket, as users type it."""
        return f"{self.scheme}://{self.host}/{escape_for_terminal(key)}"

    @property
    def _place(self) -> str:
        place = f"{self.host}/{self.path}"
        if self.scheme == "ollama" and self.host == OLLAMA_HOST:
            return self.path.removeprefix(f"{OLLAMA_NAMESPACE}/")
        return place

    def __str__(self) -> str:
        """As it is typed, without a query and a URL's digest."""
        ending = ""
        if self.scheme in {"oci", "ollama"}:
            ending = f":{self.tag}" if self.digest is None else f"@sha256:{self.digest}"
        return f"{self.scheme}://{escape_for_terminal(self._place)}{ending}"

    def is_below(self, prefixes: Iterable[str]) -> bool:
        """Whether it begins with one of the prefixes, by whole segments."""
        own = f"{self.scheme}://{self._place}/"
        if self.host != OLLAMA_HOST:  # `ollama://` alone means its library
            prefixes = [each for each in prefixes if each != "ollama://"]
        return any(own.startswith(each if each.endswith("/") else f"{each}/") for each in prefixes)


def _is_host(text: str) -> bool:
    port = text.rpartition("]")[2].partition(":")[2]
    return _HOST.match(text) is not None and (not port or 0 < int(port) < 1 << 16)


def is_kept_name(name: str) -> bool:
    """Whether a kept name comes from a catalog, and not from a publisher or the Hub."""
    return _KEPT.match(name) is not None


def typed_address(name: str) -> str:
    """The address of a kept name, as users type it."""
    address = Address.of_kept(name)
    is_fragment = address.digest is not None and address.scheme.startswith("http")
    return f"{address}#sha256={address.digest}" if is_fragment else str(address)
