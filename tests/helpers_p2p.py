"""Connected nodes and their git clients as real processes, and a fake peer that sends false data."""

import asyncio
import json
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from processes import READY_S_MAX, Done, Megalfs, Running, may_be_bare, wait_until

from megalfs.cli.forge.repo_list import repo_fields
from megalfs.config import load
from megalfs.engine.api import NodeInfo, run_node
from megalfs.engine.net import reach
from megalfs.engine.net.peer.certificates import server_context
from megalfs.engine.net.peer.connection import Connection
from megalfs.engine.net.peer.quic import QuicCarrier
from megalfs.engine.net.peer.stream import Handler, IsAllowed, PeerLink, Reception
from megalfs.engine.net.peer.tls import TlsCarrier
from megalfs.engine.net.sockets import cannot_listen
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.errors import MegalfsError
from megalfs.forge.repos.p2p import P2pOptions
from megalfs.forge.repos.push_log import read_pushes
from megalfs.forge.repos.table import Repos
from megalfs.remotes.service import repo_layer
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey


class OfAnyName(Reception):
    """Gives the streams of every name to one handler."""

    def __init__(self, is_allowed, handler):
        super().__init__(is_allowed, lambda *_: None)
        self._handler = handler

    def _handler_for(self, stream, proof):
        self.serve(RemoteStream(stream.service, Callers.ANYONE), self._handler)
        return super()._handler_for(stream, proof)


class Listener:
    """A port on which streams are accepted, over TCP or UDP."""

    def __init__(self, address: HostPort, reception: Reception, close: Callable[[], Awaitable[None]]) -> None:
        self.address = address
        self._reception = reception
        self._close = close

    async def close(self) -> None:
        await self._reception.close()
        await self._close()


class TlsPeer(TlsCarrier):
    """A peer without a node, over TCP."""

    def __init__(self, private: SigningKey, *, is_allowed: IsAllowed = lambda *_: True) -> None:
        super().__init__(private)
        self.private, self.is_allowed = private, is_allowed

    async def dial(self, address: HostPort, key: NodeKey) -> PeerLink:
        reach.name([address])
        return await super().dial(address, key)

    async def listen(self, address: HostPort, handler: Handler) -> Listener:
        reception = OfAnyName(self.is_allowed, handler)
        make = partial(Connection, server_context(self.private), made=reception.take)
        try:
            server = await asyncio.get_running_loop().create_server(make, address.host, address.port)
        except OSError as error:
            raise cannot_listen(address, error, flag="--addr") from error

        place = HostPort(*server.sockets[0].getsockname()[:2])
        forget = reach.listening(place.port)  # so that nodes dial it on loopback when peers name it

        async def close() -> None:
            forget()
            for sock in server.sockets:  # or asyncio may leak a connection that it is accepting
                asyncio.get_running_loop().remove_reader(sock)
            await asyncio.sleep(0)
            server.close()
            await server.wait_closed()

        return Listener(place, reception, close)


class QuicPeer(QuicCarrier):
    """A peer without a node, over UDP."""

    def __init__(self, private: SigningKey, *, is_allowed: IsAllowed = lambda *_: True) -> None:
        super().__init__(private)
        self.is_allowed = is_allowed

    async def dial(self, address: HostPort, key: NodeKey) -> PeerLink:
        reach.name([address])
        return await super().dial(address, key)

    async def listen(self, address: HostPort, handler: Handler) -> Listener:  # type: ignore[override]
        reception = OfAnyName(self.is_allowed, handler)
        listener = await super().listen(address, reception)
        return Listener(listener.address, reception, listener.close)


# Each sync interval costs a TLS handshake for every repository and peer.
FAST = {"MEGALFS_GOSSIP_INTERVAL_S": "0.5", "MEGALFS_SYNC_INTERVAL_S": "1.5", "MEGALFS_DURABLE": "false"}
AUTHOR = {
    "GIT_AUTHOR_NAME": "A", "GIT_AUTHOR_EMAIL": "a@example.org", "GIT_AUTHOR_DATE": "1700000000 +0000",
    "GIT_COMMITTER_NAME": "A", "GIT_COMMITTER_EMAIL": "a@example.org", "GIT_COMMITTER_DATE": "1700000000 +0000",
    "GIT_CONFIG_NOSYSTEM": "1", "GIT_TERMINAL_PROMPT": "0",
}  # fmt: skip


