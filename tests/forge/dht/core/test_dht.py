"""The DHT client's decisions, cards, and the grammar of gittorrent:// URLs."""

import hashlib
import json
import socket
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from megalfs.engine.protocol.relaying import at_relay
from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import UsageError
from megalfs.forge.dht.core import bencode, dht
from megalfs.forge.dht.core.cards import Card, next_target
from megalfs.forge.dht.core.dht import DhtItem, QueryPace, Renewals, Search, next_item, peers_to_dial
from megalfs.forge.dht.core.server_urls import ServerUrl, p2p_url
from megalfs.syntax.hostport import HostPort

ANN, EVE = SigningKey(b"a" * 32), SigningKey(b"e" * 32)
SOURCE = HostPort("11.0.0.1", 6881)
KEYS = st.sampled_from([b"id", b"nodes", b"values", b"token", b"v", b"k", b"seq", b"sig"])
VALUES = st.recursive(
    st.integers(-(2**63), 2**63) | st.binary(max_size=64),
    lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner),
    max_leaves=5,
)


def packed(address: HostPort) -> bytes:
    return socket.inet_aton(address.host) + address.port.to_bytes(2, "big")


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"i01e",
        b"i-0e",
        b"5:abc",
        b"l",
        b"i1ei2e",
        b"di1ei2ee",
        b"d1:ai1e1:ai2ee",
        b"d1:ae",
        b"l" * 9 + b"e" * 9,
    ],
)
def test_invalid_bencoding(text: bytes) -> None:
    with pytest.raises(UsageError):
        bencode.decode(text)


@given(st.dictionaries(KEYS, VALUES))
def test_any_reply_is_harmless(reply: dict[bytes, bencode.Bencoded]) -> None:
    assert bencode.decode(bencode.encode(reply)) == reply
    search = Search(bytes(20), [SOURCE], {})
    search.replied(search.to_query()[0], {b"id": bytes(20)} | reply)
    assert not search.items
    assert len(peers_to_dial(search.replies, Random(1))) <= dht.PEERS_MAX


def test_vectors_of_bep_44() -> None:
    """Test vectors 1 and 3. Vector 2 has a salt, which cards do not use."""
    mutable = {
        b"v": b"Hello World!",
        b"seq": 1,
        b"k": bytes.fromhex("77ff84905a91936367c01360803104f92432fcd904a43511876df5cdf3e7e548"),
        b"sig": bytes.fromhex(
            "305ac8aeb6c9c151fa120f120ea2cfb923564e11552d06a5d856091e5e853cff"
            "1260d3f39e4999684aa92eb73ffd136e6f4f3ecbfda0ce53a1608ecd7ae21f01"
        ),
    }
    item = DhtItem.from_reply(mutable, bytes.fromhex("4a533d47ec9c7d95b1ad75f576cffc641853b750"))
    assert item is not None
    assert item.fields == mutable
    assert DhtItem(b"Hello World!").target.hex() == "e5f96f6f38320f0f33959cb4d3d656452117aadb"


def test_false_items_are_ignored() -> None:
    good, long = DhtItem.signed(ANN, 2, b"card"), b"x" * 997
    for fields in (
        good.fields | {b"v": b"other"},
        good.fields | {b"seq": 3},
        DhtItem.signed(EVE, 2, b"card").fields,
        DhtItem.signed(EVE, 2, b"card").fields | {b"k": good.key},
        {b"v": b"card"},
        good.fields | {b"v": long, b"sig": ANN.sign_bare(b"3:seqi2e1:v997:" + long)},
    ):
        assert DhtItem.from_reply(fields, good.target) is None
    with pytest.raises(UsageError, match="1001 bytes"):
        DhtItem(long)


def test_the_number_grows_when_the_value_changes() -> None:
    old, other = DhtItem.signed(ANN, 7, b"a"), DhtItem.signed(ANN, 7, b"b")
    assert [next_item(ANN, b"a", known).seq for known in ([], [old], [other], [old, other])] == [1, 7, 8, 8]


