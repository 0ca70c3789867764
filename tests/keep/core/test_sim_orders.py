"""The operator's orders: their rules, and how they spread across partitions."""

import os

import pytest
from sim.order_world import OrderWorld

from megalfs.engine.protocol.orders import DROP, KEEP, OWNER, Machine, Order, OrderBook
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import PolicyError
from megalfs.keep.core.ordered import not_covered, ordered_names

NAMES = ("llama", "llama@canary", "qwen")
PATTERNS = ("*", "gpu1", "gpu[2-4]", "rack-1")


def some_order(rng):
    verb = rng.choice((KEEP, KEEP, DROP, OWNER))
    if verb == OWNER:
        return Order(OWNER, rng.choice(NAMES[::2]), owner=rng.choice("abc"))
    return Order(verb, rng.choice(NAMES), rng.choice(PATTERNS))


@pytest.mark.parametrize("seed", range(int(os.environ.get("SIM_SEEDS", "4"))))
def test_all_members_agree_after_partitions_and_forgeries(seed):
    world = OrderWorld(6, seed=seed)
    rng, members, thief = world.rng, world.members, SigningKey(bytes(32))
    forged = [Order(KEEP, "evil", "*"), Order(OWNER, "llama", owner="thief")]
    lines = OrderBook(thief.public).with_new(thief, forged, now=2 * world.now).lines
    lines += [line.replace(str(thief.public).encode(), str(world.operator.public).encode()) for line in lines]
    for step in range(60):
        world.now += rng.choice((0, 1, 100))
        if step % 10 == 0:
            world.join()
            for member in members:
                member.side = rng.randrange(3)
        world.give(rng.choice(members), some_order(rng))
        lines += rng.choice(members).book.lines[-2:]
        rng.choice(members).take(rng.sample(lines, 3))  # forged orders, and replays of real ones
        for _ in range(4):
            world.swap(*rng.sample(members, 2), loss=0.2)
    world.heal()
    orders = members[0].book.orders
    for member in members:
        assert member.book.orders == orders
        assert member.kept == ordered_names(orders, member.machine)
        assert member.owners == {each.name: each.owner for each in orders if each.verb == OWNER}
        assert "evil" not in member.kept
        assert "thief" not in member.owners.values()

    slowest = min(members, key=lambda each: each.clock_s)
    world.give(slowest, Order(DROP, "llama", "*"))
    world.heal()
    assert {name for member in members for name in member.kept} <= {"qwen"}, "a clock decides nothing"


def test_a_long_book_arrives_in_several_swaps(monkeypatch):
    monkeypatch.setattr("megalfs.engine.protocol.orders.ORDERS_PER_SWAP_MAX", 3)
    world = OrderWorld(2, seed=0)
    for number in range(20):
        world.give(world.members[number % 2], Order(KEEP, f"m{number}", "*"))
    world.swap(*world.members)
    assert [len(each.kept) for each in world.members] == [20, 20]
    monkeypatch.setattr("megalfs.engine.protocol.orders.ORDERS_MAX", 20)
    world.give(world.members[0], Order(DROP, "m0", "*"))
    with pytest.raises(PolicyError, match="at most 20 orders"):
        world.give(world.members[0], Order(KEEP, "more", "*"))


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [
        ("gpu7", True),
        ("GPU?", True),
        ("*.example.org", True),
        ("r[12]", True),
        ("east", True),
        ("gpu", False),
    ],
)
def test_a_pattern_matches_host_name_rack_and_zone(pattern, matches):
    assert Machine("gpu7.example.org", rack="r2", zone="east").matches(pattern) is matches


def test_the_newest_matching_order_decides():
    orders = [
        Order(KEEP, "a", "*"),
        Order(DROP, "a", "gpu1"),
        Order(KEEP, "../b", "*"),
        Order("later", "c", "*"),
    ]
    assert [ordered_names(orders, Machine(name)) for name in ("gpu1", "gpu2")] == [[], ["a"]]
    assert ordered_names([], Machine("gpu1"), before=["a"]) == ["a"], "a new operator's key deletes nothing"
    assert ordered_names([Order(KEEP, "a", "r1")], Machine("gpu1", rack="r2"), before=["a"]) == []
    assert not_covered(["a", "b", "b@canary"], own=["a@canary"]) == ["b@canary"]
