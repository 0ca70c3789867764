"""Drop-in replacements for the Hugging Face Hub's download functions. `import megalfs` provides them.

    from megalfs import snapshot_download           # instead of: from huggingface_hub import snapshot_download

Files come from peers and the Hub together. They go into the Hub's usual cache, where all other programs find them.
"""

import glob
import hashlib
import importlib
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any, TypedDict, Unpack
from urllib.parse import quote

from msgspec import Struct
from msgspec.structs import replace

from megalfs import on_disk
from megalfs.api.arguments import Texts, listed, settings_with
from megalfs.api.loops import Progress, blocking, pull_here
from megalfs.config import proxies, root_path
from megalfs.engine.disk.takeover import NEXT_SUFFIX
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.protocol.link import HF_SCHEME
from megalfs.engine.protocol.pathrules import work_tree_fault
from megalfs.engine.protocol.tally import Snapshot
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import store_for_pull
from megalfs.errors import MegalfsError, NotFoundError, PolicyError, SpaceError
from megalfs.hub.cache.cache import HfCache, is_set
from megalfs.hub.core.values import HfFile, HfRepo, is_commit
from megalfs.hub.login import hf_token
from megalfs.hub.pull.lookup import HfLookup
from megalfs.hub.pull.opening import open_weights
from megalfs.hub.pull.scheme import HfScheme
from megalfs.hub.pull.target import (
    HfAccess,
    HfListing,
    HfTarget,
    OtherVersionError,
    clients_use_cache,
    is_refusal,
)
from megalfs.hub.pull.tensors import Tensors, TensorSlice, loader
from megalfs.hub.pull.weights import HfWeights

__all__ = [
    "DryRunFileInfo",
    "TensorSlice",
    "Tensors",
    "hf_hub_download",
    "hf_hub_download_async",
    "safe_open",
    "snapshot_download",
    "snapshot_download_async",
]

log = logging.getLogger(__name__)

MAIN = "main"
NO_FILE = ""  # a pattern that matches no path


class HubOptions(TypedDict, total=False):
    """Further arguments of the Hub's own functions. All but `force_download` and `proxies` are ignored."""

    library_name: str | None
    library_version: str | None
    user_agent: dict[str, str] | str | None
    headers: dict[str, str] | None
    etag_timeout: float
    force_download: (
        bool  # cached files are always verified; this also replaces those that the user has edited
    )
    max_workers: int
    proxies: dict[str, str] | None  # huggingface_hub 0.x; a URL for each scheme
    resume_download: bool | None  # huggingface_hub 0.x; downloads always resume
    local_dir_use_symlinks: bool | str  # huggingface_hub 0.x, which ignores it too


class DryRunFileInfo(Struct, frozen=True):
    """The plan for one file, with the fields of huggingface_hub's class.

    Attributes:
        file_size: in bytes.
        filename: its path in the repository.
        local_path: where it is, or would be.
        is_cached: it is there already.
        will_download: it would be fetched.
    """

    commit_hash: str
    file_size: int | None
    filename: str
    local_path: str
    is_cached: bool
    will_download: bool


async def snapshot_download_async(
    repo_id: str,
    *,
    repo_type: str | None = None,
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    local_dir: str | os.PathLike[str] | None = None,
    token: bool | str | None = None,
    local_files_only: bool = False,
    allow_patterns: Texts | None = None,
    ignore_patterns: Texts | None = None,
    endpoint: str | None = None,
    tqdm_class: type | None = None,
    dry_run: bool = False,
    on_progress: Progress | None = None,
    **others: Unpack[HubOptions],
) -> Any:
    """Fetches the files of a repository, as `huggingface_hub.snapshot_download`; returns their directory.

    Args:
        tqdm_class: the progress bar; by default that of `huggingface_hub` or `tqdm`, if one is installed.
        dry_run: fetches nothing, and returns a `DryRunFileInfo` for each file.
        on_progress: called about ten times a second. An exception from it stops the download.

    Raises:
        NotFoundError: there is no such repository or revision; offline, it is not on this disk.
        NotAuthorisedError: the Hub wants a token, or another one.
        MegalfsError: as `megalfs.pull`. Received bytes are kept, and the same call resumes.
    """
    _check(others)
    access = _access(cache_dir, token, endpoint, others)
    access = replace(
        access,
        include=() if allow_patterns is None else listed(allow_patterns) or (NO_FILE,),
        exclude=listed(ignore_patterns or ()),
        may_choose_none=True,
        is_offline=access.is_offline or local_files_only,
    )
    wanted = _RevisionFile(access, _repo(repo_id, repo_type), _revision(revision), "", _directory(local_dir))
    if dry_run:
        return await in_daemon_thread(wanted.plan, is_forced=others.get("force_download", False))
    with _bar(tqdm_class, repo_id, on_progress) as tell:
        return await wanted.download(is_forced=others.get("force_download", False), on_progress=tell)


