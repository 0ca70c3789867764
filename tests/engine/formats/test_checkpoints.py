"""Tensors in `torch.save`, `.distcp` and ONNX files. The files are built after APPNOTE.TXT and onnx.proto."""

import io
import random
import zipfile

import pytest

from megalfs.engine.formats.checkpoints import tensors_in

TENSORS = [random.Random(size).randbytes(size) for size in (300, 70_000, 5)]


def archive(tensors: list[bytes], method: int = zipfile.ZIP_STORED) -> bytes:
    with zipfile.ZipFile(file := io.BytesIO(), "w", method) as members:
        for number, content in enumerate(tensors):
            member = zipfile.ZipInfo(f"archive/data/{number}")
            member.extra = b"FB\3\0ZZZ"  # torch pads with this field
            members.writestr(member, content, method)
    return file.getvalue()


def field(number: int, content: bytes) -> bytes:
    length, size = b"", len(content)
    while size >= 128:
        length, size = length + bytes([size & 127 | 128]), size >> 7
    return bytes([number << 3 | 2]) + length + bytes([size]) + content


def onnx(tensors: list[bytes]) -> bytes:
    initializers = (field(5, b"\x08\x05\x10\x01" + field(8, b"w") + field(9, each)) for each in tensors)
    return b"\x08\x09" + field(2, b"pytorch") + field(7, field(1, b"a node") + b"".join(initializers))


def found(content: bytes) -> list[bytes]:
    tensors = tensors_in(lambda size, offset: content[offset : offset + size], len(content))
    return [content[each.offset : each.offset + each.length] for each in tensors]


FILES = {
    "torch.save": archive(TENSORS),
    "distcp": b"".join(archive([each]) for each in TENSORS),
    "ONNX": onnx(TENSORS),
}


@pytest.mark.parametrize("name", FILES)
def test_the_tensors_are_found_in_order(name: str) -> None:
    assert found(FILES[name]) == TENSORS


def test_an_archive_of_more_than_4_gib_has_its_numbers_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zipfile, "ZIP64_LIMIT", 100)
    assert found(archive(TENSORS) + archive(TENSORS)) == 2 * TENSORS


@pytest.mark.parametrize("name", FILES)
def test_a_file_that_is_still_arriving_has_no_tensors(name: str) -> None:
    content = FILES[name]
    assert found(content[:-40]) == found(content[:200] + bytes(len(content) - 200)) == []


def test_other_files_have_no_tensors() -> None:
    others = (
        b"",
        b"\x08",
        b"PK\3\4",
        b"\x08" + b"\xff" * 99,
        TENSORS[1],
        archive(TENSORS, zipfile.ZIP_DEFLATED),
    )
    assert [found(each) for each in others] == [[]] * len(others)
