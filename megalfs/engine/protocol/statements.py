"""A signed statement between the members of a cluster, such as an order: one line with a key, a signature and JSON.

The signature covers the JSON's bytes, so a node passes on the fields that only a later version knows.
"""

import msgspec
from msgspec import Struct

from megalfs.engine.protocol.signing import SigningKey, decode_signature, encode_signature, verify
from megalfs.errors import UsageError
from megalfs.syntax.node_key import NodeKey

STATEMENT_BYTES_MAX = 4096


class Statement[Content: Struct](Struct, frozen=True):
    """Its signature is valid. Create it only with `sign_statement` or `read_statement`."""

    key: NodeKey
    content: Content
    line: bytes


def sign_statement[Content: Struct](private: SigningKey, kind: str, content: Content) -> Statement[Content]:
    """Signs a content, which is then valid only as that kind."""
    text = msgspec.json.encode(content)
    head = f"{private.public} {encode_signature(private.sign(kind, text))} "
    return Statement(private.public, content, head.encode() + text)


def read_statement[Content: Struct](line: bytes, kind: str, shape: type[Content]) -> Statement[Content]:
    """Parses and verifies a line.

    Raises:
        UsageError: it is malformed or too long.
        PolicyError: the signature is invalid.
    """
    if len(line) > STATEMENT_BYTES_MAX or b"\n" in line:
        raise UsageError(f"the {kind} is not one line of at most {STATEMENT_BYTES_MAX} bytes")
    try:
        did, signature, text = line.decode().split(" ", 2)
        content = msgspec.json.decode(text, type=shape)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"a malformed {kind}: {error}") from error
    verify(key := NodeKey.parse(did), kind, text.encode(), decode_signature(signature))
    return Statement(key, content, line)
