"""The pack reader, compared with `git verify-pack -v`."""

import hashlib
import zlib
from pathlib import Path
from random import Random

import pytest
from processes import Megalfs

from megalfs.errors import IntegrityError, PolicyError
from megalfs.forge.repos.core.pack import HEADER, PackEntry, PackReader, entry_header, read_entry_header
from megalfs.git.gitcmd import run_git


def read(content: bytes, bytes_max: int | None = None) -> list[PackEntry]:
    reader = PackReader(lambda length, offset: content[offset : offset + length], len(content))
    return list(reader.entries(bytes_max=bytes_max))


def sealed(body: bytes) -> bytes:
    return body + hashlib.sha1(body).digest()


def pack_of(*entries: bytes, count: int | None = None, version: int = 2) -> bytes:
    return sealed(HEADER.pack(b"PACK", version, len(entries) if count is None else count) + b"".join(entries))


def blob(content: bytes, size: int | None = None) -> bytes:
    return entry_header("blob", len(content) if size is None else size) + zlib.compress(content)


def pack_by_git(directory: Path, names: str, *options: str) -> Path:
    """Has every kind of object, and blobs around each size at which the header grows."""
    rng, script = Random(1), b""
    text = rng.randbytes(40_000)
    for size in (0, 15, 16, 2047, 2048, 262_143, 262_144, 600_000):
        text += rng.randbytes(100)
        script += b"commit refs/heads/main\ncommitter A <a@example.org> 1 +0000\ndata 1\nm\n"
        for name, content in ((b"grows", text), (b"new", rng.randbytes(size)), (b"zeros", bytes(size))):
            script += b"M 644 inline %s\ndata %d\n%s\n" % (name, len(content), content)
    script += b"tag v1\nfrom refs/heads/main\ntagger A <a@example.org> 1 +0000\ndata 1\nm\n"
    run_git(directory, "init", "--bare", f"--object-format={names}")
    run_git(directory, "fast-import", stdin=script)
    run_git(directory, "pack-objects", "--all", *options, "made")
    return next(directory.glob("made-*.pack"))


@pytest.mark.parametrize("names", ["sha1", "sha256"])
@pytest.mark.parametrize("delta", ["ofs-delta", "ref-delta"])
def test_the_command_lists_what_git_lists(tmp_path: Path, megalfs: Megalfs, names: str, delta: str) -> None:
    path = pack_by_git(tmp_path, names, *(["--delta-base-offset"] if delta == "ofs-delta" else []))
    lines = run_git(tmp_path, "verify-pack", "-v", path).decode().splitlines()
    rows = [line.split() for line in lines if ":" not in line]
    bases = {row[0]: int(row[4]) if delta == "ofs-delta" else row[0] for row in rows}
    expected = [
        {"kind": delta if more else kind, "base": bases[more[1]] if more else None}
        | {"size": int(size), "packed_size": int(packed), "offset": int(offset)}
        for _, kind, size, packed, offset, *more in rows
    ]
    assert {row["kind"] for row in expected} == {"commit", "tree", "blob", "tag", delta}
    assert megalfs.ok("repo", "pack", path, "--json").records == expected
    assert megalfs.run("repo", "pack", path.with_suffix(".idx")).code == 4


def test_sizes_up_to_2_to_the_40() -> None:
    assert read_entry_header(bytes([0b1_001_0101, 0b0_0101101])) == ("commit", 0b1011010101, 2)
    rng = Random(2)
    for bits in range(41):
        for size in ((1 << bits) - 1, 1 << bits, rng.getrandbits(bits)):
            header = entry_header("tree", size)
            assert read_entry_header(header + b"\xff") == ("tree", size, len(header))
            with pytest.raises(IntegrityError, match="does not end"):
                read_entry_header(header[:-1])


FAULTS = {
    "not a git pack": b"",
    "version 4": pack_of(version=4),
    "checksum": pack_of(blob(b"a"))[:-1],
    "has 1 objects, but its header says 4294967295": pack_of(blob(b"a"), count=2**32 - 1),
    "more than the 1 objects": pack_of(blob(b"a"), blob(b"b"), count=1),
    "unknown kind 5": pack_of(b"\x50" + zlib.compress(b"")),
    "its 1 bytes": pack_of(blob(b"ab", 1)),
    "its 3 bytes": pack_of(blob(b"ab", 3)),
    "does not end": pack_of(b"\xbf" * 50),
    "no base": pack_of(blob(b"a"), entry_header("ofs-delta", 0) + b"\1" + zlib.compress(b"")),
}


@pytest.mark.parametrize("message", FAULTS)
def test_malformed_packs_are_refused(message: str) -> None:
    with pytest.raises(IntegrityError, match=message):
        read(FAULTS[message])


def test_every_truncation_is_refused_even_with_a_new_checksum() -> None:
    delta = entry_header("ref-delta", 2) + bytes(20) + zlib.compress(b"ab")
    body = pack_of(blob(b"a" * 3000), delta, blob(b""))[:-20]
    assert len(read(sealed(body))) == 3
    for length in range(len(body)):
        with pytest.raises(IntegrityError):
            read(sealed(body[:length]))


def test_the_limit_applies_before_inflating() -> None:
    assert len(read(pack_of(blob(b"ab"), blob(b"cd")), 4)) == 2
    with pytest.raises(PolicyError, match="more than 4 bytes"):
        read(pack_of(blob(b"ab"), entry_header("blob", 3) + b"not zlib"), 4)


# git reads the same sizes as the pack reader, also those that are too large to store in a test.


def test_git_reads_the_same_sizes_up_to_2_to_the_40(tmp_path: Path) -> None:
    """The objects have no content: `git cat-file --batch-check` reads only their headers."""
    rng = Random(1)
    sizes = [size for bits in range(41) for size in ((1 << bits) - 1, 1 << bits, rng.getrandbits(bits))]
    names = [bytes([number]) + b"n" * 19 for number in range(len(sizes))]
    pack, rows, ours = HEADER.pack(b"PACK", 2, len(sizes)), b"", []
    for name, size in zip(names, sizes, strict=True):
        rows += len(pack).to_bytes(4) + name
        entry = entry_header(rng.choice(["commit", "tree", "blob", "tag"]), size) + zlib.compress(b"")
        pack += entry
        kind, read_size, _ = read_entry_header(entry)
        assert read_size == size
        ours.append(f"{name.hex()} {kind} {size}")
    pack = sealed(pack)
    # An index of version 1 begins with the number of names up to each first byte.
    counts = b"".join(min(first + 1, len(names)).to_bytes(4) for first in range(256))

    run_git(tmp_path, "init", "--bare", "--object-format=sha1")
    (tmp_path / "objects/pack/pack-sizes.pack").write_bytes(pack)
    (tmp_path / "objects/pack/pack-sizes.idx").write_bytes(sealed(counts + rows + pack[-20:]))
    asked = "".join(f"{name.hex()}\n" for name in names).encode()
    assert run_git(tmp_path, "cat-file", "--batch-check", stdin=asked).decode().splitlines() == ours
