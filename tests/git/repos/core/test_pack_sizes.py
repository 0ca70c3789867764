"""git reads the same sizes as the pack reader, also those that are too large to store in a test."""

from __future__ import annotations

import hashlib
import zlib
from pathlib import Path
from random import Random

from megalfs.git.gitcmd import run_git
from megalfs.git.repos.core.pack import HEADER, entry_header, read_entry_header


def sealed(body: bytes) -> bytes:
    return body + hashlib.sha1(body).digest()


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
