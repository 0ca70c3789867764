"""Keys, repositories and commits are found through a DHT of 20 libtorrent nodes."""

from contextlib import closing

import pytest
from gateways import behind_gateway, capture
from machines import Lan, lan
from processes import wait_until
from real.internet import RealDht, dht, key_of, published, repository, run_on, start_node, user
from real.test_socks import Sniffer

from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import TemporaryError
from megalfs.forge.dht.client import DhtClient
from megalfs.forge.dht.core.dht import DhtItem
from megalfs.syntax.hostport import HostPort

__all__ = ["dht", "lan"]

ANN, EVE = SigningKey(b"a" * 32), SigningKey(b"e" * 32)


def test_items_and_announcements(lan: Lan, dht: RealDht) -> None:
    card, plain, commit = DhtItem.signed(ANN, 5, b"x" * 996), DhtItem(b"i" * 996), b"c" * 20

    async def write() -> None:
        with closing(DhtClient([dht.start], {})) as client:
            await client.put(card)
            await client.put(plain)
            await client.announce(commit, 9000)
            search, long = await client.get(card.target), b"x" * 997
            refused = {
                302: DhtItem.signed(ANN, 4, b"older").fields,
                206: DhtItem.signed(EVE, 6, b"forged").fields | {b"k": card.key},
                205: card.fields | {b"v": long, b"seq": 6, b"sig": ANN.sign_bare(b"3:seqi6e1:v997:" + long)},
            }
            for code, fields in refused.items():
                with pytest.raises(TemporaryError, match=f"error {code}"):
                    await client.write(search, b"put", fields)

    async def read_and_store_again() -> HostPort:
        with closing(DhtClient([dht.start], {})) as client:
            assert await client.peers(commit) == [HostPort(lan["ann"].address, 9000)]
            assert set((await client.get(plain.target)).items) == {plain}
            search = await client.get(ANN.public.sha1)
            assert set(search.items) == {card}
            holders = {node.host for node, reply in search.replies.items() if b"v" in reply}
        for host in holders:
            assert dht.ask(f"stop {host}")
        left = [HostPort(host, 6881) for host in dht.hosts if host not in holders]
        with closing(DhtClient(left, {})) as client:
            again = await client.get(card.target)
            assert not again.items
            await client.put(search.items[0], again)
        return next(iter(again.tokens))

    async def read(start: HostPort) -> set[DhtItem]:
        with closing(DhtClient([start], {})) as client:
            return set((await client.get(card.target)).items)

    run_on(lan["ann"], write())
    assert dht.ask(f"get {card.key.hex()} 1") == {"seq": 5, "value": "x" * 996}
    assert run_on(lan["carol"], read(run_on(lan["bob"], read_and_store_again()))) == {card}


def test_a_key_is_enough_to_find_and_clone_a_repository(lan: Lan, dht: RealDht) -> None:
    """Publish, find, clone and fork; then the owner leaves, and then the start node."""
    ann = user(lan["ann"], dht, MEGALFS_ALIAS="Ann", MEGALFS_EMAIL="ann@example.org")
    bob, carol, dave = (user(lan[name], dht) for name in ("bob", "carol", "dave"))
    owner, first = start_node(ann), repository(ann)
    key = key_of(ann)
    ann.ok("cd tiny && megalfs repo add && megalfs repo relay add dht")
    start_node(bob)
    published(ann)

    assert bob.ok(f"megalfs repo find {key} --json").records[0]["latest"] == first
    said = bob.ok(f"git clone p2p://{key.peer_id}/tiny").err
    assert f"Ann <ann@example.org>, {key}: tiny is at {first[:7]}" in said
    published(bob)  # the copy, without a command
    assert "joined" not in owner.err + bob.started[0].err, "the two nodes gossip"

    bob.ok("cd tiny && megalfs repo fork && megalfs repo relay add dht && megalfs repo sync")
    second = bob.ok(
        "cd tiny && git commit -qm two --allow-empty && megalfs repo sync >&2 && git rev-parse HEAD"
    ).out.strip()
    published(bob, 2)
    (found,) = carol.ok(f"megalfs repo find p2p://{key.peer_id}/tiny --json").records  # without a node
    bobs = key_of(bob).peer_id
    assert (found["origin"], found["name"], found["latest"]) == (key.peer_id, "tiny", first)
    assert [(each["peer"], each["latest"]) for each in found["forks"]] == [(bobs, second)]
    assert [(each["upstream"], each["peerId"], each["hash"], each["seq"]) for each in found["upstreams"]] == [
        (f"p2p://{bobs}/tiny.git", bobs, second, 2),
        (found["url"], key.peer_id, first, 1),
        (found["url"], bobs, first, 1),
    ]
    assert all(each["timestamp"] >= found["timestamp"] > 0 for each in (*found["forks"], *found["upstreams"]))
    assert f"fork  {second[:7]}" in ann.ok("megalfs repo find tiny").out
    assert [each["origin"] for each in ann.ok(f"megalfs repo find {second} --json").records] == [bobs]
    assert ann.run(f"megalfs repo find {'0' * 40}").code == 3
    carol.ok(f"git clone gittorrent://{key.sha1.hex()}/tiny && git -C tiny pull")
    carol.ok(f"megalfs name set ann {key} && git clone gittorrent://ann/tiny by-name")

    owner.stop()
    start_node(dave)
    assert "is away; this is its signed state 1" in dave.ok(f"git clone p2p://{key.peer_id}/tiny").err
    assert (dave.home / "tiny" / "README").read_text() == "tiny\n"
    assert dht.ask(f"stop {dht.start.host}")
    assert "is away" in carol.ok(f"git clone p2p://{key.peer_id}/tiny again").err


