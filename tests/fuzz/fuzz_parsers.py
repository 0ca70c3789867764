"""Feeds mutations of valid encodings to every parser of untrusted bytes.

Invariant: for any input, a parser either returns or raises a MegalfsError, never any other error.

    python tests/fuzz/fuzz_parsers.py [--seconds 60] [--seed N]
"""

import argparse
import io
import itertools
import random
import secrets
import struct
import time
import zipfile
from array import array
from collections.abc import Callable

import msgspec

import megalfs_ext
from megalfs.engine.chunk.chunker import plan_layout
from megalfs.engine.chunk.manifest import Manifest
from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.formats.checkpoints import tensors_in
from megalfs.engine.formats.ids import ManifestId, Oid
from megalfs.engine.formats.layout import Plain, Reading
from megalfs.engine.formats.manifest_fields import encode_manifest
from megalfs.engine.formats.pointer import Pointer
from megalfs.engine.formats.profile import DEFAULT_PROFILE
from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.codec import Decoder, encode
from megalfs.engine.protocol.link import Link
from megalfs.engine.protocol.messages import HaveRuns, Request
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.protocol.tracker import TrackerAnnouncement
from megalfs.errors import MegalfsError
from megalfs.forge.board.core.notes import Note, NoteAuthor
from megalfs.forge.dht.core import bencode
from megalfs.forge.dht.core.cards import Card
from megalfs.forge.dht.core.server_urls import ServerUrl
from megalfs.forge.repos.core.announcements import FileBody, NodeBody, announce, parse_announcement
from megalfs.forge.repos.core.bundle_protocol import Chunk, Start
from megalfs.forge.repos.core.bundle_protocol import decode as decode_bundle
from megalfs.forge.repos.core.bundle_protocol import encode as encode_bundle
from megalfs.forge.repos.core.gossip_frames import Announce, Want
from megalfs.forge.repos.core.gossip_frames import decode as decode_gossip
from megalfs.forge.repos.core.gossip_frames import encode as encode_gossip
from megalfs.forge.repos.core.repo_state import BundleRef, RepoState, SignedState
from megalfs.forge.repos.core.repoid import RepoId, RepoUrl
from megalfs.hub.private import parsing
from megalfs.remotes.lfs_links import parse_offer
from megalfs.syntax.hostport import HostPort

OID = Oid(bytes(range(32)))


def manifest() -> bytes:
    """An encoded manifest of a small blob."""
    content = bytes(range(256)) * 600
    ends = megalfs_ext.cut_points(content, 64 << 10, 256 << 10, 1 << 20)
    lengths = [int(ends[0]), *(int(b - a) for a, b in itertools.pairwise(ends))]
    return encode_manifest(
        oid=Oid(megalfs_ext.sha256(content)),
        size=len(content),
        profile=DEFAULT_PROFILE.id,
        layout=Plain("no-header"),
        lengths=array("I", lengths).tobytes(),
        blake3=megalfs_ext.blake3_many(content, ends),
        sha256=megalfs_ext.sha256_many(content, ends),
        states=b"",
    )


PRIVATE = SigningKey(b"f" * 32)


def state() -> bytes:
    """A signed state of a repository."""
    root = "a" * 40
    made = RepoState(
        name="tiny", root=root, creator=PRIVATE.public, seq=1, previous=None, created=0, expires=1,
        branch="refs/heads/main", refs={"refs/heads/main": root}, bundles=(BundleRef(OID, 7),),
    )  # fmt: skip
    return SignedState.sign(PRIVATE, made).encode()


