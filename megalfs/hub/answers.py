"""Caches the Hub's answers, and serves them while the Hub is away.

Each request is first sent without a token. That answer serves all users of this machine, and is kept on disk. If the
Hub refuses, limits or masks it, the request is repeated with the client's token, and the answer serves that token only.
A branch is looked up when a client's load begins, and otherwise once a minute.
"""

import hashlib
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from functools import lru_cache, partial
from pathlib import Path, PurePosixPath
from urllib.parse import parse_qs, unquote
from weakref import WeakValueDictionary

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.files import write_atomic
from megalfs.engine.disk.key_log import key_log
from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.retries import NoConnectionError
from megalfs.engine.net.web.http import Reply, shown_url
from megalfs.errors import MegalfsError, TemporaryError, UsageError
from megalfs.hub.cache.search import repo_of
from megalfs.hub.client import (
    FROM_CACHE,
    INFO_BYTES_MAX,
    Hub,
    HubAbsentError,
    HubDropError,
    HubHangError,
    HubLimitError,
    HubRefusalError,
    RepoInfo,
    files_in,
    list_path,
)
from megalfs.hub.core.branch_loads import Asking, Load
from megalfs.hub.core.values import (
    GIT_ID,
    MASK,
    CachedCommit,
    Commit,
    HfFile,
    HfRepo,
    is_commit,
    is_provisional,
    may_lack_data,
)
from megalfs.hub.others import UNCONFIRMED, Others
from megalfs.hub.outage import HANG_S, PROBE_TIMEOUT_S, Outage

FRESH_S = 60.0
FRESH_COMMIT_S = 600.0  # a commit never changes, but access to it may
NEWER_S = 0.5  # the wait for neighbours that may have a newer commit; one of them may hang
REMEMBERED_MAX = 512
KEPT_MAX = 4096  # answers kept on disk for one repository
_DROPPED_LOG = "listed-1.log"  # beside them: the files of dropped answers, for when the model turns private
_ANY_REVISION = "/api/models/megalfs/probe/revision/main"  # a refusal also shows that the API works
_OF_COMMIT = re.compile(rf"/{GIT_ID}(?:[/?]|\Z)")
_OF_BRANCH = re.compile(rf"(/api/[^?]+/revision/)(?!{GIT_ID}\Z)[^/?]+\Z")
_KIND = "models|datasets|spaces|kernels"
_INFO = re.compile(rf"(/api/(?:{_KIND})/[\w.-]+(?:/[\w.-]+)?)(?:\?.*)?\Z")
# A repository may be named like a route, such as `org/tree`. So patterns try the longest name first.
_NAME = r"[\w.-]+(?:/[\w.-]+)?"
_LIST = re.compile(rf"/api/({_KIND})/({_NAME})/tree/(?!revision/)([^/?]+)([^?]*)")
_OF_FIRST_PAGE = frozenset({"recursive", "expand", "limit"})  # the parameters of a list, without its cursor
_REFS = re.compile(rf"/api/({_KIND})/([\w.-]+/[\w.-]+)/refs(?:\?.*)?\Z")
_PATHS_INFO = re.compile(rf"/api/({_KIND})/({_NAME})/paths-info/([^/?]+)(?:\?.*)?\Z")
_REVISION = re.compile(
    rf"/api/({_KIND})/([\w.-]+(?:/[\w.-]+)?)(?:/(?:revision|tree)/([^/?]+)[^?]*)?(?:\?.*)?\Z"
)
_OF_REPOSITORY = re.compile(
    rf"/api/({_KIND})/([\w.-]+(?:/[\w.-]+)?)(?:/(?:revision|tree|refs|commits)\b[^?]*)?(?:\?.*)?\Z"
)


class _Revision(Struct):
    sha: str
    date: object = field(default=None, name="lastModified")  # ISO 8601 in UTC; a mirror may send a number


class _Paths(Struct):
    paths: list[str] | str


class _CachedAnswer(Struct, frozen=True):
    """An answer or a refusal, with its `time.monotonic` timestamp."""

    answer: Reply | HubRefusalError
    at: float
    is_old: bool = False  # the Hub has just failed to renew it
    load: Load = field(default_factory=Load)

    def reply(self) -> Reply:
        """Returns the answer. Raises HubRefusalError if the Hub refused."""
        if isinstance(self.answer, HubRefusalError):
            raise self.answer.with_traceback(None)
        return self.answer


