"""Serves fetch and push over links, with git's own upload-pack and receive-pack under our settings.

A repository is looked up by name in our table, so a peer's input never becomes a path or an argument. Fetch and
archives show only branches and tags. Only the creator and the keys that the owner lists may push. A push runs only our
hooks. They report the link's authenticated key to the client and to the log. With `git push --signed` they also report
the key that signed the list of changes.
"""

import asyncio
import base64
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from megalfs.engine.disk.files import write_atomic, write_if_changed
from megalfs.engine.net.peer.stream import Stream
from megalfs.engine.net.threads import for_asker
from megalfs.engine.protocol.endpoints import slot_for
from megalfs.engine.store.root import Root
from megalfs.errors import (
    BusyError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    PolicyError,
    TemporaryError,
)
from megalfs.forge.dht.mirrors import Mirrors
from megalfs.forge.repos.core.refs import format_refs
from megalfs.forge.repos.objects import SharedObjects
from megalfs.forge.repos.owner import check_persona
from megalfs.forge.repos.pipes import LinkPipe, Pipe, StreamPipe, splice
from megalfs.forge.repos.push_log import push_log
from megalfs.forge.repos.shared import check_present, place_to_clone, refs_under_patches, snapshot
from megalfs.forge.repos.table import Repo, Repos
from megalfs.forge.repos.wants import CheckedPipe
from megalfs.git.gitcmd import Setting, check_git, end_git, run_git, start_git
from megalfs.syntax.node_key import NodeKey

log = logging.getLogger(__name__)

SERVED_MAX = 32  # git processes at one time; each may take a core and the memory of its deltas
IDLE_S_MAX = 600  # upload-pack exits when its client is silent for this long
SILENCE_S_MAX = 20.0  # a client that neither sends nor reads this long may be evicted; git sends every 5 s
PUSH_BYTES_MAX = 16 << 30
NONCE_SLOP_S = 60  # the nonce of a signed push stays good for a second request
STDERR_BYTES_MAX = 4096

# Share branches and tags, and patches read-only. Hide all other refs (stash, remotes, notes of tools).
SHARED_REFS: tuple[Setting, ...] = (
    ("transfer.hideRefs", "refs/"),
    ("transfer.hideRefs", "!refs/heads/"),
    ("transfer.hideRefs", "!refs/tags/"),
    ("uploadpack.hideRefs", "!refs/patches/"),
    ("uploadpack.allowFilter", "true"),
    ("uploadpackfilter.sparse:oid.allow", "false"),  # it can name a file in a hidden ref
    ("uploadpack.allowReachableSHA1InWant", "true"),  # protocol 2 allows any object; see wants.py
    ("uploadpack.advertiseBundleURIs", "false"),
)
# Status G is not enough: git reports it for any SSH key, but names a signer only for listed keys.
_PRE_RECEIVE = """#!/bin/sh
# Refuses a push that an unlisted key signed, and ref names that break other tools.
set -f
if [ -n "$GIT_PUSH_CERT" ]; then
    listed=
    case "$GIT_PUSH_CERT_STATUS $GIT_PUSH_CERT_SIGNER" in
        "G did:key:z"*) grep -q -F -- "$GIT_PUSH_CERT_SIGNER namespaces=" "$MEGALFS_SIGNERS" && listed=yes ;;
    esac
    if [ -z "$listed" ]; then
        echo "megalfs: the push certificate is not signed by a key that may push here"
        exit 1
    fi
    case "$GIT_PUSH_CERT_NONCE_STATUS" in
        OK|SLOP) ;;
        *) echo "megalfs: the push certificate is old or replayed"; exit 1 ;;
    esac
fi
shown=
[ "$(git rev-parse --is-bare-repository)" = false ] && shown="$(git symbolic-ref -q HEAD)"
while read -r old new ref; do
    case "$ref" in
        refs/heads/-*|refs/tags/-*) echo "megalfs: the ref $ref is refused"; exit 1 ;;
        "$shown")
            name="${ref#refs/heads/}"
            echo "megalfs: the owner works on $name; push to a branch of your own: git push origin HEAD:$name-2"
            exit 1 ;;
    esac
done
"""
_POST_RECEIVE = """#!/bin/sh
# Reports the push and its key, on the pusher's terminal and in the owner's log.
set -f
who="$MEGALFS_PEER"
[ -n "$GIT_PUSH_CERT" ] && who="$who signed by $GIT_PUSH_CERT_SIGNER"
now="$(date -u +%Y-%m-%dT%H:%M:%SZ)"
while read -r old new ref; do
    printf '%s %s %s %s %s %s\\n' "$now" "$MEGALFS_REPO" "$ref" "$old" "$new" "$who" >> "$MEGALFS_PUSH_LOG"
done
echo "megalfs: pushed by $who"
"""


