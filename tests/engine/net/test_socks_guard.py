"""With the setting `socks`, Python itself refuses what a library would send directly."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest
from processes import REPOSITORY, environment

from megalfs.engine.net import socks

# It raises the audit events that the socket module raises, so nothing is sent even if the guard fails.
PROGRAM = """
import socket, sys
from megalfs.engine.net import socks
socks.enforce()
with socket.socket() as sock:
    for event, *args in (
        ("connect", sock, ("192.0.2.1", 1080)), ("connect", sock, ("127.0.0.1", 80)), ("getaddrinfo", "192.0.2.2"),
        ("connect", sock, ("192.0.2.1", 80)), ("sendto", sock, ("192.0.2.2", 53)), ("getaddrinfo", b"example.org"),
        ("gethostbyaddr", "192.0.2.2"),
    ):
        try:
            sys.audit(f"socket.{event}", *args)
            print("allowed")
        except socks.BypassError:
            print("refused")
print(socks.host_name())
"""


def test_only_the_server_and_loopback_are_allowed(tmp_path: Path) -> None:
    environ = environment(tmp_path, {"MEGALFS_SOCKS": "192.0.2.1:1080"})
    out = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environ, cwd=REPOSITORY, text=True)
    assert out.split() == [*["allowed"] * 3, *["refused"] * 4, "anonymous"]


def test_a_persona_without_a_server_hides_the_host_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MEGALFS_ROOT", str(tmp_path))
    assert socks.host_name() == socket.gethostname()
    (tmp_path / "persona.toml").touch()
    assert socks.host_name() == "anonymous"