async def hf_hub_download_async(
    repo_id: str,
    filename: str | os.PathLike[str],
    *,
    subfolder: str | None = None,
    repo_type: str | None = None,
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    local_dir: str | os.PathLike[str] | None = None,
    token: bool | str | None = None,
    local_files_only: bool = False,
    endpoint: str | None = None,
    tqdm_class: type | None = None,
    dry_run: bool = False,
    on_progress: Progress | None = None,
    **others: Unpack[HubOptions],
) -> Any:
    """Fetches one file of a repository, as `huggingface_hub.hf_hub_download`; returns its path.

    With `dry_run` it fetches nothing, and returns a `DryRunFileInfo`.

    Raises:
        MegalfsError: as `snapshot_download`.
    """
    _check(others)
    path = str(PurePosixPath(f"{subfolder}/{filename}" if subfolder else filename))
    access, repo = _access(cache_dir, token, endpoint, others), _repo(repo_id, repo_type)
    access = replace(access, is_offline=access.is_offline or local_files_only)
    wanted = _RevisionFile(access, repo, _revision(revision), path, _directory(local_dir))
    if dry_run:
        return (await in_daemon_thread(wanted.plan, is_forced=others.get("force_download", False)))[0]
    with _bar(tqdm_class, str(filename), on_progress) as tell:
        return await wanted.download(is_forced=others.get("force_download", False), on_progress=tell)


snapshot_download = blocking(snapshot_download_async)
hf_hub_download = blocking(hf_hub_download_async)


def _check(others: HubOptions) -> None:
    unknown = others.keys() - HubOptions.__annotations__.keys()
    if unknown:
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")


def _repo(repo_id: str, repo_type: str | None) -> HfRepo:
    return HfRepo.parse(f"{repo_type or 'model'}s/{repo_id}")


def _revision(revision: str | None) -> str:
    """The text of huggingface_hub's `ResolvedRevision` is a branch, but it stands for one commit."""
    return str(getattr(revision, "resolved", revision) or MAIN)


def _access(
    cache_dir: str | os.PathLike[str] | None,
    token: bool | str | None,
    endpoint: str | None,
    others: HubOptions,
) -> HfAccess:
    environ = dict(os.environ) if endpoint is None else {**os.environ, "HF_ENDPOINT": endpoint}
    chosen = proxies(os.environ) | (others.get("proxies") or {})
    access = HfAccess.of(environ, (settings := settings_with()).hub_upstream, proxies=chosen).under(settings)
    if cache_dir is not None:
        cache = HfCache.of({**environ, "HF_HUB_CACHE": os.fspath(cache_dir)})
        caches = (access.cache.directory, *cache.others)
        access = replace(access, cache=replace(cache, directory=cache.directory.absolute(), others=caches))
    if token is None or token is True:  # a login is not renewed at `endpoint`
        return replace(access, login=partial(hf_token, os.environ, is_asked=token is True))
    return replace(access, hub=replace(access.hub, token=token or ""), login=None)


def _directory(local_dir: str | os.PathLike[str] | None) -> Path | None:
    return None if local_dir is None else Path(local_dir).expanduser().resolve()