class GitServing:
    """The git services of one node."""

    def __init__(
        self,
        root: Root,
        repos: Repos,
        objects: SharedObjects,
        own: NodeKey,
        *,
        pushed: Callable[[Repo], Awaitable[None]],
    ) -> None:
        self._root = root
        self._repos = repos
        self._objects = objects
        self._own = own
        self._pushed = pushed
        self._hooks = root.host / "hooks"
        self._log = push_log(root)
        self._nonce_seed = root.identity.token()
        self._running: dict[Stream, str] = {}  # the client's address for each stream
        self._write_hooks()

    def _write_hooks(self) -> None:
        self._hooks.mkdir(mode=0o700, exist_ok=True)
        for name, script in (("pre-receive", _PRE_RECEIVE), ("post-receive", _POST_RECEIVE)):
            write_if_changed(self._hooks / name, script.encode(), mode=0o700)

    async def handle(self, stream: Stream) -> None:
        """Answers one stream of the link."""
        try:
            repo = await for_asker(self._asked_for, stream)
            self._make_room(stream.host)
        except MegalfsError as error:
            await stream.refuse(error)
            return
        await stream.accept(partial(for_asker, self._allowed, stream, str(repo.id)))
        self._running[stream] = stream.host
        try:
            await self.serve(repo, stream.service, LinkPipe(stream), peer=stream.peer)
        finally:
            self._running.pop(stream, None)
        if stream.service == "git-receive-pack":
            await self._pushed(repo)

    def _make_room(self, host: str) -> None:
        """At the limit, evicts an idle client, or one from an address with many clients. Raises BusyError."""
        if len(self._running) >= SERVED_MAX:
            oldest = next(filter(_is_silent, self._running), None) or slot_for(host, self._running)
            if oldest is None:
                raise BusyError(f"this node serves {SERVED_MAX} git clients already")
            del self._running[oldest]
            oldest.connection.abort()

    def _asked_for(self, stream: Stream) -> Repo:
        repo = self._allowed(stream, stream.subject)
        self.check_place(repo)
        return repo

    def _allowed(self, stream: Stream, name: str) -> Repo:
        mirrors = Mirrors(self._repos).all() if name.startswith("did:") else []
        repo = next((each.as_repo(self._own) for each in mirrors if str(each.id) == name), None)
        if repo is None or not self._repos.access.may_read(stream.peer, repo.id):
            repo = self._repos.served_to(stream.peer, name)
        if stream.service == "git-receive-pack":
            self.check_push(repo, stream.peer)
        return repo

    def check_place(self, repo: Repo) -> Path:
        """Returns the repository's directory, which must still be where it was added.

        Raises:
            NotFoundError: it is gone, or was replaced with a symlink.
            TemporaryError: its newest commits would identify a persona's user.
            MegalfsError: its disk hangs or fails.
        """
        check_git()
        check_present(repo, self._repos)
        path, copies = Path(repo.path), self._repos.directory
        if path.is_relative_to(copies):  # the root may be behind a symlink
            path = copies.resolve() / path.relative_to(copies)
        if path.resolve() != path:
            raise NotFoundError(f"the repository {repo.name!r} is no longer at its path")
        try:
            check_persona(self._root, self._repos, repo)
        except PolicyError:  # the reason is for the owner, and the sync loop logs it
            raise TemporaryError(f"the newest commits of {repo.name!r} are not published yet") from None
        return path

    def check_push(self, repo: Repo, peer: NodeKey) -> None:
        """Raises PolicyError or NotAuthorisedError when a key may not push to a repository."""
        if repo.is_external:
            raise PolicyError(
                f"this node only keeps a copy of {repo.name!r}; push to its creator {repo.creator.peer_id}"
            )
        if peer != repo.creator and peer not in self._repos.access.writers(repo.id):
            raise NotAuthorisedError(
                f"{peer} may not push to {repo.name!r}; its owner can run: megalfs repo allow {repo.name} {peer}"
            )

    async def serve(self, repo: Repo, service: str, client: Pipe, *, peer: NodeKey) -> None:
        """Runs one service of git on a repository, its streams spliced to `client`."""
        words = {
            "git-upload-pack": ("upload-pack", "--strict", f"--timeout={IDLE_S_MAX}"),
            "git-receive-pack": ("receive-pack",),
            "git-upload-archive": ("upload-archive",),
        }[service]
        directory = await for_asker(self.check_place, repo)
        settings = await for_asker(serving_settings, directory)
        # git does not tell its helper the version. The client adopts the one in the server's first answer.
        more = {"GIT_PROTOCOL": "version=2"}
        if service == "git-receive-pack":
            settings = (*settings, *await for_asker(self._push_settings, repo))
            more |= {"MEGALFS_PEER": str(peer), "MEGALFS_PUSH_LOG": str(self._log)}
            more |= {"MEGALFS_REPO": str(repo.id), "MEGALFS_SIGNERS": str(self._signers(repo))}
        if service == "git-upload-pack":
            client = CheckedPipe(client, partial(self._objects.hidden, repo))
            directory = await for_asker(place_to_clone, directory)
        if service != "git-upload-archive":
            await self._run(repo, directory, words, client, settings=settings, more=more)
            return
        with TemporaryDirectory(prefix="megalfs-") as shown:
            await for_asker(_show, directory, Path(shown))
            more |= {"GIT_OBJECT_DIRECTORY": str(directory / "objects")}
            await self._run(repo, Path(shown), words, client, settings=settings, more=more)

    async def _run(
        self,
        repo: Repo,
        directory: Path,
        words: Sequence[str],
        client: Pipe,
        *,
        settings: Sequence[Setting],
        more: Mapping[str, str],
    ) -> None:
        # git compares this path with safe.directory, where the repository belongs to another user.
        process = await start_git(directory, *words, str(directory), settings=settings, more=more)
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        said = asyncio.create_task(_drain(process.stderr))
        try:
            await splice(client, StreamPipe(process.stdout, process.stdin))
            code = await process.wait()
        finally:
            await end_git(process)
            process.stdin.close()
            complaint = await said
        if code and complaint:
            log.info("%s of %s: %s", words[0], repo.name, complaint)

    def _signers(self, repo: Repo) -> Path:
        return self._hooks / f"signers-{repo.id.digest.hex()}"

    def _push_settings(self, repo: Repo) -> list[Setting]:
        signers = self._signers(repo)
        keys = dict.fromkeys([repo.creator, *self._repos.access.writers(repo.id)])
        lines = [f'{key} namespaces="git" {ssh_public_key(key)}\n' for key in keys]
        write_atomic(signers, "".join(lines).encode())
        return [
            ("core.hooksPath", str(self._hooks)),
            ("core.fsync", "committed"),  # an accepted push survives a power cut; since git 2.36
            ("receive.fsckObjects", "true"),
            ("receive.autogc", "false"),
            ("receive.maxInputSize", str(PUSH_BYTES_MAX)),
            ("receive.advertisePushOptions", "true"),
            ("receive.advertiseAtomic", "true"),
            ("receive.denyCurrentBranch", "refuse"),
            ("receive.certNonceSeed", self._nonce_seed),
            ("receive.certNonceSlop", str(NONCE_SLOP_S)),
            ("gpg.ssh.allowedSignersFile", str(signers)),
            ("gpg.format", "ssh"),
        ]


