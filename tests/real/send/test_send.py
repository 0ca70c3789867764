"""`send` and `receive` through a relay."""

import os
import signal
from pathlib import Path

import pytest
from gateways import behind_gateway, capture
from machines import Lan, lan
from processes import Running, wait_until

from megalfs.engine.disk.partial_state import read_state

__all__ = ["lan"]


def test_the_relay_carries_everything_and_reads_nothing(lan: Lan) -> None:
    hub = lan["hub"]
    ann, bob = (
        behind_gateway(lan, name, at, ports="fully-random") for at, name in enumerate(("ann", "bob"), 1)
    )
    hub.environ["MEGALFS_RELAY"] = "true"
    hub.start("megalfs tracker", until="tracker on")
    ann.ok("mkdir holiday; cd holiday; head -c 3000000 /dev/urandom > film; echo dear diary > a; echo b > b")
    with capture(hub) as heard:
        sender = ann.terminal("megalfs send holiday --tracker http://hub:7427 --limit-up 2M", columns=200)
        wait_until(lambda: any(line.startswith("megalfs receive") for line in sender.lines), "the code")
        command = sender.lines[-1]
        screens = [bob.tty(command), sender.wait()]
    for screen in screens:
        assert screen.code == 0, screen.text
        assert b"holiday: " in screen.raw, "no progress bar"
        assert "no relay" not in screen.text
    ann.ok(f"diff -r holiday {bob.home / 'holiday'}")
    assert len(heard[0]) > 1_000_000
    for secret in ("dear diary", "holiday", command.split()[2]):
        assert secret.encode() not in heard[0]
    codes = []

    def tracker_answers() -> bool:
        """On a busy machine the short wait can end before the tracker's first answer."""
        done = bob.run(f"{command} --wait-peers 3 -o again")
        codes.append(done.code)
        return "does not answer" not in done.err

    wait_until(tracker_answers, "the tracker answers")
    assert codes[-1] == 3


@pytest.mark.parametrize("fault", ["full", "interrupted"])
def test_send_fails_if_the_receiver_cannot_write_to_stdout(new_node, fault) -> None:
    relay, ann, bob = map(new_node, ("relay", "ann", "bob"))
    relay.environ["MEGALFS_RELAY"] = "true"
    flags = ["--tracker", f"http://{relay.serve('tracker').address}"]
    (ann.directory / "dump").write_bytes(bytes(3_000_000))
    sender = ann.start("send", "dump", *flags)
    wait_until(lambda: "\n" in sender.out, "the code")
    os.mkfifo(pipe := bob.directory / "pipe")
    bob.prefix = ["sh", "-c", 'exec "$@" >"$0"', "/dev/full" if fault == "full" else str(pipe)]
    receiver = bob.start("receive", sender.out.strip(), *flags, "-o", "-")
    if fault == "full":
        assert "a new code" in receiver.wait().err
    else:
        with pipe.open("rb") as stalled:
            assert stalled.read(1)
            assert "Fatal" not in receiver.stop().err
    assert "the receiver gave up" in sender.wait().err


def start_sending(new_node, path: Path, *more: str) -> tuple[Running, list[str]]:
    """A sender, and the arguments that receive from it."""
    flags = ["--tracker", f"http://{new_node('relay').serve('tracker').address}"]
    sender = new_node("ann").start("send", path, *more, *flags)
    wait_until(lambda: "\n" in sender.out, "the code")
    return sender, ["receive", sender.out.strip(), *flags]


def test_a_file_that_was_touched_is_still_sent(new_node, tmp_path: Path) -> None:
    (film := tmp_path / "film").write_bytes(os.urandom(3_000_000))
    sender, receive = start_sending(new_node, film)
    os.utime(film, (1, 1))
    new_node("bob").ok(*receive, "-o", tmp_path / "got")
    assert (tmp_path / "got").read_bytes() == film.read_bytes()
    assert sender.wait().code == 0


