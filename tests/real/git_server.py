"""`git http-backend` behind https on port 443, for the repositories below the current directory.

A repository with a file `private` wants the login ann:secret. Every pack that leaves is appended to the file `packs`.
"""

import base64
import os
import ssl
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

TOP = Path.cwd()
LOGIN = "Basic " + base64.b64encode(b"ann:secret").decode()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        repository = TOP / ("/".join(path.split("/")[1:3]).removesuffix(".git") + ".git")
        if (repository / "private").exists() and self.headers.get("Authorization") != LOGIN:
            self.wfile.write(
                b'HTTP/1.0 401 No\r\nContent-Length: 0\r\nWWW-Authenticate: Basic realm="git"\r\n\r\n'
            )
            return
        environ = os.environ | {
            "GIT_PROJECT_ROOT": str(TOP), "GIT_HTTP_EXPORT_ALL": "1", "REMOTE_USER": "ann", "PATH_INFO": path,
            "QUERY_STRING": query, "REQUEST_METHOD": self.command, "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
        }  # fmt: skip
        answer = subprocess.run(
            ["git", "http-backend"], input=body, env=environ, stdout=subprocess.PIPE
        ).stdout
        status = answer[8:11] if answer.startswith(b"Status: ") else b"200"
        size = len(answer.partition(b"\r\n\r\n")[2])
        self.wfile.write(b"HTTP/1.0 %b OK\r\nContent-Length: %d\r\n%b" % (status, size, answer))

    def do_POST(self) -> None:
        self.do_GET()


for name, value in (("packObjectsHook", f'f() {{ "$@" | tee -a {TOP}/packs; }}; f'), ("allowFilter", "true")):
    subprocess.run(["git", "config", "--global", f"uploadpack.{name}", value], check=True)
server = ThreadingHTTPServer(("0.0.0.0", 443), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert.pem", "key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
print("ready", flush=True)
server.serve_forever()
