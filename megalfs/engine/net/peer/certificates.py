"""Authenticates peers. TLS proves the key in a node's certificate, and that key identifies the node.

Python's `ssl` requests a client certificate only if an authority vouches for it. `AUTHORITY` exists for that reason.
Its private key is published below, so its signatures prove nothing. Security comes from TLS 1.3: a peer cannot present
a certificate without the matching private key. Certificates differ only in that key and the authority's signature, so
`key_of` compares bytes and needs no parser.

Use the authority only in the two contexts made here.
"""

import base64
import os
import ssl
from functools import lru_cache

from megalfs.engine.disk.libc import memfd_create
from megalfs.engine.protocol.signing import SIGNATURE_BYTES, SigningKey, is_anybodys
from megalfs.errors import RemoteProtocolError
from megalfs.syntax.node_key import KEY_BYTES, NodeKey

ALPN = "megalfs/2"
# A node's HTTP routes, for large messages. Both ends prove their keys there as well.
ALPN_HTTP = "megalfs-http/2"

# Everything before the 32 bytes of the key: version 3, serial 1, Ed25519, issuer "megalfs", 1970 to 9999 (machines
# without a clock begin in 1970), subject "megalfs node".
_HEAD = bytes.fromhex(
    "3081f03081a3a003020102020101300506032b657030123110300e06035504030c076d6567616c66733020170d3730303130313030303030305a"
    "180f39393939313233313233353935395a30173115301306035504030c0c6d6567616c6673206e6f6465302a300506032b6570032100"
)
# Everything between the key and the signature: the authority's key identifier, Ed25519.
_TAIL = bytes.fromhex("a317301530130603551d23040c300a80086d6567616c667332300506032b6570034100")
_OUTER_BYTES, _ALGORITHM_BYTES = 3, 10  # the unsigned bytes of `_HEAD` and `_TAIL`
_AUTHORITY_SEED = b"megalfs: anybody may issue this!"
AUTHORITY = bytes.fromhex(
    "3082016530820117a003020102020101300506032b657030123110300e06035504030c076d6567616c66733020170d3730303130313030303030"
    "305a180f39393939313233313233353935395a30123110300e06035504030c076d6567616c6673302a300506032b65700321002d1321135408b9"
    "ddec98d903df6095f9b0b2a8d0f07175aa69bcf5b16b957312a3818f30818c30120603551d130101ff040830060101ff020100300e0603551d0f"
    "0101ff04040302020430110603551d0e040a04086d6567616c66733230530603551d1e0101ff04493047a0133011820f6d6567616c66732e696e"
    "76616c6964a130300a87080000000000000000302287200000000000000000000000000000000000000000000000000000000000000000300506"
    "032b65700341001f6b607f9002813d86f8ac1bc173c30923e447a90630c6dc66a8abfd8d4027ccc8b708367275914a39bc383ae8ea3d8cb95643"
    "334973a1a52d3616b9897a3e02"
)
"""DER. Even if installed in a trust store, it cannot issue further authorities or vouch for a web site."""

# PKCS #8 of Ed25519, before the 32 bytes
_PRIVATE_KEY_HEAD = bytes.fromhex("302e020100300506032b657004220420")


def certificate_of(key: NodeKey) -> bytes:
    """A node's certificate (DER, 243 bytes). Making it needs only the public key; using it needs the private key."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    covered = _HEAD[_OUTER_BYTES:] + key.raw + _TAIL[:-_ALGORITHM_BYTES]
    signature = Ed25519PrivateKey.from_private_bytes(_AUTHORITY_SEED).sign(covered)
    return _HEAD + key.raw + _TAIL + signature


def key_of(certificate: bytes | None) -> NodeKey:
    """The node key in a certificate (DER). TLS must have checked that the peer holds this key.

    Raises:
        RemoteProtocolError: it is not a node's certificate, or signatures for its key can be forged.
    """
    start, stop = len(_HEAD), len(_HEAD) + KEY_BYTES
    if (
        certificate is None
        or len(certificate) != stop + len(_TAIL) + SIGNATURE_BYTES
        or certificate[:start] != _HEAD
        or certificate[stop:-SIGNATURE_BYTES] != _TAIL
    ):
        raise RemoteProtocolError("not a node's certificate")
    key = NodeKey(certificate[start:stop])
    if is_anybodys(key):
        raise RemoteProtocolError(f"{key} is not a usable key: a point of small order")
    return key


@lru_cache(maxsize=8)
def server_context(private: SigningKey, protocol: str = ALPN) -> ssl.SSLContext:
    """A node's TLS context for incoming connections. It allows no resumption."""
    context = _set_up(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), private, protocol)
    context.num_tickets = 0
    return context


@lru_cache(maxsize=8)
def client_context(private: SigningKey, protocol: str = ALPN) -> ssl.SSLContext:
    """A node's TLS context for outgoing connections."""
    return _set_up(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), private, protocol)


def _set_up(context: ssl.SSLContext, private: SigningKey, protocol: str) -> ssl.SSLContext:
    """Requires TLS 1.3, a node's certificate at both ends, and one protocol.

    Not `create_default_context`, which trusts the system's authorities and writes keys to SSLKEYLOGFILE.
    """
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=AUTHORITY)
    context.set_alpn_protocols([protocol])
    chain = _pem("CERTIFICATE", certificate_of(private.public))
    _load_chain(context, chain + _pem("PRIVATE KEY", _PRIVATE_KEY_HEAD + private.seed))
    return context


def _pem(kind: str, der: bytes) -> str:
    return f"-----BEGIN {kind}-----\n{base64.encodebytes(der).decode('ascii')}-----END {kind}-----\n"


def _load_chain(context: ssl.SSLContext, chain: str) -> None:
    """Loads certificate and key. OpenSSL reads them only from a file, so that file is in memory."""
    with os.fdopen(memfd_create("megalfs"), "w") as file:
        file.write(chain)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
