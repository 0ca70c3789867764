"""Many small blobs in one exchange: the codec, the plan (generated inputs), file groups on disk, whole pulls."""

import os
from random import Random

import pytest
from sim.network import Clock

from megalfs.engine.formats.ids import Oid
from megalfs.engine.protocol.bulk import (
    ANSWER_BYTES_MAX,
    BULK_BYTES_MAX,
    DIRECT_BYTES_MIN,
    LAG_S,
    NOT_HERE,
    OIDS_MAX,
    BulkPlan,
    decode_oids,
    direct_bytes,
    encode_oids,
    encode_size,
    read_size,
)
from megalfs.errors import RemoteProtocolError, UsageError

SEEDS = int(os.environ.get("SIM_SEEDS", "300"))  # `make sim` sets it


def oid(number: int) -> Oid:
    """The oid of a drawn blob."""
    return Oid(number.to_bytes(32, "big"))


# The codec.


@pytest.mark.parametrize("count", [1, 2, OIDS_MAX - 1, OIDS_MAX])
def test_oids_round_trip(count: int) -> None:
    oids = [oid(number) for number in range(count)]
    assert decode_oids(encode_oids(oids)) == oids


@pytest.mark.parametrize("length", [0, 1, 31, 33, 32 * OIDS_MAX + 32])
def test_an_invalid_list_of_oids_is_refused(length: int) -> None:
    with pytest.raises(UsageError, match=f"{length} bytes"):
        decode_oids(bytes(length))


def test_sizes_round_trip_and_large_ones_are_refused() -> None:
    for size in (None, 0, 1, BULK_BYTES_MAX):
        assert read_size(encode_size(size)) == size
    for size in (BULK_BYTES_MAX + 1, NOT_HERE - 1):
        with pytest.raises(RemoteProtocolError):
            read_size(encode_size(size))


# The plan: blobs are digits, peers letters.


def plan_of(blobs: str, peers: str) -> BulkPlan[str]:
    """A plan of blobs of one byte."""
    return BulkPlan({oid(int(blob)): 1 for blob in blobs}, set(peers))


def shown(oids: list[Oid]) -> str:
    """Blobs as digits."""
    return "".join(str(int.from_bytes(each.raw, "big")) for each in oids)


def test_a_blob_that_one_peer_lacks_is_requested_from_another() -> None:
    plan = plan_of("123", "ab")
    assert shown(plan.take("a")) == "123"
    assert plan.take("b") == []  # everything is asked for
    plan.came(oid(1))
    plan.refused("a", oid(2))
    assert plan.take("a") == []  # peer a lacks blob 2
    assert shown(plan.take("b")) == "2"
    plan.came(oid(2))
    plan.came(oid(3))
    assert plan.is_done
    assert plan.leftover == []


def test_a_blob_that_no_peer_has_is_left_over() -> None:
    plan = plan_of("12", "ab")
    plan.take("a")
    plan.came(oid(1))
    plan.refused("a", oid(2))
    assert not plan.is_done
    plan.take("b")
    plan.refused("b", oid(2))
    assert plan.is_done
    assert shown(plan.leftover) == "2"


def test_the_blobs_of_a_dropped_peer_are_requeued() -> None:
    plan = plan_of("12", "ab")
    asked = plan.take("a")
    plan.gone("a")
    plan.unanswered(asked)
    taken = plan.take("b")
    assert shown(taken) == "12"
    plan.gone("b")
    plan.unanswered(taken)
    assert plan.is_done
    assert shown(plan.leftover) == "12"


def test_an_exchange_that_ends_late_takes_nothing_back() -> None:
    plan = plan_of("1", "ab")
    asked = plan.take("a")
    plan.refused("a", oid(1))
    assert shown(plan.take("b")) == "1"
    plan.unanswered(asked)  # it is now requested from b
    assert not plan.take("a")
    plan.refused("b", oid(1))
    assert plan.is_done
    assert shown(plan.leftover) == "1"


def test_a_late_blob_from_a_dropped_peer_is_not_requested_again() -> None:
    plan = plan_of("12", "ab")
    plan.take("a")
    plan.gone("a")
    plan.came(oid(1))
    assert shown(plan.take("b")) == "2"
    plan.gone("b")
    assert shown(plan.leftover) == "2"
    plan.came(oid(2))
    assert plan.is_done
    assert plan.leftover == []


def test_an_idle_peer_repeats_a_stalled_request_from_its_end() -> None:
    plan = plan_of("123", "abc")
    stalled = plan.take("a", 10.0)
    plan.came(oid(1))
    assert plan.take_lagging("b", 10.0 + LAG_S / 2) == plan.take_lagging("a", 20.0) == []
    repeated = plan.take_lagging("b", 20.0)
    assert shown(repeated) == "32"
    assert plan.take_lagging("c", 20.0) == [], "one peer at a time repeats a request"
    plan.came(oid(3))
    plan.refused("b", oid(2))
    plan.unanswered(repeated)
    assert plan.take_lagging("b", 20.0) == plan.take("c") == []
    assert shown(plan.take_lagging("c", 20.0)) == "2"
    plan.came(oid(2))
    assert plan.is_done
    plan.unanswered(stalled)
    assert plan.is_done


