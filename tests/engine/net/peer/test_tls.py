"""A node behind TLS: its routes over https, and pulling from it as from an origin that has a manifest."""

import hashlib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from certificates import write_certificate
from processes import Megalfs

SIZE = 3 << 20


@pytest.fixture
def secure(tmp_path: Path) -> tuple[Megalfs, Path, bytes]:
    """Returns a root whose node has a certificate, that certificate for clients to trust, and the content."""
    cert, key = write_certificate(tmp_path)
    settings = {
        "MEGALFS_TLS_CERT": str(cert),
        "MEGALFS_TLS_KEY": str(key),
    }
    node = Megalfs(tmp_path / "seeder", environ=settings)
    content = np.random.default_rng(7).bytes(SIZE)
    (node.directory / "model.bin").write_bytes(content)
    return node, cert, content


def test_a_node_behind_tls_is_a_full_source(
    secure: tuple[Megalfs, Path, bytes], tmp_path: Path, new_node: Callable[[str], Megalfs]
) -> None:
    node, cert, content = secure
    oid = hashlib.sha256(content).hexdigest()
    try:
        port = node.seed("model.bin").ready["port"]
        origin = f"https://127.0.0.1:{port}/v1/file/{{oid}}"
        puller = Megalfs(tmp_path / "puller", environ={"SSL_CERT_FILE": str(cert)})
        done = puller.ok("pull", oid, "-o", "m.bin", "--origin", origin, "--listen", "127.0.0.1:0", "--json")
        assert (puller.directory / "m.bin").read_bytes() == content
        assert done.records[-1]["bytes_origin"] == SIZE
        [row] = puller.ok("ls", "--json").records
        assert len(row["manifests"]) == 1, "the manifest came from the origin"
        stranger = new_node("stranger")
        refused = stranger.run("pull", oid, "-o", "m.bin", "--origin", origin, "--listen", "127.0.0.1:0")
        assert refused.code == 10, "an untrusted certificate is refused, and is no outage"
        assert not (stranger.directory / "m.bin").exists()
    finally:
        node.close()


def test_a_missing_certificate_is_reported_without_a_traceback(tmp_path: Path) -> None:
    environ = {"MEGALFS_TLS_CERT": str(tmp_path / "none.pem")}
    node = Megalfs(tmp_path / "node", environ=environ)
    done = node.run("node", "start", "--listen", "127.0.0.1:0")
    assert done.code == 2
    assert "none.pem" in done.err
    assert "Traceback" not in done.err
