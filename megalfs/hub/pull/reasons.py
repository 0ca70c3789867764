"""Decides who may read the files of a pulled model, and records the small ones with those reasons."""

import hashlib
from typing import TYPE_CHECKING

from msgspec.structs import replace

from megalfs.engine.disk.stamp import ChangedError
from megalfs.engine.disk.target import TRIES_MAX
from megalfs.engine.formats.ids import Oid
from megalfs.engine.publish.ingest import publish_many, take_up
from megalfs.engine.pull.job import Job
from megalfs.engine.store.blob_access import given
from megalfs.engine.store.reasons import CLUSTER, FOUND, HUB, NO_SHARE, PUBLIC, Reason, gated
from megalfs.errors import NotFoundError
from megalfs.hub.readers import reasons_of

if TYPE_CHECKING:
    from megalfs.config import Settings
    from megalfs.engine.node.access import NodeAccess
    from megalfs.engine.store.blobs import Store
    from megalfs.hub.core.values import Commit
    from megalfs.hub.pull.source import HfSource


class HfReasons:
    """The reasons of one target's files. Methods block.

    Attributes:
        may_give_out: whether the endpoint is `hub_upstream`, or this root's node, which is its proxy.
        small_found: small files from caches, if the Hub is another endpoint.
    """

    def __init__(self, store: Store, settings: Settings, access: NodeAccess, source: HfSource) -> None:
        self.may_give_out = source.lookup.is_upstream or source.is_own_node()
        self._of_xet: set[Oid | None] = set()
        self.small_found: set[Oid] = set()
        self._store = store
        self._settings = settings
        self._access = access
        self._source = source
        self._endpoint = hashlib.sha256(source.access.hub.url.encode()).hexdigest()[:32]

    def note_unlisted(self, oids: set[Oid | None]) -> None:
        """The Hub has not listed these oids, so it does not decide their readers."""
        self._of_xet = oids

    def apply(self, commit: Commit, jobs: list[Job]) -> None:
        """Applies the Hub's answer to the files that are here, and gives it to the jobs for their new files.

        Another endpoint opens neither found files nor those that it has not closed itself. While the Hub is away, a
        public file stays public.
        """
        if (of_name := self._source.access.hub.own_reasons) is not None:
            for job in jobs:
                job.wanted = replace(job.wanted, reasons=of_name)
            return
        oids = {job.wanted.oid for job in jobs} - self._of_xet
        may_tell = commit.is_current if commit.is_restricted else self._settings.share
        if self.may_give_out:
            reasons = reasons_of(commit)
            self._source.others.readers.follow(oids if may_tell else (), reasons)
        else:
            reasons = gated(self._endpoint, is_certain=commit.is_current) if commit.is_restricted else PUBLIC
            answer = reasons if commit.is_restricted else frozenset({Reason("public", self._endpoint)})
            self._access.follow_hub(oids if may_tell else (), answer)
        is_final = self.may_give_out and (commit.is_current or not commit.is_restricted)
        for job in jobs:
            oid, own = job.wanted.oid, reasons
            if oid in self._of_xet:
                own = CLUSTER
            elif not is_final and (oid in self.small_found or self._source.found.is_unshared(oid)):
                own = FOUND
            elif not commit.is_current and self._source.found.is_shared(oid):
                own = HUB
            job.wanted = replace(job.wanted, reasons=own if self._settings.share else own | NO_SHARE)

    def record(self, jobs: list[Job]) -> None:
        """Adds small files to the index. Another pull or a client may replace one meanwhile."""
        store = self._store
        try:
            for reasons in {job.wanted.reasons for job in jobs}:
                paths = [job.target for job in jobs if job.wanted.reasons == reasons]
                list(publish_many(store, paths, why=given(reasons or FOUND)))
        except ChangedError, NotFoundError:
            for job in jobs:
                for _ in range(TRIES_MAX):
                    if take_up(
                        store, job.target.resolve(), job.wanted.oid, why=given(job.wanted.reasons or FOUND)
                    ):
                        break