def between_nodes() -> dict[str, tuple[Callable[[bytes], object], list[bytes]]]:
    """Messages from peers. Mutated announcements are signed again, so that they reach their parser."""
    body = NodeBody("far", (HostPort("10.0.0.1", 9000),), (), "full", "0.1", "0" * 64)
    file = FileBody(OID, 5, RepoId.of("a" * 40, PRIVATE.public), 7)
    announced = [announce(PRIVATE, 1, each) for each in (body, file)]
    gossip = [Announce(16, announced[0].signature, announced[0].payload), Want((PRIVATE.public,))]
    return {
        "gossip": (decode_gossip, [encode_gossip(each) for each in gossip]),
        "node announcement": (
            lambda data: parse_announcement(data, PRIVATE.sign("gossip", data)),
            [each.payload for each in announced],
        ),
        "state": (SignedState.parse, [state()]),
        "bundle": (
            decode_bundle,
            [encode_bundle(each) for each in (Start(5, "a.bundle"), Chunk(0, b"hello"))],
        ),
        "note": (
            Note.read,
            [NoteAuthor.of(PRIVATE).write(kind=1621, tags=[("t", "x")], content="", now=1).encode()],
        ),
        "repository url": (
            lambda data: RepoUrl.parse(data.decode("latin-1")),
            [f"p2p://{PRIVATE.public}/tiny.git?addr=127.0.0.1:9&via=quic".encode()],
        ),
        "dht packet": (bencode.decode, [b"d1:rd2:id3:abc6:valuesl6:abcdefee1:ti7ee"]),
        "card": (
            lambda data: Card.parse([data]),
            Card("Ann", "", body.addresses, {"a": {"main": "a" * 40}}).encode(),
        ),
        "server url": (
            lambda data: ServerUrl.parse(data.decode("latin-1")),
            [b"gittorrent://a:b@example.org:8443/c"],
        ),
        "lfs offer": (parse_offer, [b'{"oid":"%s","size":5,"http":["127.0.0.1:7427"]}' % str(OID).encode()]),
    }


def read_announcement(data: bytes) -> None:
    """Parses a node's request as a tracker does (`engine/swarm/calls.py`)."""
    try:
        said = msgspec.msgpack.decode(data, type=TrackerAnnouncement)
    except msgspec.MsgspecError:
        return
    said.peer(PRIVATE.public, bytes(16), source="10.0.0.1")
    list(said.listing.blobs())


TENSOR_BYTES = 1 << 20  # the header of a small file is never read


def headers() -> list[bytes]:
    """A safetensors header and a GGUF header. Each describes one tensor of `TENSOR_BYTES`."""

    def text(octets: bytes) -> bytes:
        return struct.pack("<Q", len(octets)) + octets

    numbers = TENSOR_BYTES // 2
    table = b'{"w":{"dtype":"F16","shape":[%d],"data_offsets":[0,%d]}}' % (numbers, TENSOR_BYTES)
    gguf = b"GGUF" + struct.pack("<IQQ", 3, 1, 2)
    gguf += text(b"general.alignment") + struct.pack("<II", 4, 32)
    gguf += text(b"tokens") + struct.pack("<IIQ", 9, 8, 2) + text(b"a") + text(b"bc")
    gguf += text(b"w") + struct.pack("<IQIQ", 1, numbers, 1, 0)
    return [text(table), gguf + bytes(-len(gguf) % 32)]


def read_header(data: bytes) -> Reading:
    """Reads the start of a file whose tensor follows."""
    return plan_layout(data, len(data) + TENSOR_BYTES, DEFAULT_PROFILE)


def targets() -> dict[str, tuple[Callable[[bytes], object], list[bytes]]]:
    """Every parser with inputs that it accepts."""
    mid = ManifestId(bytes(32))
    frames = encode(HaveRuns(mid, (Run(0, 5), Run(9, 2)))) + encode(Request(mid, 3, 4))
    record = NameRecord(name="llama", oid=OID, size=7, manifest=mid, kind="blob", seq=1, expires=2)
    announcement = msgspec.msgpack.encode(
        TrackerAnnouncement(host="", port=7427, labels=Labels(), whole=OID.raw, partial=OID.raw)
    )
    return {
        "codec": (lambda data: Decoder().feed(data), [frames]),
        "manifest": (Manifest.decode, [manifest()]),
        "manifest json": (Manifest.from_json, [Manifest.decode(manifest()).to_json()]),
        "layout": (read_header, headers()),
        "checkpoint": (read_checkpoint, checkpoints()),
        "tree": (Tree.decode, [Tree.of([TreeEntry("a/b.bin", False, OID, 7)]).encode()]),
        "link": (
            lambda data: Link.parse(data.decode("latin-1")),
            [
                f"megalfs:{OID},name=a,size=7,key={PRIVATE.public},peer=h:1,origin=http://o/a".encode(),
                f"megalfs:{OID}?name=a&size=7&peer=h:1&tracker=http://t:1".encode(),
            ],
        ),
        "pointer": (Pointer.parse, [Pointer(OID, 12).encode()]),
        "name": (SignedName.parse, [SignedName.sign(PRIVATE, record).encode()]),
        "announcement": (read_announcement, [announcement]),
        **between_nodes(),
        **uploads(),
    }