def test_a_requeued_blob_is_left_over_when_its_repeat_is_refused() -> None:
    plan = plan_of("1", "ab")
    plan.take("a", 0.0)
    assert shown(plan.take_lagging("b", 20.0)) == "1"
    plan.refused("a", oid(1))
    plan.refused("b", oid(1))
    assert (plan.is_done, shown(plan.leftover)) == (True, "1")


@pytest.mark.parametrize(("idle_rate", "is_repeated"), [(50e3, False), (150e3, False), (1e6, True)])
def test_a_slow_request_is_repeated_only_by_a_much_faster_peer(idle_rate: float, is_repeated: bool) -> None:
    plan = BulkPlan({oid(number): 100_000 for number in range(40)}, "ab")
    plan.measured("b", 1_000_000, took_s=1_000_000 / idle_rate)
    for each in plan.take("a", 0.0)[:5]:  # 50 kB/s
        plan.came(each)
    assert bool(plan.take_lagging("b", 10.0)) is is_repeated


def test_refusals_keep_the_order() -> None:
    plan = BulkPlan({oid(number): BULK_BYTES_MAX for number in range(10)}, "ab")
    for _ in range(2):
        for blob in plan.take("a"):
            plan.refused("a", blob)
    assert [shown(plan.take("b")) for _ in range(3)] == ["0123", "4567", "89"]


def test_a_shortened_request_keeps_only_some_blobs() -> None:
    plan = plan_of("123", "ab")
    plan.unanswered(plan.take("a"), besides={oid(2)})
    assert shown(plan.take("b")) == "13"


def test_the_queue_of_a_peer_that_takes_nothing_is_bounded() -> None:
    plan = plan_of("123", "ab")
    for _ in range(100):
        plan.unanswered(plan.take("a"))
    assert len(plan._heaps["b"]) <= 12
    assert shown(plan.take("b")) == "123"


def referred(blobs: str, to_x: str) -> BulkPlan[str]:
    """A plan whose peer `a` has referred blobs to the leecher `x`. The time of a referral is the blob's digit."""
    plan = plan_of(blobs, "a")
    taken = plan.take("a")
    for blob in map(int, to_x):
        plan.refer(oid(blob), "x", blob)
    plan.unanswered(taken)
    return plan


def test_a_referred_blob_comes_from_the_leecher() -> None:
    plan = referred("12", "12")
    assert (plan.take("a"), plan.is_done) == ([], False)
    taken = plan.take_referred("x")
    assert plan.came(oid(2))
    plan.not_yet("x", taken)
    assert shown(plan.take_referred("x")) == "1"
    assert plan.came(oid(1))
    assert (plan.is_done, plan.postponed_at, plan.leftover) == (True, None, [])


def test_overdue_blobs_are_requested_last_and_in_reverse() -> None:
    plan = referred("12345", "124")
    assert plan.postponed_at == 1
    plan.resume(2)
    assert plan.postponed_at == 4
    assert shown(taken := plan.take("a")) == "3521"
    assert shown(plan.unreferred(taken)) == "35"
    assert shown(plan.take_referred("x")) == "124"
    assert [plan.came(oid(1)), plan.came(oid(1))] == [True, False]


def test_the_blobs_of_a_lost_leecher_are_requested_at_once() -> None:
    plan = referred("123", "12")
    plan.leecher_gone("x")
    assert shown(plan.take("a")) == "321"


def test_referred_blobs_are_left_over_without_peers() -> None:
    plan = referred("123", "12")
    plan.gone("a")
    assert plan.is_done
    assert sorted(shown(plan.leftover)) == list("123")


def test_requests_to_a_referring_peer_follow_its_rate() -> None:
    def settled(rate: float, delay_s: float) -> int:
        size = DIRECT_BYTES_MIN
        for _ in range(30):
            size = direct_bytes(size, took_s=delay_s + size / rate, delay_s=delay_s)
        return size

    assert settled(100e3, 0) == DIRECT_BYTES_MIN
    assert settled(10e6, 0) == pytest.approx(2.5e6, rel=0.01)
    assert settled(10e6, 0.3) > ANSWER_BYTES_MAX  # a long round trip needs long requests
    assert direct_bytes(1_000_000, took_s=0, delay_s=0) == 2_000_000


