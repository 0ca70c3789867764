"""One HTTPS server that passes Matrix requests to Synapse, and stands in for Mastodon. It can withhold an answer.

The stand-in follows Mastodon's API documentation: the methods of statuses and accounts, and the rate limits.
"""

import html
import json
import ssl
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from certificates import write_certificate
from processes import ask

SYNAPSE_PORT = 8008


class SocialFront(ThreadingHTTPServer):
    """`withhold` is `request` or `answer`: what is lost of the next post. `withheld` is set then."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("", 443), _Handler)
        self.certificate, key = write_certificate(directory, "server")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, key)
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.token, self.has_idempotency = "secret", True
        self.withhold, self.withheld = "", threading.Event()
        self.statuses: list[str] = []
        self.keys: dict[str, int] = {}
        self.pause_s, self.limited_until, self.limited_requests = 0, 0, 0
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def status(self, index: int) -> dict[str, str]:
        return {"id": str(index), "content": f"<p>{html.escape(self.statuses[index])}</p>"}


class _Handler(BaseHTTPRequestHandler):
    server: SocialFront

    def do_GET(self) -> None:
        front, lost = self.server, ""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if body:
            lost, front.withhold = front.withhold, ""
        status, answer = (0, None) if lost == "request" else self._answer(body)
        if lost:
            front.withheld.set()
            with suppress(OSError):
                self.rfile.read()  # until the client is killed
            return
        content = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("X-RateLimit-Reset", f"{datetime.fromtimestamp(front.limited_until, UTC):%FT%T.%fZ}")
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_PUT = do_GET  # noqa: N815 - the names that http.server calls

    def _answer(self, body: bytes) -> tuple[int, object]:
        front = self.server
        if self.path.startswith("/_matrix/"):
            reply = ask(
                f"127.0.0.1:{SYNAPSE_PORT}", self.path, dict(self.headers), method=self.command, body=body
            )
            return reply.status, reply.json()
        if self.headers["Authorization"] != f"Bearer {front.token}":
            return 401, {"error": "The access token is invalid"}
        if front.pause_s:
            front.limited_until, front.pause_s = int(time.time()) + front.pause_s, 0
        if time.time() < front.limited_until:
            front.limited_requests += 1
            return 429, {"error": "Too many requests"}
        match self.command, self.path:
            case "GET", "/api/v1/accounts/verify_credentials":
                return 200, {"id": "7", "username": "tiny"}
            case "GET", "/api/v1/accounts/7/statuses?limit=40":
                return 200, [front.status(index) for index in reversed(range(len(front.statuses)))][:40]
            case "POST", "/api/v1/statuses":
                text, key = json.loads(body)["status"], self.headers["Idempotency-Key"]
                if len(text) > 500 or "#banned" in text:
                    return 422, {"error": "Validation failed"}
                if not (front.has_idempotency and key in front.keys):
                    front.keys[key] = len(front.statuses)
                    front.statuses.append(text)
                return 200, front.status(front.keys[key])
        return 404, {"error": "Record not found"}