def walk(nodes: dict[HostPort, bytes], silent: set[HostPort]) -> tuple[Search, int]:
    """Searches for target 0. Each node names 16 nodes that are about eight times nearer."""
    ranked = sorted(nodes, key=nodes.__getitem__)
    search, count = Search(bytes(20), ranked[-1:], {}), 0
    while not search.is_done:
        batch = search.to_query()
        assert 0 < len(batch) <= 8
        count += len(batch)
        for node in batch:
            near = ranked[ranked.index(node) // 8 :][:16]
            reply = {
                b"id": nodes[node],
                b"token": b"t",
                b"nodes": b"".join(nodes[each] + packed(each) for each in near),
            }
            search.replied(node, None if node in silent else reply)
    return search, count


def test_a_search_ends_at_the_nearest_nodes_of_different_networks() -> None:
    rng = Random(1)
    nodes = {HostPort(f"11.{n >> 8}.{n & 255}.1", 6881): rng.randbytes(20) for n in range(5000)}
    ranked = sorted(nodes, key=nodes.__getitem__)
    crowd = {HostPort(f"12.0.0.{n}", 6881): n.to_bytes(20, "big") for n in range(1, 5)}
    search, count = walk(nodes | crowd, set(ranked[1::3][:-1]))
    assert list(search.tokens) == [min(crowd), *(node for at, node in enumerate(ranked[:10]) if at % 3 != 1)]
    assert count <= 64


BEP_42 = {
    "124.31.75.21": "5fbfbff10c5d6a4ec8a88e4c6ab4c28b95eee401",
    "21.75.31.124": "5a3ce9c14e7a08645677bbd1cfe7d8f956d53256",
    "65.23.51.170": "a5d43220bc8f112a3d426c84764f8c2a1150e616",
    "84.124.73.14": "1b0321dd1bb1fe518101ceef99462b947a01ff41",
    "43.213.53.83": "e56f6cbf5b7c4be0237986d5243b87aa6d51305a",
}


@pytest.mark.parametrize(("host", "text"), BEP_42.items())
def test_vectors_of_bep_42(host: str, text: str) -> None:
    def flipped(bit: int) -> bytes:
        return (int(text, 16) ^ 1 << 159 - bit).to_bytes(20, "big")

    assert dht.is_bound(bytes.fromhex(text), host)
    assert [dht.is_bound(flipped(bit), host) for bit in (0, 20, 21, 159)] == [False, False, True, False]
    assert dht.is_bound(flipped(0), "10.0.0.1")


def test_nodes_that_chose_their_ids_are_read_but_do_not_displace_storage_nodes() -> None:
    """BEP 42, "Enforcement"."""
    bound = {HostPort(host, 6881): bytes.fromhex(text) for host, text in BEP_42.items()}
    chosen = {HostPort(f"12.0.{n}.1", 6881): n.to_bytes(20, "big") for n in range(1, 9)}
    search = Search(bytes(20), [], bound | chosen)
    while not search.is_done:
        for node in search.to_query():
            search.replied(node, {b"id": (bound | chosen)[node], b"token": b"t"})
    assert search.replies.keys() == (bound | chosen).keys()
    assert list(search.tokens) == [*sorted(bound, key=bound.__getitem__), *list(chosen)[:3]]


def test_a_search_with_endless_referrals_stops() -> None:
    search, count = Search(bytes(20), [SOURCE], {}), 0
    while not search.is_done:
        (node,) = search.to_query()
        count += 1
        nearer = (999 - count).to_bytes(20, "big") + packed(HostPort(f"11.0.{count}.1", 6881))
        search.replied(node, {b"id": (1000 - count).to_bytes(20, "big"), b"nodes": nearer})
    assert count == 64


@pytest.mark.parametrize(
    "text", ["127.0.0.1:6881", "169.254.0.7:6881", "224.0.0.7:6881", "11.0.0.2:22", "11.0.0.2:0"]
)
def test_forbidden_addresses_in_replies_are_ignored(text: str) -> None:
    address = packed(HostPort.parse(text))
    search = Search(bytes(20), [SOURCE], {})
    search.replied(
        search.to_query()[0], {b"id": b"i" * 20, b"nodes": bytes(20) + address, b"values": [address]}
    )
    assert search.to_query() == peers_to_dial(search.replies, Random(1)) == []


@pytest.mark.parametrize("pattern", ["12.0.0.{}", "12.0.{}.1", "10.0.0.{}"])
def test_a_flood_does_not_hide_the_true_holder(pattern: str) -> None:
    true, flood = (
        HostPort("13.0.0.1", 9000),
        [packed(HostPort(pattern.format(n), 9000)) for n in range(1, 200)],
    )
    for seed in range(5):
        chosen = peers_to_dial(
            {SOURCE: {b"values": flood}, HostPort("11.0.1.1", 6881): {b"values": [packed(true)]}},
            Random(seed),
        )
        assert true in chosen[:8]
        assert len(chosen) == (3 if pattern == "12.0.0.{}" else 64)


def test_four_queries_a_second_to_one_node() -> None:
    pace = QueryPace()
    assert [pace.delay_s(10, SOURCE) for _ in range(9)] == [0, 0, 0, 0, 1, 1, 1, 1, 2]
    assert pace.delay_s(10, HostPort("11.0.0.2", 6881)) == pace.delay_s(20, SOURCE) == 0


@pytest.mark.parametrize(("interval_s", "life_s"), [(dht.ANNOUNCE_S, 45 * 60), (dht.STORE_S, 2 * 3600)])
def test_an_entry_lives_only_while_it_is_wanted(interval_s: float, life_s: float) -> None:
    """A day on a virtual clock, with the lifetimes of libtorrent and BEP 44. Two of three writes fail."""
    renewals, now, attempts, written = Renewals(interval_s), 0.0, 0, {b"kept": 0.0, b"dropped": 0.0}
    while now < 86400:
        renewals.want([b"kept", b"dropped"] if now < 10_000 else [b"kept"])
        assert now - written[b"kept"] < life_s
        for entry in renewals.due(now):
            attempts += 1
            renewals.done(now, entry, is_ok=attempts % 3 == 0)
            written |= {entry: now} if attempts % 3 == 0 else {}
        now += renewals.pause_s(now)
    assert 10_000 - life_s < written[b"dropped"] < 10_000
    assert attempts < 4 * 86400 / interval_s


def test_one_written_entry_does_not_hide_another_that_failed() -> None:
    renewals = Renewals(1800)
    renewals.want([b"one", b"two"])
    renewals.done(0, b"one", is_ok=False)
    renewals.done(0, b"two", is_ok=True)
    assert renewals.is_failing
    renewals.done(5, b"one", is_ok=True)
    assert not renewals.is_failing


@pytest.mark.parametrize(("count", "items"), [(1, 1), (40, 3), (500, 9)])
def test_a_card_is_a_chain_of_items(count: int, items: int) -> None:
    card = Card(
        "Änn", "ann@example.org", (SOURCE,), {f"repo{count - n}": {"main": f"{n:040}"} for n in range(count)}
    )
    values = card.encode()
    assert len(values) == items
    assert [*map(next_target, values)] == [*(DhtItem(value).target for value in values), None][1:]
    read = Card.parse(values)
    assert (read == card) is (count < 500)
    assert set(read.repos) == set(list(card.repos)[: len(read.repos)])


def test_a_card_has_no_private_address_and_skips_what_it_does_not_know() -> None:
    relayed = at_relay(SOURCE, ANN.public)
    private = [HostPort(host, 9000) for host in ("10.0.0.1", "127.0.0.1", "laptop", "fe80::1")]
    assert Card.of("", "", [*private, SOURCE, relayed], []).addresses == (SOURCE, relayed)
    odd = {
        "v": 2,
        "new": [1],
        "name": "\x1b[2J",
        "at": [5, str(SOURCE)],
        "repos": {"a": {"main": "-x"}, "b": 1},
    }
    assert Card.parse([json.dumps(odd).encode(), b"\xff"]) == Card("", "", (SOURCE,), {"a": {}, "b": {}})


@pytest.mark.parametrize(
    "text",
    [
        "gittorrent://github.com/cjb/recursers",
        "gittorrent://ann:p@ss@GitHub.com:443/CJB/Recursers.git/",
        "gittorrent::https://github.com/cjb/recursers.git",
        "git@github.com:cjb/recursers.git",
    ],
)
def test_spellings_of_a_server_url(text: str) -> None:
    url = ServerUrl.parse(text)
    assert p2p_url(text) is None
    assert url.target == hashlib.sha1(b"github.com/cjb/recursers").digest()
    assert "@" not in f"{url} {url!r}"


@pytest.mark.parametrize(
    "text",
    ["file:///a", "file:a", "/a", "ext::sh", "fd::3", "--upload-pack=a:b", "ssh://-oProxyCommand=a/b", "ssh://-o@a/b",
     "a:-b", "https://a.org:99999/b", "https://a.org/b\nc", "https://ann:secret@a.org", "gittorrent::gittorrent::a"],
)  # fmt: skip
def test_invalid_server_urls_are_refused_without_showing_secrets(text: str) -> None:
    with pytest.raises(UsageError) as raised:
        ServerUrl.parse(text)
    assert "secret" not in str(raised.value)


def test_a_word_without_dot_or_port_names_a_key() -> None:
    for host in ("cjb", "a" * 40, ANN.public.did, f"{EVE.public.did}@{ANN.public.peer_id}"):
        assert p2p_url(f"gittorrent://{host}/tiny.git") == f"p2p://{host}/tiny.git"
    assert p2p_url("gittorrent://forge:8443/tiny") is None
