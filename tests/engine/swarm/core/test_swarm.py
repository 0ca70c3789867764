"""How the scheduler reacts to events: haves, grants, requests, silence, lies."""

from random import Random

import pytest
from manifests import bitfield_of
from sim.solo import MANIFEST, Solo

from megalfs.engine.protocol.bitfield import Run
from megalfs.engine.protocol.messages import (
    CancelRequest,
    Credit,
    Granting,
    HaveAll,
    HaveRuns,
    Reject,
    RejectReason,
    Request,
)
from megalfs.engine.protocol.meter import Meter
from megalfs.engine.protocol.pipe import Pipe
from megalfs.engine.protocol.topology import Tier
from megalfs.engine.swarm.core.effects import Ban, Cancel, Completed, Fetch, PeerId, Send, Serve
from megalfs.errors import RemoteProtocolError

ONE = {"run_bytes_initial": 1}


# -- haves


def test_the_first_message_lists_the_held_pieces() -> None:
    solo = Solo("xx x")
    peer = solo.join(1)
    assert solo.said(HaveRuns) == [(peer, HaveRuns(MANIFEST, (Run(0, 2), Run(3, 1))))]


def test_a_node_without_pieces_sends_an_empty_list() -> None:
    solo = Solo("    ")
    solo.join(1)
    assert solo.said(HaveRuns)[0][1].runs == ()


def test_haves_go_out_together_and_soon() -> None:
    solo = Solo("    ")
    seeder, leecher = solo.join(1, "all"), solo.join(2, "    ")
    solo.effects(Send)
    solo.deliver(seeder, Run(0, 1))
    solo.deliver(seeder, Run(1, 1))
    assert solo.said(HaveRuns) == []
    solo.wait(0.005)
    assert solo.said(HaveRuns) == [(leecher, HaveRuns(MANIFEST, (Run(0, 2),)))]
    solo.wait(0.2)  # seeders only keep statistics
    assert solo.said(HaveRuns) == [(seeder, HaveRuns(MANIFEST, (Run(0, 2),)))]


def test_a_peer_that_holds_a_piece_gets_no_have_for_it() -> None:
    solo = Solo("    ")
    seeder, leecher = solo.join(1, "all"), solo.join(2, "x   ")
    solo.deliver(seeder, Run(0, 1))
    solo.effects(Send)
    solo.wait(0.15)
    sends = solo.effects(Send)
    assert not [send for send in sends if isinstance(send.message, HaveRuns)]
    assert leecher not in {send.peer for send in sends}


def test_a_leecher_that_turns_to_granting_learns_the_missed_haves_before_it_gets_credit() -> None:
    """It would grant those pieces, and wait in vain for their announcement."""
    solo = Solo("    ")
    former = solo.join(1, "x   ")
    solo.deliver(former, Run(0, 1))
    solo.wait(1.0)
    solo.effects(Send)
    solo.hear(former, Granting(MANIFEST))
    told, credit = (send.message for send in solo.effects(Send))
    assert told == HaveRuns(MANIFEST, (Run(0, 1),))
    assert isinstance(credit, Credit)


def test_a_piece_that_another_leecher_holds_is_announced_later() -> None:
    solo = Solo("    ")
    holder, other = solo.join(1, "x   "), solo.join(2, "    ")
    solo.effects(Send)
    solo.wait(0.4)  # the duration of the fetch
    solo.deliver(holder, Run(0, 1))
    solo.wait(0.15)
    assert solo.said(HaveRuns) == []
    solo.wait(0.05)
    assert solo.said(HaveRuns) == [(other, HaveRuns(MANIFEST, (Run(0, 1),)))]


def test_delayed_haves_are_sent_with_urgent_haves() -> None:
    solo = Solo("    ")
    holder, seeder, other = solo.join(1, "x   "), solo.join(2, "all"), solo.join(3, "    ")
    fetches = solo.effects(Fetch)
    solo.wait(0.4)
    solo.deliver(holder, Run(0, 1))
    solo.wait(0.1)
    assert solo.said(HaveRuns) == []
    (asked,) = [Run(each.first, each.count) for each in fetches if each.peer == seeder]
    solo.deliver(seeder, asked)  # the first copy among leechers
    solo.wait(0.03)
    told = solo.said(HaveRuns)
    assert sorted(peer for peer, _ in told) == [holder, other]
    assert all(asked in message.runs for _, message in told)
    assert [Run(0, 1) in message.runs for peer, message in told if peer == other] == [True]
    solo.wait(0.1)
    assert solo.said(HaveRuns) == []


