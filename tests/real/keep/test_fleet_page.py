"""The page that shows all machines, in a real browser."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from random import Random

import msgspec
from browser import look
from machines import lan
from processes import Megalfs, ask

from megalfs.engine.protocol.health import Disk, Kept
from megalfs.keep.core.fleet import MachineState, SavedReport

__all__ = ["lan"]

HOSTILE = "<img/src=x/onerror=document.title=1>"


def test_strings_from_other_machines_are_shown_as_plain_text(megalfs: Megalfs) -> None:
    kept = Kept(name=HOSTILE, path=HOSTILE, state="failed", why=HOSTILE)
    disk = Disk(path=HOSTILE, total=100, free=1, ours=1)
    state = MachineState(name=HOSTILE, at=HOSTILE, rack=HOSTILE, kept=(kept,), disk=disk)
    megalfs.ok("auth", "init")
    saved = [SavedReport(bytes(32), state, time.time())]
    (megalfs.root / "fleet.json").write_bytes(msgspec.json.encode(saved))
    tracker = megalfs.serve("tracker")
    page = look(f"http://who:word@{tracker.address}/", megalfs.directory, until="1 needs you")
    assert page.text.count(HOSTILE) >= 5, "machine, rack, model, disk and what is wrong"
    assert "<img" not in page.markup
    assert page.title != "1"


def test_the_page_fits_desktop_and_phone_screens(megalfs: Megalfs) -> None:
    """In light and dark mode. The screenshots stay in the test's directory, for work on the page."""
    for name in ("llama-4-scout", "minilm"):
        (megalfs.directory / name).write_bytes(name.encode() * 1_000_000)
        megalfs.ok("publish", name, "--name", name)
    megalfs.environ |= {"MEGALFS_KEEP": f"llama-4-scout minilm nobody-signed-this-{'x' * 80}"}
    node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    megalfs.ok("keep", "llama-4-scout", "minilm")
    papers = []
    for is_dark in (False, True):
        for width in (1600, 400):
            picture = f"{width}-{'dark' if is_dark else 'light'}.png"
            page = look(
                f"http://{node.address}/", megalfs.directory, until="1 needs you",
                width=width, is_dark=is_dark, picture=picture,
            )  # fmt: skip
            assert page.width <= width, "nothing overflows the window"
            assert not page.faults
            assert f"<span>{socket.gethostname().split('.')[0]}</span></a>" in page.markup, (
                "a tile has its host name"
            )
            assert "12.4 MiB" in page.text
            assert (megalfs.directory / picture).stat().st_size > 5000
            papers.append(page.paper)
    assert papers[0] == papers[1] != papers[2] == papers[3]


def test_a_seeding_node_shows_its_files_readers_and_transfers(new_node: Callable[[str], Megalfs]) -> None:
    ann, bob = new_node("ann"), new_node("bob")
    reader, hostile = bob.ok("auth", "init").out.strip(), "<img src=x onerror=document.title=1>"
    (ann.directory / "model.bin").write_bytes(Random(0).randbytes(30_000_000))
    (ann.directory / hostile).write_bytes(b"private")
    oid = ann.ok("publish", "model.bin", "--json").records[0]["oid"]
    ann.ok("publish", hostile, "--reader", reader)
    node = ann.serve("seed", "model.bin", "--limit-up", "500kB")
    bob.start("pull", oid, "--peer", node.address)
    for width in (1200, 400):
        url, picture = f"http://{node.address}/", f"{width}.png"
        page = look(url, ann.directory, until="1 machine is fetching", width=width, picture=picture)
        for text in ("serves 2 files", "28.6 MiB", "anyone can read it", f"readers: {reader}", hostile):
            assert text in page.text
        assert "model.bin to 127.0.0.1:" in page.text
        assert "<img" not in page.markup
        assert page.width <= width
        assert not page.faults
    document = ask(node.address, "/v1/served").body.decode()
    assert oid[:12] not in document
    assert str(ann.directory) not in document
