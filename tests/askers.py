"""Asks a node over the wire who may read its blobs."""

from collections.abc import Mapping
from contextlib import closing, suppress
from hashlib import sha256
from http.client import HTTPConnection, HTTPSConnection

from strangers import as_stranger

from megalfs.engine.net.peer.certificates import ALPN_HTTP, client_context
from megalfs.engine.node.node import PeerNode
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.swarm.questions import OFFERS, WantedBlob
from megalfs.errors import NotFoundError
from megalfs.syntax.hostport import HostPort

Names = frozenset[str]
KEYS = {name: SigningKey(sha256(name.encode()).digest()) for name in ("bob", "cat", "eve")}
EVERYONE = frozenset({*KEYS, "curl"})  # no list names Eve, and curl has no key
NOBODY = Names()
BOB, CAT = Names({"bob"}), Names({"cat"})
ROUTES = ("{}/chunks", "{}/manifests", "{}/have", "{:.12}/manifests", "chunks/{}")


def key_of(name: str) -> str:
    """The public key of an asker."""
    return str(KEYS[name].public)


def flags(*names: str) -> list[str]:
    """`--reader` for each asker, or for `all`."""
    return [word for name in names for word in ("--reader", name if name == "all" else key_of(name))]


def readers(address: str, blobs: Mapping[str, bytes]) -> dict[str, Names]:
    """For each label, the askers that can download its bytes."""
    found = dict.fromkeys(blobs, NOBODY)
    for name in EVERYONE:
        with _connect(address, name) as connection:
            for label, blob in blobs.items():
                if _ask(connection, f"file/{sha256(blob).hexdigest()}") == blob:
                    found[label] |= {name}
    return found


def described(address: str, name: str, blobs: Mapping[str, bytes]) -> set[str]:
    """The labels of which one asker gets anything in another way: in bulk, as a chunk, a manifest or an offer."""
    found = set()

    async def ask_for_offers(node: PeerNode) -> None:
        for label, blob in blobs.items():
            with suppress(NotFoundError):
                wanted = WantedBlob(sha256(blob).digest())
                if (await node.calls.ask(HostPort.parse(address), OFFERS, wanted)).manifests:
                    found.add(label)

    if name in KEYS:
        as_stranger(ask_for_offers, key=KEYS[name])
    with _connect(address, name) as connection:
        for label, blob in blobs.items():
            answers = [_ask(connection, f"file/{route.format(sha256(blob).hexdigest())}") for route in ROUTES]
            if any(answers) or blob in _ask(connection, "files", sha256(blob).digest()):
                found.add(label)
    return found


def _connect(address: str, name: str) -> closing[HTTPConnection]:
    if name not in KEYS:
        return closing(HTTPConnection(address, timeout=30))
    return closing(HTTPSConnection(address, timeout=30, context=client_context(KEYS[name], ALPN_HTTP)))


def _ask(connection: HTTPConnection, path: str, body: bytes | None = None) -> bytes:
    """The body of an answer with status 200."""
    connection.request("POST" if body else "GET", f"/v1/{path}", body)
    response = connection.getresponse()
    answer = response.read()
    return answer if response.status == 200 else b""
