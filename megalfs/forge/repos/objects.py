"""Serves single git objects of shared repositories, in the form that git hashes: `type SP size NUL content`.

Only objects reachable from the advertised refs are served, both here and to clones (wants.py). They are listed once for
each set of refs. The list is one sorted string with 20 bytes per name (32 for SHA-256), so a million names take 20 MB.
"""

import hashlib
import re
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from megalfs.engine.net import reach
from megalfs.engine.net.peer.dial import open_stream
from megalfs.engine.net.peer.stream import FRAME_BYTES_MAX, Stream
from megalfs.engine.net.threads import Turns, for_asker
from megalfs.engine.protocol.remote_calls import Callers, RemoteStream
from megalfs.engine.store.root import Root
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotFoundError,
    RemoteProtocolError,
    SpaceError,
    UsageError,
)
from megalfs.forge.repos.bundles import has_objects, kinds_of, reachable_objects
from megalfs.forge.repos.core.refs import SHA1_BYTES, object_format, object_name, parse_commit
from megalfs.forge.repos.core.repoid import RepoUrl
from megalfs.forge.repos.shared import check_present, shown_tips
from megalfs.forge.repos.table import Repo, Repos
from megalfs.git.gitcmd import run_git
from megalfs.syntax.node_key import NodeKey

OBJECT = RemoteStream("object", Callers.ANYONE)
OBJECT_BYTES_MAX = 1 << 30
LISTS_MAX = 16  # repositories whose objects are listed in memory
_OBJECT = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_REF_PLACES = ("", "refs/", "refs/tags/", "refs/heads/")  # where git looks for a short name
SEARCHES_MAX = 2  # each search walks a whole repository, which may take a core for a minute


class ObjectList:
    """Sorted object names with binary search."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = b"".join(bytes.fromhex(name) for name in sorted(names))
        self._name_bytes = len(names[0]) // 2 if names else SHA1_BYTES

    def __len__(self) -> int:
        return len(self._names) // self._name_bytes

    def __contains__(self, name: str) -> bool:
        return self.after(name, 1, is_included=True) == [name]

    def after(self, name: str, count: int, *, is_included: bool = False) -> list[str]:
        """At most `count` names that follow `name`."""
        wanted = bytes.fromhex(name) if name else b""
        low, high = 0, len(self)
        while low < high:
            middle = (low + high) // 2
            found = self._at(middle)
            if found < wanted or (found == wanted and not is_included):
                low = middle + 1
            else:
                high = middle
        return [self._at(index).hex() for index in range(low, min(low + count, len(self)))]

    def _at(self, index: int) -> bytes:
        return self._names[index * self._name_bytes : (index + 1) * self._name_bytes]


class SharedObjects:
    """The objects of the repositories that a node shares."""

    def __init__(self, repos: Repos) -> None:
        self._repos = repos
        self._searches = Turns(SEARCHES_MAX)
        self._lock = threading.Lock()
        self._lists: dict[str, tuple[str, ObjectList]] = {}

    async def list_of(self, repo: Repo) -> ObjectList:
        """All visible objects of a repository, as `git rev-list --objects --all` lists them."""
        async with self._searches.turn():
            return await for_asker(self._list_of, repo)

    async def hidden(self, repo: Repo, named: Mapping[str, set[str]]) -> set[str]:
        """The names to hide from the repository's readers, who must not even learn whether they exist.

        Args:
            named: the names in an upload-pack request, by keyword (`want`, `have` and so on).
        """
        refs, asked, kinds = await for_asker(_look, Path(repo.path), named)
        listed = await self.list_of(repo) if asked & kinds.keys() else ()  # nearly never
        others = {name for name, kind in kinds.items() if name not in asked and kind != "commit"}
        return refs | others | {name for name in asked if name not in listed}

    def _list_of(self, repo: Repo) -> ObjectList:
        tips = shown_tips(Path(repo.path))
        at = hashlib.sha256("".join(tips).encode()).hexdigest()
        with self._lock:
            known = self._lists.get(repo.path)
            if known is not None and known[0] == at:
                return known[1]
            names = self._names(repo, tips)
            self._lists.pop(repo.path, None)
            while len(self._lists) >= LISTS_MAX:
                del self._lists[next(iter(self._lists))]
            self._lists[repo.path] = at, names
            return names

    def _names(self, repo: Repo, tips: Sequence[str]) -> ObjectList:
        return ObjectList(reachable_objects(Path(repo.path), tips) if tips else [])

    async def read(self, name: str, key: NodeKey | None) -> bytes:
        """Reads one object as git stores it. `key` is the client's authenticated key, if any.

        Raises:
            UsageError: `name` is not an object name.
            NotFoundError: no shared ref of any repository here reaches such an object.
        """
        return (await self._search(name, key))[1]

    async def _search(self, name: str, key: NodeKey | None) -> tuple[Repo, bytes]:
        parse_commit(name)
        async with self._searches.turn():
            return await for_asker(self._find, name, key)

    def _find(self, name: str, key: NodeKey | None) -> tuple[Repo, bytes]:
        for repo in self._repos.all():
            if not self._repos.access.may_read(key, repo.id):
                continue
            if repo.path and self._shows(repo, name):
                return repo, _read(Path(repo.path), name)
        raise NotFoundError(f"no shared repository here has the object {name}")

    def _shows(self, repo: Repo, name: str) -> bool:
        with suppress(MegalfsError):  # another repository may have the object
            check_present(repo, self._repos)
            if has_objects(Path(repo.path), [name]):
                return name in self._list_of(repo)  # a list may take a minute
        return False

    async def handle(self, stream: Stream) -> None:
        """The service `object` of a link; the subject is the object's name."""
        try:
            repo, content = await self._search(stream.subject, stream.peer)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept(lambda: for_asker(self._repos.check_reader, stream.peer, repo.id))
        for start in range(0, len(content), FRAME_BYTES_MAX):
            await stream.send(content[start : start + FRAME_BYTES_MAX])
        await stream.finish()


