"""Buckets on an S3 stand-in in this process: refusals, expiring sessions, regions, and keys.

The answers follow Amazon's S3 API reference (HeadObject, "Error responses", "Authenticating requests: query
parameters"), and the sources of keys follow the AWS SDKs' reference guide, "Standardized credential providers".
"""

import json
import os
import re
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import parse_qs, unquote, urlsplit

import pytest
from adversaries import oid_of
from scripted_server import serving

from megalfs.engine.net.web import aws
from megalfs.engine.net.web.s3 import Bucket, SignedUrls
from megalfs.engine.net.web.signed_urls import signed
from megalfs.engine.net.web.webseed import Origin
from megalfs.errors import NotAuthorisedError, NotFoundError, OriginRefusedError, TemporaryError

URL = "s3://pub/team"
DATA = bytes(range(256)) * 4_000
OID = oid_of(DATA)
FAR = "2099-01-01T00:00:00Z"


class S3(ThreadingHTTPServer):
    """One bucket, `pub`.

    Attributes:
        tells: whether clients may list the bucket, and so learn that an object is missing.
        reads_max: the number of requests after which a signature expires.
        region: the bucket's region; None accepts every region.
        asked: the access key, session token and method of each request.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Requests)
        self.objects: dict[str, bytes] = {}
        self.tells = False
        self.reads_max: int | None = None
        self.region: str | None = None
        self.asked: list[tuple[str, str | None, str]] = []
        self.used: Counter[str] = Counter()
        self.roles: dict[str, str] = {}  # credential endpoints: path to document
        self.url = f"http://127.0.0.1:{self.server_port}"


class _Requests(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: S3

    def log_message(self, *_: object) -> None:
        """Logs nothing."""

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.is_welcome():
            self.server.objects[unquote(urlsplit(self.path).path)] = body
            self.answer(200, b"", ETag='"x"')

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer(200, self.server.roles[urlsplit(self.path).path].encode())

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        path = unquote(urlsplit(self.path).path)
        if path in self.server.roles:
            self.answer(200, self.server.roles[path].encode())
        elif self.is_welcome():
            content = self.server.objects.get(path)
            if content is None:
                self.refuse(404, "NoSuchKey") if self.server.tells else self.refuse(403, "AccessDenied")
            elif wanted := re.match(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
                first, last = int(wanted[1]), min(int(wanted[2] or len(content)), len(content) - 1)
                told = f"bytes {first}-{last}/{len(content)}"
                self.answer(206, content[first : last + 1], **{"Content-Range": told})
            else:
                self.answer(200, content)

    def is_welcome(self) -> bool:
        """Returns whether the request's signature is valid. Sends the error response if not."""
        query = {name: values[0] for name, values in parse_qs(urlsplit(self.path).query).items()}
        login = self.headers.get("Authorization", "")
        scope = query.get("X-Amz-Credential") or (re.findall(r"Credential=([^,]*)", login) or ["///"])[0]
        key, _, region = scope.split("/")[:3]
        token = query.get("X-Amz-Security-Token") or self.headers.get("X-Amz-Security-Token")
        self.server.asked.append((key, token, self.command))
        signature = query.get("X-Amz-Signature", "")
        self.server.used[signature] += 1
        if self.server.region not in {None, region}:
            self.refuse(301, "PermanentRedirect", **{"x-amz-bucket-region": self.server.region or ""})
        elif signature and self.server.reads_max and self.server.used[signature] > self.server.reads_max:
            self.refuse(400, "ExpiredToken")
        else:
            return True
        return False

    def refuse(self, status: int, code: str, **headers: str) -> None:
        self.answer(
            status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode(), **headers
        )

    def answer(self, status: int, body: bytes, **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3]:
    """A running server. The user's home and variables have no other AWS settings."""
    import os

    for name in [each for each in os.environ if each.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")  # on an instance its role would be asked for
    made = S3()
    threading.Thread(target=made.serve_forever, daemon=True).start()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_ENDPOINT_URL", made.url)
    yield made
    made.shutdown()
    made.server_close()


@pytest.fixture
def keys(server: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sets credentials in environment variables."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "ann")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")


@pytest.mark.usefixtures("keys")
def test_a_bucket_works_without_the_right_to_list_it(server: S3, tmp_path: Path) -> None:
    """S3 then refuses requests for a missing object. It is still uploaded, and looked up by its file name."""
    bucket = Bucket(URL)
    (tmp_path / "file").write_bytes(DATA)
    assert not bucket.has(OID, len(DATA))
    taken: list[int] = []
    bucket.put(OID, len(DATA), tmp_path / "file", b"a manifest", reached=taken.append)
    assert bucket.has(OID, len(DATA))
    assert taken[-1] == len(DATA)
    assert server.objects[f"/pub/team/{OID}"] == DATA
    server.objects["/pub/team/model.bin"] = server.objects.pop(f"/pub/team/{OID}")
    assert bucket.find(OID, len(DATA), name="model.bin")[0] == f"{server.url}/pub/team/model.bin"
    with pytest.raises(NotAuthorisedError) as refused:
        bucket.find(OID, len(DATA), name="other.bin")
    assert "s3:ListBucket" in refused.value.line
    server.tells = True
    with pytest.raises(NotFoundError):
        bucket.find(OID, len(DATA), name="other.bin")


@pytest.mark.usefixtures("keys")
def test_a_signature_that_expires_during_a_pull_is_renewed(server: S3) -> None:
    """The URL is signed again with the current credentials."""
    server.objects[f"/pub/team/{OID}"] = DATA
    url, _ = Bucket(URL).find(OID, len(DATA))
    assert "Signature" not in url
    assert signed(url) != signed(url)
    server.reads_max = 2
    origin = Origin(url, proxies={})
    for at in range(0, 9000, 1000):
        assert origin.fetch_range(at, 1000, len(DATA)).read() == DATA[at : at + 1000]
    origin.close()
    assert len(server.used) > 4


@pytest.mark.usefixtures("keys")
def test_a_bucket_of_another_region(server: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    server.objects[f"/pub/team/{OID}"] = DATA
    server.region = "eu-central-1"
    url, _ = Bucket(URL).find(OID, len(DATA))
    origin = Origin(url, proxies={})
    assert origin.fetch_range(0, 9, len(DATA)).read() == DATA[:9]
    origin.close()


def files(home: Path, **texts: str) -> None:
    (home / ".aws").mkdir()
    for name, text in texts.items():
        (home / ".aws" / name).write_text(text)


def from_variables_alone(home: Path, server: S3) -> dict[str, str]:
    """The token in the file belongs to other keys."""
    files(
        home, credentials="[default]\naws_access_key_id=b\naws_secret_access_key=c\naws_session_token=old\n"
    )
    return {"AWS_ACCESS_KEY_ID": "ann", "AWS_SECRET_ACCESS_KEY": "secret"}


def from_one_file_alone(home: Path, server: S3) -> dict[str, str]:
    files(
        home,
        credentials="[default]\naws_access_key_id=ann\naws_secret_access_key=c\n",
        config="[default]\naws_session_token=old\n",
    )
    return {}


def from_a_profile(home: Path, server: S3) -> dict[str, str]:
    files(home, credentials="[default]\naws_access_key_id=b\naws_secret_access_key=c\n"
          "[work]\naws_access_key_id=ann\naws_secret_access_key=c\naws_session_token=t\n")  # fmt: skip
    return {"AWS_PROFILE": "work"}


def from_a_program(home: Path, server: S3) -> dict[str, str]:
    answer = {
        "Version": 1,
        "AccessKeyId": "ann",
        "SecretAccessKey": "c",
        "SessionToken": "t",
        "Expiration": FAR,
    }
    (home / "keys.py").write_text(f"print({json.dumps(json.dumps(answer))})")
    files(home, config=f"[default]\ncredential_process = {sys.executable} {home}/keys.py\n")
    return {}


def from_a_web_identity(home: Path, server: S3) -> dict[str, str]:
    """A pod of EKS; the Security Token Service answers in XML."""
    (home / "token").write_text("a word")
    server.roles["/"] = (
        '<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">'
        "<AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>ann</AccessKeyId><SecretAccessKey>c</SecretAccessKey>"
        f"<SessionToken>t</SessionToken><Expiration>{FAR}</Expiration></Credentials></AssumeRoleWithWebIdentityResult>"
        "</AssumeRoleWithWebIdentityResponse>"
    )
    return {
        "AWS_WEB_IDENTITY_TOKEN_FILE": f"{home}/token",
        "AWS_ROLE_ARN": "arn:aws:iam::123456789012:role/reader",
    }


def from_a_container(home: Path, server: S3) -> dict[str, str]:
    server.roles["/role"] = json.dumps(
        {"AccessKeyId": "ann", "SecretAccessKey": "c", "Token": "t", "Expiration": FAR}
    )
    return {"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{server.url}/role"}


@pytest.mark.parametrize(
    ("place", "token"),
    [
        (from_variables_alone, None),
        (from_one_file_alone, None),
        (from_a_profile, "t"),
        (from_a_program, "t"),
        (from_a_web_identity, "t"),
        (from_a_container, "t"),
    ],
)
def test_keys_and_their_token_come_from_one_place(
    server: S3,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    place: Callable[[Path, S3], dict[str, str]],
    token: str | None,
) -> None:
    for name, value in place(tmp_path, server).items():
        monkeypatch.setenv(name, value)
    server.objects[f"/pub/team/{OID}"] = DATA
    url, _ = Bucket(URL).find(OID, len(DATA))
    origin = Origin(url, proxies={})
    assert origin.fetch_range(0, 9, len(DATA)).read() == DATA[:9]
    origin.close()
    assert {each[:2] for each in server.asked} == {("ann", token)}


def test_keys_that_another_program_renews(server: S3, tmp_path: Path) -> None:
    """Some programs rewrite the credentials file each hour. Without credentials, requests are unsigned."""
    server.objects[f"/pub/team/{OID}"] = DATA
    Bucket(URL).find(OID, len(DATA))
    assert {each[0] for each in server.asked} == {""}, "nothing is signed"
    for name in ("ann", "bob"):
        (tmp_path / ".aws").mkdir(exist_ok=True)
        text = f"[default]\naws_access_key_id={name}\naws_secret_access_key=c\n"
        (tmp_path / ".aws" / "credentials").write_text(text)
        Bucket(URL).find(OID, len(DATA))
        assert server.asked[-1][0] == name


@pytest.mark.usefixtures("keys")
@pytest.mark.parametrize(
    ("style", "url"), [("virtual", "http://pub.s3.example:{}/k"), ("path", "http://s3.example:{}/pub/k")]
)
def test_both_addressing_styles_are_supported(
    server: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, style: str, url: str
) -> None:
    files(tmp_path, config=f"[default]\ns3 =\n  addressing_style = {style}\n")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://s3.example:{server.server_port}")
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **names: resolve("127.0.0.1", *args, **names))
    assert SignedUrls(Bucket("s3://pub")).signed("GET", "k").partition("?")[0] == url.format(
        server.server_port
    )


@pytest.mark.usefixtures("keys")
def test_a_place_that_is_no_region_leaves_the_configured_one(
    server: S3, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Cloudflare's R2 names the bucket's location in that header."""
    monkeypatch.setenv("AWS_REGION", "auto")
    monkeypatch.setattr(
        _Requests, "do_HEAD", lambda self: self.refuse(200, "", **{"x-amz-bucket-region": "ENAM"})
    )
    with Bucket("s3://models").asked("") as client:
        assert client.meta.region_name == "auto"


def test_a_wrong_region_is_reported(server: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the bucket keeps redirecting, the error names its region."""
    server.region = "nowhere"
    monkeypatch.setattr(
        _Requests, "do_HEAD", lambda self: self.refuse(301, "", **{"x-amz-bucket-region": "eu-1"})
    )
    with pytest.raises(OriginRefusedError, match="is in eu-1"):
        Bucket(URL).find(OID, len(DATA))


@pytest.mark.usefixtures("keys")
def test_a_forked_worker_gets_a_client_of_its_own() -> None:
    program = """
import os
from megalfs.engine.net.web.aws import connect

parents = connect("models")
assert connect("models") is parents
if not os.fork():
    os._exit(connect("models") is parents)
assert os.wait()[1] == 0
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


@pytest.mark.usefixtures("keys")
def test_a_request_that_s3_has_timed_out_is_temporary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("megalfs.engine.net.web.aws.TRIES_MAX", 1)
    monkeypatch.setattr(_Requests, "is_welcome", lambda request: request.refuse(400, "RequestTimeout"))
    with pytest.raises(TemporaryError):
        Bucket(URL).put(OID, len(DATA), Path(__file__), b"a manifest", reached=lambda _: None)


@pytest.mark.usefixtures("keys")
def test_a_page_in_place_of_s3_is_temporary(monkeypatch: pytest.MonkeyPatch) -> None:
    page = b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nConnection: close\r\n\r\n"
    monkeypatch.setattr(_Requests, "do_HEAD", lambda request: request.wfile.write(page))
    with pytest.raises(TemporaryError, match="ContentLength"):
        Bucket(URL).find(OID, len(DATA))


@pytest.mark.usefixtures("keys")
@pytest.mark.parametrize("page", [b"", b'<?xml version="1.0"?><html><body>Please log in</body></html>'])
def test_a_page_does_not_confirm_an_upload(monkeypatch, tmp_path, page):
    monkeypatch.setattr(_Requests, "is_welcome", lambda request: request.answer(200, page))
    (path := tmp_path / "data").write_bytes(DATA)
    with pytest.raises(TemporaryError, match="ETag"):
        Bucket(URL).put(OID, len(DATA), path, b"a manifest", reached=lambda _: None)
    with pytest.raises(TemporaryError, match="ETag"):
        Bucket(URL).put_name(Mock(key="key", encode=lambda: b"a record"))


@pytest.mark.usefixtures("keys")
def test_a_bucket_that_sends_no_etag_takes_an_upload(monkeypatch, tmp_path):
    answer = _Requests.answer
    monkeypatch.setattr(_Requests, "answer", lambda request, status, body, **_: answer(request, status, body))
    (path := tmp_path / "data").write_bytes(DATA)
    Bucket(URL).put(OID, len(DATA), path, b"a manifest", reached=lambda _: None)
    assert Bucket(URL).has(OID, len(DATA))


# Faulty AWS settings give one of our errors. Any other exception would end a node's polling for names.


@pytest.mark.parametrize(
    ("profile", "words"),
    [
        ("credential_process = /nonexistent/keys", "/nonexistent/keys"),
        ("credential_process = echo log in first", "Expecting value"),
    ],
)
def test_a_faulty_source_of_keys_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, profile: str, words: str
) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "config").write_text(f"[default]\n{profile}\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(NotAuthorisedError, match=words):
            Bucket("s3://weights").records("m", [])


@pytest.mark.parametrize(
    ("bucket", "profile", "host"),
    [
        ("weights", "", "weights.s3.eu-south-1.amazonaws.com"),
        ("with.dots", "", "s3.eu-south-1.amazonaws.com"),
        ("weights", "s3 =\n  addressing_style = path", "s3.eu-south-1.amazonaws.com"),
        ("weights", "endpoint_url = http://127.0.0.1:9", "127.0.0.1"),
    ],
)
def test_a_url_is_signed_for_the_host_of_its_region(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bucket: str, profile: str, host: str
) -> None:
    """Amazon's guide "Virtual hosting of buckets": the global host refuses regions opened after March 20, 2019.

    Signing sends no request.
    """
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    keys = "aws_access_key_id = id\naws_secret_access_key = word"
    (tmp_path / "config").write_text(f"[default]\n{keys}\n{profile}\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    client = aws._client(aws._session((("HOME", str(tmp_path)),), ()), "eu-south-1", is_signed=True)
    url = client.generate_presigned_url("get_object", Params={"Bucket": bucket, "Key": "a"})
    assert urlsplit(url).hostname == host


def test_an_empty_object_does_not_stall_the_next_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """MinIO sends no "100 Continue" for an empty body (`serve` in Go's net/http). That confuses boto3 1.36."""
    asked = []

    class Minio(BaseHTTPRequestHandler):
        def handle_expect_100(self) -> bool:
            return self.headers["Content-Length"] == "0" or super().handle_expect_100()

        def do_PUT(self) -> None:
            asked.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nETag: %d\r\n\r\n" % len(asked))

    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with serving(Minio) as url:
        monkeypatch.setenv("AWS_ENDPOINT_URL", url)
        client = aws._client(aws._session((("HOME", str(tmp_path)),), ()), None, is_signed=False)
        tags = [client.put_object(Bucket="b", Key="k", Body=BytesIO(each))["ETag"] for each in (b"", b"x")]
        client.close()
    assert (asked, tags) == ([b"", b"x"], ["1", "2"])
