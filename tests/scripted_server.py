"""Runs a test's own HTTP handler on loopback."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from megalfs.engine.net import reach


@contextmanager
def serving(handler: type[BaseHTTPRequestHandler]) -> Iterator[str]:
    """Yields the server's URL, which counts as named by the user."""
    quiet = type(
        handler.__name__, (handler,), {"protocol_version": "HTTP/1.1", "log_message": lambda *_: None}
    )
    with ThreadingHTTPServer(("127.0.0.1", 0), quiet) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        url = f"http://127.0.0.1:{server.server_port}"
        reach.name([url])
        try:
            yield url
        finally:
            server.shutdown()
            thread.join()