class Crowd:
    """Simulated peers with two connections each. Times are whole seconds, so many events coincide."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.clock = Clock()
        blobs = [oid(number) for number in range(self.rng.randint(1, 40))]
        self.has = {
            peer: {blob for blob in blobs if self.rng.random() < self.rng.choice([0, 0.3, 1])}
            for peer in "abcd"[: self.rng.randint(1, 4)]
        }
        self.plan = BulkPlan(dict.fromkeys(blobs, BULK_BYTES_MAX), self.has)
        for peer in self.has:
            self.plan.measured(peer, BULK_BYTES_MAX, took_s=self.rng.choice([0.01, 1]))
        self.came: set[Oid] = set()
        self.asked: dict[Oid, str] = {}
        self.loses = self.rng.choice([0, 0.3])
        self.refers = self.rng.choice([0, 0.5])
        self.mortal = {peer for peer in self.has if self.rng.random() < 0.2}

    def run(self) -> None:
        """Runs until no event is left."""
        for peer in self.has:
            for _ in range(2):
                self.clock.at(0, self.ask, peer)
        while self.clock.step():
            assert self.clock.now < 100_000, "the plan never ends"

    def ask(self, peer: str) -> None:
        """Sends a request on one connection, and the next when the exchange has ended."""
        if self.plan.is_done or peer not in self.plan.peers:
            return
        self.plan.resume(self.clock.now - 3)
        taken = self.plan.take(peer, self.clock.now)
        repeated = [] if taken else self.plan.take_lagging(peer, self.clock.now)
        assert not any(blob in self.came or self.asked.get(blob) == peer for blob in repeated)
        for blob in self.plan.unreferred(taken):
            if self.rng.random() < self.refers:
                self.plan.refer(blob, leecher := self.rng.choice("xy"), self.clock.now)
                self.clock.at(self.clock.now + self.rng.randint(0, 6), self.follow, leecher)
                taken.remove(blob)
        for blob in taken:
            assert blob not in self.asked, "two peers are asked for one blob"
            assert blob not in self.came, "a received blob is requested again"
            self.asked[blob] = peer
        now, is_lost, taken = self.clock.now, False, taken or repeated
        for blob in taken:  # an answer has its blobs in order, and may break off
            now, is_lost = now + self.rng.randint(0, 2), is_lost or self.rng.random() < self.loses
            if not is_lost:
                self.clock.at(now, self.hear, peer, blob)
        if peer in self.mortal and self.rng.random() < 0.1:
            self.clock.at(now, self.leave, peer)
        self.clock.at(now + self.rng.randint(0, 2), self.end, peer, taken)

    def follow(self, leecher: str) -> None:
        """Asks a leecher, which has some of the blobs and may then fail."""
        if taken := self.plan.take_referred(leecher):
            for blob in taken:
                if self.rng.random() < 0.5:
                    assert self.plan.came(blob)
                    self.came.add(blob)
            self.plan.not_yet(leecher, taken)
        if self.rng.random() < 0.1:
            self.plan.leecher_gone(leecher)

    def hear(self, peer: str, blob: Oid) -> None:
        """Delivers one blob of an answer, or reports it missing."""
        if self.asked.get(blob) == peer:
            del self.asked[blob]
        if blob in self.has[peer]:
            self.asked.pop(blob, None)
            self.came.add(blob)
            self.plan.came(blob)
        else:
            self.plan.refused(peer, blob)

    def end(self, peer: str, taken: list[Oid]) -> None:
        """An exchange has ended."""
        for blob in taken:
            if self.asked.get(blob) == peer:
                del self.asked[blob]
        self.plan.unanswered(taken)
        self.clock.at(self.clock.now + 1, self.ask, peer)

    def leave(self, peer: str) -> None:
        """Drops all connections of a peer. Blobs in transit may still arrive."""
        self.asked = {blob: asked for blob, asked in self.asked.items() if asked != peer}
        self.plan.gone(peer)


@pytest.mark.parametrize("first", range(0, SEEDS, 100))
def test_every_available_blob_arrives_despite_loss_and_delay(first: int) -> None:
    for seed in range(first, first + 100):
        crowd = Crowd(seed)
        crowd.run()
        assert crowd.plan.is_done, f"seed {seed}: {len(crowd.asked)} blobs are still requested"
        assert crowd.came | set(crowd.plan.leftover) == set(crowd.plan.sizes), f"seed {seed}"
        assert not crowd.came & set(crowd.plan.leftover), f"seed {seed}"
        had = {blob for peer in crowd.plan.peers for blob in crowd.has[peer]}
        assert not had & set(crowd.plan.leftover), f"seed {seed}"


def test_without_peers_everything_is_left_over() -> None:
    plan = plan_of("12", "")
    assert plan.is_done
    assert shown(plan.leftover) == "12"


def test_a_request_is_bounded_by_count_and_bytes() -> None:
    many = BulkPlan({oid(number): 1 for number in range(OIDS_MAX + 1)}, {"a"})
    assert len(many.take("a")) == OIDS_MAX
    large = BulkPlan({oid(number): BULK_BYTES_MAX for number in range(9)}, {"a"})
    assert len(large.take("a")) == 4
    assert len(large.take("a")) == 4
    assert len(large.take("a")) == 1
