"""Types the pages that need a DHT, a git server or a SOCKS server."""

import test_transcripts
from machines import Lan, lan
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
    test_transcripts.test_transcript(page, lan)


def test_anonymous_page(lan: Lan) -> None:
    user(lan["alice"])
    start_socks(user(lan["bob"]), "127.0.0.1", 9050)
    test_transcripts.test_transcript(REPOSITORY / "docs/git/anonymous.md", lan)
