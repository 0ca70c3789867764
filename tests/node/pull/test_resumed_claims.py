"""A pull from an origin signs its claims late. Any host can still resume its partial."""

import asyncio
from random import Random

import pytest
from blake3 import blake3
from hub_nodes import oid_of
from stand_in_hub import StandInHub

from megalfs.config import Settings
from megalfs.core.growing import PIECE_BYTES_SMALL, SIZE_MIN, Growing
from megalfs.core.signing import SigningKey
from megalfs.core.sources import Sources
from megalfs.formats.hostport import HostPort
from megalfs.net.lanes import proof_of_run
from megalfs.node.api import run_pull
from megalfs.node.pull.request import PullOptions
from megalfs.store.blobs import Store
from megalfs.store.partial import Partial
from megalfs.store.root import Root

CONTENT = Random(1).randbytes(SIZE_MIN)
OID, PIECE = oid_of(CONTENT), CONTENT[:PIECE_BYTES_SMALL]
EARLIER, LATER, PEER = (SigningKey(bytes([number]) * 32) for number in range(3))


@pytest.fixture
def root(tmp_path):
    return Root.open(tmp_path / "root", create=True)


def leave_partial(target, root, piece, *, is_signed=False):
    growing, digest = Growing.of(OID, SIZE_MIN, EARLIER), blake3(piece).digest()
    with Partial.create_or_resume(target, growing, root=root) as partial:
        growing.accept(0, growing.sign(0, digest) if is_signed else growing.own_claim(digest))
        partial.write(0, piece)
        partial.mark(0, 1)


def pull(target, root):
    """Returns the bytes that the origin has sent."""
    with StandInHub().running() as hub, Store(root) as store:
        hub.add("acme/model", {"model.bin": CONTENT})
        sources = Sources(origins=(f"{hub.url}/acme/model/resolve/main/model.bin",))
        options = PullOptions(dest=target, sources=sources, listen=HostPort("127.0.0.1", 0))
        link = f"megalfs:{OID},size={SIZE_MIN}"
        summary = asyncio.run(
            run_pull(
                [link],
                options,
                store=store,
                settings=Settings(discover=False),
                cwd=target.parent,
                on_progress=lambda _: None,
                stop=asyncio.Event(),
            )
        )
    assert target.read_bytes() == CONTENT
    assert not summary.tally.rejected
    return summary.tally.bytes_origin


@pytest.mark.parametrize(("is_signed", "signer"), [(False, LATER), (True, EARLIER)])
def test_a_peer_accepts_a_resumed_claim(tmp_path, root, is_signed, signer):
    leave_partial(tmp_path / "model", root, PIECE, is_signed=is_signed)
    growing = Growing.of(OID, SIZE_MIN, LATER)
    with Partial.create_or_resume(tmp_path / "model", growing, root=root) as partial:
        assert list(partial.recheck()) == [((0, 1), True)]
        claim = proof_of_run(growing, partial.proofs, 0, 1, partial.fd)
    assert Growing.of(OID, SIZE_MIN, PEER).check(0, claim) == blake3(PIECE).digest()
    assert growing.signer(0) == signer.public


def test_a_pull_without_peers_signs_no_piece(tmp_path, root, monkeypatch):
    signed, sign = [], Growing.sign
    monkeypatch.setattr(Growing, "sign", lambda *args: signed.append(args) or sign(*args))
    leave_partial(tmp_path / "model", root, PIECE)
    assert pull(tmp_path / "model", root) >= SIZE_MIN - len(PIECE)
    assert not signed


def test_the_origin_is_not_blamed_for_the_wrong_bytes_of_an_earlier_pull(tmp_path, root):
    leave_partial(tmp_path / "model", root, PIECE[::-1])
    assert pull(tmp_path / "model", root) > SIZE_MIN
