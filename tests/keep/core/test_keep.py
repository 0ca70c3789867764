"""The actions that follow from subscriptions and versions, on a virtual clock."""

import pytest
from msgspec.structs import replace

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.protocol.orders import KEEP, Machine, Order
from megalfs.errors import UsageError
from megalfs.keep.core.keep import Subscription, Version, decide, parse_kept_name, with_newest
from megalfs.keep.core.ordered import is_ordered_now
from megalfs.syntax.node_key import NodeKey

HOUR = 3600.0


def version(seq: int, *, is_whole: bool = True, left_at: float | None = None, name: str = "m") -> Version:
    """A version whose oid shows its number."""
    return Version(
        name=name, directory="/models", oid=f"{seq:x}" * 64, kind="tree", key="k", seq=seq, is_whole=is_whole,
        left_at=left_at,
    )  # fmt: skip


def plan(
    *versions: Version, jobs: tuple[int, ...] = (), is_followed: bool = True, now: float = 10 * HOUR
) -> str:
    """`fetch / link / drop / spare`, each by numbers."""
    subscriptions = [
        Subscription(name="m", directory="/models", who=f"job{seq}", oid=f"{seq:x}" * 64) for seq in jobs
    ]
    subscriptions += [Subscription(name="m", directory="/models")] * is_followed
    found = decide(subscriptions, versions, now=now, grace_s=HOUR)
    (link,) = found.links.values()
    groups = (found.fetch, [link] if link is not None else [], found.drop, found.spare)
    return " / ".join(",".join(str(each.seq) for each in group) for group in groups)


def test_the_newest_is_fetched_beside_the_old_one() -> None:
    assert plan(version(1), version(2, is_whole=False)) == "2 / 1 /  / "
    assert plan(version(1), version(2)) == " / 2 / 1 / "


def test_the_previous_version_stays_for_the_grace_period() -> None:
    before = version(1, left_at=9.5 * HOUR)
    assert plan(before, version(2)) == " / 2 /  / 1"
    assert plan(before, version(2), now=11 * HOUR) == " / 2 / 1 / "
    assert plan(before, version(2), is_followed=False) == " /  / 2,1 / ", "but not without a subscriber"


def test_a_job_stays_on_its_version() -> None:
    assert plan(version(1), version(2), jobs=(1,)) == " / 2 /  / "
    assert plan(version(1), version(2), jobs=(1,), is_followed=False) == " / 1 / 2 / "
    assert plan(version(1, is_whole=False), version(2), jobs=(1,)) == "1 / 2 /  / "


def test_a_pinned_job_ignores_a_new_version() -> None:
    """Otherwise each check would record the version and drop it again."""
    record = NameRecord(
        name="m", oid=Oid.parse("2" * 64), size=0, manifest=None, kind="tree", seq=2, expires=3
    )
    newest = {"m": SignedName(record, NodeKey(bytes(32)), b"")}
    job = Subscription(name="m", directory="/models", who="job", oid="1" * 64)
    assert with_newest([version(1)], [job], newest) == [version(1)]
    assert len(with_newest([version(1)], [job, Subscription(name="m", directory="/models")], newest)) == 2


def test_a_new_key_is_followed_even_if_its_record_is_older() -> None:
    """A key was replaced: the last version of the old one is newer than what the new one signed first."""
    record = NameRecord(
        name="m", oid=Oid.parse("2" * 64), size=0, manifest=None, kind="tree", seq=2, expires=3
    )
    newest = {"m": SignedName(record, NodeKey(bytes(32)), b"")}
    subscription = Subscription(name="m", directory="/models")
    found = decide([subscription], with_newest([version(5)], [subscription], newest), now=0, grace_s=HOUR)
    assert [each.oid for each in found.fetch] == ["2" * 64]


def test_an_incomplete_older_version_stays_until_the_newest_is_complete() -> None:
    begun = version(2, is_whole=False)
    assert plan(version(1), begun, version(3, is_whole=False)) == "3 / 1 /  / 2"
    assert plan(version(1), begun, version(3)) == " / 3 / 2,1 / "


def test_versions_that_overtake_a_running_fetch_wait_or_are_skipped() -> None:
    begun, running, skipped, newest = (version(seq, is_whole=False) for seq in (2, 3, 4, 5))
    subscriptions, here = (
        [Subscription(name="m", directory="/models")],
        [version(1), begun, running, skipped, newest],
    )
    found = decide(subscriptions, here, now=0, grace_s=None, finishing={running.path})
    assert (found.fetch, found.drop, found.spare) == ((running,), (skipped,), (begun,))
    assert not decide(
        subscriptions, here, now=0, grace_s=None, finishing={running.path}, withdrawn={"m"}
    ).fetch


def test_each_version_has_its_reason() -> None:
    here = [*(version(seq, left_at=seq) for seq in (1, 2, 3, 4, 5)), version(6), version(7, is_whole=False)]
    subscriptions = [
        Subscription(name="m", directory="/models", listed_in="orders"),
        Subscription(name="m", directory="/models", who="job", oid="2" * 64),
    ]
    found = decide(subscriptions, here, now=10, grace_s=None, served={here[0].path})
    assert [(found.fates[each].action, found.fates[each].why) for each in here] == [
        ("keep", "a server runs it, or may fall back to it"),
        ("keep", "job has pinned it"),
        ("drop", "a newer version has replaced it"),
        *[("spare", "a program may load it")] * 2,
        *[("keep", "an operator's order keeps it")] * 2,
    ]
    assert found.fates[here[4]].until == 5 + HOUR


def test_an_order_hurries_only_the_record_that_it_was_signed_for() -> None:
    orders = [Order(KEEP, "m", "gpu*", now="2" * 64, now_seq=2)]
    assert is_ordered_now(orders, Machine("gpu1"), version(2))
    assert is_ordered_now(orders, Machine("gpu1"), version(2, name="m@canary"))
    assert not is_ordered_now(orders, Machine("cpu1"), version(2))
    for other in (version(1), version(3), version(2, name="n"), replace(version(2), seq=4)):
        assert not is_ordered_now(orders, Machine("gpu1"), other)


@pytest.mark.parametrize("name", [".versions", "a/.b", "../a", "/a", ""])
def test_names_that_cannot_stand_beside_the_versions(name: str) -> None:
    with pytest.raises(UsageError):
        parse_kept_name(name)