def _look(git_dir: Path, named: Mapping[str, set[str]]) -> tuple[set[str], set[str], dict[str, str]]:
    """Returns a request's hidden refs, its wants that are not tips, and the types of its existing objects."""
    refs = named.get("deepen-not", set())
    if refs:
        shown = run_git(git_dir, "for-each-ref", "--format=%(refname)", "refs/heads", "refs/tags")
        places = {"HEAD", *shown.decode(errors="replace").splitlines()}
        refs = {ref for ref in refs if not {f"{each}{ref}" for each in _REF_PLACES} & places}
    wants, haves = (
        {name for word in words for name in named.get(word, ()) if _OBJECT.fullmatch(name)}
        for words in (("want", "oid"), ("have", "shallow"))
    )
    asked = wants - set(shown_tips(git_dir)) if wants else set()
    return refs, asked, kinds_of(git_dir, asked | haves) if asked | haves else {}


def _read(git_dir: Path, name: str) -> bytes:
    answer = run_git(
        git_dir, "cat-file", "--batch-check=%(objecttype) %(objectsize)", stdin=name.encode() + b"\n"
    )
    kind, _, size = answer.decode().strip().partition(" ")
    if not size.isdecimal() or int(size) > OBJECT_BYTES_MAX:
        raise SpaceError(f"the object {name} has {size} bytes; the limit is {OBJECT_BYTES_MAX}")
    return f"{kind} {size}\0".encode() + run_git(git_dir, "cat-file", kind, name)


async def fetch_object(root: Root, repos: Repos, text: str, cluster_secret: str) -> bytes:
    """Fetches the object that a URL names from its peer, and verifies its hash.

    Raises:
        UsageError: not a URL of an object.
        NotFoundError: the peer lacks the object, or the peer's address is unknown.
        IntegrityError: the peer sent a different object.
    """
    url = RepoUrl.parse(text)
    if url.kind != "object":
        raise UsageError(f"not the URL of an object: {text[:200]!r}", hint="p2p://KEY/object/NAME")
    node = repos.nodes.find(url.peer)
    private = root.identity.load_or_create_key()
    reach.name(url.addresses)
    addresses = [*url.addresses, *(node.addresses if node else ())]
    remote = await open_stream(
        private,
        url.peer,
        OBJECT.name,
        url.repo,
        addresses=addresses,
        via=url.via,
        cluster_secret=cluster_secret,
    )
    try:
        content = b""
        while frame := await remote.stream.receive():
            content += frame
            if len(content) > OBJECT_BYTES_MAX + 64:
                raise RemoteProtocolError("the object is too large")
        await remote.stream.finish()
    finally:
        await remote.close()
    if object_name(content, object_format(url.repo)) != url.repo:
        raise IntegrityError(f"{url.peer.peer_id} sent an object other than {url.repo}")
    return content