def test_all_haves_are_urgent_with_leechers_in_several_tiers() -> None:
    solo = Solo("    ")
    holder, near = solo.join(1, "x   ", tier=Tier.FAR), solo.join(2, "    ", tier=Tier.RACK)
    solo.wait(0.4)
    solo.effects(Send)
    solo.deliver(holder, Run(0, 1))
    solo.wait(0.01)
    assert solo.said(HaveRuns) == [(near, HaveRuns(MANIFEST, (Run(0, 1),)))]


def test_completion_is_announced_once_to_each_peer() -> None:
    solo = Solo("xxx ")
    seeder, leecher = solo.join(1, "all"), solo.join(2, "    ")
    solo.effects(Send)
    solo.deliver(seeder, Run(3, 1))
    effects = solo.swarm.effects()
    assert Completed() in effects
    assert [effects.count(Send(peer, HaveAll(MANIFEST))) for peer in (seeder, leecher)] == [1, 1]
    assert solo.swarm.missing_bytes == 0


def test_a_piece_from_the_local_disk_completes_the_blob() -> None:
    solo = Solo("xx  ")
    solo.swarm.verified(None, 2, 2, now=0.0)
    assert solo.effects(Completed) == [Completed()]


def test_runs_from_several_peers_are_handled_as_one_batch() -> None:
    """Each peer gets new requests once, after the whole batch. Haves are sent as for one report."""
    solo = Solo(" " * 400, run_bytes_initial=100_000)
    one, two, leecher = solo.join(1, "all"), solo.join(2, "all"), solo.join(3, " " * 400)
    parts = [(fetch.peer, fetch.first, fetch.count) for fetch in solo.effects(Fetch)]
    assert {peer for peer, _, _ in parts} == {one, two}
    for part in parts:
        assert solo.swarm.receiving(*part, now=0.0)
    solo.now = 0.01
    solo.swarm.verified_many([*parts, (None, 399, 1)], now=0.01)
    assert solo.swarm.have == bitfield_of(400, [*(part[1:] for part in parts), (399, 1)])
    assert {fetch.peer for fetch in solo.effects(Fetch)} == {one, two}
    solo.wait(0.01)
    assert solo.said(HaveRuns) == [(leecher, HaveRuns(MANIFEST, tuple(solo.swarm.have.runs())))]
    by_peer = {peer.peer: peer.bytes_in for peer in solo.swarm.peers(0.1)}
    assert by_peer == {
        who: sum(count * 100_000 for peer, _, count in parts if peer == who) for who in (one, two, leecher)
    }


def test_a_report_of_a_peer_that_has_left_counts() -> None:
    solo = Solo("    ")
    seeder = solo.join(1, "all")
    (peer, first, count), *_ = [(fetch.peer, fetch.first, fetch.count) for fetch in solo.effects(Fetch)]
    assert solo.swarm.receiving(peer, first, count, now=0.0)
    solo.swarm.disconnected(seeder, now=0.0)
    solo.swarm.verified_many([(seeder, first, count)], now=0.0)
    assert solo.swarm.have.runs() == [Run(first, count)]


def test_the_last_report_completes_once() -> None:
    solo = Solo("    ")
    solo.swarm.verified_many([(None, 0, 2), (None, 1, 3), (None, 3, 1)], now=0.0)
    assert solo.effects(Completed) == [Completed()]
    assert solo.swarm.missing_bytes == 0


def test_a_peer_that_lost_pieces_is_not_asked_for_them() -> None:
    solo = Solo("    ", **ONE)
    peer = solo.join(1)
    solo.hear(peer, HaveAll(MANIFEST))
    for fetch in solo.effects(Fetch):
        solo.hear(peer, Reject(MANIFEST, fetch.first, fetch.count, RejectReason.NOT_HELD))
    solo.wait(60)
    assert solo.effects(Fetch) == []


