"""Parses `hf://` targets, and resolves them with the user's Hub and cache.

hf://org/model                        all files of the branch `main`
hf://org/model@v1.0/onnx              a directory of a revision; or a file, or a pattern such as *.json
hf://org/model:Q4_K_M                 the GGUF files that llama.cpp would load
hf://datasets/org/name                a dataset; `spaces/` is a space, `kernels/` a kernel
"""

import glob
import logging
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Self
from urllib.parse import unquote, urlsplit

from msgspec import Struct
from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.engine.net import reach
from megalfs.engine.node.http.guard import read_token_file
from megalfs.engine.protocol.endpoints import is_loopback
from megalfs.engine.protocol.link import HF_SCHEME
from megalfs.engine.store.root import Root
from megalfs.errors import ConfigError, MegalfsError, NotFoundError, PolicyError, TemporaryError, UsageError
from megalfs.hub.cache.cache import HfCache, is_offline, local_files
from megalfs.hub.cache.lists import recorded_list
from megalfs.hub.client import Hub, HubLimitError, HubRefusalError
from megalfs.hub.core import quants
from megalfs.hub.core.owners import TOKEN_PREFIX, is_reserved
from megalfs.hub.core.values import CachedCommit, Commit, HfFile, HfRepo, is_provisional
from megalfs.hub.login import hf_token
from megalfs.syntax.patterns import fits, fits_any, unmatched

log = logging.getLogger(__name__)

_ESCAPED = re.compile(r"\[([*?\[])\]")
_REF = re.compile(r"(refs/(?:pr|convert|heads|tags)/[^/]+)(?:/(.*))?\Z")


class OtherVersionError(PolicyError):
    """A directory differs from a stored list, and the Hub cannot say which is newer."""


