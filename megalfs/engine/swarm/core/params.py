"""The scheduler's constants and their reasons. N is the number of receivers."""

from msgspec import Struct

KIB = 1 << 10
MIB = 1 << 20


class SwarmParams(Struct, frozen=True):
    """Settings of one swarm; the defaults are for every network we measured."""

    from_end: bool = False
    """Prefer the end of the file when choices are equal: an unsigned manifest is proven from there."""

    lanes: int = 2
    """Data connections worth feeding per peer. Two threads fill two cores."""

    # -- size of runs
    run_bytes_max: int = 16 * MIB
    """The longest run that is granted, relayed or read from an origin. Peers refuse longer grants."""
    lone_run_bytes_max: int = 128 * MIB
    """Replaces it for a lone leecher's requests. Each run costs both event loops 0.5 ms."""
    lone_run_factor: int = 4
    """From 40 MB/s on, a lone leecher's runs grow by up to this factor. It is less with many lanes, whose trials
    would end before such runs do.
    """
    new_path_s: float = 2.0
    """Runs do not grow for this long after a path was added. A slow one is left out by then."""
    last_run_s: float = 0.05
    """A lone leecher's last runs are no shorter than this."""
    run_bytes_initial: int = 256 * KIB
    """Used until a rate is known: 21 ms at 100 Mbit/s. With longer runs the first leecher would monopolise a slow
    uplink.
    """
    known_run_bytes_max: int = 4 * MIB
    """Limits a run whose size follows from the rate of other blobs. The link may have become slower since."""
    run_s: float = 0.05
    """A run is what a peer sends in this time, so that Python decides tens of times a second."""
    short_run_bytes: int = MIB
    short_run_s: float = 0.4
    """With other leechers, a run may take this long to reach `short_run_bytes`. With runs of 50 ms, eight leechers at
    100 Mbit/s need a third more CPU time.
    """
    runs_per_s: int = 200
    """Limit for all peers together; above it runs grow. 64 peers at 3 GB/s would otherwise make 1,280 a second."""
    relay_parts: int = 80
    """A relayed run is at most size / (this * ceil(log2(N+1))): then the last hops cost 1.25 % (Mundinger)."""
    sparing_parts: int = 8
    """Replaces `relay_parts` for small differences. The link is then nearly idle, and a run costs 2 CPU ms."""

    # -- depth of queues
    queue_s: float = 0.01
    """The seconds of data to request from a peer beyond one run. Deep queues cost libtorrent 30-45 %. 10 ms cover a
    thread's wake-up, and leave a single run at 100 Mbit/s.
    """
    delay_s_max: float = 0.4
    """Caps the mean time to the first byte that extra requests make up for. A longer delay may come from the peer's own
    queue.
    """
    depth_max: int = 8
    """Runs outstanding at one peer, on the longest link: 400 ms of round trip at `run_s`."""
    flights_max: int = 32
    """Like `depth_max`, for short runs: 5 MB in single parts, which is 0.4 s at 100 Mbit/s. A wide link takes two
    runs for each lane.
    """
    window_runs: int = 24
    """A lone leecher's runs grow until this many fill a long link's window."""

    # -- haves
    have_delay_s: float = 0.005
    """Haves are pushed in batches of this age."""
    have_delay_per_peer_s: float = 0.0015
    """With four peers or more, the delay per peer. A node then sends at most 700 messages a second."""
    have_delay_share: float = 0.25
    """Caps that delay at this share of the transfer time of the largest relayed run."""
    have_further_share: float = 0.6
    """The delay for pieces that another leecher holds, as a share of a fetch's duration. Peers have requested them
    there already. At N = 16 these haves would be half of all messages.
    """
    have_further_s_max: float = 0.18
    """Caps the delay of `have_further_share`."""
    have_lazy_s: float = 0.2
    """The delay for seeders, which only keep statistics."""
    have_fast_s: float = 1.0
    """Replaces it for a lone leecher that gets more than `run_bytes_max` in that time."""

    promise_s: float = 10.0
    """The lifetime of a peer's promise to hold a run soon. It is the longest time-out that we measured."""

    gateway_s: float = 0.1
    """How long a far piece is left to its gateway. The gateway may lag by one batch of haves; this is three times the
    longest batch delay.
    """

    # -- uploads
    upload_slots: int = 8
    """Concurrent uploads. With 4 slots and pieces of varying size, uplinks idle while receivers are busy."""
    slow_slot_s_min: float = 0.1
    slow_slot_factor: float = 4.0
    """A slot older than max(0.1 s, 4 x the mean) stops counting."""
    requests_per_peer_max: int = 256
    """Requests that one peer may queue here. megalfs itself queues no more than two for each lane."""
    strikes_max: int = 200
    """Invalid messages before a peer is banned. Races cause a few, never hundreds."""

    # -- an origin beside nodes that have everything
    slow_nodes_s: float = 1.0
    """The origin is not used if nodes can finish in this time. Origins cost money, but users notice a longer wait."""
    slow_swarm_s: float = 10.0
    """Replaces `slow_nodes_s` for an untried origin if there are other leechers, since each of them tries the origin
    with one run. It also applies while a client reads the file, and to a growing blob.
    """
    trial_share: float = 0.01
    """The largest part of a blob that one run may take from the origin to measure its speed."""
    spare_origin_s: float = 4.0
    """A node whose client reads the file relies on a seeder alone for this long. So does any node of a growing blob."""
    origin_factor: float = 2.0
    """The origin is used too if it beats all nodes together by this factor."""

    # -- a growing blob
    import_bytes_max: int = 8 * MIB
    """The longest range while peers wait. Runs of 1 MiB took 3.3 times as long at 50 ms to the first byte."""
    import_tail_bytes: int = 192 * MIB
    """`import_bytes_max` also applies to the end of a blob. The proof runs in order, so a late range delays it."""
    import_s: float = 2.0
    """A node stops relying on the importer after this time without a new piece. The transfer time of a piece at the
    importer's reported rate is added.
    """

    # -- grants
    credits: int = 4
    """Runs that a seeder may grant us at a time: two lanes, with one run queued behind each."""
    credits_max: int = 160
    """More credit than this from one peer is not counted."""
    credit_stale_s: float = 10.0
    """Unused credit is renewed after this time, since a broken connection may have lost it."""
    newcomers_max: int = 4
    """How many leechers without a piece get a grant at once. With fewer, the first piece is relayed sooner."""
    unspread_max: int = 3
    """Granted runs per leecher that no other leecher holds yet."""
    sparing_s: float = 1.5
    """A seeder of small differences takes requests only once a leecher has got nothing for this long. Its uplink is
    idle, so eight leechers would otherwise take nearly two copies from it.
    """
    arrive_s_min: float = 2.0
    """A granted run that has not arrived after this goes back to the pool."""

    # -- patience
    timeout_s_min: float = 1.5
    timeout_factor: float = 8.0
    """A peer silent for max(1.5 s, 8 x the mean time of a run) is snubbed."""
    timeout_s_initial: float = 3.0
    """The time-out until the first run has arrived."""
    recall_factor: float = 0.7
    """A run that has not started after this x the mean is recalled for an idle peer that holds it. When sixty peers ask
    a piece's first holder, later holders serve most of them faster.
    """
    hedge_s_min: float = 0.2
    hedge_factor: float = 2.5
    """Endgame: a run older than this x the mean is asked twice."""
    snub_s_min: float = 2.0
    snub_s_max: float = 60.0
    """The pause of a snubbed peer. It doubles each time, so a silent peer costs a few seconds in all."""
    read_origin_pause_s_max: float = 4.0
    """The longest pause of an origin while a client reads the file. Clients give up after 10 s without a byte."""
    retry_s_min: float = 0.1
    """First pause after a failed or rejected fetch, doubling: a broken peer must not become a busy loop."""
    progress_bytes_min: int = 4 * KIB
    """Bytes that count as a sign of life. A peer that sends 1 byte/s still times out."""