# -- requests


@pytest.mark.parametrize(
    ("pieces", "link_rate", "counts"),
    [
        (20, 0.0, [2] * 4),
        (20, 1e5, [2] * 4),
        (20, 1.25e7, [6, 6, 6, 2]),
        (20, 1e9, [20]),
        (400, 1e9, [41] * 4),
    ],
)
def test_the_first_runs_follow_the_rate_of_earlier_blobs(pieces, link_rate, counts) -> None:
    solo = Solo(" " * pieces)
    solo.join(1, "all", link_rate=link_rate)
    assert [each.count for each in solo.effects(Fetch)] == counts


@pytest.mark.parametrize("holdings", [[None, "all"], [" " * 20, "all"], ["x" * 19 + " "]])
def test_the_first_runs_stay_short_unless_the_only_peer_is_a_seeder(holdings) -> None:
    solo = Solo(" " * 20)
    for number, holds in enumerate(holdings):
        solo.join(number, holds, link_rate=1e9)
    assert max(each.count for each in solo.effects(Fetch)) <= 2


@pytest.mark.parametrize(("other_bytes", "is_tried"), [(0, True), (20_000_000, False)])
def test_a_peer_is_not_slow_while_it_sends_other_blobs(other_bytes, is_tried) -> None:
    solo = Solo(" " * 400)
    solo.swarm.read_along(True)
    seeder = solo.join(1, "all", link=(link := Meter(solo.now)))
    first = solo.effects(Fetch)[0]
    solo.wait(1.0)
    solo.deliver(seeder, Run(first.first, first.count))
    link.add(200_000 + other_bytes, solo.now)
    origin = solo.join(2, origin=True)
    assert any(each.peer == origin for each in solo.effects(Fetch)) is is_tried


def test_a_requested_run_is_served() -> None:
    solo = Solo("xxxx")
    leecher = solo.join(1, "    ")
    solo.hear(leecher, Request(MANIFEST, 1, 2))
    assert solo.effects(Serve) == [Serve(leecher, 1, 2)]
    solo.swarm.served(leecher, 1, 2, ok=True, now=0.1)
    assert solo.swarm.peers(0.1)[0].bytes_out == 200_000


def test_a_request_for_missing_pieces_is_rejected() -> None:
    solo = Solo("x   ")
    leecher = solo.join(1, "    ")
    solo.hear(leecher, Request(MANIFEST, 0, 2))
    assert solo.said(Reject) == [(leecher, Reject(MANIFEST, 0, 2, RejectReason.NOT_HELD))]


def test_a_flood_is_rejected_and_then_banned() -> None:
    solo = Solo("xxxx", requests_per_peer_max=4, strikes_max=10)
    leecher = solo.join(1, "    ")
    for _ in range(100):
        solo.hear(leecher, Request(MANIFEST, 0, 1))
    effects = solo.swarm.effects()
    rejects = [one for one in effects if isinstance(one, Send) and isinstance(one.message, Reject)]
    assert len(rejects) == 11
    assert [effect.peer for effect in effects if isinstance(effect, Ban)] == [leecher]


def test_a_cancelled_request_is_not_served() -> None:
    solo = Solo("xxxx", upload_slots=1)
    leecher = solo.join(1, "    ")
    solo.hear(leecher, Request(MANIFEST, 0, 1))
    solo.hear(leecher, Request(MANIFEST, 1, 1))
    solo.hear(leecher, CancelRequest(MANIFEST, 1, 1))
    solo.swarm.served(leecher, 0, 1, ok=True, now=0.0)
    assert solo.effects(Serve) == [Serve(leecher, 0, 1)]


@pytest.mark.parametrize(
    "message",
    [
        Request(MANIFEST, 4, 1),
        Request(MANIFEST, 0, 5),
        Request(MANIFEST, 0, 0),
        CancelRequest(MANIFEST, 3, 2),
        HaveRuns(MANIFEST, (Run(0, 1), Run(3, 2))),
        Reject(MANIFEST, 5, 1, RejectReason.BUSY),
    ],
)
def test_pieces_that_do_not_exist_break_the_protocol(message: Request) -> None:
    solo = Solo("xxxx")
    leecher = solo.join(1, "    ")
    with pytest.raises(RemoteProtocolError):
        solo.hear(leecher, message)