class _WeakLock:
    """A lock that can be referenced weakly."""

    def __init__(self) -> None:
        self.lock = threading.Lock()


class HubAnswers:
    """One for each node. Thread-safe."""

    def __init__(self, others: Others | None) -> None:
        """
        Args:
            others: keeps the public answers on disk, and asks other nodes for theirs. None keeps them in memory only.
        """
        self._others = others
        self._recent: OrderedDict[tuple[str, str], _CachedAnswer] = OrderedDict()
        self._asking: WeakValueDictionary[tuple[str, str], _WeakLock] = WeakValueDictionary()
        self._lock = threading.Lock()
        self._outdated_at = 0.0
        self.outage = Outage()
        self.failure: MegalfsError | None = None  # why the Hub did not answer the latest request

    def get(self, hub: Hub, path: str, asking: Asking | None) -> _CachedAnswer:
        """The answer to a GET request. It is the last one while the Hub is away or limits the rate."""
        if hub.token and not _OF_REPOSITORY.match(path):  # search results depend on the login
            return self._known(hub, path, asking)
        try:
            reply = (public := self._known(replace(hub, token=""), path, asking)).reply()
        except (HubRefusalError, TemporaryError) as error:
            if not hub.token:
                raise
            own = self._known(hub, path, asking)
            if isinstance(error, HubLimitError | TemporaryError):
                self._note_unconfirmed(path, own)
            return own
        if hub.token and _is_masked(reply):
            return self._known(hub, path, asking)
        if hub.token and public.is_old:  # a token has a rate limit of its own
            with suppress(HubRefusalError, TemporaryError):
                if (own := self._known(hub, path, asking)).at > public.at:
                    self._note_unconfirmed(path, own)
                    return own
        return public

    def _known(self, hub: Hub, path: str, asking: Asking | None) -> _CachedAnswer:
        """Identical requests go to the Hub one at a time. The others wait for the answer."""
        key = hashlib.sha256(hub.token.encode()).hexdigest() if hub.token else "", path
        with self._lock:
            turn = self._asking.setdefault(key, _WeakLock())
        with turn.lock:
            recent = self._recent.get(key)
            if recent is None or not self._is_fresh(recent, path, asking):
                recent = self._kept_page(hub, path) or self._ask(hub, path, key, recent)
            if asking is not None and not _OF_COMMIT.search(path):
                recent.load.add(asking)
        return recent

    def _is_fresh(self, recent: _CachedAnswer, path: str, asking: Asking | None) -> bool:
        age_s = time.monotonic() - recent.at
        if _OF_COMMIT.search(path):
            return age_s <= FRESH_COMMIT_S
        if age_s > FRESH_S or recent.at < self._outdated_at:
            return False
        return asking is None or not _OF_REPOSITORY.match(path) or recent.load.includes(asking, recent.at)

    def ask_again(self) -> None:
        """Makes the next request about each branch go to the Hub."""
        self._outdated_at = time.monotonic()

    def _kept_page(self, hub: Hub, path: str) -> _CachedAnswer | None:
        """A later page of a public commit's list, from the disk. It never changes, and the first page checks access."""
        if hub.token or self._others is None or not _is_later_page(path) or not (asked := revision_of(path)):
            return None
        if not is_commit(asked[1]) or self._others.is_closed(asked[0]) or not (place := self._place(path)):
            return None
        with suppress(OSError, msgspec.MsgspecError):
            reply = msgspec.msgpack.decode(place.read_bytes(), type=Reply)
            if reply.status == 200 and not _is_masked(reply):
                return _CachedAnswer(reply, time.monotonic())
        return None

    def _ask(self, hub: Hub, path: str, key: tuple[str, str], last: _CachedAnswer | None) -> _CachedAnswer:
        """The Hub's answer, or else the last one."""
        was_away = self.outage.is_away
        try:
            self.outage.check_here(hub)
            return self._renew(replace(hub, patience_s=self.outage.patience_s), path, key)
        except (HubLimitError, TemporaryError) as error:
            if (late := self._recent.get(key)) is not None and late is not last:
                return late  # the answer to an earlier request has arrived meanwhile
            ask_late = partial(self._renew_late, hub, path, key)
            if was_away or not _fails_alone(hub, path, error):
                self.failure = copy(error)
                if isinstance(error, TemporaryError) and not was_away:
                    self.outage.begin(path, error, ask_late)
            elif isinstance(error, HubHangError):
                if last is None:
                    return self._renew(replace(hub, patience_s=HANG_S), path, key)
                threading.Thread(target=ask_late, args=(HANG_S,), name="megalfs-late", daemon=True).start()
            kept = last.answer if last is not None else None
            if kept is None and not hub.token:
                known = KnownHub(hub.url, proxies=hub.proxies, answers=self)
                kept = _answer(self._kept(path) or _followed(known, path))
            if kept is None:
                raise
            return _CachedAnswer(kept, 0.0 if last is None else last.at, is_old=True)

    def _renew_late(self, hub: Hub, path: str, key: tuple[str, str], patience_s: float) -> None:
        with suppress(MegalfsError):
            self._renew(replace(hub, patience_s=patience_s), path, key)

    def _renew(self, hub: Hub, path: str, key: tuple[str, str]) -> _CachedAnswer:
        """Asks the Hub, and remembers its answer or refusal. Raises HubLimitError or TemporaryError."""
        began = time.monotonic()
        try:
            answer: Reply | HubRefusalError = hub.ask(path)
        except HubLimitError:
            raise
        except HubRefusalError as error:
            answer = error
        if (about := _OF_REPOSITORY.match(path)) is not None and _is_closed(path, answer):
            if (asked := revision_of(path)) is not None:
                self._note_closed(asked[0], key[0], answer)
            elif (main := f"/api/{about[1]}/{about[2]}/revision/main") != path:
                # A mirror may want a login for this route alone.
                self._renew_late(hub, main, (key[0], main), hub.patience_s)
        recent = self._remember(hub, path, key, answer)
        self.failure = None
        self.outage.end(took_s=recent.at - began)
        return recent

    def _remember(
        self, hub: Hub, path: str, key: tuple[str, str], answer: Reply | HubRefusalError
    ) -> _CachedAnswer:
        now, is_public = time.monotonic(), not hub.token
        is_refused = isinstance(answer, HubRefusalError) and answer.reply.status == 401
        if is_public and is_refused and (place := self._place(path)) is not None:
            with suppress(OSError):
                place.unlink()  # it is no longer public
        recent = _CachedAnswer(answer, now)
        if hub.token and isinstance(answer, Reply) and _is_masked(answer):
            return recent  # the user may get access at any moment
        for each in (path, *_same_as(path, answer)):
            with self._lock:
                self._recent[key[0], each] = recent
                self._recent.move_to_end((key[0], each))
                if len(self._recent) > REMEMBERED_MAX:
                    self._recent.popitem(last=False)
            reply = answer.reply if isinstance(answer, HubAbsentError) else answer
            if is_public and isinstance(reply, Reply) and (place := self._place(each)) is not None:
                self._keep(place, msgspec.msgpack.encode(reply))
        return recent

    def checked(self, hub: Hub, repo: HfRepo, commit: Commit) -> Commit:
        """Restricts a public commit if its answer is older than the news that the repository is closed."""
        if commit.is_restricted or self._others is None or not self._others.is_closed(repo):
            return commit
        self._others.note(hub, repo, commit)
        return replace(commit, is_restricted=self._others.is_closed(repo))

    def _note_closed(self, repo: HfRepo, login: str, answer: Reply | HubRefusalError) -> None:
        """Handles an answer that shows a private or gated repository. `login` is the hash of the token, if any."""
        if not login or isinstance(answer, Reply):
            self._withdraw(repo)
        else:
            self._forget(repo, login)
        if isinstance(answer, Reply) and self._others is not None:
            self._others.mark(repo, is_restricted=True)

    def _forget(self, repo: HfRepo, login: str | None = None) -> None:
        """Drops the recent answers about a repository: those for one token, or all."""
        with self._lock:
            for key in [key for key in self._recent if login in {None, key[0]}]:
                if (about := self._place(key[1])) is not None and about.parent.name == repo.folder:
                    del self._recent[key]

    def _withdraw(self, repo: HfRepo) -> None:
        """Makes the large files of a repository private, if kept answers still call it public.

        Those answers then count as little as a cache does. So they cannot make a file public again during an outage.
        """
        if self._others is None:
            return
        kept: dict[Path, Reply] = {}
        for place in on_disk.glob(self._others.directory / repo.folder, "?" * 64):
            with suppress(OSError, msgspec.MsgspecError):
                kept[place] = msgspec.msgpack.decode(place.read_bytes(), type=Reply)
        public = [
            place for place, each in kept.items() if (info := _info_of(each)) and not info.is_restricted
        ]
        oids = set(map(Oid.parse, list(key_log(self._others.directory / repo.folder, _DROPPED_LOG).read())))
        if not public and (not oids or self._others.is_closed(repo)):
            return
        self._others.close(
            repo, oids | {file.oid for each in kept.values() for file in _files_of(each) if file.oid}
        )
        self._forget(repo)
        for place in public:
            body = msgspec.json.encode(kept[place].read(dict[str, object]) | {"private": True})
            self._keep(place, msgspec.msgpack.encode(Reply(200, {}, body, FROM_CACHE)))

    # --- on the disk -------------------------------------------------------------------------------------------

    def unconfirmed(self) -> Iterator[tuple[HfRepo, str, Path]]:
        """The commits that may be public, but could not be shared yet, as during a rate limit.

        Each comes with its mark, which the caller removes once the Hub has answered without a token.
        """
        assert self._others is not None
        with suppress(OSError):
            for mark in sorted((self._others.directory / UNCONFIRMED).iterdir()):
                folder, _, commit = mark.name.rpartition("@")
                if (repo := repo_of(folder)) is not None and is_commit(commit):
                    yield repo, commit, mark

    def _note_unconfirmed(self, path: str, own: _CachedAnswer) -> None:
        with suppress(MegalfsError):
            if (asked := revision_of(path)) and is_commit(commit := own.reply().read(_Revision).sha):
                self.confirm_later(asked[0], commit)

    def confirm_later(self, repo: HfRepo, commit: str) -> None:
        """Marks a commit on disk, so that a node also finds those of commands and of its earlier runs."""
        if self._others is not None:
            with suppress(OSError):
                mark = self._others.unconfirmed_mark(repo, commit)
                mark.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                mark.touch()

    def _place(self, path: str) -> Path | None:
        """The file for an answer about a repository."""
        found = _OF_REPOSITORY.match(path)
        if found is None or self._others is None:
            return None
        name = hashlib.sha256(path.encode()).hexdigest()
        return self._others.directory / "--".join((found[1], *found[2].split("/"))) / name

    def _kept(self, path: str) -> Reply | None:
        """The last answer that this node or a trusted one has kept."""
        if self._others is None or (place := self._place(path)) is None:
            return None
        with suppress(OSError, msgspec.MsgspecError):
            return msgspec.msgpack.decode(place.read_bytes(), type=Reply)
        _, revision = revision_of(path) or (None, "main")
        with suppress(msgspec.MsgspecError):
            if (content := self._others.answer(place.parent.name, place.name, revision)) is not None:
                reply = msgspec.msgpack.decode(content, type=Reply)
                self._keep(place, content)
                return reply
        return None

    def _keep(self, place: Path, content: bytes) -> None:
        with suppress(OSError, MegalfsError):
            place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomic(place, content)
            kept = on_disk.glob(place.parent, "[0-9a-f]" * 40 + "*")  # not the marks, which are the oldest
            if len(kept) > KEPT_MAX:
                oldest = min(kept, key=lambda each: each.stat().st_mtime_ns)
                with suppress(msgspec.MsgspecError):  # a damaged answer lists no file
                    files = _files_of(msgspec.msgpack.decode(oldest.read_bytes(), type=Reply))
                    key_log(place.parent, _DROPPED_LOG).put_all(
                        (str(each.oid), "1") for each in files if each.oid
                    )
                oldest.unlink()


