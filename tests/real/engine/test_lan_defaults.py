"""Two people on one LAN with default settings and ports: what one types, and what the other one types then."""

import re

from machines import Lan, lan
from processes import wait_until

__all__ = ["lan"]

CONTENT = bytes(range(256)) * 4000


def test_a_seeded_file_is_found_by_its_oid(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    (ann.home / "model.bin").write_bytes(CONTENT)
    oid = ann.ok("sha256sum model.bin").out.split()[0]
    ann.start("megalfs seed model.bin", until="serving")
    screen = bob.tty(f"megalfs pull {oid} -o model.bin")
    assert screen.code == 0, screen.text
    assert (bob.home / "model.bin").read_bytes() == CONTENT
    assert "/bob/model.bin" in "".join(screen.lines), screen.text  # a long path goes on in the next line


def test_machines_that_run_docker_find_each_other(lan: Lan) -> None:
    """Each machine also has 172.17.0.1, so that address always leads to the local machine."""
    machines = [lan[name] for name in ("ann", "bob", "cy")]
    for machine in machines[:2]:
        machine.ok(
            "ip link add docker0 type bridge; ip link set docker0 up; ip addr add 172.17.0.1/16 dev docker0"
        )
    ann, *others = machines
    (ann.home / "model.bin").write_bytes(CONTENT)
    oid = ann.ok("sha256sum model.bin").out.split()[0]
    ann.start("megalfs seed model.bin", until="serving")
    for machine in others:
        machine.ok(f"megalfs pull {oid}")


def test_a_node_whose_machine_changes_networks_is_found_again(lan: Lan) -> None:
    ann, bob = lan["ann"], lan["bob"]
    (ann.home / "model.bin").write_bytes(CONTENT)
    oid = ann.ok("sha256sum model.bin").out.split()[0]
    ann.ok(f"ip addr del {ann.address}/16 dev eth0")
    ann.start("megalfs seed model.bin", until="serving")  # before there is any network
    for address in ("10.77.9.1", "10.77.9.2"):
        ann.ok(f"ip addr flush dev eth0; ip addr add {address}/16 dev eth0")
        wait_until(
            lambda: bob.run(f"megalfs pull {oid} -o got --wait-peers 3").code == 0,
            f"ann is found at {address}",
        )
        bob.ok("rm -r got .megalfs")


def test_a_pull_goes_on_from_another_address(lan: Lan) -> None:
    """From wifi to cable: TCP would keep the old connections for many minutes, and nothing would come by them."""
    ann, bob = lan["ann"], lan["bob"]
    ann.ok("head -c 30000000 /dev/urandom > model.bin")
    link = ann.start("megalfs seed model.bin", until="megalfs pull").out.strip()
    pulling = bob.terminal(f"megalfs pull {link} --limit-down 2M", columns=100)

    def percent() -> int:
        """What is here while a peer sends."""
        assert pulling.process.poll() is None, f"the pull ended early: {pulling.lines}"
        found = [re.search(r"(\d+)%.* peers=1", line) for line in pulling.lines]
        return max((int(each[1]) for each in found if each), default=0)

    wait_until(lambda: percent() > 3, "the pull has begun")
    bob.ok("ip addr flush dev eth0")
    before = percent()
    bob.ok("ip addr add 10.77.9.1/16 dev eth0")
    wait_until(lambda: percent() > before + 10, "the same peer sends to the new address")
    pulling.interrupt()


def test_a_push_ends_when_its_machine_gets_another_address(lan: Lan) -> None:
    """It cannot go on, and TCP would say so after a quarter of an hour."""
    ann, bob = lan["ann"], lan["bob"]
    author = "git config --global user.name x; git config --global user.email x@x"
    key = bob.ok("megalfs auth init --json").records[0]["key"]
    ann.ok(
        f"{author}; git init -q -b main work; cd work; git commit -q --allow-empty -m x; megalfs repo add --allow {key}"
    )
    ann.start("megalfs node start", until="serving")
    peer = ann.ok("megalfs auth show --json").records[0]["key"]
    bob.ok(f"{author}; git clone -q 'p2p://{peer}/work.git?addr={ann.address}:7427' work")
    work = bob.home / "work"
    hook = work / ".git" / "hooks" / "pre-push"  # git runs it when it has heard what is there
    hook.write_text("#!/bin/sh\nip addr flush dev eth0; ip addr add 10.77.9.1/16 dev eth0\n")
    hook.chmod(0o755)
    bob.ok("git commit -q --allow-empty -m more", cwd=work)
    assert bob.run("git push origin main:more", cwd=work).code != 0
    hook.unlink()
    bob.ok("git push origin main:more", cwd=work)


def test_a_node_is_asked_as_one_whatever_names_it(lan: Lan) -> None:
    """The right address in a wrong form; and a name under a key that was not accepted: the error says what to type."""
    ann, bob = lan["ann"], lan["bob"]
    (ann.home / "model.bin").write_bytes(CONTENT)
    oid = ann.ok("sha256sum model.bin").out.split()[0]
    ann.ok("megalfs publish model.bin --name weights --reader all")
    ann.start("megalfs node start", until="serving")
    url = f"http://{ann.address}:7427"
    for flags in (
        f"--tracker {url}", f"--tracker {ann.address}:7427", f"--peer {url}/", f"--origin {url}", f"--origin {url}/",
    ):  # fmt: skip
        bob.ok(f"rm -rf got .megalfs; megalfs pull {oid} -o got --no-discover {flags}")
        assert (bob.home / "got").read_bytes() == CONTENT, flags
    bob.ok(f"rm -rf got .megalfs; megalfs pull {url}/v1/file/{oid} -o got --no-discover")
    refused = bob.run(f"megalfs pull {url}/model.bin")
    assert (refused.code, "is a URL" in refused.err) == (2, True)
    refused = bob.run("megalfs pull weights")
    assert refused.code == 10
    bob.ok(refused.err.split("if you trust that machine and key: ")[1])
    assert (bob.home / "weights").read_bytes() == CONTENT