def test_a_message_from_an_origin_is_a_protocol_error() -> None:
    solo = Solo("    ")
    origin = solo.join(1, origin=True)
    with pytest.raises(RemoteProtocolError):
        solo.hear(origin, HaveAll(MANIFEST))


# -- grants


def granting(
    pieces: int = 100, leechers: int = 3, *, lengths: list[int] | None = None, **params: float
) -> tuple[Solo, list[PeerId]]:
    solo = Solo("x" * pieces, lengths=lengths, **{**ONE, **params})
    peers = [solo.join(number, " " * pieces) for number in range(1, leechers + 1)]
    for peer in peers:
        solo.hear(peer, Credit(MANIFEST, 4))
    return solo, peers


def test_a_lone_leecher_may_ask_for_everything() -> None:
    solo = Solo("xxxx")
    leecher = solo.join(1, "    ")
    assert solo.said(HaveAll) == [(leecher, HaveAll(MANIFEST))]
    assert not solo.swarm.is_granting


def test_two_leechers_are_granted() -> None:
    solo = Solo("xxxx")
    one = solo.join(1, "    ")
    solo.effects(Send)
    two = solo.join(2, "    ")
    assert [peer for peer, _ in solo.said(Granting)] == [one, two]
    assert solo.swarm.is_granting


def test_every_leecher_gets_another_piece_first() -> None:
    solo, peers = granting()
    serves = solo.effects(Serve)
    pieces = [(serve.first, serve.count) for serve in serves]
    assert len(pieces) == len(set(pieces))
    assert {serve.peer for serve in serves} == set(peers)


def test_no_piece_goes_out_twice_before_all_are_out_once() -> None:
    solo, _ = granting(pieces=12)
    seen: list[int] = []
    while solo.swarm.is_granting:
        serves = solo.effects(Serve)
        assert serves
        for serve in serves:
            seen.append(serve.first)
            solo.now += 0.01
            solo.swarm.served(serve.peer, serve.first, 1, ok=True, now=solo.now)
            solo.hear(serve.peer, HaveRuns(MANIFEST, (Run(serve.first, 1),)))
            for other in (1, 2):  # it spreads
                if other != serve.peer:
                    solo.hear(PeerId(other), HaveRuns(MANIFEST, (Run(serve.first, 1),)))
            solo.hear(serve.peer, Credit(MANIFEST, 1))
    seen += [serve.first for serve in solo.effects(Serve)]
    assert sorted(seen) == list(range(12))


def test_leechers_are_given_as_many_bytes_each() -> None:
    lengths = [500_000] + [50_000] * 11  # in turns, one of twelve would relay nearly half of everything
    lengths *= 40
    solo, peers = granting(len(lengths), 12, lengths=lengths)
    given = dict.fromkeys(peers, 0)
    while solo.swarm.is_granting:
        for serve in solo.effects(Serve):
            given[serve.peer] += sum(lengths[serve.first : serve.first + serve.count])
            solo.now += 0.01
            solo.swarm.served(serve.peer, serve.first, serve.count, ok=True, now=solo.now)
            for peer in peers:
                solo.hear(peer, HaveRuns(MANIFEST, (Run(serve.first, serve.count),)))
            solo.hear(serve.peer, Credit(MANIFEST, 1))
    assert max(given.values()) < 2 * min(given.values())


def test_the_seeder_does_not_wait_for_leechers_that_pass_each_run_on_only_once() -> None:
    """Each run reaches a second leecher after 0.6 s, which is too soon to count as stuck, and never a third."""
    solo, peers = granting(pieces=1000, leechers=8, run_bytes_max=1)
    news: list[tuple[float, PeerId, HaveRuns | Credit]] = []
    while solo.swarm.is_granting:
        for serve in solo.effects(Serve):
            have = HaveRuns(MANIFEST, (Run(serve.first, serve.count),))
            solo.swarm.served(serve.peer, serve.first, serve.count, ok=True, now=solo.now)
            news.append((solo.now + 0.05, serve.peer, Credit(MANIFEST, 1)))
            news.append((solo.now + 0.2, serve.peer, have))
            news.append((solo.now + 0.6, peers[serve.peer % len(peers)], have))
        solo.wait(0.01)
        due, news = [each for each in news if each[0] <= solo.now], [e for e in news if e[0] > solo.now]
        for _, peer, message in due:
            solo.hear(peer, message)
    assert solo.now < 8  # three runs per leecher in 0.6 s would take 25 s


