"""Words, addresses and paths, as settings and flags spell them. Each parser imports its type when it is first used."""

import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from megalfs.config.keys import Form, optional
from megalfs.errors import ConfigError, UsageError

if TYPE_CHECKING:
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_address import NodeAddress


def parse_word(text: str) -> str:
    """At most 63 letters, digits, `.`, `_` and `-`.

    Raises:
        ConfigError: anything else.
    """
    if not re.fullmatch(r"[A-Za-z0-9._-]{0,63}", text):
        raise ConfigError(f"a word of letters, digits, '.', '_' and '-' is expected, not {text[:80]!r}")
    return text


def with_owners(owners: tuple[str, ...], more: tuple[str, ...]) -> tuple[str, ...]:
    """Adds owners. Case does not count, and the first spelling stays."""
    spellings: dict[str, str] = {}
    for owner in (*owners, *more):
        spellings.setdefault(owner.lower(), owner)
    return tuple(spellings.values())


def parse_owner(text: str) -> str:
    """The part of a Hub id before its slash. Raises ConfigError."""
    if not re.fullmatch(r"\w[\w.-]{0,95}", text, re.ASCII) or "--" in text:
        raise ConfigError(f"an owner such as acme-internal is expected, not {text[:80]!r}")
    if text.lower() in {"hf", "api", "v2", "models", "datasets", "spaces", "kernels", "buckets"}:
        raise ConfigError(f"{text!r} is a part of addresses, and cannot be an owner")
    return text


def _host_port(text: str) -> HostPort:
    from megalfs.syntax.hostport import HostPort

    return HostPort.parse(text)


def parse_peer(text: str) -> HostPort:
    """`HOST:PORT` of a listening peer. The port defaults to 7427.

    Raises:
        UsageError: anything else.
    """
    from megalfs.syntax.hostport import HostPort

    found = HostPort.parse(text.removeprefix("http://").removesuffix("/"), default_port=7427)
    if not found.port:
        raise UsageError(f"not a port that a peer can listen on: {text!r}")
    return found


def parse_url(text: str) -> str:
    """An http or https URL without credentials. `HOST:PORT` becomes `http://HOST:PORT`.

    Raises:
        UsageError: anything else.
    """
    from megalfs.syntax.urls import parse_http_url

    return parse_http_url(text if "://" in text or ":" not in text else f"http://{text}")


def parse_origin(text: str) -> str:
    """As `parse_url`, or `s3://BUCKET/PREFIX`; raises UsageError."""
    from megalfs.syntax.urls import S3_SCHEME, parse_s3_url

    return parse_s3_url(text) if text.startswith(S3_SCHEME) else parse_url(text)


def parse_server(text: str) -> HostPort:
    """`HOST:PORT` with a port above 0; raises UsageError."""
    found = _host_port(text)
    if not found.port:
        raise ConfigError(f"port 0 is not a server's port: {text!r}")
    return found


def _network(text: str) -> str:
    import ipaddress

    try:
        return str(ipaddress.ip_network(text, strict=False))
    except ValueError as error:
        raise ConfigError(f"not a network: {text[:80]!r}", hint="10.42.0.0/16 is one") from error


def parse_node_address(text: str) -> NodeAddress:
    """`KEY@HOST:PORT`; raises UsageError."""
    from megalfs.syntax.node_address import NodeAddress

    return NodeAddress.parse(text)


def parse_path(text: str) -> str:
    """An absolute path, so that the current directory does not matter. `~` is the user's home."""
    if text.startswith("~"):
        with suppress(RuntimeError):  # this user has no home: refused below
            text = str(Path(text).expanduser())
    if text and not text.startswith("/"):
        raise ConfigError(f"an absolute path is expected, not {text[:80]!r}")
    return text.rstrip("/") or text


def _secret_file(text: str) -> str:
    """As `parse_path`. The error omits the value, which may be the secret itself."""
    try:
        return parse_path(text)
    except ConfigError:
        raise ConfigError("the absolute path of a file with the secret is expected") from None


Word = Annotated[str, Form(parse_word)]
Address = Annotated["HostPort | None", Form(optional(_host_port))]
Url = Annotated[str | None, Form(optional(parse_url))]
Networks = Annotated[tuple[str, ...], Form(_network)]
AbsolutePath = Annotated[str, Form(parse_path)]
SecretFile = Annotated[str, Form(_secret_file)]
