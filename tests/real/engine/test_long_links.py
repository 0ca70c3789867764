"""Pulls between network namespaces, over a link with a delay and over a fast one. Some nodes run the last release."""

import filecmp
import hashlib
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import netns
import pytest
from common import make_model
from far_servers import Version, start_nginx
from last_version import last
from processes import REPOSITORY
from real.parts import debian, need
from wan import Link, wan

__all__ = ["last"]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    if (why := netns.why_not()) is not None or not Path("/dev/net/tun").exists():
        pytest.skip(why or "this machine has no tap devices")
    need(debian("vde-switch", "vde_switch"))
    need(debian("vde-wirefilter", "wirefilter"))
    with ExitStack() as made:
        yield made


def pull(version: Version, host: netns.Host, *argv: str) -> None:
    """Runs a pull, which must warn of nothing."""
    command = host.command(version.command(host, "pull", *argv, "--json"))
    done = subprocess.run(command, env=version.environ, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("link", [Link(100, 400), Link()], ids=["long", "fast"])
@pytest.mark.parametrize("way", ["old to new", "new to old", "new to new"])
def test_versions_pull_from_each_other(stack: ExitStack, last: Path, tmp_path: Path, way: str, link) -> None:
    """A long link gets more lanes, and a fast one longer blocks."""
    served = tmp_path / "served"
    make_model(served / "model.safetensors", 16 if link.round_trip_ms else 256)
    for number in range(6):
        (served / str(number)).write_bytes(Random(number).randbytes(1_100_000))
    [far], [near] = stack.enter_context(wan(link, tmp_path, far=1, near=1, congestion="reno"))
    checkouts = {"old": last, "new": REPOSITORY}
    gives, takes = (
        Version(tmp_path, checkouts[name], f"{name}{at}") for at, name in enumerate(way.split(" to "))
    )
    _, text = gives.serve(stack, far, "seed", str(served))
    pull(takes, near, text, "-o", str(tmp_path / "pulled"))
    names = [path.name for path in served.iterdir()]
    assert filecmp.cmpfiles(served, tmp_path / "pulled", names, shallow=False)[0] == names
    assert far.bytes_sent() < sum(
        path.stat().st_size for path in served.iterdir()
    )  # compressed, and none twice


def test_an_origin_that_refuses_further_connections_is_read_with_fewer(
    stack: ExitStack, tmp_path: Path
) -> None:
    need(debian("nginx", "nginx"))
    [far], [near] = stack.enter_context(wan(Link(), tmp_path, far=1, near=1, congestion="reno"))
    model = make_model(tmp_path / "served" / "model.safetensors", 24)
    start_nginx(stack, far, model.parent, tmp_path, more="limit_rate 4m; limit_conn clients 3;")
    with model.open("rb") as file:
        oid = hashlib.file_digest(file, "sha256").hexdigest()
    arguments = [oid, "--origin", f"http://{far.address}/{model.name}", "-o", str(tmp_path / "pulled")]
    pull(Version(tmp_path), near, *arguments)
    assert filecmp.cmp(model, tmp_path / "pulled", shallow=False)
    assert 0 < (tmp_path / f"nginx-{far.address}.log").read_text().count("limiting connections") <= 4
