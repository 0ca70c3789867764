"""What `doctor --speed` concludes from a measurement. tests/real/engine/test_cards.py measures."""

import pytest
from msgspec.structs import replace

from megalfs.cli.doctor_speed import limit_of
from megalfs.engine.swarm.speed import End, Result

IDLE = End(cores=64, busy_share=0.1, has_lock=True, limit=0.0, confined_by="")


@pytest.mark.parametrize(
    ("rate", "disk_rate", "there", "is_encrypted", "limit", "fix"),
    [
        (1e9, 9e9, {}, True, "link", "no setting helps"),
        (1e9, 5e8, {"busy_share": 1.0}, True, "disk", "durable = false"),
        (1e9, 9e9, {"limit": 1e9}, True, "link, by the setting limit_up", "limit_up on ann"),
        (1e9, 9e9, {"limit": 5e9, "confined_by": "listen"}, True, "link", "unset listen on ann"),
        (1e9, 9e9, {"busy_share": 0.95}, True, "processor of ann", "10.0.0.1 in plain_networks"),
        (1e9, 9e9, {"busy_share": 0.95}, False, "processor of ann", "more cores there$"),
        (5e9, 9e9, {"has_lock": False}, True, "link, or the processor by Python's lock", "on this machine$"),
    ],
)
def test_the_limit_is_named_with_its_remedy(
    rate, disk_rate, there, is_encrypted, limit: str, fix: str
) -> None:
    result = Result(rate, [("10.0.0.1", 8, is_encrypted)], IDLE, replace(IDLE, **there))
    seen, advice = limit_of(result, disk_rate, there="ann", is_durable=True)
    assert seen == limit
    assert fix in advice + "$"
