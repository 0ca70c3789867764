"""An authenticated node holds its key: the format's test vectors, and clients that must be refused."""

import asyncio
import base64
import datetime
import hashlib
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from megalfs.engine.net.peer import connection as connection_module
from megalfs.engine.net.peer.certificates import (
    _AUTHORITY_SEED,
    _PRIVATE_KEY_HEAD,
    AUTHORITY,
    certificate_of,
    client_context,
    key_of,
    server_context,
)
from megalfs.engine.net.peer.connection import UNPROVEN_BYTES_MAX, Connection
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import MegalfsError, NotAuthorisedError, RemoteProtocolError, TemporaryError
from megalfs.syntax.node_key import NodeKey

ALICE, BOB = (SigningKey(bytes([number]) * 32) for number in (1, 2))
CERTIFICATE_OF_ALICE = "2818fa2fc6556945f690083dd42a8b23f5da378696c82fed8b32db2cf4e3e7cd"
SIGNATURE_OF_ALICE = (
    "5b492ce36f55b4565eb87fa95f4a1385f921ce3ea73f9552b29904dd5545c6e3"
    "a0e83e02409b668dcc3b6bb54192a6a181d01773f5e0736de344b144b7760504"
)
AUTHORITY_SHA256 = "a931e8b139147fa71d2510a990c42b1219f6ea4a27d17c084d223bd80b6deaae"
FIELD = 2**255 - 19
SMALL_ORDER = [
    *(0, 1, FIELD - 1, FIELD, FIELD + 1),
    *(
        int.from_bytes(bytes.fromhex(point), "little")
        for point in (
            "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
            "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
        )
    ),
]


