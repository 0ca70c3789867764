"""The rules of `reasons.audience`, and the records that they are applied to."""

from random import Random

import pytest

from megalfs.engine.publish.ingest import publish
from megalfs.engine.store.blob_access import exactly
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.reasons import (
    EVERYONE,
    FOUND,
    HUB,
    LOST,
    NO_SHARE,
    NOBODY,
    PUBLIC,
    File,
    Lists,
    Presence,
    Reason,
    audience,
    copy_for,
    decode_reasons,
    encode_reasons,
    gated,
)
from megalfs.engine.store.root import Root

LISTS = Lists(
    {"/vault": frozenset("ab"), "/vault/open": EVERYONE, "/data": frozenset("h")},
    lambda repo: {"closed": frozenset("r"), "open": EVERYONE}.get(repo, NOBODY),
    allow_keys=frozenset("k"),
    root="/data/store/",
)


def of(kind, name="", keys="", rank=0):
    return frozenset({Reason(kind, name, tuple(keys), rank)})


def file(reasons, path="/x", presence=Presence.THERE):
    return File(path, reasons, presence)


SEAL, OPENED = of("path", "/vault", "a", rank=1), of("public", rank=2)


@pytest.mark.parametrize(
    ("files", "keys"),
    [
        ([], ""),
        ([file(LOST), file(FOUND), file(of("of a later release"))], ""),
        ([file(PUBLIC), file(copy_for("c"))], EVERYONE),
        ([file(copy_for("c")), file(gated(is_certain=False)), file(of("repo", "closed"))], "ckr"),
        ([file(of("path", "/vault", "ac"))], "a"),
        ([file(of("path", "/vault/open", "ac"))], "ac"),
        ([file(of("path", "/unknown", "ac")), file(of("repo", "unknown"))], ""),
        ([file(PUBLIC | NO_SHARE)], ""),
        ([file(PUBLIC, presence=Presence.GONE), file(copy_for("c"))], "c"),
        ([file(PUBLIC, presence=Presence.DOUBTED), file(copy_for("c"))], "c"),
        ([file(PUBLIC, presence=Presence.DOUBTED), file(copy_for("c"), presence=Presence.DOUBTED)], "c"),
        ([file(PUBLIC, "/vault/x"), file(of("repo", "open"), "/vault/y/z")], "ab"),
        ([file(of("public", "/vault/sub"), "/data/store/tree")], "ab"),
        ([file(PUBLIC, "/vaults/x")], EVERYONE),
        ([file(PUBLIC, "/vault/open/x")], EVERYONE),
        ([file(PUBLIC, "/data/store/x")], EVERYONE),
        ([file(PUBLIC), file(HUB), file(SEAL)], "a"),
        ([file(PUBLIC), file(SEAL, presence=Presence.DOUBTED)], ""),
        ([file(PUBLIC), file(SEAL, presence=Presence.GONE)], EVERYONE),
        ([file(OPENED), file(SEAL)], EVERYONE),
        ([file(OPENED, presence=Presence.GONE), file(PUBLIC), file(SEAL)], "a"),
        ([file(of("public", rank=1)), file(SEAL)], "a"),
        ([file(of("repo", "open", rank=2)), file(SEAL)], "a"),
        ([file(of("repo", "open", rank=2))], EVERYONE),
    ],
)
def test_the_audience_of_a_blob(files, keys):
    assert audience(files, LISTS) == audience(files[::-1], LISTS) == (keys if keys is EVERYONE else set(keys))


def test_a_record_is_read_as_written_or_admits_no_key():
    reasons = of("path", "/a b\\n\udcff\u00e9\n", "ab", 3) | PUBLIC
    text = encode_reasons(reasons)
    assert decode_reasons(text) == reasons
    for damaged in (
        "",
        "[]",
        "null",
        "publi",
        '[["public","\\\\"]]',
        *(text[:end] for end in range(len(text))),
    ):
        assert decode_reasons(damaged) == LOST


def test_the_answer_for_many_blobs_is_that_for_each(tmp_path):
    random = Random(1)
    with Store(Root.open(tmp_path / "root", create=True)) as store:
        oids = set()
        for number in range(40):
            (path := tmp_path / str(number)).write_text(str(random.randrange(25)))
            reasons = random.choice([PUBLIC, FOUND, gated(), copy_for("ab"), copy_for("bc")])
            oids.add(publish(store, path, why=exactly(reasons)).oid)
        for path in random.sample(sorted(tmp_path.glob("[0-9]*")), 8):
            path.unlink()
        each = {oid: audience(files, store.access.lists()) for oid, files in store.access.files(oids).items()}
        assert len(set(each.values())) > 3
        assert store.access.audiences(oids) == each
        store.repair()
        assert store.access.audiences(oids) == each