def test_a_late_run_of_an_earlier_pull_does_not_get_its_sender_banned() -> None:
    solo = Solo(" " * 100, **ONE)
    seeder = solo.join(1, "all")
    asked = [Run(fetch.first, fetch.count) for fetch in solo.effects(Fetch)]
    assert asked == [Run(piece, 1) for piece in range(4)]
    for run in (Run(0, 4), *asked):
        solo.swarm.receiving(seeder, *run, now=solo.now)
        solo.swarm.verified(seeder, *run, now=solo.now)
    assert solo.effects(Ban) == []


def test_credit_bounds_what_is_granted() -> None:
    solo = Solo("x" * 100, **ONE)
    for number in (1, 2):
        solo.join(number, " " * 100)
    assert solo.effects(Serve) == []
    solo.hear(PeerId(1), Credit(MANIFEST, 1))
    assert [serve.peer for serve in solo.effects(Serve)] == [1]


def test_a_grant_returns_when_its_leecher_leaves() -> None:
    solo, peers = granting(pieces=2, leechers=3)
    first, second = solo.effects(Serve)
    assert first.first != second.first
    solo.swarm.disconnected(first.peer, now=0.1)
    assert solo.swarm.is_granting
    for peer in peers:
        solo.hear(peer, Credit(MANIFEST, 1))
    again = solo.effects(Serve)
    assert [serve.first for serve in again] == [first.first]
    assert again[0].peer != first.peer


def test_granting_ends_when_the_last_runs_have_arrived() -> None:
    solo, peers = granting(pieces=2, leechers=3)
    for serve in solo.effects(Serve):
        assert solo.swarm.is_granting
        solo.swarm.served(serve.peer, serve.first, 1, ok=True, now=solo.now)
        assert solo.said(HaveAll) == []
        solo.hear(serve.peer, HaveRuns(MANIFEST, (Run(serve.first, 1),)))
    assert [peer for peer, _ in solo.said(HaveAll)] == list(peers)


def test_a_slow_leecher_delays_the_end_of_granting_only_briefly() -> None:
    solo, _ = granting(pieces=2, leechers=3, arrive_s_min=100.0)
    for serve in solo.effects(Serve):
        solo.swarm.served(serve.peer, serve.first, 1, ok=True, now=solo.now)
    solo.wait(1.9)
    assert solo.swarm.is_granting
    solo.wait(0.2)
    assert not solo.swarm.is_granting


@pytest.mark.parametrize("has_left", [False, True])
def test_runs_that_a_lone_leecher_has_requested_are_not_granted(has_left: bool) -> None:
    solo = Solo("x" * 8, **ONE)
    first = solo.join(1, " " * 8)
    solo.hear(first, Request(MANIFEST, 0, 6))
    for serve in solo.effects(Serve):
        solo.swarm.served(first, serve.first, serve.count, ok=True, now=solo.now)
    if has_left:
        solo.swarm.disconnected(first, now=solo.now)
    later = [solo.join(number, " " * 8) for number in (2, 3)]
    for peer in later:
        solo.hear(peer, Credit(MANIFEST, 1))
    assert sorted(take_all(solo, *later)) == list(range(0 if has_left else 6, 8))


def take_all(solo: Solo, *takers: PeerId) -> list[int]:
    """Grants until no piece is left, and returns the pieces. Takers ask for more; other peers stay silent."""
    pieces: list[int] = []
    while (serves := solo.effects(Serve)) or solo.swarm.is_granting:
        for serve in serves:
            pieces += range(serve.first, serve.first + serve.count)
            solo.swarm.served(serve.peer, serve.first, serve.count, ok=True, now=solo.now)
            if serve.peer in takers:
                solo.hear(serve.peer, HaveRuns(MANIFEST, (Run(serve.first, serve.count),)))
                solo.hear(serve.peer, Credit(MANIFEST, 1))
        solo.wait(0.05)
        assert solo.now < 60.0
    return pieces


