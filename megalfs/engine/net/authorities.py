"""The certificate authorities that every HTTPS client of megalfs trusts.

A company names its own authority in the variable of one tool or another. All of them count, beside the system's
authorities: a variable that was set for git's server must not make the Hub untrusted.
"""

import logging
import os
import re
import ssl
import tempfile
import threading
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path

from megalfs.errors import PolicyError, TemporaryError

log = logging.getLogger(__name__)

# Those of OpenSSL, curl, requests, git and boto3. Each names a file or a directory.
VARIABLES = (
    "SSL_CERT_FILE", "SSL_CERT_DIR", "CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "GIT_SSL_CAINFO", "GIT_SSL_CAPATH",
    "AWS_CA_BUNDLE",
)  # fmt: skip
TRUST_HINT = "name your company's authority, a PEM file, in SSL_CERT_FILE or REQUESTS_CA_BUNDLE"
_OF_TIME = frozenset({9, 10})  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and _HAS_EXPIRED
_OF_NAME = frozenset({62, 64})  # X509_V_ERR_HOSTNAME_MISMATCH and _IP_ADDRESS_MISMATCH
_PEM = re.compile(r"-----BEGIN ((?:TRUSTED )?CERTIFICATE)-----.*?-----END \1-----", re.DOTALL)
_loading = threading.Lock()


class CertificateError(TemporaryError, PolicyError):
    """A server's certificate is refused. Caches and peers stand in as for a silent server, but waiting is no use."""

    exit_code = PolicyError.exit_code
    is_retryable = False


def refusal(host: str, error: BaseException) -> CertificateError | None:
    """The error for users, if a certificate has caused a library's error."""
    causes = [error]
    for cause in causes:
        # aiohttp wraps the error in a subclass of it.
        if isinstance(cause, ssl.SSLCertVerificationError) and not hasattr(cause, "certificate_error"):
            code, why = getattr(cause, "verify_code", 0), getattr(cause, "verify_message", str(cause))
            hint = "check this machine's clock" if code in _OF_TIME else TRUST_HINT
            return CertificateError(
                f"the certificate of {host} is refused: {why.rstrip('.')}",
                hint="use the host name that the certificate has" if code in _OF_NAME else hint,
            )
        inner = cause.__cause__, cause.__context__, *cause.args
        causes += [each for each in inner if isinstance(each, BaseException) and each not in causes]
    return None


def named_paths() -> dict[str, str]:
    """The files and directories that the variables name, each with its variable."""
    environ = os.environ  # noqa: TID251 - where every TLS library looks
    return {path: name for name in VARIABLES for path in environ.get(name, "").split(":") if path}


def system_context() -> ssl.SSLContext:
    """The shared client context. It is renewed when the authorities change.

    OpenSSL 3.0 needs about 70 ms of CPU time to load the system's.
    """
    named = tuple(named_paths().items())
    paths = [*filter(None, ssl.get_default_verify_paths()[:2]), *(path for path, _ in named)]
    stamps = tuple((path, _changed_at(path)) for path in paths)
    with _loading:
        return _context_of(named, stamps)


def _changed_at(path: str) -> int:
    with suppress(OSError):
        return Path(path).stat().st_ctime_ns
    return 0


@lru_cache(maxsize=1)
def _context_of(named: tuple[tuple[str, str], ...], _stamps: object) -> ssl.SSLContext:
    context = ssl.create_default_context()
    # As curl does. Python would refuse the certificates of many company proxies.
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    if any(variable.startswith("SSL_CERT_") for _, variable in named):  # OpenSSL takes them instead
        system = ssl.get_default_verify_paths()
        context.load_verify_locations(capath=system.openssl_capath or "/etc/ssl/certs")
        trust(context, Path(system.openssl_cafile))
    for path, variable in named:
        if not trust(context, Path(path).expanduser()):
            log.warning("%s names %r, which has no certificate as DER, or as PEM in UTF-8", variable, path)
    return context


def trust(context: ssl.SSLContext, path: Path) -> bool:
    """Adds the authorities of a file, or of the files of a directory. Returns whether there are any."""
    found = False
    for file in _files_at(path):
        with suppress(OSError, ValueError):  # an empty file is a ValueError
            content = file.read_bytes()
            text = content.decode(
                "ascii", "ignore"
            )  # a bundle may have a byte order mark, and UTF-8 comments
            if "-----BEGIN TRUSTED" in text:  # only OpenSSL's reader of files knows this form
                context.load_verify_locations(cafile=file)
            else:
                context.load_verify_locations(cadata=text if "-----BEGIN" in text else content)
            found = True
    return found


def bundle(*further: str) -> str:
    """The path of one file with the same authorities, for the libraries that take nothing else.

    Args:
        further: the files that a library would use itself.
    """
    system = ssl.get_default_verify_paths()
    paths = filter(None, (system.openssl_cafile, system.openssl_capath, *further, *named_paths()))
    return _bundle_of(tuple((path, _changed_at(path)) for path in paths))


@lru_cache(maxsize=4)
def _bundle_of(stamps: tuple[tuple[str, int], ...]) -> str:
    blocks: dict[str, str] = {}  # without duplicates, since each connection loads them
    scratch = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for file in (each for path, _ in stamps for each in _files_at(Path(path).expanduser())):
        with suppress(OSError):
            content = file.read_bytes()
            texts = [each[0] for each in _PEM.finditer(content.decode("ascii", "ignore"))]
            found = {"".join(each.split()): each for each in texts or [ssl.DER_cert_to_PEM_cert(content)]}
            if found.keys() - blocks.keys() and trust(scratch, file):  # one broken block would spoil all
                blocks |= found
    return f"/proc/self/fd/{_unnamed_file(tuple(blocks.values()))}"


@cache  # a library may open the file at any later time
def _unnamed_file(blocks: tuple[str, ...]) -> int:
    with tempfile.TemporaryFile() as file:
        file.write("\n".join([*blocks, ""]).encode())
        return os.dup(file.fileno())


def _files_at(path: Path) -> list[Path]:
    with suppress(OSError):
        return sorted({each.resolve() for each in path.iterdir()})
    return [path]
