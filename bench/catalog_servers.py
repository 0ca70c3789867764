"""The commands that start MinIO and docker-registry, for bench_catalogs.py and tests/real/catalogs.

Run them in a network namespace without a way out. As a program, this file is the registry's server for tokens. It
follows "Token Authentication Specification" and "OAuth2 Token Authentication" in distribution's documentation.
"""

import base64
import json
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding
from netns import run

USER, PASSWORD, IDENTITY = "tester", "testpass1", "an-identity-token"
BCRYPT = "$2b$04$abcdefghijklmnopqrstuukVDr.bhweYrjm7T0EAfD6svtGLwoCfy"  # of PASSWORD
TOKEN_PORT = 5009
LEEWAY_S = 60  # the registry takes a token for so long after its end
BRIEF_S = 3  # the life of a token for a repository below brief/


def write_certificate(work: Path, *names: str) -> Path:
    """Writes `public.crt` and `private.key`, as MinIO names them. `names` are such as `DNS:host`."""
    run(
        "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", str(work / "private.key"),
        "-out", str(work / "public.crt"), "-subj", "/CN=test", "-addext", f"subjectAltName={','.join(names)}",
    )  # fmt: skip
    return work / "public.crt"


def minio(programs: Path, work: Path) -> list[str]:
    """S3 on port 443."""
    (work / "buckets").mkdir()
    settings = [
        f"MINIO_ROOT_USER={USER}",
        f"MINIO_ROOT_PASSWORD={PASSWORD}",
        "MINIO_UPDATE=off",
        "MINIO_BROWSER=off",
    ]
    server = ["server", "--quiet", "--address", ":443", "--certs-dir", str(work), str(work / "buckets")]
    return ["env", "-i", f"HOME={work}", *settings, str(programs / "minio"), *server]


def registry(programs: Path, work: Path, port: int, login: str = "open", host: str = "") -> list[str]:
    """A registry. All of one directory have the same repositories.

    Args:
        login: `open`, `basic` or `token`; or `plain` for neither a login nor TLS.
        host: where `tokens` runs.
    """
    (work / "htpasswd").write_text(f"{USER}:{BCRYPT}\n")
    certificate = str(work / "public.crt")
    tls = {} if login == "plain" else {"tls": {"certificate": certificate, "key": str(work / "private.key")}}
    token = {
        "realm": f"https://{host}:{TOKEN_PORT}/",
        "service": "test",
        "issuer": "test",
        "rootcertbundle": certificate,
    }
    logins = {
        "basic": {"htpasswd": {"realm": "test", "path": str(work / "htpasswd")}},
        "token": {"token": token},
    }
    config = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(work / "repositories")}},
        "http": {"addr": f":{port}", "secret": "test", **tls},
        **({"auth": logins[login]} if login in logins else {}),
    }
    (path := work / f"registry-{login}.yml").write_text(json.dumps(config))
    return ["env", "-i", str(programs / "docker-registry"), "serve", str(path)]


def cache(programs: Path, work: Path, port: int, upstream: str) -> list[str]:
    """A pull-through cache of another registry."""
    certificate = str(work / "public.crt")
    config = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(work / "cache")}},
        "http": {"addr": f":{port}", "tls": {"certificate": certificate, "key": str(work / "private.key")}},
        "proxy": {"remoteurl": upstream},
    }
    (path := work / "cache.yml").write_text(json.dumps(config))
    return [
        "env",
        "-i",
        f"SSL_CERT_FILE={certificate}",
        str(programs / "docker-registry"),
        "serve",
        str(path),
    ]


def tokens(work: Path) -> list[str]:
    """The server for tokens. It prints a line for each. Repositories below public/ need no login."""
    return [sys.executable, "-u", __file__, str(work)]


def _text(raw: bytes) -> str:
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


class _Tokens(BaseHTTPRequestHandler):
    work = Path()

    def do_GET(self) -> None:
        login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        self._grant(urlsplit(self.path).query, is_known=self.headers["Authorization"] == f"Basic {login}")

    def do_POST(self) -> None:
        form = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self._grant(form, is_known=parse_qs(form).get("refresh_token") == [IDENTITY])

    def _grant(self, query: str, *, is_known: bool) -> None:
        scopes = [each.split(":") for each in " ".join(parse_qs(query).get("scope", [])).split()]
        access = [
            {"type": kind, "name": name, "actions": actions.split(",")}
            for kind, name, actions in scopes
            if is_known or (name.startswith("public/") and actions == "pull")
        ]
        life_s = BRIEF_S - LEEWAY_S if any(name.startswith("brief/") for _, name, _ in scopes) else 300
        claims = {
            "iss": "test",
            "aud": "test",
            "sub": USER,
            "exp": int(time.time()) + life_s,
            "access": access,
        }
        certificate = ssl.PEM_cert_to_DER_cert((self.work / "public.crt").read_text())
        header = {"alg": "RS256", "x5c": [base64.b64encode(certificate).decode()]}
        signed = ".".join(_text(json.dumps(part).encode()) for part in (header, claims))
        key = serialization.load_pem_private_key(
            (self.work / "private.key").read_bytes(), None, unsafe_skip_rsa_key_validation=True
        )
        token = f"{signed}.{_text(key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"  # type: ignore[union-attr,call-arg,arg-type]
        body = json.dumps({"token" if self.command == "GET" else "access_token": token}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    _Tokens.work = Path(sys.argv[1])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(_Tokens.work / "public.crt", _Tokens.work / "private.key")
    with ThreadingHTTPServer(("", TOKEN_PORT), _Tokens) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        server.serve_forever()