def test_a_grant_that_does_not_arrive_goes_out_again() -> None:
    solo, (one, _) = granting(pieces=40, leechers=2)
    pieces = take_all(solo, one)
    assert set(pieces) == set(range(40))
    assert len(pieces) > 40


def test_runs_that_do_not_spread_are_granted_once_without_waiting() -> None:
    solo, peers = granting(pieces=200, leechers=3)
    assert sorted(take_all(solo, *peers)) == list(range(200))
    assert solo.now < 200 / 3 * 0.05 * 1.5  # the seeder never waited


def test_a_leecher_gives_credit_and_takes_what_it_is_granted() -> None:
    solo = Solo("    ")
    seeder = solo.join(1)
    solo.hear(seeder, Granting(MANIFEST))
    assert solo.said(Credit) == [(seeder, Credit(MANIFEST, 4))]
    assert solo.effects(Fetch) == []
    solo.deliver(seeder, Run(2, 1))
    assert solo.said(Credit) == [(seeder, Credit(MANIFEST, 1))]
    assert solo.swarm.have.has(2)


@pytest.mark.parametrize("between", [[], [HaveRuns(MANIFEST, (Run(0, 1),))]])
def test_have_all_ends_granting_but_late_grants_are_accepted(between: list[HaveRuns]) -> None:
    solo = Solo(" " * 50, **ONE)
    seeder = solo.join(1)
    solo.hear(seeder, Granting(MANIFEST))
    for message in between:
        solo.hear(seeder, message)
    solo.hear(seeder, HaveAll(MANIFEST))
    assert len(solo.effects(Fetch)) == 4
    for at in range(40, 44):
        assert solo.swarm.receiving(seeder, at, 1, now=0.0)
    assert not solo.swarm.receiving(seeder, 44, 1, now=0.0)


# -- lies, silence, failure


def test_unrequested_data_is_refused_and_its_sender_banned() -> None:
    solo = Solo("    ")
    peer = solo.join(1, "xx  ")
    solo.effects(Fetch)
    answers = [solo.swarm.receiving(peer, 3, 1, now=0.0) for _ in range(5)]
    assert answers == [False] * 5
    assert [ban.peer for ban in solo.effects(Ban)] == [peer]


@pytest.mark.parametrize("seed", range(8))
def test_late_answers_after_broken_lanes_are_no_offence(seed: int) -> None:
    """Each break repeats all requests. The honest peer answers every request, in any order."""
    solo, random = Solo(" " * 400, seed=seed), Random(seed)
    peer = solo.join(1, "all", pipe=Pipe(round_trip_s=0.1))
    asked: list[Run] = []
    while not solo.swarm.is_complete:
        effects = solo.swarm.effects()
        assert not [each for each in effects if isinstance(each, Ban)]
        asked += [Run(each.first, each.count) for each in effects if isinstance(each, Fetch)]
        if random.random() < 0.3:
            solo.swarm.interrupted(peer, now=solo.now)
        else:
            run = asked.pop(random.randrange(len(asked)))
            solo.swarm.receiving(peer, *run, now=solo.now)
            solo.swarm.verified(peer, *run, now=solo.now)
        solo.wait(0.001)


def test_more_than_was_asked_for_is_refused() -> None:
    solo = Solo("    ", **ONE)
    solo.join(2, "    ")
    peer = solo.join(1, "xxxx")
    (fetch,) = solo.effects(Fetch)
    assert not solo.swarm.receiving(peer, 0, 4, now=0.0)
    assert solo.swarm.receiving(peer, fetch.first, 1, now=0.0)


