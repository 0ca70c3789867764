"""A blocking client of a Hugging Face Hub: revisions, lists of files, and small files.

    hub = Hub("https://huggingface.co", token)
    commit = hub.commit(HfRepo.parse("org/model"), "main")
    files = hub.files(repo, commit.id)              # path, size and oid of each
    hub.url(repo, commit.id, "config.json")         # an origin, with `hub.headers`

The token goes to the Hub, and to huggingface.co if a mirror redirects there. It goes to no other target of a redirect,
and into no error or log.
"""

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from urllib.parse import quote, urlsplit, urlunsplit

from msgspec import Raw, Struct, field
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.authorities import CertificateError
from megalfs.engine.net.retries import BRIEF, LONG, NoConnectionError, Patience, Retries
from megalfs.engine.net.web.http import (
    REDIRECTS_MAX,
    HttpClient,
    Reply,
    check_status,
    follow,
    shown_url,
)
from megalfs.engine.net.web.routes import LinkHeaders, Route
from megalfs.engine.net.web.webseed import wanted_pause_s
from megalfs.engine.store.reasons import Reasons
from megalfs.errors import (
    IntegrityError,
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    OriginRefusedError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.hub.core.values import MASK, Commit, HfFile, HfRepo, is_commit

TIMEOUT_S = 10.0  # the Hub's clients wait as long for a file
RETRIED = frozenset({408, 500, 502, 503, 504})  # the Hub's clients try again after these statuses
AWAY = 523  # Cloudflare's "origin is unreachable"; a node answers so too
PAGES_MAX = 1000  # a page lists a thousand files
INFO_BYTES_MAX = 64 << 20  # the answer about a revision names all its files
SMALL_BYTES_MAX = 64 << 20  # huggingface.co limits files outside LFS to 10 MB
FROM_CACHE = "cache"  # the `url` of a reply that was rebuilt from a cache
FROM_CACHE_HEADER = "Megalfs-From-Cache"  # marks such a reply when a node sends it
# Mirrors redirect here. huggingface_hub sends its token along, too.
PUBLIC_HUBS = ("https://huggingface.co/", "https://huggingface.co:443/", "https://hf.co/")
_NEXT = re.compile(r'<([^>]+)>; *rel="next"')


class HubStatusError(MegalfsError):
    """The Hub has answered with an error. `reply` is its answer, which the Hub's clients understand."""

    def __init__(self, message: str, reply: Reply, *, hint: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.reply = reply
        self.retry_after_s = wanted_pause_s(reply)


class HubRefusalError(HubStatusError):
    """The Hub has refused a request. A node remembers such an answer."""


class HubAbsentError(HubRefusalError, NotFoundError):
    """The repository, revision or file is missing, or hidden from this reader."""


class HubClosedError(HubRefusalError, NotAuthorisedError):
    """The token is missing, or has no access."""


class HubLimitError(HubRefusalError, OriginRefusedError):
    """The Hub limits the rate of requests."""


class HubFailureError(HubStatusError, TemporaryError):
    """The Hub has answered with a status in `RETRIED`."""


class HubBlockedError(HubStatusError, OriginRefusedError):
    """The Hub withholds a repository for legal reasons."""


class HubRequestError(HubStatusError, RemoteProtocolError):
    """The Hub finds fault with a request."""


class HubHangError(TemporaryError):
    """A request to the Hub has timed out."""


class HubDropError(HubHangError):
    """A request has timed out without a connection. A firewall may drop its packets."""


class _Lfs(Struct):
    oid: str
    size: int


class _Entry(Struct):
    type: str
    path: str
    oid: str = ""
    size: int = 0
    lfs: _Lfs | None = None
    xetHash: str = ""  # noqa: N815 - the Hub's word


class RepoInfo(Struct, frozen=True):
    """The Hub's answer about a revision."""

    sha: str
    private: bool = False
    gated: bool | str = False
    siblings: list[Raw] | None = None

    @property
    def is_restricted(self) -> bool:
        """Whether only some users may read the repository."""
        return self.private or bool(self.gated)


class Hub(Struct, frozen=True):
    """One Hub with one token. Methods raise HubRefusalError, or TemporaryError if the Hub is unavailable.

    Attributes:
        url: without a slash at the end.
        token: "" for anonymous access.
        patience_s: the time-out of a request, if it is longer than `TIMEOUT_S`.
    """

    url: str
    token: str = ""
    proxies: Mapping[str, str] = field(default_factory=dict)
    patience_s: float = 0.0

    @property
    def headers(self) -> dict[str, str]:
        """The headers that carry the token."""
        return self._with_token()

    def _with_token(self, patience: Patience | None = None) -> LinkHeaders:
        def route(url: str) -> Route:
            return Route(
                dict(headers) if url.startswith(PUBLIC_HUBS) else {}
            )  # a new login changes `headers`

        token = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        headers = LinkHeaders(token, route=route, patience=patience)
        return headers

    def pull_headers(self, *, retry_s: float = LONG.for_s) -> LinkHeaders:
        """As `headers`, for a pull that has no client to pass a long pause on to. It waits itself."""
        return self._with_token(replace(LONG, for_s=retry_s))

    def commit(self, repo: HfRepo, revision: str) -> Commit:
        """Resolves a branch, tag or commit. It counts as public only if the Hub says so without a token."""
        if self.token:
            with suppress(HubRefusalError):
                if not (commit := replace(self, token="").commit(repo, revision)).is_restricted:
                    return commit
            return replace(self._commit(repo, revision), is_restricted=True)
        return self._commit(repo, revision)

    def _commit(self, repo: HfRepo, revision: str) -> Commit:
        path = f"/api/{repo.kind}/{repo.name}/revision/{quote(revision, safe='')}"
        reply = self.ask(path)
        info = _info_in(reply.body, reply.url)
        if not is_commit(info.sha):
            raise RemoteProtocolError(f"{self.url} resolves {revision!r} to {info.sha[:80]!r}")
        return Commit(info.sha, info.is_restricted, is_current=reply.url != FROM_CACHE)

    def file_count(self, repo: HfRepo, commit: str) -> int:
        """The number of files that the answer about a commit names. A mirror may name none."""
        reply = self.ask(f"/api/{repo.kind}/{repo.name}/revision/{commit}")
        return len(_info_in(reply.body, reply.url).siblings or ())

    def files(self, repo: HfRepo, commit: str) -> list[HfFile]:
        """All files of a commit; `HfFile.fault` says which of them cannot be on a disk."""
        return [file for page in self.pages(list_path(repo, commit)) for file in files_in(page)]

    def listing(self, repo: HfRepo, commit: Commit) -> tuple[Commit, list[HfFile]]:
        """As `files`. The commit counts as a cached one if its list does, since a cache may have other files."""
        files = []
        for page in self.pages(list_path(repo, commit.id)):
            files += files_in(page)
            if is_from_cache(page):
                commit = Commit(commit.id, is_restricted=True, is_current=False)
        return commit, files

    def url_of(self, repo: HfRepo, commit: str, path: str) -> str:
        """The URL of a file. With `headers`, it is an origin for a pull."""
        return self.url + repo.file_path(commit, path)

    def origins(self, repo: HfRepo, commit: str, path: str) -> list[str]:
        """The URLs that a pull may ask for a file."""
        return [self.url_of(repo, commit, path)]

    @property
    def own_reasons(self) -> Reasons | None:
        """The reasons of its files, if it stands for a name of the cluster."""
        return None

    def read_small(self, repo: HfRepo, commit: str, file: HfFile) -> bytes:
        """The bytes of a file that the Hub does not keep as a large one, checked against its git id."""
        if file.size > SMALL_BYTES_MAX:
            text = (
                f"{file.path!r} of {repo.path} is outside LFS, and has more than {SMALL_BYTES_MAX >> 20} MiB"
            )
            raise RemoteProtocolError(text, hint="hf download fetches it")
        reply = self.ask(repo.file_path(commit, file.path), bytes_max=SMALL_BYTES_MAX)
        if not file.has_content(reply.body):
            raise IntegrityError(f"{self.url} sent bytes of {file.path!r} that do not match its file list")
        return reply.body

    def ask(self, path: str, *, bytes_max: int = INFO_BYTES_MAX) -> Reply:
        """Sends a GET request, and returns a successful answer."""
        return self._asked(
            lambda: self._client.get(self.url + path, bytes_max=bytes_max, headers=self.headers)
        )

    def probe(self, path: str, timeout_s: float) -> None:
        """Sends one HEAD request without a token. Raises TemporaryError if the Hub is unavailable."""
        reply = HttpClient(proxies=self.proxies, timeout_s=timeout_s).head(self.url + path)
        if isinstance(error := _refusal(reply, shown_url(reply.url), has_token=False), TemporaryError):
            raise error

    def head(self, path: str) -> Reply:
        """The headers of a file, asked once. As for the Hub's clients, a redirect to the storage is the answer."""
        if (reply := self._timed(partial(self._head, path))).status >= 400:
            raise _refusal(reply, shown_url(reply.url), has_token=bool(self.token))
        return reply

    def _head(self, path: str) -> Reply:
        url, headers, commit = self.url + path, self.headers, ""
        for _ in range(REDIRECTS_MAX + 1):
            reply = self._client.head(url, headers=headers)
            if reply.status >= 400:
                return reply
            commit = commit or reply.header("X-Repo-Commit")
            if reply.status < 300 or (commit and (reply.header("X-Linked-ETag") or _leaves_host(reply))):
                named = {name.lower(): value for name, value in reply.headers.items()}
                return replace(reply, headers=named | {"x-repo-commit": commit})
            url, headers = follow(url, reply.header("Location"), headers)
            headers = self.headers if url.startswith(PUBLIC_HUBS) else headers
        raise RemoteProtocolError(f"{self.url}{path} redirects more than {REDIRECTS_MAX} times")

    def quantized(self, repo: HfRepo, tag: str) -> Reply:
        """Resolves a tag to a GGUF file, as llama.cpp before 2026 does. Other user agents get a list of layers."""
        asking = {"User-Agent": "llama-cpp", "Accept": "application/json"}
        return self.of_registry(repo, f"manifests/{quote(tag, safe='')}", asking)

    def of_registry(self, repo: HfRepo, path: str, headers: Mapping[str, str]) -> Reply:
        """A manifest or a small blob from the Hub's routes for container registries."""
        url, sent = f"{self.url}/v2/{repo.name}/{path}", {**self.headers, **headers}
        return self._asked(lambda: self._client.get(url, bytes_max=INFO_BYTES_MAX, headers=sent))

    def post(self, path: str, body: bytes, kind: str) -> Reply:
        """Like `ask`, for requests that do not fit into a URL. `kind` is the body's media type."""
        headers = {**self.headers, "Content-Type": kind}
        return self._asked(lambda: self._client.post(self.url + path, body, headers=headers))

    def forward(self, method: str, path: str, body: bytes, kind: str) -> Reply:
        """Sends a request, and also returns a refusal. It is not repeated, since a refresh token may work only once."""
        headers = self.headers | ({"Content-Type": kind} if kind else {})
        return self._client.send(
            method, self.url + path, body or None, headers=headers, bytes_max=INFO_BYTES_MAX
        )

    def check_here(self) -> None:
        """Raises TemporaryError if the Hub is known to be unavailable."""

    def serves_files(self, path: str) -> bool:  # noqa: ARG002 - for subclasses
        """Whether a file is worth asking for, although `check_here` raises."""
        return True

    def check_access(self, repo: HfRepo, commit: str, path: str) -> None:
        """Raises unless the token may read the file. Access to the list does not imply that, nor does a redirect."""
        try:
            self._asked(partial(self._head, repo.file_path(commit, path)))
        except HubClosedError as error:
            reply, url = error.reply, urlsplit(error.reply.url)
            is_storage = url.netloc != urlsplit(self.url).netloc and "/resolve/" not in url.path
            # A mirror's storage refuses HEAD if its URL is signed only for GET.
            if not is_storage or reply.status != 403 or reply.header("X-Error-Code"):
                raise

    @property
    def _client(self) -> HttpClient:
        return HttpClient(proxies=self.proxies, timeout_s=max(TIMEOUT_S, self.patience_s))

    def _asked(self, ask: Callable[[], Reply]) -> Reply:
        """Sends a request. Retries for a few seconds if the Hub is unavailable or limits the rate."""

        def once() -> Reply:
            if (reply := self._timed(ask)).status >= 400:
                raise _refusal(reply, shown_url(reply.url), has_token=bool(self.token))
            return reply

        return Retries(BRIEF, is_passing=_may_pass_soon).run(once)

    def _timed(self, ask: Callable[[], Reply]) -> Reply:
        """Sends a request once. A time-out cuts the connection, so only the clock tells it from a reset."""
        began, timeout_s = time.monotonic(), self._client.timeout_s
        try:
            return ask()
        except TemporaryError as error:
            if time.monotonic() - began < timeout_s:
                raise
            kind = HubDropError if isinstance(error, NoConnectionError) else HubHangError
            raise kind(f"{self.url} did not answer within {timeout_s:.3g} s") from error

    def pages(self, path: str) -> Iterator[Reply]:
        """The pages of a list."""
        for _ in range(PAGES_MAX):
            yield (reply := self.ask(path))
            if not (path := next_page(self.url, reply)):
                return
        raise RemoteProtocolError(f"{self.url} sends a list with too many pages")


def may_pass(error: MegalfsError) -> bool:
    """Whether the Hub's clients would try again after an error."""
    return isinstance(error, HubLimitError | TemporaryError) and not isinstance(error, CertificateError)


def _may_pass_soon(error: MegalfsError) -> bool:
    return may_pass(error) and not isinstance(error, HubHangError)


def is_from_cache(reply: Reply) -> bool:
    """Whether this node or the answering one has rebuilt a reply from a cache."""
    return reply.url == FROM_CACHE or bool(reply.header(FROM_CACHE_HEADER))


def next_page(hub_url: str, reply: Reply) -> str:
    """The path of a list's next page below `hub_url`, whatever host the link names. "" after the last page."""
    if (found := _NEXT.search(reply.header("Link"))) is None:
        return ""
    path, prefix = urlunsplit(("", "", *urlsplit(found[1])[2:])), urlsplit(hub_url).path
    if not path.startswith("/"):  # it would extend the host name
        raise RemoteProtocolError(f"{hub_url} sends an invalid link to the next page")
    # A mirror may put its own prefix into the link, or pass the Hub's link on.
    return path.removeprefix(prefix) if path.startswith(f"{prefix}/api/") else path


def list_path(repo: HfRepo, commit: str) -> str:
    """The URL path of a commit's list of files."""
    return f"/api/{repo.kind}/{repo.name}/tree/{commit}?recursive=true"


def files_in(page: Reply) -> list[HfFile]:
    """The files on one page of a list. Raises MegalfsError for any other answer."""
    return [_file_of(entry) for entry in page.read(list[_Entry]) if entry.type == "file"]


@lru_cache(maxsize=8)
def _info_in(body: bytes, url: str) -> RepoInfo:
    """Cached, since this answer lists all files of a repository, and each request for a file needs it."""
    return Reply(200, {}, body, url).read(RepoInfo)


def _leaves_host(redirect: Reply) -> bool:
    if redirect.header("Location").startswith(PUBLIC_HUBS):
        return False
    with suppress(ValueError):
        return urlsplit(redirect.header("Location")).netloc not in {"", urlsplit(redirect.url).netloc}
    return False


def _file_of(entry: _Entry) -> HfFile:
    if entry.lfs is None:
        return HfFile(entry.path, entry.size, entry.oid, xet_hash=entry.xetHash)
    if entry.lfs.oid == MASK:
        return HfFile(entry.path, entry.lfs.size, entry.oid, xet_hash=MASK)
    return HfFile(entry.path, entry.lfs.size, entry.oid, Oid.parse(entry.lfs.oid), entry.xetHash)


def _refusal(reply: Reply, url: str, *, has_token: bool) -> MegalfsError:
    """The error for a refusal, with the Hub's message and a hint."""
    said = reply.header("X-Error-Message") or f"status {reply.status}"
    line = f"{url}: {said[:300]}"
    if reply.status in {401, 403}:
        hint = "ask for access on its page" if has_token else "set HF_TOKEN, or run hf auth login"
        # The Hub answers alike for private and missing repositories, and may send no error code.
        if reply.status == 401 and has_token and not reply.header("X-Error-Code"):
            hint = "the Hub refuses your token: set a new HF_TOKEN, or run hf auth login, or hf auth logout"
        elif reply.status == 401 and reply.header("X-Error-Code") != "GatedRepo":
            hint = f"check the name; if it is private, {hint}"
        return HubClosedError(line, reply, hint=hint)
    if reply.status in {404, 410}:
        is_repository = reply.header("X-Error-Code") == "RepoNotFound"
        return HubAbsentError(line, reply, hint="check the name" if is_repository else None)
    if reply.status == 429:
        return HubLimitError(line, reply)
    if reply.status in {*RETRIED, AWAY}:
        line = f"{url} is unavailable ({reply.status})"
        return NoConnectionError(line) if reply.status == AWAY else HubFailureError(line, reply)
    return _rare_refusal(reply, url, said[:300])


def _rare_refusal(reply: Reply, url: str, said: str) -> MegalfsError:
    line = f"{url}: {said}"
    if 400 <= reply.status < 500 and reply.status != 407:  # 407 comes from this machine's proxy
        kind = HubBlockedError if reply.status == 451 else HubRequestError
        return kind(f"{line} ({reply.status})" if reply.header("X-Error-Message") else line, reply)
    try:
        check_status(reply.status, url)
    except MegalfsError as error:
        return type(error)(f"{error}: {said}") if reply.header("X-Error-Message") else error
    return RemoteProtocolError(line)