def revision_of(path: str) -> tuple[HfRepo, str] | None:
    """The repository and revision that a request is about."""
    if (found := _REVISION.match(path)) is not None:
        with suppress(MegalfsError):
            return HfRepo.parse(f"{found[1]}/{found[2]}"), unquote(found[3] or "main")
    return None


def commit_of_branch(path: str, reply: Reply) -> str | None:
    """The commit in an answer about a branch or tag. Clients move their ref to it."""
    if _OF_BRANCH.match(path):
        with suppress(MegalfsError):
            return reply.read(_Revision).sha
    return None


def _fails_alone(hub: Hub, path: str, error: MegalfsError) -> bool:
    """Whether a route such as search has failed, while the Hub still answers about repositories. Blocks."""
    if _OF_REPOSITORY.match(path) or isinstance(error, HubLimitError | HubDropError | NoConnectionError):
        return False
    with suppress(MegalfsError):
        hub.probe(_ANY_REVISION, PROBE_TIMEOUT_S)
        return True
    return False


def _is_masked(reply: Reply) -> bool:
    """Whether the Hub hides hashes, as it does in the list of a gated repository."""
    return _has_mask(reply.body)


@lru_cache(maxsize=8)
def _has_mask(body: bytes) -> bool:
    """Cached, since an answer may list all files of a repository, and each request with a token checks it."""
    return f'"{MASK}"'.encode() in body


