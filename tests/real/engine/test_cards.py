"""Pulls between network namespaces whose flows are capped, or that have several cards."""

import filecmp
import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest
from cloud import address_on, bytes_sent, cloud, set_card, why_not
from common import make_model
from far_servers import Version
from processes import wait_until
from real.parts import debian, need
from wan import started

MIB = 1 << 20


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    need(debian("nftables", "nft"))
    if (why := why_not()) is not None:
        pytest.skip(why)
    with ExitStack() as made:
        yield made


class Pair:
    """A seeder of weights, and a machine that knows its first address."""

    def __init__(
        self, stack: ExitStack, work: Path, cards_mbit: Sequence[int], *, mib: int, cap_mbit: int = 0
    ) -> None:
        self.stack, self.version = stack, Version(work)
        self.head, self.gpu = stack.enter_context(cloud(2, cards_mbit, cap_mbit=cap_mbit))
        self.model, self.pulled = make_model(work / "model.safetensors", mib), work / "pulled"
        (secret := work / "secret").write_text("ab" * 32)
        self.member = {"MEGALFS_CLUSTER_SECRET": str(secret)}

    def seed(self, **environ: str) -> None:
        environ |= self.member | {"MEGALFS_DISCOVER": "false"}
        _, link = self.version.serve(
            self.stack, self.head, "seed", str(self.model), "--reader", "all", **environ
        )
        self.link = ",".join(each for each in link.split(",") if not each.startswith("peer="))

    def begin(self, *argv: str, is_member: bool = True, **environ: str) -> subprocess.Popen[str]:
        argv = ("pull", self.link, "--peer", f"{self.head.address}:7427", "-o", str(self.pulled), "-q", *argv)
        environ |= self.version.environ | {"MEGALFS_DISCOVER": "false"} | (self.member if is_member else {})
        command = self.gpu.command(self.version.command(self.gpu, *argv))
        return self.stack.enter_context(started(command, env=environ, stderr=subprocess.PIPE))

    def finish(self, pull: subprocess.Popen[str]) -> list[float]:
        """Returns what the two cards of the seeder have sent, in sizes of the file."""
        assert (pull.communicate(timeout=90)[1], pull.returncode) == ("", 0)
        assert filecmp.cmp(self.model, self.pulled, shallow=False)
        return [bytes_sent(self.head, card) / self.model.stat().st_size for card in (0, 1)]

    def connection_count(self) -> int:
        return subprocess.check_output(self.gpu.command(["ss", "-Htn", "state", "established"])).count(b"\n")


def test_lanes_multiply_where_flows_are_capped(stack: ExitStack, tmp_path: Path) -> None:
    pair = Pair(stack, tmp_path, [100, 100], mib=96, cap_mbit=4)
    pair.seed()
    pull = pair.begin(is_member=False)
    wait_until(lambda: pair.connection_count() > 16, "sixteen lanes")
    assert pair.finish(pull)[1] < 0.01, "a stranger learns no further address"


def test_a_limit_on_connections_costs_no_transfer(stack: ExitStack, tmp_path: Path) -> None:
    pair = Pair(stack, tmp_path, [100, 100], mib=32, cap_mbit=8)
    chain = "add chain ip t c { type filter hook input priority 0; }"
    rule = "add rule ip t c tcp dport 7427 ct state new ct count over 6 counter reject with tcp reset"
    subprocess.run(pair.head.command(["nft", f"add table ip t; {chain}; {rule}"]), check=True)
    pair.seed()
    assert pair.finish(pair.begin(is_member=False))[0] < 0.8
    refused = re.search(
        rb"packets (\d+)", subprocess.check_output(pair.head.command(["nft", "list table ip t"]))
    )
    assert 0 < int(refused[1]) < 50


def test_members_leave_a_slow_first_network_and_send_plain_only_where_allowed(
    stack: ExitStack, tmp_path: Path
) -> None:
    """Weights travel compressed on encrypted lanes alone, so the count of bytes shows the kind of lane."""
    pair, plain = Pair(stack, tmp_path, [5, 300], mib=64), {"MEGALFS_PLAIN_NETWORKS": "10.66.1.0/24"}
    pair.seed(**plain)
    slow, fast = pair.finish(pair.begin(**plain))
    assert slow < 0.15
    assert fast > 0.8


def test_a_further_path_is_encrypted_beside_a_plain_one(stack: ExitStack, tmp_path: Path) -> None:
    pair, plain = Pair(stack, tmp_path, [5, 300], mib=64), {"MEGALFS_PLAIN_NETWORKS": "10.66.0.0/24"}
    pair.seed(**plain)
    assert 0.5 < pair.finish(pair.begin(**plain))[1] < 0.72


@pytest.mark.parametrize("end", ["seeder", "puller"])
@pytest.mark.parametrize("setting", ["MEGALFS_LISTEN", "MEGALFS_ADVERTISE"])
def test_a_named_address_is_the_only_one(stack: ExitStack, tmp_path: Path, setting: str, end: str) -> None:
    pair = Pair(stack, tmp_path, [100, 100], mib=16)
    pair.seed(**({setting: f"{pair.head.address}:7427"} if end == "seeder" else {}))
    pull = pair.begin(**({setting: f"{pair.gpu.address}:7427"} if end == "puller" else {}))
    assert pair.finish(pull)[1] < 0.01


def test_two_addresses_that_a_user_names_add_up(stack: ExitStack, tmp_path: Path) -> None:
    pair = Pair(stack, tmp_path, [60, 60], mib=32)
    pair.seed()
    sent = pair.finish(pair.begin("--peer", f"{address_on(pair.head, 1)}:7427", is_member=False))
    assert min(sent) > 0.35 * sum(sent)


@pytest.mark.parametrize("card", [0, 1], ids=["the control connection's", "the other"])
def test_a_path_that_dies_costs_no_transfer(stack: ExitStack, tmp_path: Path, card: int) -> None:
    pair = Pair(stack, tmp_path, [60, 60], mib=48)
    pair.seed()
    pull = pair.begin()
    wait_until(lambda: bytes_sent(pair.head, 1) > 2 * MIB, "bytes on the second path")
    set_card(pair.head, card, "down")
    assert pull.poll() is None
    assert sum(pair.finish(pull)) < 0.9


def test_doctor_measures_the_speed_between_members(stack: ExitStack, tmp_path: Path) -> None:
    pair = Pair(stack, tmp_path, [40, 40], mib=1, cap_mbit=8)
    pair.seed()

    def doctor(environ: dict[str, str]) -> subprocess.CompletedProcess[str]:
        command = pair.gpu.command(
            pair.version.command(pair.gpu, "doctor", "--speed", pair.head.address, "--json")
        )
        return subprocess.run(command, env=pair.version.environ | environ, capture_output=True, text=True)

    (other := tmp_path / "other").write_text("cd" * 32)
    for stranger in {}, {"MEGALFS_CLUSTER_SECRET": str(other)}:
        assert "cluster" in doctor(stranger).stderr
    assert bytes_sent(pair.head, 0) < MIB
    done = doctor(pair.member)
    assert (done.returncode, done.stderr) == (0, "")
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert [each["id"] for each in found] == [
        "speed",
        "path",
        "path",
        "processor",
        "processor",
        "disk",
        "limit",
    ]
    assert re.search(r"\(0\.0[5-8] Gbit/s\)", found[0]["seen"])
    assert re.fullmatch(r"10.66.1.1: \d+ lanes, encrypted", found[2]["seen"])