def test_wrong_bytes_ban_the_liar_and_are_fetched_elsewhere() -> None:
    solo = Solo("    ", **ONE)
    liar, honest = solo.join(1, "all"), solo.join(2, "all")
    asked = [fetch for fetch in solo.effects(Fetch) if fetch.peer == liar]
    solo.swarm.corrupt(liar, [asked[0].first], now=0.0)
    effects = solo.swarm.effects()
    assert [effect.peer for effect in effects if isinstance(effect, Ban)] == [liar]
    again = {effect.first for effect in effects if isinstance(effect, Fetch)}
    assert again <= {fetch.first for fetch in asked}
    assert [status.peer for status in solo.swarm.peers(0.0)] == [honest]


def test_a_silent_peer_is_snubbed_and_its_runs_asked_elsewhere() -> None:
    solo = Solo(" " * 8, **ONE)
    silent = solo.join(1, "all")
    lost = {fetch.first for fetch in solo.effects(Fetch)}
    good = solo.join(2, "all")
    while not solo.swarm.is_complete and solo.now < 20:
        for fetch in solo.effects(Fetch):
            if fetch.peer == good:
                solo.now += 0.01
                solo.deliver(good, Run(fetch.first, fetch.count))
        solo.wait(0.05)
    assert lost
    assert solo.swarm.is_complete
    assert solo.now < 4  # a stalled peer costs a few seconds at most
    assert solo.swarm.peers(solo.now)[0].peer == silent


