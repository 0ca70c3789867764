"""`git-remote-gittorrent`: refs come from a git server, objects from peers, and the rest from the server.

An object's id proves its whole history, so a peer can only waste time. The user's own git talks to the server, with the
user's logins. A URL that names a key goes to `git-remote-p2p`.
"""

import codecs
import os
import socket
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NoReturn

from megalfs import on_disk
from megalfs.config import PERSONA_FILE
from megalfs.errors import MegalfsError, NotFoundError, StoreError, TemporaryError
from megalfs.forge.dht.core.server_urls import PREFIX, SHARED, ServerUrl, p2p_url, refs_digest, shared_in
from megalfs.forge.repos.core.refs import object_format
from megalfs.git.gitcmd import Setting, git_as_user, git_with_server, run_git
from megalfs.remotes import remote_helper
from megalfs.remotes.helper_protocol import MIRROR_USED, PEER_PACK, PEERS, ask, send
from megalfs.remotes.remote_helper import say

TIPS_MAX = 256
WANTS_MAX = 5000  # object ids per request to the node
PACK_BYTES = 256 << 20  # for the limits of `run_git`: 18 CPU minutes, and objects of 640 MiB
# Options of git's protocol for remote helpers, with the flag that passes each on.
_PARTIAL = {
    "depth": "--depth",
    "deepen-since": "--shallow-since",
    "deepen-not": "--shallow-exclude",
    "filter": "--filter",
}
_FETCH_SWITCHES = ("update-shallow", "refetch")
_PUSH = {"push-option": "--push-option", "cas": "--force-with-lease", "pushcert": "--signed"}
_PUSH_SWITCHES = ("dry-run", "atomic")
_OTHERS = (
    "verbosity",
    "progress",
    "followtags",
    "deepen-relative",
    "object-format",
    "from-promisor",
    "force-if-includes",
)
_OPTIONS = {*_PARTIAL, *_FETCH_SWITCHES, *_PUSH, *_PUSH_SWITCHES, *_OTHERS}
_FETCH = (
    "fetch", "--quiet", "--no-tags", "--no-write-fetch-head", "--no-auto-gc",
    "--no-recurse-submodules", "--no-prune", "--stdin",
)  # fmt: skip
_ENVIRON = os.environ  # noqa: TID251 - an entry point


def entry() -> NoReturn:
    """The console script: `git-remote-gittorrent <remote> <url>`."""
    sys.exit(remote_helper.main(sys.argv, _converse))


def _converse(remote: str, text: str) -> int:
    if (url := p2p_url(text)) is not None:
        if _config(f"remote.{remote}.url") == text:  # git-lfs, issues and patches know this spelling
            _config(f"remote.{remote}.url", url)
        return remote_helper.converse(remote, url)
    server = ServerRemote(remote, text)
    lines = (os.fsdecode(line).rstrip("\n") for line in sys.stdin.buffer)
    for line in lines:
        word, _, rest = line.partition(" ")
        match word:
            case "capabilities":
                answer = ["fetch", "push", "option", "object-format", ""]
            case "option":
                answer = [server.set_option(*rest.partition(" ")[::2])]
            case "list":
                answer = [*server.list_refs(for_push=rest == "for-push"), ""]
            case "fetch":
                server.fetch([(each.partition(" ")[::2]) for each in _batch(rest, lines)])
                answer = [""]
            case "push":
                answer = [*server.push(_batch(rest, lines)), ""]
            case _:
                break
        sys.stdout.buffer.write(_lines(answer))
        sys.stdout.buffer.flush()
    return 0


def _batch(first: str, lines: Iterator[str]) -> list[str]:
    return [first, *(line.partition(" ")[2] for line in iter(lambda: next(lines, ""), ""))]


def _lines(lines: Collection[str]) -> bytes:
    return os.fsencode("".join(f"{line}\n" for line in lines))


def _config(*argv: str) -> str:
    """The output of `git config`; empty if it fails."""
    with suppress(StoreError):
        return os.fsdecode(git_as_user("config", *argv)).rstrip("\n")
    return ""


