"""A cluster whose owner `acme` is reserved, beside a stand-in for the public Hub."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from processes import Megalfs, Reply, ask
from stand_in_hub import StandInHub

TOKEN = "hf_megalfs0token"


@dataclass
class PrivateHub:
    """Ann publishes, and is the tracker. Bob has no upstream."""

    upstream: StandInHub
    ann: Megalfs
    bob: Megalfs
    at_ann: str = ""
    at_bob: str = ""
    count: list[None] = field(default_factory=list)

    def publish(self, name: str, files: dict[str, bytes], *options: str) -> str:
        """Publishes a new directory at Ann, and returns its commit."""
        self.count.append(None)
        top = self.ann.directory / f"out-{len(self.count)}"
        for path, content in files.items():
            (top / path).parent.mkdir(parents=True, exist_ok=True)
            (top / path).write_bytes(content)
        return self.ann.ok("publish", top, "--name", name, "--json", *options).records[0]["oid"][:40]

    def json(self, path: str) -> object:
        """Bob's successful answer."""
        reply = ask(self.at_bob, path)
        assert reply.status == 200, reply
        return json.loads(reply.body)

    def post(self, path: str, body: object, *, at: str = "", **headers: str) -> Reply:
        """Posts bytes or JSON, by default to Ann."""
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        return ask(at or self.at_ann, path, headers, method="POST", body=content)


@contextmanager
def private_hub(directory: Path) -> Iterator[PrivateHub]:
    """Runs both nodes. At the end, the public Hub must have seen neither the owner nor the token."""
    (token := directory / "token").write_text(TOKEN)
    with ExitStack() as stack:
        upstream = stack.enter_context(StandInHub().running())
        upstream.add("other/model", {"config.json": b"{}"})
        ann, bob = (
            stack.enter_context(
                closing(
                    Megalfs(directory / name, environ={"MEGALFS_HUB_UPSTREAM": url, "MEGALFS_HOST": name})
                )
            )
            for name, url in (("ann", upstream.url), ("bob", ""))
        )
        ann.ok("auth", "new-cluster", "secret")
        cluster = {"MEGALFS_CLUSTER_SECRET": str(ann.directory / "secret"), "MEGALFS_FOLLOW_CLUSTER": "true"}
        cluster |= {"MEGALFS_HUB_OWNERS": "acme", "MEGALFS_HUB_TOKEN": str(token)}
        ann.environ |= cluster
        hub = PrivateHub(upstream, ann, bob)
        hub.at_ann = ann.serve("node", "start").address
        bob.environ |= cluster | {"MEGALFS_TRACKERS": f"http://{hub.at_ann}"}
        hub.at_bob = bob.serve("node", "start").address
        yield hub
        seen = repr(upstream.requests).lower()
        assert ("acme" in seen, TOKEN in seen, "validate-yaml" in seen) == (False, False, False), seen
