"""Reading files from an IPFS node."""

from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from scripted_server import serving

from megalfs.errors import TemporaryError
from megalfs.forge.mango.ipfs import IpfsNode


@pytest.mark.parametrize(("size", "header"), [(8, ""), (0, "X-Content-Length: 8\r\n")])
def test_half_a_file_is_an_error(tmp_path: Path, size: int, header: str) -> None:
    """kubo's RPC reference, "HTTP status codes": a stream that fails after the status 200 ends with a trailer."""
    bodies = [b"4\r\nhalf\r\n0\r\nX-Stream-Error: block not found\r\n\r\n", b"8\r\nall of t\r\n0\r\n\r\n"]

    class Kubo(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            head = f"HTTP/1.1 200 OK\r\nTrailer: X-Stream-Error\r\nTransfer-Encoding: chunked\r\n{header}\r\n"
            self.wfile.write(head.encode() + bodies.pop(0))

    with serving(Kubo) as url:
        node = IpfsNode(url, {})
        with pytest.raises(TemporaryError, match="only 4 of 8 bytes"):
            node.get("cid", tmp_path / "a", size=size, bytes_max=100)
        node.get("cid", tmp_path / "a", size=size, bytes_max=100)
    assert (tmp_path / "a").stat().st_size == 8