def _info_of(reply: Reply) -> RepoInfo | None:
    with suppress(MegalfsError):
        return reply.read(RepoInfo)
    return None


def _files_of(reply: Reply) -> list[HfFile]:
    with suppress(MegalfsError):
        return files_in(reply)
    return []


def _is_closed(path: str, answer: Reply | HubRefusalError) -> bool:
    """Whether an answer shows that a repository is private or gated."""
    if isinstance(answer, HubRefusalError):
        return answer.reply.status == 401 or answer.reply.header("X-Error-Code") == "RepoNotFound"
    if _LIST.match(path):
        return _is_masked(answer)
    return (info := _info_of(answer)) is not None and info.is_restricted


def _from_cache(found: CachedCommit, repo: HfRepo, path: str, url: str) -> Reply:
    """The Hub's answer about a revision or its files, rebuilt from a cache. The repository counts as private."""
    if listed := _LIST.match(path):
        entries, folder = list(map(_entry_of, found.files)), unquote(listed[4]).strip("/")
        reply = _listed(entries, folder, is_deep="recursive=true" in path.lower(), url=url)
        return replace(reply, url=FROM_CACHE) if reply.status == 200 else reply
    siblings = [{"rfilename": file.path, "size": file.size} for file in found.files]
    info = {"id": repo.name, "sha": found.id, "private": True, "siblings": siblings}
    return Reply(200, {}, msgspec.json.encode(info), FROM_CACHE)


