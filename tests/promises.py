"""The output that other programs read: each route's response, and each command's `--json` objects.

A scene calls every promised route and command once. It records the fields and their types.
`released.json` holds those of the released version; `python tests/promises.py` writes it at a release.
"""

import json
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from helpers_p2p import P2pNode
from processes import Megalfs, Reply, ask, wait_until
from stand_in_hub import StandInHub

RELEASED = Path(__file__).with_name("released.json")
TYPES = {str: "string", bool: "bool", int: "number", float: "number", type(None): "null"}
WEIGHTS = Random(1).randbytes(3_000_000)
LFS_TYPE = "application/vnd.git-lfs+json"

# For each route and command: each field, as `comments[].id`, with the types that it had.
Fields = dict[str, dict[str, list[str]]]


def lost(before: Fields, now: Fields) -> list[str]:
    """The fields that were removed or changed their type."""
    found = []
    for name, fields in before.items():
        for field, types in fields.items():
            there = now.get(name, {}).get(field)
            is_same = there is not None and set(types) - {"null"} <= set(there)
            if not is_same:
                found.append(f"{name}: {field or 'answer'} was {types}, is {there}")
    return found


def observe(directory: Path) -> Fields:
    """The fields of this checkout."""
    with StandInHub().running() as hub:
        hub.add("acme/tiny", {"config.json": b"{}", "model.safetensors": WEIGHTS})
        scene = _Scene(directory, hub)
        try:
            scene.play()
        finally:
            scene.close()
    return {
        name: {field: sorted(types) for field, types in sorted(fields.items())}
        for name, fields in sorted(scene.seen.items())
    }