class HfTarget(Struct, frozen=True):
    """A parsed `hf://` target. An empty pattern means all files."""

    repo: HfRepo
    revision: str = "main"
    pattern: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises UsageError."""
        rest = quants.without_tag(text[len(HF_SCHEME) :].rstrip("/"))
        if rest.startswith("buckets/"):
            raise UsageError(
                "a bucket's files have no SHA-256 to verify", hint="hf buckets sync fetches them"
            )
        name, at, tail = rest.partition("@")
        repo, pattern = HfRepo.leading(name)
        if not at or pattern:
            return cls(repo, pattern=pattern + at + tail)
        found = _REF.match(tail)
        revision, pattern = (found[1], found[2] or "") if found else tail.partition("/")[::2]
        if not revision:
            raise UsageError(f"no revision after the @ of {text[:200]!r}")
        return cls(repo, unquote(revision), pattern)

    @property
    def tag(self) -> str:
        """The quantisation that it names, or ""."""
        is_tagged = self.repo.kind == "models" and self.pattern.startswith(quants.PATTERN)
        return self.pattern.removeprefix(quants.PATTERN) if is_tagged else ""

    def names(self, path: str) -> bool:
        """Whether the target matches this path in the repository."""
        if self.tag:
            return quants.may_belong(self.tag, path)
        return not self.pattern or f"{path}/".startswith(f"{self.pattern}/") or fnmatch(path, self.pattern)

    @property
    def path(self) -> str:
        """The path that the pattern spells out, or "" if it has wildcards."""
        path = _ESCAPED.sub(r"\1", self.pattern)
        return path if glob.escape(path) == self.pattern and not self.tag else ""

    def shorter(self) -> Self | None:
        """`gpt2/config.json` as a file of `gpt2`: the oldest repositories have no owner in their name."""
        owner, _, name = self.repo.name.partition("/")
        if not name or self.revision != "main":
            return None
        pattern = f"{name}/{self.pattern}" if self.pattern else name
        return replace(self, repo=HfRepo(self.repo.kind, owner), pattern=pattern)


class HfListing(Struct, frozen=True):
    """A resolved target.

    Attributes:
        files: those that it names.
        all_files: all files of the commit.
        is_of_url: the URL of a single file has named the commit, which is therefore the newest.
        is_confirmed: the Hub has just named the commit. Otherwise a stored answer or a cache has.
    """

    target: HfTarget
    commit: Commit
    files: list[HfFile]
    all_files: list[HfFile]
    is_of_url: bool = False
    is_confirmed: bool = False


class HfAccess(Struct, frozen=True, kw_only=True):
    """The Hub as this user sees it, and the cache of this user's clients.

    Attributes:
        login: returns the current token, for `logged_in`. Without it, the token of `hub` stays.
        include, exclude: patterns of paths, as `hf download` reads them.
        is_offline: only this disk is asked.
        directory: the destination, if it is not the cache. A client may have stored a list there.
        root: the root that has the lists of earlier pulls into the directory.
        prefers_cache: those lists count only if the cache has none.
        spares_newer: even a forced pull raises `OtherVersionError`.
        may_choose_none: it is no error if the patterns select no file.
        keeps_dropped: the directory keeps the files that a new version lacks, except for weights.
        owners: as in `hub_owners`. `HfLookup` asks the cluster about their models.
        own_token: the file of `hub_token`, which goes only to a node.
        is_at_node: `HF_ENDPOINT` names a server on this machine, other than `hub_upstream`.
        is_at_upstream: the Hub is `hub_upstream`, which gets no cluster's token.
        absent_s: the wait for a Hub that does not listen yet, if no cache stands in.
        on_listing: called with each resolved target before its access is checked, in the thread that resolves it.
    """

    hub: Hub
    cache: HfCache
    login: Callable[[], str] | None = None
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    is_offline: bool = False
    directory: Path | None = None
    root: Root | None = None
    prefers_cache: bool = False
    spares_newer: bool = False
    may_choose_none: bool = False
    keeps_dropped: bool = False
    owners: tuple[str, ...] = ()
    own_token: str = ""
    is_at_node: bool = False
    is_at_upstream: bool = False
    absent_s: float = 0.0
    on_listing: Callable[[HfListing], None] = lambda _: None

    @classmethod
    def of(
        cls,
        environ: Mapping[str, str],
        upstream: str | None,
        *,
        proxies: Mapping[str, str],
        include: Iterable[str] = (),
        exclude: Iterable[str] = (),
    ) -> Self:
        """Reads `HF_ENDPOINT`, `HF_TOKEN`, `HF_HOME` and the other variables as the Hub's clients do.

        Args:
            upstream: the Hub to use if `HF_ENDPOINT` is unset.
        """
        url = (environ.get("HF_ENDPOINT") or upstream or "").rstrip("/")
        return cls(
            hub=Hub(url, proxies=proxies),
            login=partial(hf_token, dict(environ)),
            cache=HfCache.of(environ),
            include=tuple(include),
            exclude=tuple(exclude),
            is_offline=is_offline(environ),
            is_at_upstream=url == (upstream or "").rstrip("/"),
        )

    def under(self, settings: Settings) -> Self:
        """This access with the reserved owners and the token of some settings."""
        url = self.hub.url
        is_at_node = url != (settings.hub_upstream or "").rstrip("/") and is_on_this_machine(url)
        return replace(self, owners=settings.hub_owners, own_token=settings.hub_token, is_at_node=is_at_node)

    def logged_in(self) -> Self:
        """This access with the user's current token. Blocks."""
        if self.login is None or self.is_offline:
            return self
        token = self.login()
        if self.is_at_upstream and token.startswith(TOKEN_PREFIX):
            token = ""
        with suppress(ConfigError):  # other users cannot read the file
            if not self.is_at_node and token == read_token_file(self.own_token):
                token = ""
        return replace(self, hub=replace(self.hub, token=token))

    def files(self, target: HfTarget) -> HfListing:
        """Resolves a target; from the cache while the Hub is away. Blocks.

        Raises:
            MegalfsError: the Hub refuses, or is unavailable and the cache lacks the model; or there is no such file.
        """
        if self.hub.own_reasons is not None:
            return self._listing(target)
        if is_reserved(self.owners, name := target.repo.name) and not (self.is_offline or self.is_at_node):
            raise UsageError(
                f"{name} is a name of the cluster",
                hint=f"leave out {HF_SCHEME}, or set HF_ENDPOINT to the node",
            )
        if not self.hub.url and not self.is_offline:
            raise ConfigError("no Hub is set", hint="set hub_upstream in the settings, or HF_ENDPOINT")
        reach.guide(self.hub.url)
        try:
            return self._listing(target)
        except (HubRefusalError, NotFoundError, TemporaryError) as error:
            if (shorter := target.shorter()) is None:
                raise
            is_refused = isinstance(error, HubRefusalError)
            if not is_refused and not self.cache.commit(shorter.repo, shorter.revision):
                raise
            try:
                return self._listing(shorter)
            except MegalfsError:
                raise error from None

    def _listing(self, target: HfTarget) -> HfListing:
        repo = target.repo
        commit, all_files = self._all_files(target)
        found = [file for file in all_files if target.names(file.path)]
        if target.tag:
            paths = quants.quantised(target.tag, sorted(file.path for file in found))
            found = [file for file in found if file.path in paths]
        elif literal := target.path or target.pattern:  # a name such as a[1].txt is a pattern too
            found = [file for file in found if f"{file.path}/".startswith(f"{literal}/")] or found
        texts = () if self.may_choose_none else (*self.include, *self.exclude)
        for pattern in unmatched(texts, lambda each: any(fits(file.path, each) for file in found)):
            log.warning("the pattern %r matches no file of %s", pattern, repo.path)
        found = self.chosen(found)
        if not found and not self.may_choose_none:
            what = repr(target.pattern) if target.pattern else "such file"
            what = f"GGUF file for {target.tag!r}" if target.tag else what
            raise NotFoundError(f"{repo.path} has no {what} at {commit.id[:12]}")
        listing = HfListing(target, commit, found, all_files)
        with suppress(TemporaryError):
            self.hub.check_here()
            listing = replace(listing, is_confirmed=commit.is_current)
        self.on_listing(listing)
        if found and commit.is_restricted and commit.is_current:
            try:
                self.hub.check_access(repo, commit.id, max(found, key=lambda file: file.size).path)
            except TemporaryError, HubLimitError:
                # The commit came from a stored Hub response. The files may be on this disk.
                commit = replace(commit, is_current=False)
        return replace(listing, commit=commit)

    def chosen(self, files: list[HfFile]) -> list[HfFile]:
        """The files that the include and exclude patterns select."""
        return [file for file in files if self.chooses(file.path)]

    def chooses(self, path: str) -> bool:
        """Whether the include and exclude patterns select a path."""
        return (not self.include or fits_any(path, self.include)) and not fits_any(path, self.exclude)

    def _all_files(self, target: HfTarget) -> tuple[Commit, list[HfFile]]:
        repo = target.repo
        try:
            if self.is_offline:
                raise NotFoundError(
                    f"{repo.path} is not on this disk at {target.revision!r}",
                    hint="HF_HUB_OFFLINE is set, so only this disk is used",
                )
            commit, files = self.hub.listing(repo, self.hub.commit(repo, target.revision))
            own = None if commit.is_current else self.directory_list(target)
            if own is not None and own.id != commit.id:
                return replace(commit, id=own.id), own.files
            if is_provisional(files) and (stored := self.cache.files(repo, commit.id)):
                return commit, stored
            return commit, files
        except (NotFoundError, TemporaryError, HubLimitError) as error:
            if is_refusal(error):
                raise
            known = self.directory_list(target) or self.cache.listing(repo, target.revision)
            if known is None:
                raise
            if not self.is_offline:
                log.warning("%s; using the cache", error)
            return Commit(known.id, is_restricted=True, is_current=False), known.files

    def directory_list(self, target: HfTarget) -> CachedCommit | None:
        """The revision that was downloaded into the directory. `hf download --local-dir` leaves a ref in the cache."""
        if self.directory is None:
            return None
        repo, revision = target.repo, target.revision
        found = None
        if self.root is not None and not (self.prefers_cache and self.cache.listing(repo, revision)):
            found = recorded_list(self.root, self.directory, repo, revision)
        if found is None and (commit := self.cache.commit(repo, revision)) is not None:
            found = CachedCommit(commit, local_files(self.directory, commit) or [])
        return found if found is not None and any(target.names(file.path) for file in found.files) else None


def is_on_this_machine(url: str) -> bool:
    """Whether a URL leads to the loopback address."""
    with suppress(ValueError):
        host = urlsplit(url).hostname or ""
        return host == "localhost" or is_loopback(host)
    return False


def is_refusal(error: MegalfsError) -> bool:
    """Whether the Hub has refused a request, and not merely limited the rate."""
    return isinstance(error, HubRefusalError) and not isinstance(error, HubLimitError)


def clients_use_cache(error: MegalfsError) -> bool:
    """Whether the Hub's clients use their cache after this failure. A missing revision or file stops them."""
    if isinstance(error, HubRefusalError):
        return error.reply.header("X-Error-Code") not in {"RevisionNotFound", "EntryNotFound"}
    return isinstance(error, TemporaryError)