class _RevisionFile(Struct, frozen=True):
    """A file of a revision. The path "" means all files that `access` selects.

    Attributes:
        directory: the destination; None for the cache.
    """

    access: HfAccess
    repo: HfRepo
    revision: str
    path: str
    directory: Path | None

    @property
    def target(self) -> str:
        """The `hf://` TARGET, as on the command line."""
        return f"{HF_SCHEME}{self.repo.path}@{quote(self.revision, safe='')}/{glob.escape(self.path)}"

    def _accept(self, listing: HfListing) -> None:
        """Raises NotFoundError if the target resolved to a directory, or to a part of a repository without an owner."""
        if listing.target.repo != self.repo:
            raise NotFoundError(f"there is no repository {self.repo.path}")
        if self.path and [file.path for file in listing.files] != [self.path]:
            raise NotFoundError(f"{self.path!r} of {self.repo.path} is a directory, not a file")

    def _listing(self) -> HfListing:
        return HfLookup(replace(self.access, on_listing=self._accept)).files(HfTarget.parse(self.target))

    def _is_in_place(self, commit: str, file: HfFile) -> bool:
        place = self._place(commit) / file.path
        return on_disk.exists(place) if self.directory is None else _holds(place, file)

    def plan(self, *, is_forced: bool) -> list[DryRunFileInfo]:
        """Lists the files that a download would fetch. Blocks."""
        listing = self._listing()
        commit, found = listing.commit.id, []
        for file in listing.files:
            place = self._place(commit) / file.path
            is_here = bool(self.access.cache.find(self.repo, commit, file)) or self._is_in_place(commit, file)
            will_come = is_forced or not is_here
            found.append(DryRunFileInfo(commit, file.size, file.path, str(place), is_here, will_come))
        return found

    async def download(self, *, is_forced: bool, on_progress: Progress | None) -> str:
        """The path of the file, or of the directory that the files are in."""
        if self.access.is_offline:
            return str(self._find())
        listings: list[HfListing] = []

        def note(listing: HfListing) -> None:
            self._accept(listing)
            listings.append(listing)

        options = PullOptions(
            dest=self.directory,
            is_dest_directory=self.directory is not None,
            force=is_forced or self.directory is not None,
            sets_aside=self.directory is not None and not is_forced,
            proxies=self.access.hub.proxies,
            include=self.access.include,
            exclude=self.access.exclude,
            schemes=[
                HfScheme(
                    replace(self.access, on_listing=note, keeps_dropped=True, spares_newer=not is_forced)
                )
            ],
        )
        try:
            summary = await pull_here([self.target], options, settings_with(), on_progress=on_progress)
        except SpaceError as failure:  # the full disk may be that of megalfs's root
            if is_forced or (whole := await in_daemon_thread(self._whole)) is None:
                raise
            log.warning("%s; using the files on this disk", failure)
            return str(whole)
        except MegalfsError as failure:
            if is_forced or (found := self._fallback(failure, listings[-1] if listings else None)) is None:
                raise
            log.warning("%s; using the files on this disk", failure)
            return str(found)
        if self.path and summary.notes and not summary.files:
            raise PolicyError(summary.notes[0], hint="choose a local_dir outside the work tree")
        # The cache's ref may name another commit: the cache is read-only, or the files went to a directory.
        listing = listings[-1]
        if not listing.files:
            log.warning("the patterns match no file of %s", self.repo.path)
        snapshot = self.access.cache.snapshot(listing.target.repo, listing.commit.id)
        return str((self.directory or snapshot) / self.path)

    def _fallback(self, failure: MegalfsError, listing: HfListing | None) -> Path | None:
        """Its path on this disk, if the Hub's functions would return that after such a failure."""
        is_refused = is_refusal(failure)
        is_pinned = self.path and self.directory is None and is_commit(self.revision)
        if isinstance(failure, OtherVersionError):
            needs_all = self._directory_files() is None  # the directory may hold another model
        elif not (clients_use_cache(failure) or (is_refused and is_pinned)):
            return None
        elif listing is not None and self.directory is not None and not is_refused:
            return None  # it lacks files now, or has those of another commit
        else:
            needs_all = listing is not None and listing.is_confirmed
        if listing is not None and needs_all and not self.path:
            place = self._place(listing.commit.id)
            return None if self._missing(place, listing.files) else place
        with suppress(NotFoundError):
            return self._find()
        return None

    def _place(self, commit: str) -> Path:
        return self.directory or self.access.cache.snapshot(self.repo, commit)

    def _whole(self) -> Path | None:
        """Its path, if this disk has all its files at the commit that the Hub names. Blocks."""
        with suppress(MegalfsError):
            listing = self._listing()
            if listing.files and all(self._is_in_place(listing.commit.id, file) for file in listing.files):
                return self._place(listing.commit.id) / self.path
        return None

    def _find(self) -> Path:
        """Its path on this disk.

        Raises:
            NotFoundError: it is not there, or files of it are missing.
        """
        access, repo = self.access, self.repo
        commit = access.cache.commit(repo, self.revision)
        what = f"{self.path} of {repo.path}" if self.path else repo.path
        absent = NotFoundError(f"{what} is not on this disk at {self.revision!r}")
        if commit is None and self.directory is None:
            raise absent
        place = self._place(commit or "")
        if not (
            on_disk.is_file(place / self.path)
            if self.path
            else on_disk.is_dir(place) and any(place.iterdir())
        ):
            raise absent
        if self.path:
            return place / self.path
        files = access.cache.files(repo, commit or "") if self.directory is None else self._directory_files()
        if files is None and self.directory is not None and on_disk.rglob(place, f".*{NEXT_SUFFIX}*"):
            raise absent  # the files of an unfinished first pull wait under hidden names
        if missing := self._missing(place, files or []):
            more = f" and {len(missing) - 3} more" if len(missing) > 3 else ""
            raise NotFoundError(
                f"{', '.join(missing[:3])}{more} of {repo.path} not on this disk at {self.revision!r}"
            )
        return place

    def _directory_files(self) -> list[HfFile] | None:
        """The list of the commit that was downloaded into the directory."""
        from megalfs.engine.store.blobs import Store
        from megalfs.engine.store.root import Root

        access = replace(self.access, directory=self.directory)
        # A user may have no home directory, or no root.
        with suppress(MegalfsError), Store(Root.open(root_path(os.environ), create=False)) as store:
            access = replace(access, root=store.root)
        found = access.directory_list(HfTarget(self.repo, self.revision))
        return None if found is None else found.files

    def _missing(self, place: Path, files: list[HfFile]) -> list[str]:
        """The chosen paths that a place lacks. A directory may lack those that a pull skips in a git work tree."""
        paths = (file.path for file in self.access.chosen(files) if not on_disk.exists(place / file.path))
        return [path for path in paths if self.directory is None or not work_tree_fault(path)]