def _entry_of(file: HfFile) -> dict[str, object]:
    entry: dict[str, object] = {"type": "file", "path": file.path, "size": file.size, "oid": file.git_id}
    if file.oid is not None:
        entry["lfs"] = {"oid": str(file.oid), "size": file.size, "pointerSize": 0}
    return entry | {"xetHash": file.xet_hash} if file.xet_hash else entry


def _folder_entry(path: str) -> dict[str, object]:
    return {"type": "directory", "path": path, "size": 0, "oid": ""}


def _folders_of(file: HfFile) -> Sequence[PurePosixPath]:
    return PurePosixPath(file.path).parents[:-1]


def _asked_paths(body: bytes, kind: str) -> list[str]:
    """The paths that a client asks about, in a form or in JSON."""
    if "json" not in kind:
        return parse_qs(body.decode(errors="replace")).get("paths", [])
    try:
        paths = msgspec.json.decode(body, type=_Paths).paths
    except msgspec.MsgspecError as error:
        raise UsageError(f"not a list of paths: {error}") from error
    return [paths] if isinstance(paths, str) else paths


def _answer(reply: Reply | None) -> Reply | HubRefusalError | None:
    """Turns a kept 404 back into its error."""
    if reply is None or reply.status < 400:
        return reply
    return HubAbsentError(f"{shown_url(reply.url)}: status {reply.status}", reply)


def _is_later_page(path: str) -> bool:
    """Whether a request continues a list. An answer from other sources would repeat the earlier pages."""
    return bool(_LIST.match(path) and parse_qs(path.partition("?")[2]).keys() - _OF_FIRST_PAGE)


def _searches_data(path: str) -> bool:
    """Whether a request lists a folder of a data set. `load_dataset` would take the result for all data, for good."""
    if (found := _LIST.match(path)) is None or found[1] != "datasets":
        return False
    return bool(found[4].strip("/")) or "recursive=true" not in path.lower()


