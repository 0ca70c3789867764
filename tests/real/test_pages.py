"""Types the pages that need torch, a DHT, a git server or a SOCKS server, and the slowest guide."""

import os
import sys
from pathlib import Path

import pytest
from hf_clients import TRANSFORMERS, hf_client
from machines import Lan, commands_path, lan
from pages import type_page
from processes import REPOSITORY
from real.internet import GitServer, RealDht, dht, start_socks, user

__all__ = ["dht", "lan"]


def test_dht_page(lan: Lan, dht: RealDht) -> None:
    page, server = REPOSITORY / "docs/git/dht.md", GitServer(lan)
    environ = server.environ | {"GIT_PROGRESS_DELAY": "600"}  # git adds a line for a checkout that is slow
    for name in ("alice", "bob", "carol"):
        settings = user(lan[name], **environ).home / ".config" / "megalfs" / "config.toml"
        settings.parent.mkdir(parents=True)
        settings.write_text(page.read_text().partition("```toml")[2].partition("```")[0])
    type_page(lan, page)


def test_anonymous_page(lan: Lan) -> None:
    user(lan["alice"])
    start_socks(user(lan["bob"]), "127.0.0.1", 9050)
    type_page(lan, "docs/git/anonymous.md")


@pytest.mark.parametrize("guide", ["private-hub", "checkpoints", "trainer"])
def test_guide_with_torch(lan: Lan, guide: str, tmp_path: Path) -> None:
    """`python` has both megalfs and torch."""
    client = hf_client(tmp_path / "client", "", TRANSFORMERS)
    [packages] = client.bin.parent.glob("lib/*/site-packages")
    python = client.home / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={packages} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    path = os.pathsep.join([str(client.home), commands_path(), str(client.bin)])
    quiet = {key: value for key, value in client.environ.items() if key.startswith("HF_HUB_DISABLE")}
    environ = {"PATH": path, "MEGALFS_HUB_UPSTREAM": "", **quiet}
    type_page(lan, f"docs/guides/{guide}.md", lambda step: lan[step.machine].environ.update(environ))


def test_guide_to_serving(lan: Lan) -> None:
    type_page(lan, "docs/guides/serve.md")
