"""The page that shows all machines, in a real browser."""

import socket
import subprocess
import sys
import time
from collections.abc import Callable
from random import Random

import msgspec
from browser import look
from machines import lan
from msgspec.structs import replace
from processes import Megalfs, ask, free_port

from megalfs.engine.protocol.health import ByteSources, Disk, Kept, ServerReport
from megalfs.fleet.core.machines import MachineState, SavedReport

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


def test_the_page_shows_idle_members_versions_sources_and_what_a_slow_machine_waits_for(
    megalfs: Megalfs,
) -> None:
    disk, ready = (
        Disk(path="/", total=100, free=50, ours=1),
        Kept(name="m", path="", seq=2, have=2, state="ready"),
    )
    fetching = replace(
        ready, have=1, have_version="aaaaaaaaaaaa", state="fetching", bytes=9000, done=10, rate=1000
    )
    servers = ServerReport("c" * 12, "failed", why="it exited with 1"), ServerReport("d" * 12, "starting")
    kept = {
        "idle": (),
        "canary": (replace(ready, name="m@canary", have_version="cccccccccccc", servers=servers),),
        "done": (replace(ready, have_version="bbbbbbbbbbbb", sources=ByteSources(2048, 3072, 4096)),),
        "quick1": (fetching,),
        "quick2": (fetching,),
        "slow": (replace(fetching, rate=10),),
    }
    states = [MachineState(name=name, at=name, kept=each, disk=disk) for name, each in kept.items()]
    states[-1] = replace(states[-1], waits_for="disk")
    megalfs.ok("auth", "init")
    saved = [SavedReport(bytes([number]) * 32, each, time.time()) for number, each in enumerate(states)]
    (megalfs.root / "fleet.json").write_bytes(msgspec.json.encode(saved))
    page = look(f"http://{megalfs.serve('tracker').address}/", megalfs.directory, until="2 of 5")
    for text in ("keeps nothing", "m bbbbbbbbbbbb", "m aaaaaaaaaaaa", "it waits for its disk"):
        assert text in page.text
    assert "came from: outside 2.0 KiB, neighbours 3.0 KiB, own disk 4.0 KiB" in page.text
    for text in ("it exited with 1", f"m@canary {'d' * 12}", "starting"):
        assert text in page.text
    assert "canary: follows m@canary" in page.markup
    assert "Legend" in page.text
    assert "href=" not in page.markup, "another machine shows its page only to itself"
    assert not page.faults


def test_a_path_that_waits_for_a_load_is_not_shown_as_arriving(megalfs: Megalfs) -> None:
    why = "the path has waited; megalfs keep m --now"
    kept = Kept(
        name="m", path="", seq=2, have=1, version="b" * 12, have_version="a" * 12, bytes=9, done=9, waited=300, why=why
    )  # fmt: skip
    state = MachineState(
        name="gpu1", at="gpu1", kept=(kept,), disk=Disk(path="/", total=100, free=50, ours=1)
    )
    megalfs.ok("auth", "init")
    (megalfs.root / "fleet.json").write_bytes(
        msgspec.json.encode([SavedReport(bytes(32), state, time.time())])
    )
    url = f"http://{megalfs.serve('tracker').address}/"
    page = look(url, megalfs.directory, until="1 waits for a load", width=400, picture="waiting.png")
    assert f"m stays {'a' * 12}, and {'b' * 12} is here" in page.text
    assert "5 min" in page.text
    assert page.text.count(why) == 1
    assert "Arriving" not in page.text
    assert page.width <= 400
    assert not page.faults


def test_the_page_shows_a_checkpoint_and_the_loss_of_a_copy(new_node: Callable[[str], Megalfs]) -> None:
    head, other = new_node("head"), new_node("other")
    head.environ["MEGALFS_HOST"], other.environ["MEGALFS_HOST"] = "head", "other"
    address = f"127.0.0.1:{free_port()}"
    (other.directory / "ticket").write_text(head.ok("cluster", "init", "--address", address).out)
    head.serve("node", "start", "--addr", "127.0.0.1:0", listen=address)
    other.ok("cluster", "join", "ticket")
    second = other.serve("node", "start", "--addr", "127.0.0.1:0")
    (head.directory / "step").mkdir()
    (head.directory / "step" / "weights").write_bytes(Random(0).randbytes(3 << 20))
    run = f"megalfs.Checkpoints('run7', root={str(head.root)!r})"
    save = f"import megalfs\nwith {run} as run: run.save('step', step=500)"
    subprocess.run([sys.executable, "-c", save], cwd=head.directory, env=head.environ, check=True)

    url = f"http://{address}/"
    page = look(url, head.directory, until="1 stored version has all its copies", picture="checkpoint.png")
    for text in ("run7", "checkpoint · step 500 · 3.0 MiB", "2 copies, over 2 machines"):
        assert text in page.text
    assert not page.faults
    assert head.ok("versions", "run7").out[:12] not in ask(address, "/v1/checkpoints").body.decode()
    second.stop()
    page = look(url, head.directory, until="1 stored version lacks copies", width=400)
    assert "1 of 2 copies" in page.text
    assert page.width <= 400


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
            assert f"<span>{socket.gethostname().split('.')[0]}</span></div>" in page.markup, (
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