def uploads() -> dict[str, tuple[Callable[[bytes], object], list[bytes]]]:
    """What the Hub's clients send. The formats are those of xet-core's `cas_object` and `mdb_shard`."""

    def read_xorb(data: bytes) -> object:
        def read(size: int, offset: int) -> bytes:
            return data[offset : offset + size]

        return [parsing.unpacked(read, each) for each in parsing.chunks_of(read)]

    # One LZ4 frame with a stored block of five bytes.
    frame = bytes.fromhex("04224d18604082") + struct.pack("<I", 5 | 1 << 31) + b"hello" + bytes(4)
    chunks = [(0, b"hello"), (1, frame), (2, frame)]
    xorb = b"".join(struct.pack("<II", len(each) << 8, scheme | 5 << 8) + each for scheme, each in chunks)
    entries = [(0, 0, 0, 0), (3 << 30, 1, 0, 0), (0, 15, 0, 3), (0, 0, 0, 0), (0, 0, 0, 0)]
    shard = b"".join(OID.raw + struct.pack("<4I", *each) for each in entries) + b"\xff" * 48
    lines = [
        b'{"key": "file", "value": {"path": "a/b", "content": "aGk=", "encoding": "base64"}}',
        b'{"key": "lfsFile", "value": {"path": "w", "oid": "%s", "size": 7}}' % str(OID).encode(),
    ]
    return {
        "xorb": (read_xorb, [xorb]),
        "shard": (parsing.shard_files, [shard]),
        "commit": (parsing.commit_line, lines),
    }


def checkpoints() -> list[bytes]:
    """Two zip archives in a row, and an ONNX model with one initializer."""
    with zipfile.ZipFile(file := io.BytesIO(), "w") as members:
        members.writestr(zipfile.ZipInfo("archive/data/0"), bytes(40))
    return [2 * file.getvalue(), bytes.fromhex("0809 3a0a 2a08 0804 4a04 01020304")]


def read_checkpoint(data: bytes) -> None:
    """Invariant: every read starts within the file, and the tensors lie within it."""

    def read(size: int, offset: int) -> bytes:
        assert 0 <= offset <= len(data)
        return data[offset : offset + size]

    assert all(0 <= each.offset <= len(data) - each.length for each in tensors_in(read, len(data)))


def mutate(data: bytes, rng: random.Random) -> bytes:
    """A few bytes changed, cut out, doubled or made extreme."""
    mutated = bytearray(data)
    for _ in range(rng.randint(1, 6)):
        at = rng.randrange(len(mutated) + 1)
        match rng.randrange(5):
            case 0 if at < len(mutated):
                mutated[at] = rng.randrange(256)
            case 1:
                del mutated[at : at + rng.randint(1, 16)]
            case 2:
                mutated[at:at] = mutated[at : at + rng.randint(1, 64)]
            case 3:
                mutated[at : at + 4] = rng.choice([b"\xff" * 4, bytes(4), b"\x7f\xff\xff\xff", b"9999"])
            case _:
                mutated = mutated[:at]
    return bytes(mutated)


def main() -> None:
    """Mutates until the time is over."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=secrets.randbits(32))
    args = parser.parse_args()
    rng = random.Random(args.seed)
    found = targets()
    deadline, count = time.monotonic() + args.seconds, 0
    while time.monotonic() < deadline:
        name = rng.choice(list(found))
        parse, inputs = found[name]
        data = mutate(rng.choice(inputs), rng)
        try:
            try_one(parse, data)
        except Exception:
            print(f"seed {args.seed}, input {count}: {name} fails on {data.hex()}")
            raise
        count += 1
    print(f"{count} inputs, seed {args.seed}: every one parsed, or refused with an error of ours")


def try_one(parse: Callable[[bytes], object], data: bytes) -> None:
    """Our errors are fine."""
    try:
        parse(data)
    except MegalfsError:
        return


if __name__ == "__main__":
    main()
