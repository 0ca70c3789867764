"""`megalfs publish ADDRESS --name NAME`: gives a name to a model of a bucket, a registry, a web server or the Hub.

This machine pulls the files once and publishes them in place, so they keep the readers of their source. Each version
has its own directory in `keep_dir`, since a rollback needs the earlier files.
"""

import hashlib
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs import on_disk
from megalfs.cli.pull import pull_quietly
from megalfs.engine.chunk.tree import TREE_BYTES_MAX, Tree
from megalfs.engine.disk.os_errors import map_os_errors
from megalfs.engine.disk.paths import one_spelling
from megalfs.engine.protocol.names import main_name
from megalfs.engine.store.published_paths import published_paths
from megalfs.engine.writing.removing import remove
from megalfs.errors import MegalfsError
from megalfs.hub.cache.owner import HUB_CLIENTS

if TYPE_CHECKING:
    from megalfs.cli.context import Context
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store

PUBLISHED = ".published"  # no kept name begins with a dot


def pulled_for(context: Context, address: str, name: str) -> Path:
    """Pulls an address. Returns the path to publish: an earlier one, if that has the same files."""
    from megalfs.cli.main import make_parser

    with context.store(create=True) as store:
        models = Path(context.settings().keep_dir or store.root.host / "models")
        top, done = one_spelling(models / PUBLISHED / name), published_paths(store.root)
        last_files = _last_files(store, name)
    tag, last = hashlib.sha256(address.encode(errors="replace")).hexdigest()[:8], name.rpartition("/")[2]
    # An interrupted command resumes in the directory that it has not published.
    path = next(
        each
        for number in count(1)
        if (each := top / f"{tag}-{number}" / last) not in done or not on_disk.exists(each)
    )
    with map_os_errors(f"cannot write in {str(top)!r}"):
        path.parent.mkdir(parents=True, exist_ok=True)
    filters = [f"--exclude={each}" for each in context.args.exclude]
    filters += ["--allow-incomplete"] if context.args.allow_incomplete else []
    args = make_parser().parse_args(["pull", f"--output={path}", *filters, "--", address])
    is_known = any(each.parent.name.startswith(tag) for each in done)  # a new prefix may have equal shards
    args.root, args.succeeds = context.args.root, last_files if is_known else {}
    pull_quietly(replace(context, args=args))
    with context.store(create=False) as store:
        files, earlier = _files(store, path), (each for each in done - {path} if each.parent.parent == top)
        same = next(
            (each for each in earlier if _files(store, each) == files and _is_intact(store, each)), None
        )
        if same is None:
            return path
        remove(store, path, HUB_CLIENTS, is_forced=True)
        return same


def _last_files(store: Store, name: str) -> dict[str, Oid]:
    """The files of the newest version of a name that this root has. A new channel has those of its main name."""
    for known in dict.fromkeys([name, main_name(name)]):
        records = (each.record for each in store.names.all(known) if each.record.kind == "tree")
        if (last := max(records, key=lambda each: each.seq, default=None)) is not None:
            with suppress(MegalfsError):
                tree = Tree.decode(store.read_bytes(last.oid, bytes_max=TREE_BYTES_MAX))
                return {each.path: each.oid for each in tree.entries}
    return {}


def _files(store: Store, path: Path) -> dict[Path, Oid]:
    """The recorded files at a path, relative to it."""
    recorded = store.index.below(path) if (own := store.index.place_at(path)) is None else [(path, own[0])]
    return {each.relative_to(path): oid for each, oid in recorded}


def _is_intact(store: Store, path: Path) -> bool:
    return all(store.oid_among(path / each, {oid: None}) for each, oid in _files(store, path).items())