def _is_silent(stream: Stream) -> bool:
    """Whether a client is idle. A push never is, because its git-lfs may be uploading large files."""
    pause_s = asyncio.get_running_loop().time() - stream.moved_at
    return pause_s > SILENCE_S_MAX and stream.service != "git-receive-pack"


def serving_settings(git_dir: Path) -> tuple[Setting, ...]:
    """The settings with which git shows only branches, tags and patches to a client. Blocks."""
    others = {"/".join(name.split("/")[:3]) for name in refs_under_patches(git_dir)[1]}
    return (*SHARED_REFS, *(("uploadpack.hideRefs", name) for name in sorted(others)))


def _show(git_dir: Path, directory: Path) -> None:
    """Creates a repository with only the shared refs of `git_dir`, since git would archive hidden refs too."""
    now = snapshot(git_dir)
    kind = run_git(git_dir, "rev-parse", "--show-object-format").decode().strip()
    (directory / "refs").mkdir()
    (directory / "HEAD").write_text(f"ref: {now.branch}\n")
    (directory / "packed-refs").write_text(format_refs(now.refs))
    (directory / "config").write_text(
        f"[core]\nrepositoryformatversion = 1\nbare = true\n[extensions]\nobjectFormat = {kind}\n"
    )


def ssh_public_key(key: NodeKey) -> str:
    """`ssh-ed25519 AAAA...`: the same 32 bytes as OpenSSH writes them (RFC 8709)."""
    kind = b"ssh-ed25519"
    blob = len(kind).to_bytes(4, "big") + kind + len(key.raw).to_bytes(4, "big") + key.raw
    return f"ssh-ed25519 {base64.b64encode(blob).decode()}"


async def _drain(reader: asyncio.StreamReader) -> str:
    """Reads git's stderr to the end and returns the last line."""
    kept = b""
    while block := await reader.read(STDERR_BYTES_MAX):
        kept = (kept + block)[-STDERR_BYTES_MAX:]
    lines = kept.decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else ""