def _followed(hub: KnownHub, path: str) -> Reply | None:
    """Derives an answer from kept ones, since programs ask for the same list in different ways."""
    if _is_later_page(path):
        return None  # the whole list includes this page, whose lock the caller holds
    with suppress(MegalfsError):
        if found := _LIST.match(path):
            repo, folder = HfRepo.parse(f"{found[1]}/{found[2]}"), unquote(found[4]).strip("/")
            whole = list_path(
                repo, Hub.commit(hub, repo, unquote(found[3])).id
            )  # `checked` may be the caller
            if path != whole:
                entries = [entry for page in hub.pages(whole) for entry in page.read(list[dict[str, object]])]
                return _listed(entries, folder, is_deep="recursive=true" in path.lower(), url=hub.url + path)
        elif found := _INFO.match(path):
            return hub.ask(f"{found[1]}/revision/main")
    return None


def _listed(entries: list[dict[str, object]], folder: str, *, is_deep: bool, url: str) -> Reply:
    """Lists one folder of a repository; with `is_deep`, its subfolders too."""
    start = f"{folder}/" if folder else ""
    below = {path: entry for entry in entries if (path := str(entry["path"])).startswith(start)}
    if folder and not below:
        return Reply(404, {"X-Error-Code": "EntryNotFound"}, b'{"error":"Entry not found"}', url)
    if not is_deep:
        names = dict.fromkeys(start + path[len(start) :].partition("/")[0] for path in below)
        below = {path: below.get(path) or _folder_entry(path) for path in names}
    return Reply(200, {}, msgspec.json.encode(list(below.values())), url)


def _same_as(path: str, answer: Reply | HubRefusalError) -> list[str]:
    """Other paths with the same answer: after a branch, clients ask for its commit."""
    found = _OF_BRANCH.match(path)
    if found is None or not isinstance(answer, Reply):
        return []
    with suppress(MegalfsError):
        return [found[1] + answer.read(_Revision).sha]
    return []