class Server:
    """Bob's listener, and the outcome of each connection."""

    def __init__(self) -> None:
        self.connections: asyncio.Queue[Connection] = asyncio.Queue()
        self.server: asyncio.Server

    async def __aenter__(self) -> Server:
        make = partial(Connection, server_context(BOB), made=self.connections.put_nowait)
        self.server = await asyncio.get_running_loop().create_server(make, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.server.close()
        await self.server.wait_closed()

    @property
    def address(self) -> tuple[str, int]:
        host, port = self.server.sockets[0].getsockname()[:2]
        return host, port

    async def outcome(self) -> NodeKey | MegalfsError:
        """The proven identity of the next client, or the reason why it was disconnected."""
        connection = await self.connections.get()
        try:
            peer = await connection.shake()
        except MegalfsError as error:
            return error
        connection.abort()
        return peer


def run(work: Callable[[Server], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), Server() as server:
            await work(server)

    asyncio.run(main())


def dial_with(context: ssl.SSLContext, address: tuple[str, int]) -> str:
    """Connects as a blocking client. Returns the negotiated protocol, or the error."""
    with socket.create_connection(address) as sock:
        try:
            with context.wrap_socket(sock) as secure:
                secure.recv(1)  # a refused certificate shows only at the first read
                return secure.selected_alpn_protocol() or "no protocol"
        except OSError as error:
            return str(error)


def pem(der: bytes, seed: bytes) -> bytes:
    key = base64.encodebytes(_PRIVATE_KEY_HEAD + seed).decode()
    return f"{ssl.DER_cert_to_PEM_cert(der)}-----BEGIN PRIVATE KEY-----\n{key}-----END PRIVATE KEY-----\n".encode()


def client(tmp_path, chain: bytes | None, *, alpn: tuple[str, ...] = ("megalfs/2",)) -> ssl.SSLContext:  # type: ignore[no-untyped-def]
    """A client's context as an attacker may make it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if alpn:
        context.set_alpn_protocols(list(alpn))
    if chain is not None:
        (tmp_path / "chain").write_bytes(chain)
        context.load_cert_chain(tmp_path / "chain")
    return context


def test_the_certificate_format_matches_its_test_vectors() -> None:
    certificate = certificate_of(ALICE.public)
    assert (len(certificate), hashlib.sha256(certificate).hexdigest()) == (243, CERTIFICATE_OF_ALICE)
    assert certificate[-64:].hex() == SIGNATURE_OF_ALICE
    assert (len(AUTHORITY), hashlib.sha256(AUTHORITY).hexdigest()) == (361, AUTHORITY_SHA256)
    assert key_of(certificate) == ALICE.public
    for at in range(len(certificate) - 64):  # a node's certificate may differ only in its key
        changed = certificate[:at] + bytes([certificate[at] ^ 1]) + certificate[at + 1 :]
        try:
            assert key_of(changed) != ALICE.public
        except RemoteProtocolError:
            continue
        assert certificate.index(ALICE.public.raw) <= at < certificate.index(ALICE.public.raw) + 32
    for cut in (None, b"", certificate[:-1], certificate + b"\0"):
        with pytest.raises(RemoteProtocolError):
            key_of(cut)


@pytest.mark.parametrize("sign", [0, 1 << 255])
@pytest.mark.parametrize("point", SMALL_ORDER)
def test_a_certificate_with_a_key_of_small_order_is_rejected(point: int, sign: int) -> None:
    with pytest.raises(RemoteProtocolError, match="not a usable key"):
        key_of(certificate_of(NodeKey((point | sign).to_bytes(32, "little"))))


def test_both_ends_are_authenticated_and_no_session_is_resumable() -> None:
    async def work(server: Server) -> None:
        make = partial(Connection, client_context(ALICE), expected=BOB.public)
        _, connection = await asyncio.get_running_loop().create_connection(make, *server.address)
        assert await connection.shake() == BOB.public
        assert await server.outcome() == ALICE.public
        assert connection._tls.session is None or not connection._tls.session.has_ticket
        connection.abort()

    run(work)


def test_foreign_certificates_and_protocols_are_rejected(tmp_path) -> None:  # type: ignore[no-untyped-def]
    """An RSA key, an intermediate authority, a self-signed or missing certificate, another protocol or version."""
    private = Ed25519PrivateKey.from_private_bytes(ALICE.seed)
    authority = Ed25519PrivateKey.from_private_bytes(_AUTHORITY_SEED)
    rsa_key = rsa.generate_private_key(65537, 2048)

    def issue(public, issuer: str, signer) -> x509.Certificate:  # type: ignore[no-untyped-def]
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "megalfs node")]))
            .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, issuer)]))
            .public_key(public)
            .serial_number(1)
            .not_valid_before(datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC))
            .not_valid_after(datetime.datetime(9999, 1, 1, tzinfo=datetime.UTC))
            .add_extension(x509.BasicConstraints(ca=issuer == "megalfs", path_length=None), critical=True)
            .sign(signer, None)
        )

    def chain(key, *certificates: x509.Certificate) -> bytes:  # type: ignore[no-untyped-def]
        shown = b"".join(each.public_bytes(Encoding.PEM) for each in certificates)
        return shown + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    below = issue(private.public_key(), "megalfs", authority)
    own = pem(certificate_of(ALICE.public), ALICE.seed)
    old = client(tmp_path, own)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    callers = {
        "RSA": client(tmp_path, chain(rsa_key, issue(rsa_key.public_key(), "megalfs", authority))),
        "below": client(
            tmp_path, chain(private, issue(private.public_key(), "megalfs node", private), below)
        ),
        "self-signed": client(tmp_path, chain(private, issue(private.public_key(), "me", private))),
        "none": client(tmp_path, None),
        "another protocol": client(tmp_path, own, alpn=("h2",)),
        "no protocol": client(tmp_path, own, alpn=()),
        "TLS 1.2": old,
    }

    async def work(server: Server) -> None:
        for name, context in callers.items():
            calling = asyncio.create_task(asyncio.to_thread(dial_with, context, server.address))
            assert isinstance(await server.outcome(), RemoteProtocolError), name
            await calling
        calling = asyncio.create_task(asyncio.to_thread(dial_with, client(tmp_path, own), server.address))
        assert await server.outcome() == ALICE.public
        await calling

    run(work)


class Signer:
    """A private key for tlslite that skips checking its own signatures against the certificate."""

    def __init__(self, key: object) -> None:
        self.key = key

    def __getattr__(self, name: str) -> object:
        return getattr(self.key, name)

    def hashAndVerify(self, *_: object) -> bool:  # noqa: N802 - its name
        return True


def test_a_certificate_without_its_private_key_is_rejected() -> None:
    """Python's `ssl` refuses to try, so tlslite presents Alice's certificate and signs with another key."""
    api = pytest.importorskip("tlslite.api")

    def call(address: tuple[str, int], shown: SigningKey, held: SigningKey) -> None:
        text = pem(certificate_of(held.public), held.seed).decode()
        parsed = api.parsePEMKey(
            text.split("-----END CERTIFICATE-----\n")[1], private=True, implementations=["python"]
        )
        private = Signer(parsed)
        certificate = api.X509()
        certificate.parseBinary(certificate_of(shown.public))
        settings = api.HandshakeSettings()
        settings.minVersion = settings.maxVersion = (3, 4)
        settings.certificate_compression_send = settings.certificate_compression_receive = []
        with socket.create_connection(address) as sock:
            tls = api.TLSConnection(sock)
            try:
                tls.handshakeClientCert(
                    api.X509CertChain([certificate]),
                    private,
                    settings=settings,
                    alpn=[bytearray(b"megalfs/2")],
                )
                tls.read(min=1, max=1)
            except Exception:  # noqa: BLE001 - only the server's outcome matters
                return

    async def work(server: Server) -> None:
        for shown, held in ((ALICE, ALICE), (ALICE, SigningKey(b"m" * 32))):
            calling = asyncio.create_task(asyncio.to_thread(call, server.address, shown, held))
            outcome = await server.outcome()
            if shown is held:
                assert outcome == ALICE.public
            else:
                assert isinstance(outcome, RemoteProtocolError)
            await calling

    run(work)


def test_a_server_with_the_wrong_key_does_not_learn_the_clients_key() -> None:
    """The client disconnects before it sends its certificate."""
    heard: list[bytes] = []
    sock = socket.create_server(("127.0.0.1", 0))

    def answer() -> None:
        connection, _ = sock.accept()
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = server_context(BOB).wrap_bio(incoming, outgoing, server_side=True)
        with connection:
            while octets := connection.recv(65536):
                heard.append(octets)
                incoming.write(octets)
                with pytest.raises(ssl.SSLWantReadError):
                    tls.do_handshake()
                connection.sendall(outgoing.read())

    async def work() -> None:
        make = partial(Connection, client_context(ALICE), expected=SigningKey(b"c" * 32).public)
        _, connection = await asyncio.get_running_loop().create_connection(make, *sock.getsockname())
        with pytest.raises(NotAuthorisedError, match="is not 12D3KooW"):
            await connection.shake()

    answering = threading.Thread(target=answer)
    answering.start()
    asyncio.run(work())
    answering.join(60)
    sock.close()
    assert len(heard) == 1  # only the client's first message


def test_oversized_and_stalled_handshakes_are_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(server: Server) -> None:
        reader, writer = await asyncio.open_connection(*server.address)
        record = b"\x16\x03\x01\x40\x00\x01\x01\x00\x00"  # the start of a first message of 64 KiB
        writer.write(record + bytes(16375) + b"\x16\x03\x01\x40\x00" + bytes(UNPROVEN_BYTES_MAX))
        assert isinstance(await server.outcome(), RemoteProtocolError)
        writer.close()
        monkeypatch.setattr(connection_module, "HANDSHAKE_S_MAX", 0.1)
        reader, writer = await asyncio.open_connection(*server.address)
        writer.write(record[:5])  # and nothing more
        assert isinstance(await server.outcome(), TemporaryError)
        assert await reader.read() == b""
        writer.close()

    run(work)