def test_the_sender_names_a_file_that_has_changed(new_node, tmp_path: Path) -> None:
    (film := tmp_path / "film").write_bytes(os.urandom(3_000_000))
    sender, receive = start_sending(new_node, film)
    film.write_bytes(os.urandom(3_000_000))
    assert new_node("bob").run(*receive, "--wait-peers", "4").code != 0
    assert f"{str(film)!r} has changed" in sender.wait().err
    assert "megalfs publish" not in sender.err


def test_a_refused_directory_leaves_the_code_valid(new_node, tmp_path: Path) -> None:
    for name in ("photos/new", "photos/old", "got/old"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    sender, receive = start_sending(new_node, tmp_path / "photos")
    hint = new_node("bob").run(*receive, "-o", tmp_path / "got").err.splitlines()[-1]
    assert "--force" in hint
    assert not (tmp_path / "got/new").exists()
    new_node("cy").ok(*receive, "-o", tmp_path / "got", "--force")
    assert sender.wait().code == 0


def test_a_closed_terminal_leaves_no_copy_of_stdin(new_node, tmp_path: Path) -> None:
    ann = new_node("ann")
    (temporary := tmp_path / "temporary").mkdir()
    (ann.directory / "dump").write_text("dear diary")
    ann.environ["TMPDIR"] = str(temporary)
    ann.prefix = ["env", "--default-signal=HUP", "sh", "-c", 'exec "$@" <"$0"', str(ann.directory / "dump")]
    sender = ann.start("send", "-", "--tracker", f"http://{new_node('relay').serve('tracker').address}")
    wait_until(lambda: "\n" in sender.out, "the code")
    assert list(temporary.rglob("stdin"))
    sender.process.send_signal(signal.SIGHUP)
    assert sender.wait().code != 0
    assert not list(temporary.iterdir())


@pytest.mark.parametrize("sent", ["films", "films/film"])
def test_the_receiver_ends_when_the_sender_is_stopped(new_node, tmp_path: Path, sent: str) -> None:
    for name in ("films", "got"):
        (tmp_path / name).mkdir()
    (tmp_path / "films/film").write_bytes(os.urandom(20_000_000))
    sender, receive = start_sending(new_node, tmp_path / sent, "--limit-up", "500K")
    receiver = new_node("bob").start(*receive, "-o", tmp_path / "got")
    wait_until(lambda: any((tmp_path / "got").rglob("*film*")), "the transfer begins")
    assert sender.stop(signal.SIGINT).code == 130
    done = receiver.wait(timeout_s=45)
    assert done.code == 5
    assert "the sender stopped" in done.err
    assert "a new code" in done.err


def test_an_interrupted_receiver_names_its_part_file(new_node, tmp_path: Path) -> None:
    (film := tmp_path / "film").write_bytes(os.urandom(30_000_000))
    _, receive = start_sending(new_node, film, "--limit-up", "2M")
    receiver = new_node("bob").start(*receive, "-o", tmp_path / "got")

    def has_a_chunk() -> bool:
        return any(
            state and state.bits().count for state in map(read_state, tmp_path.glob("*.megalfs-state"))
        )

    wait_until(has_a_chunk, "the first chunk")
    done = receiver.stop(signal.SIGINT)
    [part] = tmp_path.glob("*.megalfs-part")
    assert done.code == 130
    assert str(part) in done.err


def test_several_paths_arrive_in_one_directory(new_node, tmp_path: Path) -> None:
    names = ["m-1.gguf", "m-2.gguf", "notes/a.txt"]
    for name in (*names, "notes/b.log", "other/m-1.gguf"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    first, more = tmp_path / names[0], [tmp_path / names[1], tmp_path / "notes", "--exclude", "*.log"]
    sender, receive = start_sending(new_node, first, *more)
    new_node("bob").ok(*receive, "-o", got := tmp_path / "got")
    found = {str(each.relative_to(got)): each.read_text() for each in got.rglob("*") if each.is_file()}
    assert found == {name: name for name in names}
    assert sender.wait().code == 0
    twice = new_node("cy").run("send", first, tmp_path / "other/m-1.gguf", *receive[2:])
    assert "several PATHs are named" in twice.err
