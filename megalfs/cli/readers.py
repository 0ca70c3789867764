"""Tells users who can read a blob and why. `ls` and `info` show this."""

from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.cli.ui import count_text
from megalfs.engine.protocol.names import main_name
from megalfs.engine.store.holdings import tree_of
from megalfs.engine.store.path_marks import found_reasons
from megalfs.engine.store.readers_text import ANYONE, readers_text
from megalfs.engine.store.reasons import (
    EVERYONE,
    NOBODY,
    PUBLIC,
    File,
    Presence,
    Readers,
    Reason,
    audience,
    grants,
)
from megalfs.syntax.node_key import CLUSTER_KEY

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from megalfs.config import Settings
    from megalfs.engine.chunk.tree import TreeEntry
    from megalfs.engine.formats.ids import Oid
    from megalfs.engine.store.blobs import Store

_TEXTS = {
    "public": "published or pulled without readers",
    "closed": "published or pulled in a cluster, or an excerpt",
    "hub": "public at the Hub",
    "gated": "needs a login at the Hub",
    "forge": "a large file of a git repository on a forge",
    "pushed": "pushed here, for the tokens of `megalfs lfs token`",
    "path": "published with --reader at {}",
    "repo": "part of the repository {}",
    "copy": "pulled with an access list",
    "found": "found in a cache",
    "twin": "has the bytes of a private file",
    "hidden": "on no branch or tag",
    "no-share": "pulled with --no-share, or its seed has ended",
}
_LOST = "its access list is lost"


