"""Questions about many blobs at once agree with `may_read`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random

from megalfs.engine.formats.ids import Oid
from megalfs.engine.store.root import Root
from megalfs.git.repos.core.repoid import RepoId
from megalfs.git.repos.table import Repos


def test_access_lists_name_the_keys_that_may_read(tmp_path, monkeypatch):
    random = Random(1)
    keys = [Root.open(tmp_path / name, create=True).identity.load_or_create_key().public for name in "abcd"]
    oids = [Oid(random.randbytes(32)) for _ in range(40)]
    with closing(Repos(Root.open(tmp_path / "root", create=True))) as repos:
        access = repos.access
        for number, subject in enumerate([*map(Path, ["/a", "/b", "/c,d", "/e"]), *oids[:3]]):
            access.set_readers(subject, random.sample(keys, number % 3))
            access.restrict(subject, random.sample(oids, 8))
        for readers in (keys[:1], []):
            repo = RepoId(random.randbytes(32))
            access.set_readers(repo, readers)
            access.set_writers(repo, keys[1:2])
            access.restrict(repo, random.sample(oids, 8))
        private = {oid for oid in oids if not access.may_read(None, oid)}
        assert 5 < len(private) < 35
        assert access.access_lists(oids).keys() == private
        for some in (random.sample(oids, random.randrange(1, 5)) for _ in range(100)):
            admitted = {key for key in keys if all(access.may_read(key, oid) for oid in some)}
            assert access.readers_of(some) == (admitted if private.intersection(some) else None)
        monkeypatch.setattr("megalfs.engine.store.access.ROWS_MAX", 7)
        for key in (None, *keys):
            assert access.readable(key, oids) == [oid for oid in oids if access.may_read(key, oid)]