def _holds(place: Path, file: HfFile) -> bool:
    """Whether a path has the bytes of a file. In a directory, it may have those of another commit."""
    with suppress(OSError), place.open("rb") as opened:
        if os.fstat(opened.fileno()).st_size != file.size:
            return False
        if file.oid is None:
            return file.has_content(opened.read())
        return hashlib.file_digest(opened, "sha256").digest() == file.oid.raw
    return False


@contextmanager
def _bar(tqdm_class: type | None, name: str, on_progress: Progress | None) -> Iterator[Progress | None]:
    """Shows a progress bar as the Hub's functions do, and yields the callback that moves it."""
    make: Callable[..., Any] | None = tqdm_class or _own_bar()
    if make is None:
        yield on_progress
        return
    begin = partial(make, total=0, initial=0, unit="B", unit_scale=True, desc=name)
    bar = None if tqdm_class is None else begin()  # the default bar does not appear for cached files
    shown = 0  # a disabled bar does not count

    def tell(snapshot: Snapshot) -> None:
        nonlocal bar, shown
        if bar is None and (snapshot.bytes_fetched or 0 < snapshot.bytes_verified < snapshot.bytes_total):
            bar = begin()
        if bar is not None:
            bar.total = snapshot.bytes_total
            if (more := snapshot.bytes_verified - shown) > 0:
                shown += more
                bar.update(more)
        if on_progress is not None:
            on_progress(snapshot)

    try:
        yield tell
    finally:
        if bar is not None:
            bar.close()


def _own_bar() -> Callable[..., Any] | None:
    """The default bar. tqdm shows it in terminals and notebooks."""
    if is_set(os.environ, "HF_HUB_DISABLE_PROGRESS_BARS"):
        return None
    for module in ("huggingface_hub.utils", "tqdm.auto"):
        with suppress(ImportError):
            return partial(importlib.import_module(module).tqdm, disable=None)
    return None


def safe_open(
    filename: str | os.PathLike[str],
    framework: str = "np",
    device: str | int | None = "cpu",
    *,
    backend: str | None = None,
) -> Any:
    """Opens a model at the Hub, `hf://org/model` or one file of it, to fetch only the tensors that are asked for.

    A file on this disk is opened by `safetensors.safe_open`, which takes the same arguments.

    Args:
        framework: "pt", "np", "jax", "tf", "mlx" or "paddle".
        device: where a tensor of "pt" goes, such as "cuda:0".
        backend: how `safetensors` reads a file on this disk; ignored for the Hub.

    Returns:
        For the Hub: `Tensors`.

    Raises:
        MegalfsError: the Hub refuses, is unavailable, or has no safetensors files there.
    """
    text = os.fspath(filename)
    loader(framework)  # fails early for an unknown framework
    if not text.startswith(HF_SCHEME):
        more = {} if backend is None else {"backend": backend}  # older versions have no such argument
        return importlib.import_module("safetensors").safe_open(text, framework, device, **more)
    settings = settings_with()
    options, access = PullOptions(proxies=proxies(os.environ)), _access(None, None, None, {})
    opened = ExitStack()
    try:
        store = opened.enter_context(store_for_pull(lambda: root_path(os.environ), log.warning))

        async def find() -> HfWeights:
            return await open_weights(HfTarget.parse(text), access, options, store=store, settings=settings)

        return Tensors(blocking(find)().shards, framework, device, opened)
    except BaseException:
        opened.close()
        raise
