"""Faulty AWS settings give one of our errors. Any other exception would end a node's polling for names."""

from __future__ import annotations

import os
import socket
from http.server import BaseHTTPRequestHandler
from io import BytesIO
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from scripted_server import serving

from megalfs.engine.net.web import aws
from megalfs.engine.net.web.s3 import Bucket
from megalfs.errors import NotAuthorisedError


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