class KnownHub(Hub, frozen=True, kw_only=True):
    """A Hub whose answers about repositories are remembered.

    Attributes:
        cached: finds a revision in caches while the Hub is away, within the given seconds if any.
        own_commit: the commit of a branch in the asker's cache, if that is known.
        is_owner: whether the asker may read those caches anyway. Only then are they asked after a 429 too.
        asking: the client's request, if there is one.
        awaits_branch: a slow Hub is awaited, since the branch may have moved. Its clients do so for a whole model.
    """

    answers: HubAnswers
    cached: Callable[[HfRepo, str, float | None], CachedCommit | None] | None = None
    own_commit: Callable[[HfRepo, str], str | None] = lambda _repo, _revision: None
    is_owner: Callable[[], bool] = lambda: True
    asking: Asking | None = None
    awaits_branch: bool = False

    def ask(self, path: str, *, bytes_max: int = INFO_BYTES_MAX) -> Reply:
        """As `Hub.ask`."""
        if not path.startswith("/api/"):
            return super().ask(path, bytes_max=bytes_max)
        plain = Hub(self.url, self.token, self.proxies)
        try:
            known = self.answers.get(plain, path, self.asking)
            reply = known.reply()
        except (TemporaryError, HubLimitError) as error:
            if (is_limit := isinstance(error, HubLimitError)) and not self.is_owner():
                raise  # anyone can cause a rate limit
            if not is_limit and (refs := _REFS.match(path)):
                return self._main_branch(HfRepo.parse(f"{refs[1]}/{refs[2]}"))
            asked = None if _is_later_page(path) else revision_of(path)
            if self.cached is None or asked is None or (found := self.cached(*asked, None)) is None:
                raise
            if is_limit and is_provisional(found.files):
                raise  # the client can wait, and then gets all files
            if self._was_only_slow(path) or (
                is_provisional(found.files) and self.answers.outage.awaits_late_answer()
            ):
                with suppress(TemporaryError):  # the Hub has its newest commit, and lists all files
                    return self.answers.get(plain, path, self.asking).reply()
            if _searches_data(path) and may_lack_data(found.files):
                refused = copy(error)
                refused.hint = (
                    "the caches may lack files of this data set; `hf download` fetches those that they have"
                )
                raise refused from None
        else:
            if known.is_old and self._was_only_slow(path):
                reply = (known := self.answers.get(plain, path, self.asking)).reply()
            return self._for_cached_commit(path, reply) if known.is_old else reply
        reply = _from_cache(found, asked[0], path, self.url + path)
        if isinstance(refusal := _answer(reply), HubRefusalError):
            raise refusal
        return reply

    def _was_only_slow(self, path: str) -> bool:
        """Waits for the late answer of a Hub that has taken a question about a branch. Returns whether it has come."""
        outage = self.answers.outage
        is_awaited = self.awaits_branch and _OF_BRANCH.match(path) and isinstance(outage.cause, HubHangError)
        return bool(is_awaited) and outage.awaits_late_answer()

    def _for_cached_commit(self, path: str, old: Reply) -> Reply:
        """Replaces an outdated answer about a branch with one for the commit in our cache or a neighbour's.

        A client moves its ref to the commit that it is told. The files of another commit may be unavailable.
        """
        branch, asked = _OF_BRANCH.match(path), revision_of(path)
        if branch is None or asked is None:
            return old
        if (own := self.own_commit(*asked)) is None:
            return self._for_newer_commit(branch[1], *asked, old) or old
        return old if own == old.read(_Revision).sha else self.ask(branch[1] + own)

    def _for_newer_commit(self, route: str, repo: HfRepo, branch: str, old: Reply) -> Reply | None:
        """The answer for a newer commit in the cluster's caches, if those no longer have the old one."""
        if self.cached is None or not self.is_owner():
            return None
        with suppress(MegalfsError):
            known = old.read(_Revision)
            if (found := self.cached(repo, branch, NEWER_S)) is None or found.id == known.sha:
                return None
            date = (reply := self.ask(route + found.id)).read(_Revision).date
            is_newer = date and known.date and str(date) > str(known.date)
            if is_newer and self.cached(repo, known.sha, NEWER_S) is None:
                return reply
        return None

    def commit(self, repo: HfRepo, revision: str) -> Commit:
        """As `Hub.commit`. During a rate limit, the public answer may be older than the one for the token."""
        commit = self.answers.checked(self, repo, super().commit(repo, revision))
        if self.token and not commit.is_restricted and (own := self._commit(repo, revision)) != commit:
            return replace(own, is_restricted=True)
        return commit

    def listing(self, repo: HfRepo, commit: Commit) -> tuple[Commit, list[HfFile]]:
        """As `Hub.listing`. A node shares a public commit later, when the Hub lists it."""
        listed, files = super().listing(repo, commit)
        if listed.is_restricted and not commit.is_restricted:
            self.answers.confirm_later(repo, commit.id)
        return listed, files

    def post(self, path: str, body: bytes, kind: str) -> Reply:
        """As `Hub.post`. While the Hub is away or limits the rate, the commit's list answers a question about paths."""
        try:
            self.check_here()
            return super().post(path, body, kind)
        except TemporaryError, HubLimitError:
            if (found := _PATHS_INFO.match(path)) is None:
                raise
        repo = HfRepo.parse(f"{found[1]}/{found[2]}")
        files = self.files(repo, self.commit(repo, unquote(found[3])).id)
        entries = {str(folder): _folder_entry(str(folder)) for file in files for folder in _folders_of(file)}
        entries |= {file.path: _entry_of(file) for file in files}
        known = [entries[name] for name in _asked_paths(body, kind) if name in entries]
        return Reply(200, {}, msgspec.json.encode(known), FROM_CACHE)

    def _main_branch(self, repo: HfRepo) -> Reply:
        """A list of refs that has only `main`. llama.cpp finds its commit this way."""
        main = {"name": "main", "ref": "refs/heads/main", "targetCommit": self.commit(repo, "main").id}
        refs = {"branches": [main], "tags": [], "converts": [], "pullRequests": []}
        return Reply(200, {}, msgspec.json.encode(refs), FROM_CACHE)

    def check_here(self) -> None:
        """As `Hub.check_here`."""
        self.answers.outage.check_here(self)

    def serves_files(self, path: str) -> bool:
        """As `Hub.serves_files`."""
        return self.answers.outage.serves_files(self, path)
