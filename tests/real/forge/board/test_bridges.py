"""Notices to a room of a real Matrix server (Synapse), and to a stand-in for Mastodon."""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from machines import Lan, Machine
from pages import type_page
from processes import Done, Running, wait_until
from real.isolated import inside, isolated, new_user, request, wait_for_port
from real.parts import SYNAPSE, need
from real.social_front import SYNAPSE_PORT, SocialFront

__all__ = ["isolated", "new_user"]

MASTODON = "mastodon://server"
UNLIMITED = {"per_second": 1000, "burst_count": 1000}
CONFIG = {
    "server_name": "example.org",
    "report_stats": False,
    "trusted_key_servers": [],
    "federation_domain_whitelist": [],
    "signing_key": f"ed25519 a {'A' * 43}",
    "macaroon_secret_key": "test",
    "listeners": [
        {
            "port": SYNAPSE_PORT,
            "type": "http",
            "bind_addresses": ["127.0.0.1"],
            "resources": [{"names": ["client"]}],
        }
    ],
    "database": {"name": "sqlite3", "args": {"database": ":memory:"}},
    "enable_registration": True,
    "enable_registration_without_verification": True,
    "bcrypt_rounds": 4,
    "rc_message": UNLIMITED,
    "rc_room_creation": UNLIMITED,
    "rc_login": {"address": UNLIMITED, "account": UNLIMITED},
}


@dataclass
class Synapse:
    """A plain client with the bridge's account."""

    machine: Machine
    token: str = ""

    def call(self, method: str, path: str, **body: object) -> Any:
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        reply = request(self.machine, SYNAPSE_PORT, f"{method} /_matrix/client/v3/{path}", body, headers)
        assert reply.status == 200, reply.body
        return reply.json()

    def login(self) -> str:
        return str(
            self.call("POST", "login", type="m.login.password", user="bot", password="test")["access_token"]
        )

    def room(self, **fields: object) -> str:
        return str(self.call("POST", "createRoom", **fields)["room_id"])

    def notices(self, room: str) -> list[str]:
        events = self.call("GET", f"rooms/{room}/messages?dir=f&limit=100")["chunk"]
        return [event["content"]["body"] for event in events if event["content"].get("msgtype") == "m.notice"]


@pytest.fixture(scope="module")
def synapse(isolated: Lan) -> Synapse:
    client = Synapse(server := isolated["server"])
    (server.home / "synapse.yaml").write_text(json.dumps(CONFIG))
    server.start(f"{need(SYNAPSE)}/python -m synapse.app.homeserver -c synapse.yaml")
    wait_for_port(server, SYNAPSE_PORT)
    client.call("POST", "register", username="bot", password="test", auth={"type": "m.login.dummy"})
    client.token = client.login()
    return client


@pytest.fixture
def front(isolated: Lan, tmp_path: Path) -> Iterator[SocialFront]:
    with inside(isolated["server"], lambda: SocialFront(tmp_path)) as server:
        yield server
        server.shutdown()


@pytest.fixture
def ann(new_user: Callable[..., Machine], front: SocialFront) -> Machine:
    """Shares `tiny`, which has an issue already."""
    user = new_user("ann", sync_interval_s="0.3")
    user.environ["SSL_CERT_FILE"] = str(front.certificate)
    user.ok("git init -q tiny && cd tiny && git commit --allow-empty -m first && megalfs repo add")
    new_issue(user, "before")
    return user


def start(user: Machine) -> Running:
    return user.start("megalfs node start", until="ctrl-c")


def add(user: Machine, url: str, token: str, encoding: str = "ascii") -> Done:
    return user.run(f"megalfs repo relay add --repo tiny '{url}'", stdin=f"{token}\r\n".encode(encoding))


def new_issue(user: Machine, subject: str) -> str:
    return user.ok(f"cd tiny; megalfs issue new -m '{subject}'").out[:7]


def wait_for(posts: Callable[[], list[str]], text: str) -> list[str]:
    """All posts without their ids, once one has the text."""
    wait_until(lambda: any(text in post for post in posts()), text)
    return [re.sub(r" [0-9a-f]{7}:", ":", post.removeprefix("tiny: ")) for post in posts()]


def wait_for_problem(user: Machine, text: str) -> None:
    wait_until(lambda: text in user.ok("megalfs repo relay list --repo tiny").out, text)


def test_the_page(isolated: Lan, synapse: Synapse, front: SocialFront, ann: Machine) -> None:
    room = synapse.room(room_alias_name="tiny")
    (ann.home / "matrix-token").write_text(synapse.token)
    (ann.home / "mastodon-token").write_text(front.token)
    start(ann)
    type_page(isolated, "docs/git/notices.md")
    for posts in (lambda: synapse.notices(room), lambda: front.statuses):
        assert wait_for(posts, "Crashes") == ["new issue: Crashes on empty input (Ann)"]