def test_one_byte_a_second_is_silence_but_a_slow_peer_lives() -> None:
    for bytes_per_s, is_snubbed in ((1, True), (40_000, False)):
        solo = Solo("  ", **ONE)
        peer = solo.join(1, "all")
        for _ in range(40):
            solo.swarm.progressed(peer, bytes_per_s // 4, now=solo.now)
            solo.wait(0.25)
        assert bool(solo.effects(Cancel)) is is_snubbed


def test_a_peer_that_always_fails_is_asked_less_and_less() -> None:
    solo = Solo(" " * 10, **ONE)
    peer = solo.join(1, "all")
    asked = 0
    while solo.now < 100:
        for fetch in solo.effects(Fetch):
            asked += 1
            solo.swarm.failed(peer, fetch.first, fetch.count, now=solo.now)
        solo.wait(0.05)
    assert 4 <= asked <= 60


def test_an_origin_is_asked_again_soon_while_a_client_reads() -> None:
    solo = Solo(" " * 10, **ONE)
    solo.swarm.read_along(True)
    origin, asked_at = solo.join(1, origin=True), 0.0
    while solo.now < 100:
        for fetch in solo.effects(Fetch):
            asked_at = solo.now
            solo.swarm.failed(origin, fetch.first, fetch.count, now=solo.now)
        assert solo.now - asked_at < 5
        solo.wait(0.05)


def test_the_only_source_is_asked_again_after_its_pause() -> None:
    solo = Solo(" ")
    peer = solo.join(1, "all")
    assert solo.effects(Fetch)
    solo.wait(3.0)
    assert solo.effects(Cancel) == [Cancel(peer, 0, 1)]
    solo.wait(3.0)
    assert solo.effects(Fetch)


def test_bytes_that_come_after_a_cancel_are_still_taken() -> None:
    solo = Solo(" ")
    peer = solo.join(1, "all")
    solo.wait(3.5)
    solo.deliver(peer, Run(0, 1))
    assert solo.swarm.is_complete
    assert solo.effects(Ban) == []


# -- cancelling queued requests


def waiting() -> tuple[Solo, PeerId, PeerId]:
    """A run waits at the first peer; the second, which holds it too, is idle and was asked to take it over."""
    solo = Solo("    ", **ONE)
    busy, idle = solo.join(1, "x   "), solo.join(2)
    assert solo.effects(Fetch) == [Fetch(busy, 0, 1)]
    solo.wait(0.4)  # longer than a run is thought to take
    solo.hear(idle, HaveRuns(MANIFEST, (Run(0, 1),)))
    return solo, busy, idle


def test_a_queued_run_is_recalled_and_requested_from_an_idle_peer() -> None:
    solo, busy, idle = waiting()
    assert [effect for effect in solo.swarm.effects() if not isinstance(effect, Send)] == [Cancel(busy, 0, 1)]
    solo.hear(busy, Reject(MANIFEST, 0, 1, RejectReason.RECALLED))
    assert solo.effects(Fetch) == [Fetch(idle, 0, 1)]


def test_a_run_that_has_begun_meanwhile_is_not_fetched_twice() -> None:
    solo, busy, _ = waiting()
    solo.deliver(busy, Run(0, 1))
    solo.wait(1.0)
    assert solo.effects(Fetch) == []


def test_a_recall_that_is_never_confirmed_does_not_stop_the_endgame() -> None:
    """The slow peer has put the run into its socket, so it cannot give it back."""
    solo = Solo(" ", **ONE)
    slow, idle = solo.join(1, "x"), solo.join(2)
    solo.wait(0.4)
    solo.hear(idle, HaveRuns(MANIFEST, (Run(0, 1),)))
    assert solo.effects(Fetch) == [Fetch(slow, 0, 1)]
    for _ in range(10):
        solo.swarm.progressed(slow, 8192, now=solo.now)
        solo.wait(0.25)
    assert solo.effects(Fetch) == [Fetch(idle, 0, 1)]


@pytest.mark.parametrize("seeder_s", [0.01, 8.0])
def test_an_idle_seeder_judges_a_late_run_by_its_own_speed(seeder_s: float) -> None:
    """All earlier runs came from a slow peer, so their mean says nothing about the seeder."""

    def wait(seconds: float) -> None:
        for _ in range(100):
            for peer in (slow, seeder):
                solo.swarm.progressed(peer, 8192, now=solo.now)
            solo.wait(seconds / 100)

    solo = Solo("   ", **ONE)
    slow = seeder = solo.join(1, "xxx")
    first, *others = [Run(each.first, each.count) for each in solo.effects(Fetch)]
    assert len(others) == 2
    wait(8.0)
    solo.deliver(slow, first)
    for run in others:
        assert solo.swarm.receiving(slow, *run, now=solo.now)
    seeder = solo.join(2)
    solo.hear(seeder, HaveAll(MANIFEST))
    [hedged] = solo.effects(Fetch)
    assert hedged.peer == seeder
    wait(seeder_s)
    solo.deliver(seeder, Run(hedged.first, hedged.count))
    assert len(solo.effects(Fetch)) == (seeder_s < 1)


def test_a_run_recalled_for_a_peer_that_left_is_requested_again() -> None:
    solo, busy, idle = waiting()
    solo.swarm.disconnected(idle, now=solo.now)
    solo.hear(busy, Reject(MANIFEST, 0, 1, RejectReason.RECALLED))
    assert solo.effects(Fetch) == [Fetch(busy, 0, 1)]


def test_a_cancel_is_confirmed_for_runs_that_had_not_started() -> None:
    solo = Solo("xxx", upload_slots=1)
    leecher = solo.join(1, "   ")
    for index in range(3):
        solo.hear(leecher, Request(MANIFEST, index, 1))
    assert solo.effects(Serve) == [Serve(leecher, 0, 1)]
    for index in range(3):
        solo.hear(leecher, CancelRequest(MANIFEST, index, 1))
    told = [Reject(MANIFEST, index, 1, RejectReason.RECALLED) for index in (1, 2)]
    assert solo.said(Reject) == [(leecher, reject) for reject in told]


def test_events_for_unknown_peers_are_ignored() -> None:
    solo = Solo("    ")
    gone = PeerId(9)
    solo.hear(gone, HaveAll(MANIFEST))
    solo.swarm.failed(gone, 0, 1, now=0.0)
    solo.swarm.served(gone, 0, 1, ok=True, now=0.0)
    solo.swarm.corrupt(gone, [0], now=0.0)
    solo.swarm.disconnected(gone, now=0.0)
    assert not solo.swarm.receiving(gone, 0, 1, now=0.0)
    assert solo.swarm.effects() == []


def test_an_empty_blob_is_complete() -> None:
    solo = Solo("")
    solo.join(1, "")
    assert solo.swarm.is_complete
    assert solo.swarm.availability().rarest is None


def test_availability_is_summed_up() -> None:
    solo = Solo("    ")
    for number, holds in enumerate(["xx x", "x  x", "all"], start=1):
        solo.join(number, holds)
    summary = solo.swarm.availability()
    assert (summary.copies_min, summary.copies_median, summary.rarest) == (1, 2.5, 2)