class ServerRemote:
    """One conversation with git about a repository on a server."""

    def __init__(self, remote: str, text: str) -> None:
        self._url = ServerUrl.parse(text)
        self._text = text
        self._home = remote_helper.choose_root("")
        self._name = remote if ":" not in remote and _config(f"remote.{remote}.url") else ""
        self._git_dir = Path(_ENVIRON.get("GIT_DIR", "")).absolute()
        self._options: dict[str, list[str]] = {}
        self._listing = b""

    def set_option(self, name: str, value: str) -> str:
        """Answers git's `option`."""
        if name not in _OPTIONS:
            return "unsupported"
        if value.startswith('"'):  # quoted as in C
            value = os.fsdecode(codecs.decode(os.fsencode(value[1:-1]), "unicode_escape").encode("latin-1"))
        self._options.setdefault(name, []).append(value or "true")
        return "ok"

    def _is_on(self, name: str) -> bool:
        return self._options.get(name, [""])[-1] == "true"

    def _flags(self, valued: dict[str, str], switches: Sequence[str]) -> list[str]:
        flags = [f"{flag}={value}" for name, flag in valued.items() for value in self._options.get(name, ())]
        return flags + [f"--{name}" for name in switches if self._is_on(name)]

    def _note(self, line: str) -> None:
        if self._options.get("verbosity", [""])[-1] != "0":
            say(line)

    # --- the server ------------------------------------------------------------------------------------------

    def _git(self, *argv: str, stdin: bytes = b"", settings: Sequence[Setting] = ()) -> bytes:
        code, out = git_with_server(str(self._url), *argv, stdin=stdin, settings=settings)
        if code and not (argv[0] == "push" and b"\n!\t" in out):
            raise TemporaryError(f"git {argv[0]} failed at {self._url}")
        return out

    def list_refs(self, *, for_push: bool) -> list[str]:
        """Answers git's `list` with the server's refs."""
        self._listing = self._git("ls-remote", "--refs" if for_push else "--symref", "--", self._url.text)
        if self._name:
            self._set_lfs_url()
        with suppress(MegalfsError), self._node() as node:
            ask(node, {"service": MIRROR_USED, "url": str(self._url)})
        refs: dict[str, str] = {}
        for value, ref in self._listed:
            refs.setdefault(ref, value.replace("ref: ", "@"))
        kinds = {object_format(value) for value in refs.values() if not value.startswith("@")}
        head = [f":object-format {kind}" for kind in kinds if self._is_on("object-format")]
        return head + [f"{value} {ref}" for ref, value in refs.items()]

    def _set_lfs_url(self) -> None:
        """git-lfs would derive a wrong URL. Ours follows `git remote set-url`; one that the user set stays."""
        key, note = (f"remote.{self._name}.{each}" for each in ("lfsurl", "megalfs-lfsurl"))
        current, ours, wanted = _config(key), _config(note), self._url.lfs_url
        if current == ours == wanted or current not in {"", ours, wanted}:
            return
        fetched = os.fsdecode(git_as_user("ls-remote", "--get-url", "--", self._name)).rstrip("\n")
        if not current or fetched.removeprefix(PREFIX) == self._text:  # otherwise this is a pushurl
            _config(key, wanted)
            _config(note, wanted)

    @property
    def _listed(self) -> list[tuple[str, str]]:
        return [line.partition("\t")[::2] for line in os.fsdecode(self._listing).split("\n")[:-1]]

    def push(self, specs: Sequence[str]) -> list[str]:
        """Answers git's `push`. The git that called this helper has run the hooks."""
        self._check_persona(specs)
        flags = self._flags(_PUSH, (*_PUSH_SWITCHES, "progress"))
        fixed = ("--porcelain", "--no-verify", "--no-follow-tags", "--recurse-submodules=no")
        out = self._git("push", *fixed, *flags, "--", self._url.text, *specs)
        answers = []
        for line in os.fsdecode(out).split("\n"):
            match line.split("\t", 2):
                case ["!", spec, summary]:
                    why = (
                        summary.partition("(")[2]
                        .removesuffix(")")
                        .replace("non-fast-forward", "non-fast forward")
                    )
                    answers.append(f"error {spec.rpartition(':')[2]} {why or summary}")
                case [_, spec, _]:
                    answers.append(f"ok {spec.rpartition(':')[2]}")
                case _:
                    pass
        return answers

    def _check_persona(self, specs: Sequence[str]) -> None:
        """Raises PolicyError if a persona pushes commits that identify its user and that the server lacks."""
        if not on_disk.is_file(self._home / PERSONA_FILE):
            return
        from megalfs.forge.personas import Persona

        sources = filter(None, (spec.removeprefix("+").rpartition(":")[0] for spec in specs))
        tips = [
            git_as_user("rev-parse", "--verify", "--end-of-options", each).decode().strip()
            for each in sources
        ]
        # The server's branches may have moved since the last fetch.
        fetched = ("for-each-ref", "--format=%(objectname)", f"refs/remotes/{self._name}")
        public = git_as_user(*fetched).decode().split() if self._name else []
        Persona(self._home).check_commits(self._git_dir, tips, [*public, *(oid for oid, _ in self._listed)])

    def _from_server(self, oids: Collection[str], flags: Sequence[str] = ()) -> None:
        source, settings = self._url.text, list[Setting]()
        if "filter" in self._options and self._name:  # git records the source's name as the promisor remote
            source = self._name
            settings = [
                (f"url.{self._url.text}.insteadOf", each) for each in (self._text, PREFIX + self._text)
            ]
        progress = self._flags({}, ["progress"])
        self._git(
            *_FETCH, *progress, *flags, "--refmap=", "--", source, stdin=_lines(oids), settings=settings
        )

    def _follow_tags(self) -> None:
        """Fetches the annotated tags of what was fetched, as a server includes them in a pack."""
        if self._is_on("followtags"):
            refs = shared_in(self._listing)
            peeled = {
                refs[ref[:-3]]: oid for oid, ref in self._listed if ref.endswith("^{}") and ref[:-3] in refs
            }
            here = self._present([*peeled, *peeled.values()])
            if tags := [tag for tag, oid in peeled.items() if oid in here and tag not in here]:
                tips = {f"--negotiation-tip={peeled[tag]}" for tag in tags[:TIPS_MAX]}
                self._from_server(tags, [*tips, *self._flags({"filter": "--filter"}, ())])

    # --- peers -----------------------------------------------------------------------------------------------

    def fetch(self, refs: Sequence[tuple[str, str]]) -> None:
        """Answers git's `fetch` for pairs of object id and ref."""
        wanted = list(dict.fromkeys(oid for oid, _ in refs))
        valued = _PARTIAL | ({"depth": "--deepen"} if self._is_on("deepen-relative") else {})
        flags = self._flags(valued, _FETCH_SWITCHES)
        is_shallow = git_as_user("rev-parse", "--is-shallow-repository") == b"true\n"
        if flags or is_shallow or _config("--get-regexp", r"^remote\..*\.promisor$"):
            # Without ref names, git is filling a partial clone, often and silently
            if any(oid != ref for oid, ref in refs):
                self._note("everything comes from the server: this is a shallow or partial clone")
            self._from_server(wanted, flags)
            self._follow_tags()
            return
        with ExitStack() as stack:
            node, answer = None, dict[str, Any]()
            try:
                node = stack.enter_context(self._node())
                answer = ask(node, self._question(wanted))
            except MegalfsError as error:
                node, answer = None, {"peers": [], "reason": str(error)}
            got = self._from_peers(answer["peers"], refs)
            if missing := [oid for oid in wanted if oid not in got]:
                self._note(
                    "the rest comes from the server"
                    if got
                    else f"everything comes from the server: {answer['reason']}"
                )
                self._from_server(missing, self._tips(got, "refs") if got else ())
            self._follow_tags()
            if node is not None:
                with suppress(OSError):
                    send(node, {"clone": str(self._git_dir)})

    def _node(self) -> socket.socket:
        connection = remote_helper.connect_node(self._home)
        if connection is None:
            raise NotFoundError("no node runs here (megalfs node start)")
        return connection

    def _question(self, wanted: Sequence[str]) -> dict[str, object]:
        url = str(self._url)
        ca_file = _ENVIRON.get("GIT_SSL_CAINFO") or _config("--path", "--get-urlmatch", "http.sslCAInfo", url)
        return {
            "service": PEERS,
            "url": url,
            "commits": wanted[:WANTS_MAX],
            "refs": refs_digest(shared_in(self._listing)),
            "ca_file": ca_file and str(Path(ca_file).absolute()),
            "socks": _ENVIRON.get("MEGALFS_SOCKS", ""),
        }

    def _from_peers(self, peers: Sequence[dict[str, Any]], refs: Sequence[tuple[str, str]]) -> set[str]:
        """Fetches from one peer after another. Returns the ids whose whole history is here now."""
        counted = [oid for oid, ref in set(refs) if ref.startswith(SHARED)] or [oid for oid, _ in refs]
        got: set[str] = set()
        for peer in peers:
            oids = set(peer["commits"]) - got
            if not oids or got.issuperset(counted):
                continue
            if self._is_whole(oids):
                got |= oids
                continue
            with suppress(MegalfsError):
                self._from_peer(peer, oids, got)
            if not self._is_whole(oids):
                self._note(f"{peer['key']} did not deliver the commits that it offered")
                continue
            got |= oids
            count = sum(oid in oids for oid in counted)
            what = f"{count} of {len(counted)} branches and tags" if count else "older commits"
            self._note(f"{what} came from {peer['key']}")
        return got

    def _from_peer(self, peer: dict[str, Any], oids: set[str], got: set[str]) -> None:
        """Fetches from a peer, naming only commits from this remote. By default git names unpublished ones too."""
        tips = self._tips(got, f"refs/remotes/{self._name}" if self._name else None)
        settings = [("protocol.fd.allow", "always"), ("core.alternateRefsCommand", "true")]
        settings += [] if tips else [("fetch.negotiationAlgorithm", "noop")]
        with self._node() as pipe:
            ask(pipe, {"service": PEER_PACK, "key": peer["key"], "repo": peer["repo"]})
            run_git(
                self._git_dir, *_FETCH, *tips, f"fd::{pipe.fileno()}", stdin=_lines(oids), settings=settings,
                holding=pipe.fileno(), is_strangers=True, size=PACK_BYTES,
            )  # fmt: skip

    def _tips(self, got: set[str], refs: str | None) -> list[str]:
        """Flags that limit negotiation to these ids and the newest refs below a prefix."""
        newest = ("--sort=-creatordate", f"--count={TIPS_MAX}", "--format=%(objectname)")
        known = git_as_user("for-each-ref", *newest, refs).decode().split() if refs else []
        return [f"--negotiation-tip={oid}" for oid in [*sorted(got)[:WANTS_MAX], *known]]

    def _is_whole(self, oids: set[str]) -> bool:
        """Whether everything that these ids reach is here."""
        try:
            run_git(
                self._git_dir,
                "rev-list",
                "--quiet",
                "--objects",
                "--stdin",
                "--not",
                "--all",
                stdin=_lines(oids),
            )
        except StoreError:
            return False
        return True

    def _present(self, oids: Sequence[str]) -> set[str]:
        """The given commits and tags that exist locally. A partial clone does not fetch the others for this."""
        words = (
            "rev-list",
            "--no-walk",
            "--ignore-missing",
            "--missing=allow-any",
            "--objects",
            "--filter=tree:0",
        )
        return set(
            run_git(self._git_dir, *words, "--no-object-names", "--stdin", stdin=_lines(oids))
            .decode()
            .split()
        )
