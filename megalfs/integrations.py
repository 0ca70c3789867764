"""Completes the options of a user's pull with the schemes that it needs, for the command and for the library.

A scheme is imported only if a TARGET or this disk calls for it. So a plain pull runs in the engine alone.
"""

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.engine.disk.foreign import other_caches, own_cache
from megalfs.engine.disk.mounts import hangs
from megalfs.engine.disk.paths import real_path
from megalfs.engine.net import reach
from megalfs.engine.protocol.link import LINK_SCHEME
from megalfs.engine.pull.targets import is_catalog_address, is_in_work_tree
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from megalfs.config import Settings
    from megalfs.engine.pull.options import PullOptions, Scheme
    from megalfs.hub.core.excerpt import Numbers

_MAY_BE_OF_HUB = re.compile(r"[\s<]*(?:hf://|https?://|(?:www\.)?(?:huggingface|hf)\.co\b)", re.IGNORECASE)


def for_user(
    targets: Sequence[str],
    options: PullOptions,
    settings: Settings,
    environ: Mapping[str, str],
    *,
    layers: Numbers | None = None,
    experts: Numbers | None = None,
) -> PullOptions:
    """Adds the schemes for TARGETs in the current directory. The sources in `options` count as named by the user."""
    nodes = [node for origin in options.sources.origins if (node := _node_at(origin)) is not None]
    sources = options.sources | Sources(peers=tuple(nodes))
    reach.name(sources.endpoints)
    reach.allow_redirects(settings.redirect_networks)
    schemes: list[Scheme] = []
    if layers is not None or experts is not None or _needs_hub(targets, options, settings, environ):
        from megalfs.hub.core.excerpt import Share
        from megalfs.hub.pull.scheme import HfScheme
        from megalfs.hub.pull.target import HfAccess

        access = HfAccess.of(
            environ,
            settings.hub_upstream,
            proxies=options.proxies,
            include=options.include,
            exclude=options.exclude,
        )
        schemes.append(
            HfScheme(replace(access.under(settings), absent_s=options.wait_peers_s), Share(layers, experts))
        )
    if any(map(is_catalog_address, targets)):
        from megalfs.catalogs.scheme import CatalogScheme

        schemes.append(CatalogScheme.of(environ, settings, options.proxies, options.include, options.exclude))
    if candidates := frozenset(each for each in targets if _may_be_tracked(each)):
        from megalfs.lfs.worktree.tracked import TrackedScheme

        schemes.append(TrackedScheme(candidates))
    if options.dest is None and not options.delete and _may_be_in_work_tree(targets, environ):
        from megalfs.lfs.worktree.scheme import WorkTreeScheme

        schemes.append(WorkTreeScheme())
    return replace(options, sources=sources, schemes=schemes)


def _needs_hub(
    targets: Sequence[str], options: PullOptions, settings: Settings, environ: Mapping[str, str]
) -> bool:
    """Whether a TARGET may be the Hub's, `--delete` must spare its caches, or a cache may have the files."""
    if (
        options.delete
        or any(map(_MAY_BE_OF_HUB.match, targets))
        or settings.hub_caches
        or other_caches(environ)
    ):
        return True
    return hangs(cache := own_cache(environ)) or os.path.isdir(cache)  # noqa: PTH112 - never raises


def _may_be_tracked(target: str) -> bool:
    """Whether a TARGET is a path in a work tree that is deleted, or a file that could be taken for a name."""
    if not target or "://" in target or target.startswith(LINK_SCHEME) or "\0" in target:
        return False
    is_path = os.path.isdir(target) or (os.path.lexists(target) and target.startswith(("/", "./", "../")))  # noqa: PTH112
    return not is_path and is_in_work_tree(Path(target))


def _may_be_in_work_tree(targets: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Whether all TARGETs are paths, and git may find a work tree for the first."""
    if not targets or not all(map(os.path.exists, targets)):
        return False
    first = Path(targets[0])
    return "GIT_DIR" in environ or is_in_work_tree(
        real_path(first if on_disk.is_dir(first) else first.parent)
    )


def _node_at(origin: str) -> HostPort | None:
    """The peer address of an origin of the form `http://HOST:PORT`, which may be a node."""
    parts = urlsplit(origin)
    is_bare = parts.scheme == "http" and parts.path in {"", "/"} and not parts.query
    return HostPort.parse(parts.netloc, default_port=80) if is_bare else None