class P2pNode:
    """A root, its optional running node, and its user's git."""

    def __init__(self, directory: Path, **environ: str) -> None:
        self.megalfs = Megalfs(directory, environ=FAST | environ)
        self.directory = directory
        self.running: Running | None = None
        self._ports = (0, 0)  # of HTTP and of links
        self.git_environ = self.megalfs.environ | AUTHOR | {
            "MEGALFS_ROOT": str(self.megalfs.root),
        }  # fmt: skip
        self._is_other = "PYTHONPATH" in environ  # an older release refuses a root that this one has opened
        if self._is_other:
            self.key = str(self.megalfs.ok("auth", "init", "--json").records[0]["key"])
        else:
            self.key = str(Root.open(self.megalfs.root, create=True).identity.create_key().public)

    def start(self, *argv: object, addr: str = "127.0.0.1:0") -> P2pNode:
        """Runs `node start`."""
        self.running = self.megalfs.serve("node", "start", "--addr", addr, *argv)
        self._ports = self.running.ready["port"], self.running.ready["link_port"]
        return self

    @contextmanager
    def in_process(self) -> Iterator[P2pNode]:
        """Runs the node in a thread of this process, so that a test can lower its limits."""
        ready, stopped = Future[NodeInfo](), Future[None]()

        async def run() -> None:
            stop, anywhere = asyncio.Event(), HostPort("127.0.0.1", 0)
            asyncio.wrap_future(stopped).add_done_callback(lambda _: stop.set())
            with Store(Root.open(self.megalfs.root, create=True)) as store:
                await run_node(
                    store=store, settings=load(flags={}, environ=self.megalfs.environ), paths=(), listen=anywhere,
                    on_ready=ready.set_result, stop=stop, services=[repo_layer(P2pOptions(addr=anywhere))],
                    has_root=True,
                )  # fmt: skip

        with ThreadPoolExecutor(1) as pool:
            node = pool.submit(asyncio.run, run())
            try:
                info = next(as_completed([ready, node], READY_S_MAX)).result()
                self._ports = info.port, info.link_port
                yield self
            finally:
                stopped.set_result(None)
            node.result()

    @property
    def addr(self) -> str:
        return f"127.0.0.1:{self._ports[1]}"

    @property
    def http(self) -> str:
        return f"http://127.0.0.1:{self._ports[0]}"

    @property
    def bootstrap(self) -> str:
        """As `--bootstrap-node` takes it."""
        return f"{self.key}@{self.addr}"

    def url(self, repo: str = "tiny.git", **more: str) -> str:
        """A URL that needs no discovery."""
        query = "".join(f"&{name}={value}" for name, value in more.items())
        return f"p2p://{self.key}/{repo}?addr={self.addr}{query}"

    def git(
        self, *argv: object, cwd: Path | None = None, ok: bool = True, stdin: str = "", **environ: str
    ) -> Done:
        """Runs stock git."""
        done = subprocess.run(
            ["git", *may_be_bare(cwd), *map(str, argv)], cwd=cwd or self.directory, env=self.git_environ | environ,
            input=stdin.encode(), capture_output=True, timeout=120, check=False,
        )  # fmt: skip
        result = Done(done.returncode, done.stdout.decode(), done.stderr.decode())
        assert not ok or result.code == 0, f"git {argv}: {result.code}\n{result.err}"
        return result

    def repository(
        self, name: str = "tiny", *, commits: int = 2, bare: bool = False, names: str = "sha1"
    ) -> Path:
        """A repository with a few commits and a tag."""
        path = self.directory / name
        self.git("init", "-q", "-b", "main", f"--object-format={names}", path)
        for number in range(commits):
            self.commit(path, f"file{number}.txt", f"{name} {number}\n")
        self.git("tag", "-a", "-m", "one", "v1", cwd=path)
        if bare:
            self.git("clone", "-q", "--bare", path, f"{path}.git")
            return Path(f"{path}.git")
        return path

    def commit(self, path: Path, name: str, content: str) -> str:
        """Commits a file, and returns the commit's id."""
        (path / name).write_text(content)
        self.git("add", ".", cwd=path)
        self.git("commit", "-q", "-m", f"change {name}", cwd=path)
        return self.head(path)

    def head(self, path: Path, ref: str = "HEAD") -> str:
        return self.git("rev-parse", ref, cwd=path).out.strip()

    def share(self, path: Path, *argv: object) -> str:
        """`repo add`; returns the id."""
        return str(self.megalfs.ok("repo", "add", "--path", path, *argv, "--json").records[0]["repo"])

    def repos(self) -> dict[str, dict[str, object]]:
        """The entries of `repo list --json` by name. Read in this process, because tests poll them."""
        if self._is_other:
            listed = self.megalfs.run("repo", "list", "--json").records
            return {str(fields["name"]): fields for fields in listed if "name" in fields}
        try:
            root = Root.open(self.megalfs.root, create=False)
            with closing(Repos(root)) as repos:
                pushes = read_pushes(root)
                found = [repo_fields(repos, repo, pushes.get(repo.id, ())) for repo in repos.all()]
        except MegalfsError:
            return {}
        return {str(fields["name"]): json.loads(json.dumps(fields)) for fields in found}

    def until(self, name: str, **fields: object) -> dict[str, object]:
        """Waits until a repository is listed with the given values."""
        record: dict[str, object] = {}

        def is_so() -> bool:
            record.clear()
            record.update(self.repos().get(name, {}))
            return bool(record) and all(record.get(field) == value for field, value in fields.items())

        try:
            wait_until(is_so, f"{name} {fields}")
        except AssertionError as error:
            error.add_note(f"it is {record}")
            raise
        return record

    def until_commit(self, name: str, commit: str) -> dict[str, object]:
        """Waits until the copy of a repository has `commit` on main, however many states that takes."""
        copy = Path(str(self.until(name, here=True)["path"]))
        wait_until(lambda: self.head(copy, "main") == commit, f"{name} is at {commit}")
        return self.until(name, here=True)

    def stop(self) -> None:
        if self.running is not None:
            self.running.stop()

    def close(self) -> None:
        self.megalfs.close()