def test_a_push_updates_the_card_and_nothing_private_is_published(lan: Lan, dht: RealDht) -> None:
    ann = user(lan["ann"], dht)
    first, hidden = repository(ann), [repository(ann, "secret"), repository(ann, "unlisted")]
    with capture(dht.machine) as packets:
        node, key = start_node(ann), key_of(ann)
        ann.ok(f"megalfs repo add secret --reader {key} && megalfs repo add unlisted && megalfs repo sync")
        assert ann.run("megalfs repo relay add dht --repo secret").code == 10
        ann.ok(f"megalfs repo find secret && megalfs repo find {hidden[0]}")
        ann.ok(
            "git clone -q --bare tiny && megalfs repo add tiny.git && megalfs repo relay add dht --repo tiny"
        )
        published(ann)
        assert dht.card(key) == (1, {"at": [], "name": "", "repos": {"tiny": {"main": first}}, "v": 1})

        def push() -> str:
            line = f"git commit -qm more --allow-empty && git push -q p2p://{key.peer_id}/tiny main"
            return ann.ok(f"cd tiny && {line} && git rev-parse HEAD").out.strip()

        def wait_for_card(seq: int, repos: object) -> None:
            wait_until(lambda: f"card {seq} is" in node.err, f"card {seq}")
            number, card = dht.card(key, seq)
            assert (number, card["repos"]) == (seq, repos)

        wait_for_card(2, {"tiny": {"main": push()}})
        ann.ok("ip rule add to 10.77.0.0/16 prohibit")  # so that the kill surely comes before the card leaves
        third = push()
        node.kill()
        ann.ok("ip rule del to 10.77.0.0/16 prohibit")
        assert dht.card(key, 2)[0] == 2
        node = start_node(ann)
        wait_for_card(3, {"tiny": {"main": third}})

        ann.ok(f"megalfs repo add tiny.git --reader {key}")
        hidden.append(push())
        wait_for_card(4, {})
        published(ann, 0)
    assert bytes.fromhex(first) in packets[0]
    for text in (b"secret", b"unlisted", *map(str.encode, hidden), *map(bytes.fromhex, hidden)):
        assert text not in packets[0]


def test_a_relay_announces_for_a_node_behind_a_router(lan: Lan, dht: RealDht) -> None:
    relay, bob = user(lan["relay"], dht, MEGALFS_RELAY="true"), user(lan["bob"], dht)
    ann = user(behind_gateway(lan, "ann", 1), dht)
    start_node(relay)
    node, commit = start_node(ann, f"--bootstrap-node {key_of(relay)}@{relay.address}:9000"), repository(ann)
    wait_until(lambda: "waits for calls" in node.err, "ann waits at the relay")
    ann.ok("cd tiny && megalfs repo add && megalfs repo relay add dht")
    published(ann)
    published(relay, 0)
    key = key_of(ann)
    (address,) = dht.card(key)[1]["at"]
    assert address.startswith(relay.address)
    assert bob.ok(f"megalfs repo find {commit} --json").records[0]["origin"] == key.peer_id
    bob.ok(f"git clone p2p://{key.peer_id}/tiny")


def test_a_long_card_is_read_whole_and_stored_again_by_a_copy(lan: Lan, dht: RealDht) -> None:
    ann, bob = user(lan["ann"], dht), user(lan["bob"], dht)
    names = [f"{'long' * 24}{number}" for number in range(3)]
    for name in names:
        repository(ann, name)
        branches = f"git branch {'a' * 100} && git branch {'b' * 100}"
        ann.ok(f"cd {name} && {branches} && megalfs repo add && megalfs repo relay add dht")
    start_node(ann)
    start_node(bob)
    published(ann, 3)
    key = key_of(ann)
    card = dht.card(key)[1]
    name = min(set(names) - set(card["repos"]))
    with capture(bob) as packets:
        assert f"{name} is at" in bob.ok(f"git clone p2p://{key.peer_id}/{name}").err
        published(bob)
    assert b'"v":1}e1:q3:put' in packets[0]


# A machine that has only the hash of a key sees the owner's profile, and contacts only the DHT and the owner.


def test_the_profile_is_shown_before_a_clone_that_needs_no_server(lan: Lan, dht: RealDht) -> None:
    ann = user(lan["ann"], dht, MEGALFS_ALIAS="Ann", MEGALFS_EMAIL="ann@example.org")
    bob, first = user(lan["bob"], dht), repository(ann)
    ann.ok("cd tiny && megalfs repo add && megalfs repo relay add dht")
    start_node(ann)
    published(ann)
    key = key_of(ann)
    # libtorrent may add a read-only client to its routing table once the client has stored an item.
    udp_ports = {line.split()[3].rpartition(":")[2] for line in ann.ok("ss -Huan").out.splitlines()}
    dht_nodes = {f"{host}:6881" for host in dht.hosts}
    dht_nodes |= {f"{ann.address}:{port}" for port in udp_ports - {"9000"}}
    with closing(Sniffer(bob, lan["sink"])) as sniffer:
        said = bob.ok(f"git clone --progress gittorrent://{key.sha1.hex()}/tiny").err
        assert set(sniffer.take()) - dht_nodes == {f"{ann.address}:9000"}
    profile = f"Ann <ann@example.org>, {key}: tiny is at {first[:7]}"
    assert said.index(profile) < said.index("Receiving objects")
    assert bob.ok("git -C tiny rev-parse HEAD").out.strip() == first