class Readership:
    """The readers of a root's blobs, as a node with these settings would decide."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self._allow_keys = frozenset(map(str, settings.allow_keys))
        self._lists = store.access.lists(self._allow_keys)
        self._files: dict[Oid, list[File]] = {}

    def load(self, oids: Iterable[Oid]) -> None:
        """Looks up many blobs together."""
        new = [oid for oid in oids if oid not in self._files]
        self._files |= {oid: [] for oid in new} | self._store.access.files(new)

    @cached_property
    def _own(self) -> str:
        return str(self._store.root.identity.public_key())

    def _files_of(self, oid: Oid, *, is_found: bool = False) -> Sequence[File]:
        if oid not in self._files:
            self.load([oid])
        if self._files[oid]:
            return self._files[oid]
        last = found_reasons(self._store.root, [oid]) if is_found else self._store.access.last_reasons([oid])
        return [File("", reasons) for reasons in last.values()]

    def keys(self, oid: Oid, *, is_found: bool = False) -> Readers:
        """The keys outside the cluster that may read a blob. `is_found` is for a cached file that is not hashed yet."""
        files = self._files_of(oid, is_found=is_found)
        keys = audience(files or [File("", PUBLIC)], self._lists)
        return keys and keys - {CLUSTER_KEY}

    def has_name_readers(self, name: str, oid: Oid) -> bool:
        """Whether any key outside the cluster may learn a name of a blob."""
        keys = audience(self._files_of(oid), replace(self._lists, is_for_names=True))
        if keys is EVERYONE and main_name(name) not in map(
            main_name, self._store.access.rules.opened_names()
        ):
            keys = self._lists.allow_keys
        return self._others(keys) != NOBODY

    def reasons(self, oid: Oid, *, is_found: bool = False) -> list[str]:
        """Why these keys may read it."""
        files = self._files_of(oid, is_found=is_found)
        if all(file.presence is not Presence.THERE for file in files):
            files = [File(file.path, file.reasons) for file in files]
        granted = grants(files, self._lists)
        is_public = self.keys(oid, is_found=is_found) is EVERYONE
        return sorted(
            {self._text(each, keys) for each, keys in granted.items() if (keys is EVERYONE) == is_public}
        )

    def _text(self, reason: Reason, keys: Readers) -> str:
        is_lost = (
            self._lists.paths.get(reason.name) == NOBODY
            if reason.kind == "path"
            else reason.kind == "repo" and keys == frozenset()
        )
        if reason.kind == "public" and reason.rank:
            return "published with --reader all"
        return _LOST if is_lost else _TEXTS.get(reason.kind, _LOST).format(reason.name)

    def who(self, oid: Oid, *, is_found: bool = False) -> str:
        """The readers in words."""
        if (keys := self.keys(oid, is_found=is_found)) is EVERYONE:
            return "the keys of allow_keys" if self._allow_keys else "everyone"
        others = keys - {self._own}
        own = "this machine" if self._store.access.membership.of_former_cluster([oid]) else "the own cluster"
        return f"{own} and {count_text(len(others), 'other key')}" if others else own

    def sentence(self, oid: Oid) -> str:
        """The line with which a command says who can read what it offers, and how to change that."""
        if (who := readers_text(self.keys(oid), self._lists, self._own)) == ANYONE:
            return f"{who} can read it; --reader KEY limits that"
        return f"{who} can read it{'' if self._allow_keys else '; --reader all opens it'}"

    def facts(self, oid: Oid, *, is_found: bool = False) -> dict[str, object]:
        """The fields of a JSON record. `readers` is empty for a public blob."""
        keys = self.keys(oid, is_found=is_found)
        return {
            "readers": [] if keys is EVERYONE else sorted({self._own, *keys}),
            "readable_by": self.who(oid, is_found=is_found),
            "reasons": self.reasons(oid, is_found=is_found),
        }

    def tags(self, oids: Collection[Oid], *, is_found: bool = False, is_brief: bool = False) -> list[str]:
        """The words for a line of `ls` about some blobs. Public ones need none."""
        self.load(oids)
        private = [oid for oid in oids if self.keys(oid, is_found=is_found) is not EVERYONE]
        if not private:
            return []
        if is_brief:
            return [
                f"{'' if len(private) == len(oids) else 'partly '}{self._brief(private[0], is_found=is_found)}"
            ]
        who, why = (
            self.who(private[0], is_found=is_found),
            "; ".join(self.reasons(private[0], is_found=is_found)),
        )
        lists = {self._others(self.keys(oid, is_found=is_found)) for oid in private}
        tags = ["private" if len(private) == len(oids) else "partly private", f"for {who}: {why}"]
        return tags + (["some files have other readers"] if len(lists) > 1 else [])

    def _brief(self, oid: Oid, *, is_found: bool) -> str:
        """`for the cluster`. The list of a pulled copy also has its publisher's key, which is no news."""
        count = len(self._others(self.keys(oid, is_found=is_found)) or ())
        count -= _TEXTS["copy"] in self.reasons(oid, is_found=is_found)
        access = self._store.access
        own = (
            "for the cluster"
            if access.is_member and not access.membership.of_former_cluster([oid])
            else "private"
        )
        return f"{own}, {count_text(count, 'other reader')}" if count > 0 else own

    def deciding(self, tree: Oid) -> list[Oid]:
        """For `tags`: a directory, and one of its files for each other set of readers."""
        return [tree, *(entries[0].oid for entries in self._differing(tree))]

    def exceptions(self, tree: Oid) -> list[str]:
        """Describes the files of a directory that have other readers than its list."""
        return [
            f"{first.path}{f' and {len(more)} more' if more else ''}: {self.who(first.oid)}"
            for first, *more in self._differing(tree)
        ]

    def _differing(self, tree: Oid) -> list[list[TreeEntry]]:
        """The recorded files of a tree that have other readers than the tree, grouped by these."""
        blob = self._store.find(tree) if self._has_private else None
        if blob is None or (listed := tree_of(self._store, blob)) is None:
            return []
        found = self._store.access.audiences((each.oid for each in listed.entries), self._lists)
        groups: dict[Readers, list[TreeEntry]] = {}
        for entry in (each for each in listed.entries if each.oid in found):
            groups.setdefault(self._others(found[entry.oid]), []).append(entry)
        return [entries for keys, entries in groups.items() if keys != self._others(self.keys(tree))]

    def _others(self, keys: Readers) -> Readers:
        return keys and keys - {self._own, CLUSTER_KEY}

    @cached_property
    def _has_private(self) -> bool:
        return bool(self._lists.paths) or any(
            each.kind != "public" or each.rank for each in self._store.index.special_reasons()
        )
