"""A real S3 server for tests: moto's, with one empty bucket, `s3://models`."""

import http.client
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from processes import free_port, wait_until

__all__ = ["KEYS", "s3"]

pytest.importorskip(
    "moto", reason="moto, the S3 server of these tests, is not installed: pip install '.[dev]'"
)
pytest.importorskip("boto3", reason="the extra s3 is not installed: pip install '.[dev]'")
KEYS = {"AWS_ACCESS_KEY_ID": "testing", "AWS_SECRET_ACCESS_KEY": "testing"}


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[str]:
    """Its endpoint."""
    address = f"127.0.0.1:{free_port()}"
    host, _, port = address.partition(":")
    with (tmp_path / "s3.log").open("wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "moto.server", "-H", host, "-p", port], stdout=log, stderr=log
        )
    try:
        wait_until(lambda: is_put(address), "a bucket")
        yield f"http://{address}"
    finally:
        process.kill()
        process.wait()


def is_put(address: str) -> bool:
    """Whether the server took a bucket."""
    connection = http.client.HTTPConnection(address, timeout=5)
    try:
        connection.request("PUT", "/models")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()
