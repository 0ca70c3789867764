"""The certificate for https clients: the operator's, or a self-signed one.

It never uses the node's key. One key must not sign for two protocols, and browsers do not accept Ed25519.
"""

import datetime
import ssl
from pathlib import Path

from megalfs.config import Settings
from megalfs.engine.disk.files import write_atomic
from megalfs.errors import ConfigError

CERTIFICATE_NAME = "https.pem"


def https_context(settings: Settings, directory: Path) -> ssl.SSLContext:
    """Builds the TLS context for https. Blocks.

    Args:
        directory: stores the self-signed certificate, so that a user has to accept it only once.

    Raises:
        ConfigError: the operator's certificate cannot be used.
    """
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    if settings.tls_cert:
        try:
            context.load_cert_chain(settings.tls_cert, settings.tls_key or None)
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(
                f"cannot use the certificate {settings.tls_cert!r}: {error}",
                hint="tls_cert and tls_key are PEM files",
            ) from error
        return context
    path = directory / CERTIFICATE_NAME
    try:
        context.load_cert_chain(path)
    except OSError, ssl.SSLError:
        write_atomic(path, _make_certificate())
        context.load_cert_chain(path)
    return context


def _make_certificate() -> bytes:
    """Creates a key and a self-signed certificate that never expires."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
    from cryptography.x509.oid import NameOID

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "megalfs")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC))
        .not_valid_after(datetime.datetime(9999, 12, 31, tzinfo=datetime.UTC))
        .sign(key, SHA256())
    )
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return secret + certificate.public_bytes(Encoding.PEM)