class _Scene:
    """Ann has files, names and a repository; Bob pulls. Ann's node is the tracker of both."""

    def __init__(self, directory: Path, hub: StandInHub) -> None:
        self.seen: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
        self._hub = hub
        self._ann = P2pNode(directory / "ann", MEGALFS_HUB_UPSTREAM=hub.url)
        self._bob = P2pNode(directory / "bob")
        self._new = Megalfs(directory / "new")

    def play(self) -> None:
        ann, bob = self._ann, self._bob
        home = ann.directory
        (home / "m").mkdir()
        (home / "m" / "weights.bin").write_bytes(WEIGHTS)
        (home / "m" / "config.json").write_text("{}")
        (home / "file").write_text("a file")
        work = ann.repository()
        self._type(self._new, "auth init")
        self._type(ann, "auth show")
        self._type(ann, "config show")
        [published] = self._type(ann, "publish", "m", "--name", "m", "--reader", "all")
        [file] = self._type(ann, "publish", "file")
        self._type(ann, "repo add", work)
        self._type(ann, "issue new", "-m", "It breaks", cwd=work)
        ann.start()
        assert ann.running is not None
        for record in ann.running.records:
            self._note("megalfs node start", record)
        self._ask_for_files(str(file["oid"]), str(published["manifest"]), str(published["oid"]))
        self._ask_for_repositories(work)
        self._ask_the_hub()
        self._look_at_repositories(work)
        bob.megalfs.environ["MEGALFS_PEERS"] = ann.running.address
        # Without a limit, the pull may end before its first progress record.
        self._type(bob, "pull", published["link"], "--limit-down", "1M")
        self._type(bob, "pull", "megalfs:" + "0" * 64, "--wait-peers", "0", code=None)
        self._look_at_files()

    def close(self) -> None:
        self._ann.close()
        self._bob.close()

    def _look_at_files(self) -> None:
        ann, bob = self._ann, self._bob
        assert ann.running is not None
        tracker = ("--tracker", f"http://{ann.running.address}")
        for words in ("status", "node info", "node list", "ls", "verify", "doctor", "gc"):
            self._type(ann, words, code=None)
        self._type(ann, "info", "m")
        for words in ("pin", "unpin"):
            self._type(ann, words, "file")
        self._type(ann, "keep", "m")

        def is_reported() -> bool:
            fleet = self._ask("/v1/fleet").json()
            return bool(fleet["events"]) and any(
                kept["have"] for node in fleet["nodes"] for kept in node["kept"]
            )

        wait_until(is_reported, "the tracker lists the kept model")
        self._type(ann, "fleet", *tracker, code=None)
        self._type(ann, "drop", "m")
        self._type(bob, "repair")
        self._type(bob, "rm", "m")
        self._type(bob, "name set", "ann", ann.key)
        self._type(bob, "name list")

    def _look_at_repositories(self, work: Path) -> None:
        ann, bob = self._ann, self._bob
        issue = self._type(ann, "issue list", cwd=work)[0]["id"]
        self._type(ann, "issue comment", issue, "-m", "Where?", cwd=work)
        self._type(ann, "issue show", issue, cwd=work)
        ann.git("checkout", "-q", "-b", "fix", cwd=work)
        ann.commit(work, "fix.txt", "fixed\n")
        self._type(ann, "patch open", "-m", "Fix it", cwd=work)
        self._type(ann, "patch list", cwd=work)
        self._type(ann, "repo list")
        self._type(ann, "repo log", "tiny")
        self._type(ann, "repo sync", "tiny")
        bob.start("--bootstrap-node", ann.bootstrap)
        bob.until("tiny", here=True)
        self._type(bob, "repo clone", "tiny", "clone")
        self._type(bob, "repo pull", "tiny")

    def _ask_for_files(self, oid: str, manifest: str, tree: str) -> None:
        wait_until(
            lambda: self._ask("/v1/peers/{oid}", oid=oid).status == 200, "the node lists itself as a peer"
        )
        for route in ("", "/chunks", "/manifests", "/have"):
            self._ask("/v1/file/{oid}" + route, oid=tree, query=f"manifest={manifest}" * (route == "/have"))
        self._ask("/v1/file/{oid}/chunks", oid=oid, accept="application/json")
        self._ask("/v1/file/chunks/{digest}", digest=oid)
        self._ask("/v1/files", method="POST", body=bytes.fromhex(oid))
        self._ask("/v1/names")
        self._ask("/v1/names/{key}/{name}", key=self._ann.key, name="m")
        for route in ("/", "/v1/status", "/healthz", "/readyz", "/metrics"):
            self._ask(route)

    def _ask_for_repositories(self, work: Path) -> None:
        self._ask("/v1/object/{name}", name=self._ann.head(work))
        self._ask("/v1/{repo}/objects", repo="tiny")
        self._ask("/{repo}.git/info/refs", repo="tiny", query="service=git-upload-pack")
        self._ask("/{repo}.git/git-upload-pack", repo="tiny", method="POST", body=b"0000")
        content = b"large"
        large = {
            "oid": "9f3a8ca2ba62b9a1e3eab9fb6b5b6a30d3d9d3e4b5b2bc92d7b1a9ac5c2a0f41",
            "size": len(content),
        }
        lfs = "/{repo}.git/info/lfs"
        for operation in ("upload", "download"):
            self._post(f"{lfs}/objects/batch", {"operation": operation, "objects": [large]})
        self._post(f"{lfs}/locks", {"path": "a.bin"})
        self._ask(f"{lfs}/locks", repo="team/model", accept=LFS_TYPE)
        self._post(f"{lfs}/locks/verify", {})

    def _ask_the_hub(self) -> None:
        repository = self._hub.repositories["models/acme/tiny"]
        self._ask("/api/{path}", path="models/acme/tiny")
        self._ask("/{repo}/resolve/{revision}/{path}", repo="acme/tiny", revision="main", path="config.json")
        token = self._ask("/api/{path}", path=f"models/acme/tiny/xet-read-token/{repository.commit}").json()
        self._ask(
            "/v1/reconstructions/{hash}",
            hash=repository.files["model.safetensors"].xet,
            authorization=f"Bearer {token['accessToken']}",
        )

    def _type(
        self,
        who: P2pNode | Megalfs,
        command: str,
        *argv: object,
        cwd: Path | None = None,
        code: int | None = 0,
    ) -> list[dict[str, Any]]:
        """Runs a command; `None` is any exit code."""
        megalfs = who.megalfs if isinstance(who, P2pNode) else who
        done = megalfs.run(*command.split(), *argv, "--json", cwd=cwd)
        assert code is None or done.code == code, f"{command}: {done.code} {done.out}{done.err}"
        for record in done.records:
            self._note(f"megalfs {command}", record)
        return done.records

    def _post(self, route: str, body: object) -> None:
        self._ask(route, method="POST", repo="team/model", accept=LFS_TYPE, body=json.dumps(body).encode())

    def _ask(
        self,
        route: str,
        *,
        method: str = "GET",
        query: str = "",
        accept: str = "*/*",
        authorization: str = "",
        body: bytes = b"",
        **values: str,
    ) -> Reply:
        assert self._ann.running is not None
        headers = {"Accept": accept} | ({"Authorization": authorization} if authorization else {})
        path = route.format(**values) + (f"?{query}" if query else "")
        reply = ask(self._ann.running.address, path, headers, method=method, body=body)
        name, kind = f"{method} {route}", reply.headers.get("content-type", "").partition(";")[0]
        self.seen[name][""].add(f"{reply.status} {kind}")
        if kind.endswith("json"):
            self._note(name, reply.json())
        elif route == "/metrics":
            for series, what in re.findall(r"^# TYPE (\S+) (\S+)$", reply.body.decode(), re.MULTILINE):
                self.seen[name][series].add(what)
        return reply

    def _note(self, name: str, document: Any) -> None:
        if isinstance(document, dict) and "event" in document:
            name = f"{name}: {document['event']}"
        for field, kind in _fields(document, ""):
            self.seen[name][field].add(kind)


def _fields(value: Any, path: str) -> Iterator[tuple[str, str]]:
    """Each field with its type. Keys that are data, such as an address, all become `*`."""
    if isinstance(value, dict):
        yield path, "object"
        for key, inner in value.items():
            name = key if re.fullmatch(r"[A-Za-z][A-Za-z_-]*", key) else "*"
            yield from _fields(inner, f"{path}.{name}".removeprefix("."))
    elif isinstance(value, list):
        yield path, "list"
        for inner in value:
            yield from _fields(inner, f"{path}[]")
    else:
        yield path, TYPES[type(value)]


if __name__ == "__main__":
    with TemporaryDirectory() as made:
        seen = observe(Path(made))
    RELEASED.write_text(json.dumps(seen, indent=1) + "\n")