def test_issues_patches_and_merges_of_others(
    synapse: Synapse, ann: Machine, new_user: Callable[..., Machine]
) -> None:
    room, bob = synapse.room(), new_user("bob", sync_interval_s="0.3")
    assert add(ann, f"matrix://server/{room}", synapse.token, "utf-8-sig").code == 0
    start(ann)
    start(bob)
    key = ann.ok("megalfs repo list --json").records[0]["creator"]
    bob.ok(f"git clone 'p2p://{key}/tiny?addr=ann:9000' tiny")
    issue = new_issue(bob, "@room <b>crash</b>")
    wait_for(lambda: synapse.notices(room), issue)
    bob.ok(
        f"cd tiny; megalfs issue comment {issue} -m more; git switch -c fix; touch f; git add f; git commit -m fix"
    )
    patch = bob.ok("cd tiny; megalfs patch open -m fix").out[:7]
    wait_for(lambda: synapse.notices(room), patch)
    wait_until(lambda: ann.run(f"cd tiny; megalfs patch merge {patch}").code == 0, "the commits have arrived")
    wait_for(lambda: synapse.notices(room), "merged")
    ann.ok(f"cd tiny; megalfs issue close {issue}")
    assert wait_for(lambda: synapse.notices(room), "closed") == [
        "new issue: room <b>crash</b> (Bob)",
        "new patch: fix (Bob)",
        "merged patch: fix",
        "closed issue: room <b>crash</b>",
    ]


@pytest.mark.parametrize("kind", ["matrix", "matrix, new login", "mastodon", "mastodon, no idempotency"])
def test_each_notice_appears_once_after_kill_9(
    synapse: Synapse, front: SocialFront, ann: Machine, kind: str
) -> None:
    room, front.has_idempotency = synapse.room(), kind == "mastodon"
    url, token = (f"matrix://server/{room}", synapse.token) if "matrix" in kind else (MASTODON, front.token)

    def posts() -> list[str]:
        return synapse.notices(room) + front.statuses

    assert add(ann, url, token).code == 0
    node, expected = start(ann), []
    for lost in ("request", "answer"):
        front.withheld.clear()
        front.withhold = lost
        new_issue(ann, f"lost {lost}")
        assert front.withheld.wait(60)
        node.kill()
        if "new login" in kind:
            assert add(ann, url, synapse.login()).code == 0
        node = start(ann)
        expected += [f"new issue: lost {lost} (Ann)", "new issue: next (Ann)"]
        assert wait_for(posts, new_issue(ann, "next")) == expected


def test_refusals(synapse: Synapse, ann: Machine) -> None:
    room = synapse.room()
    url = f"matrix://server/{room}"
    assert add(ann, url, "wrong").code == 7
    assert add(ann, url, "two\nlines").code == add(ann, url, "").code == 2
    assert add(ann, "matrix://server/#none:example.org", synapse.token).code == 3
    assert "is not in" in add(ann, "matrix://server/!other:example.org", synapse.token).err
    assert ann.ok("megalfs repo relay list --repo tiny").out == ""
    assert add(ann, url, synapse.token).code == 0
    synapse.call("PUT", f"rooms/{room}/state/m.room.encryption/", algorithm="m.megolm.v1.aes-sha2")
    assert "is encrypted" in add(ann, url, synapse.token).err
    start(ann)
    new_issue(ann, "not in clear text")
    wait_for_problem(ann, "is encrypted")
    assert synapse.notices(room) == []
    assert ann.ok(f"stat -c %a $(grep -rlF {synapse.token} .megalfs)").out == "600\n"
    ann.ok(f"megalfs repo relay remove --repo tiny '{url}' && ! grep -rF {synapse.token} .megalfs")
    ann.ok("megalfs repo add tiny --reader did:key:z6MkhaXgBZDvotDkL5257faiztiGiC2QtKLGpbnnEGta2doK")
    assert "private" in add(ann, MASTODON, "secret").err
    assert not list(ann.home.rglob("*.login"))


def test_a_pause_a_rejected_text_and_a_revoked_token(front: SocialFront, ann: Machine) -> None:
    assert add(ann, MASTODON, front.token).code == 0
    start(ann)
    front.pause_s = 3
    wait_for(lambda: front.statuses, new_issue(ann, "one"))
    assert front.limited_requests == 1
    new_issue(ann, "a #banned tag")
    wait_for_problem(ann, "skipped")
    front.token = "another"
    new_issue(ann, "two")
    wait_for_problem(ann, "stopped: https://server answers 401")
    assert add(ann, MASTODON, front.token).code == 0
    assert wait_for(lambda: front.statuses, "two") == ["new issue: one (Ann)", "new issue: two (Ann)"]
    listing = "megalfs repo relay list --repo tiny"
    wait_until(lambda: ann.ok(listing).out == f"{MASTODON}\n", "the problem is gone")
