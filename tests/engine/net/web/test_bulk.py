"""The blobs of a bulk answer are verified in batches. The caller still gets each right blob before an error."""

import hashlib
from unittest.mock import Mock

import pytest

from megalfs.engine.formats.ids import Oid
from megalfs.engine.net.web import bulk
from megalfs.engine.protocol.bulk import encode_size
from megalfs.errors import IntegrityError, RemoteProtocolError, TemporaryError

CONTENTS = [b"", None, *(b"blob %05d" % number for number in range(40))]
OIDS = [Oid(hashlib.sha256(b"absent" if each is None else each).digest()) for each in CONTENTS]
BLOCKS = [encode_size(None if each is None else len(each)) + (each or b"") for each in CONTENTS]


def ask(monkeypatch, blocks):
    response = Mock(length=0, read1=Mock(side_effect=[*blocks, b""]))
    monkeypatch.setattr(bulk.BulkConnection, "_send", lambda *_: response)
    return bulk.BulkConnection("https://peer/", Mock(), Mock()).ask(OIDS), response.read1


@pytest.mark.parametrize("count", [0, 2, 17, 41])
@pytest.mark.parametrize(
    ("rest", "error"),
    [
        ([encode_size(3) + b"bad", BLOCKS[-1]], IntegrityError),
        ([encode_size(3) + b"bad", ConnectionResetError()], IntegrityError),
        ([encode_size(3) + b"b"], RemoteProtocolError),
        ([ConnectionResetError()], TemporaryError),
    ],
)
def test_exactly_the_blobs_before_an_error_arrive(monkeypatch, count, rest, error):
    blobs, _ = ask(monkeypatch, BLOCKS[:count] + rest)
    assert [next(blobs) for _ in range(count)] == list(zip(OIDS, CONTENTS, strict=True))[:count]
    with pytest.raises(error):
        next(blobs)


@pytest.mark.parametrize(("size", "seconds", "count"), [(1000, 600, 42), (100, 600, 12), (1000, 0, 1)])
def test_a_batch_ends_at_its_size_or_its_time(monkeypatch, size, seconds, count):
    monkeypatch.setattr(bulk, "BATCH_BYTES", size)
    monkeypatch.setattr(bulk, "BATCH_S", seconds)
    blobs, read = ask(monkeypatch, BLOCKS)
    assert (next(blobs), read.call_count) == ((OIDS[0], b""), count)
    assert [content for _, content in blobs] == CONTENTS[1:]
