"""`cluster init` and `join`, the owners of names, and file names within a cluster."""

import asyncio
import shlex
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from adversaries import MIB, forge_state, make_model, manifest_of
from msgspec.structs import replace
from nodes import keeper, place, publish, running, states, until, url, withdraw_name
from processes import Megalfs, free_port, wait_until

from megalfs.cli.main import main
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.names.lookup import Names, WithdrawnError
from megalfs.engine.names.member_answers import PUBLISHED, WantedOfMembers, _voucher
from megalfs.engine.net.peer.cluster import fingerprint
from megalfs.engine.node.node import PeerNode
from megalfs.engine.node.reload import apply
from megalfs.engine.protocol.names import NameRecord, SignedName
from megalfs.engine.protocol.orders import END_SECRET, KEEP, Order, OrderBook
from megalfs.engine.protocol.signing import SigningKey, sign_manifest
from megalfs.engine.publish.publishing import publish_path
from megalfs.engine.pull.name_targets import resolve
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.pull.targets import Wanted
from megalfs.engine.store.joining import leave_cluster
from megalfs.engine.store.name_owners import NameOwner, NameOwners
from megalfs.engine.store.naming import known_records, sign_name
from megalfs.engine.store.published_paths import id_of_file_name
from megalfs.engine.store.reasons import PUBLIC
from megalfs.engine.store.root import Root
from megalfs.engine.swarm.announcer import Provider
from megalfs.errors import NotAuthorisedError, NotFoundError, PolicyError
from megalfs.fleet.core.findings import ignored
from megalfs.fleet.core.machines import MachineState, SeenMachine
from megalfs.syntax.node_key import NodeKey

NewNode = Callable[[str], Megalfs]
TICKET = f"megalfs-cluster:{'ab' * 32},tracker=http://127.0.0.1:9"


def settings_of(machine: Megalfs, text: str | None = None) -> dict[str, Any]:
    machine.environ["XDG_CONFIG_HOME"] = str(machine.directory / "config")
    path = machine.directory / "config" / "megalfs" / "config.toml"
    if text is not None:
        path.parent.mkdir(parents=True)
        path.write_text(text)
    return tomllib.loads(path.read_text())


def test_init_and_join_keep_the_settings_and_can_be_repeated(new_node: NewNode) -> None:
    head, gpu = new_node("head"), new_node("gpu")
    for machine in (head, gpu):
        settings_of(machine, 'rack = "a"\ntrackers = ["http://127.0.0.1:7"]\n')
    first = head.ok("cluster", "init", "--address", "127.0.0.1:9")
    assert "megalfs node start" in first.err
    assert head.ok("cluster", "init").out == first.out
    (gpu.directory / "ticket").write_text(first.out.replace("\n", "\r\n"), encoding="utf-8-sig")
    gpu.ok("cluster", "join", "ticket")
    joined = settings_of(gpu)
    assert joined.pop("operator_key") == settings_of(head)["operator_key"]
    secret = Path(joined.pop("cluster_secret"))
    assert joined == {
        "rack": "a",
        "trackers": ["http://127.0.0.1:9", "http://127.0.0.1:7"],
        "follow_cluster": True,
    }
    assert secret.read_text() == Path(settings_of(head)["cluster_secret"]).read_text()
    assert secret.stat().st_mode & 0o077 == 0
    (gpu.directory / "other").write_text(TICKET)
    assert gpu.run("cluster", "join", "other").code == 8
    key = NodeKey.parse(gpu.ok("auth", "init").out.strip())
    owners = NameOwners(Root.open(gpu.root, create=False))
    for owner in (NameOwner.of("chosen", key), NameOwner.of("elected", key, is_member=True)):
        owners.put(owner)
    gpu.ok("cluster", "join", "other", "--force")
    assert [each.name for each in owners.all()] == ["chosen"]
    assert secret.read_text().strip() in first.out, "the earlier secret is not lost"
    assert Path(settings_of(gpu)["cluster_secret"]).read_text().strip() in TICKET


def test_joining_again_replaces_the_operator_and_the_tickets_trackers(new_node: NewNode) -> None:
    head, gpu = new_node("head"), new_node("gpu")
    for machine in (head, gpu):
        settings_of(machine, 'trackers = ["http://127.0.0.1:7"]\n')

    def join(*words: str) -> dict[str, Any]:
        ticket = head.ok("cluster", "init", *words).out
        assert ("operator_secret=" in ticket) == ("--operator" in words)
        assert "does not answer" in gpu.run("cluster", "join", "-", stdin=ticket.encode()).err
        return settings_of(gpu)

    first = join("--operator", "--address", "127.0.0.1:9")
    assert Path(first["operator_secret"]).stat().st_mode & 0o077 == 0
    assert join() == first, "a plain ticket of the same operator takes no right away"
    assert gpu.run("keep", "m", "--on", "*").code == 5, "no member takes the order"
    head.ok("config", "unset", "operator_key")
    second = join("--address", "127.0.0.1:13")
    assert second["trackers"] == ["http://127.0.0.1:13", "http://127.0.0.1:7"]
    assert (second["operator_key"] != first["operator_key"], "operator_secret" in second) == (True, False)
    assert gpu.run("keep", "m", "--on", "*").code == 10


def test_a_link_does_not_name_another_users_node(new_node: NewNode) -> None:
    ann, bob = new_node("ann"), new_node("bob")
    bob.environ["MEGALFS_LISTEN"] = (node := ann.serve("node", "start", "--addr", "127.0.0.1:0")).address
    (bob.directory / "w").write_text("w")
    assert "peer=" not in bob.ok("publish", "w").out
    node.stop()
    assert f"peer={node.address}" in bob.ok("publish", "w").out


def test_a_service_gets_the_settings_of_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("megalfs.config.paths.SYSTEM_FILE", path := tmp_path / "etc" / "config.toml")
    monkeypatch.setattr("megalfs.cli.tickets.SERVICE_USER", "no-such-user")
    environ = {"HOME": str(tmp_path)}
    (tmp_path / "ticket").write_text(TICKET)
    assert main(["cluster", "join", "--system", str(tmp_path / "ticket")], environ) == 0
    assert tomllib.loads(path.read_text())["cluster_secret"] == str(path.parent / "cluster-secret")
    assert main(["cluster", "init", "--system"], environ) == 0
    out, err = capsys.readouterr()
    assert out == f"{TICKET},operator={tomllib.loads(path.read_text())['operator_key']}\n"
    assert "no-such-user does not exist" in err
    assert "systemctl restart megalfs" in err


def test_a_bad_ticket_changes_nothing_and_is_not_shown(megalfs: Megalfs) -> None:
    settings_of(megalfs, "\n")
    for text in (
        TICKET[:70],
        f"{TICKET},operator=did:key:z6Mk",
        f"{TICKET},operator_secret={'ab' * 32}",
        TICKET.replace("http:", "ftp:"),
        None,
    ):
        (megalfs.directory / "ticket").write_text(text or "")
        done = megalfs.run("cluster", "join", "ticket" if text else TICKET)
        assert (done.code, "abab" in done.err) == (2, False), done.err
    assert settings_of(megalfs) == {}


def test_the_line_of_a_refusal_works_and_its_key_is_remembered(new_node: NewNode) -> None:
    ann, eve, bob = map(new_node, ("ann", "eve", "bob"))
    tracker = ("--tracker", f"http://{new_node('head').serve('tracker').address}")

    (ann.directory / "m").mkdir()
    (ann.directory / "m" / "w.bin").write_bytes(b"a" * 300_000)
    address = ann.serve("seed", "m", "--name", "m", "--reader", "all", *tracker).address
    wait_until(lambda: bob.run("pull", "m", *tracker).code == 10, "the tracker knows the name")
    refusal = bob.run("pull", "m", "-o", "my copy", *tracker).err
    assert f"293 KiB on {address}, signed by {ann.ok('auth', 'show').out.strip()}" in refusal
    bob.ok("pull", *shlex.split(refusal.partition("megalfs pull ")[2]))
    assert (bob.directory / "my copy" / "w.bin").read_bytes() == b"a" * 300_000
    bob.ok("pull", "m", "-o", "again", *tracker)
    (eve.directory / "m").write_bytes(b"eve's")
    address = eve.serve("seed", "m", "--name", "m", "--reader", "all").address
    bob.environ["MEGALFS_PEERS"] = address
    refused = bob.run("pull", "m")
    assert (refused.code, "belongs to" in refused.err) == (10, True)
    refused = bob.run("pull", "m", "--peer", address)
    assert (refused.code, "belongs to" in refused.err) == (10, True)
    bob.ok("pull", *shlex.split(refused.err.partition("megalfs pull ")[2]))
    assert (bob.directory / "m").read_bytes() == b"eve's"
    assert (key := eve.ok("auth", "show").out.strip()) in bob.ok("cluster", "owner", "m").out
    assert f"belongs to {key}" in bob.ok("publish", "again", "--name", "m").err


@pytest.fixture
def member(tmp_path: Path) -> dict[str, Any]:
    (tmp_path / "secret").write_text("ab" * 32)
    return {"cluster_secret": str(tmp_path / "secret"), "follow_cluster": True}


async def look_up(node: PeerNode, name: str, cwd: Path) -> Wanted:
    names = Names(node.naming, node.settings.sources)
    return (await resolve(name, cwd=cwd, store=node.store, names=names, options=PullOptions()))[0]


async def announced(head: PeerNode, node: PeerNode, name: str) -> None:
    signed = node.store.names.get(node.key.public, name)
    node.announcer.wake()
    asked = {"keys": {node.key.public}, "is_any": False, "asker": head.key.public}
    await until(lambda: signed in head.announcer.names(name, **asked))


def test_the_first_member_owns_a_name_and_its_channels(tmp_path: Path, member: dict[str, Any]) -> None:
    async def scene() -> None:
        async with running(tmp_path / "head", **member) as head:
            joined = member | {"trackers": (url(head),)}
            async with (
                running(tmp_path / "ann", **joined) as ann,
                running(tmp_path / "bob", **joined) as bob,
                running(tmp_path / "eve", trackers=joined["trackers"]) as eve,
                running(tmp_path / "gpu", **joined) as gpu,
                running(tmp_path / "late", **joined) as late,
                running(tmp_path / "plain", **joined | {"follow_cluster": False}) as plain,
                running(tmp_path / "strict", **joined, trusted_keys=frozenset({eve.key.public})) as strict,
            ):
                voucher = _voucher("m", eve.key.public)
                eve.announcer.add(Provider(services=lambda: {voucher}))
                of_eve = publish(eve, tmp_path / "e" / "m", b"eve", name="m")
                await announced(head, eve, "m")
                assert head.announcer.peers_of(voucher), "a stranger vouches for itself"
                with pytest.raises(PolicyError, match="no key that you accepted"):
                    await look_up(gpu, "m", tmp_path)
                of_ann = publish(ann, tmp_path / "a" / "m", b"ann", name="m")
                await announced(head, ann, "m")
                wanted = await look_up(gpu, "m", tmp_path)
                assert (wanted.oid, wanted.sources.keys) == (of_ann.oid, frozenset()), "its hash is proven"
                NameOwners(plain.store.root).put(NameOwner.of("m", ann.key.public, is_member=True))
                assert (await look_up(strict, "m", tmp_path)).oid == of_eve.oid
                with pytest.raises(PolicyError, match="no key that you accepted"):
                    await look_up(plain, "m", tmp_path)

                for name in ("m@canary", "m"):
                    of_bob = publish(bob, tmp_path / "b" / name, b"bob", name=name)
                    await announced(head, bob, name)
                for node in (ann, bob):
                    publish(node, tmp_path / f"n{node.port}", str(node.port).encode(), name="new")
                    await announced(head, node, "new")
                with pytest.raises(PolicyError, match="several members"):
                    await look_up(late, "new", tmp_path)
                await until(lambda: head.announcer.is_announced_by_member(_voucher("m", ann.key.public)))
                for node in (gpu, late):
                    assert (await look_up(node, "m", tmp_path)).oid == of_ann.oid, "a member follows her"
                NameOwners(late.store.root).forget("m")
                with pytest.raises(PolicyError, match="belongs to"):
                    await look_up(gpu, "m@canary", tmp_path)

                withdraw_name(ann.store, "m")
                await announced(head, ann, "m")
                for node in (gpu, late):
                    with pytest.raises(WithdrawnError, match=f"belongs to {ann.key.public}"):
                        await look_up(node, "m", tmp_path)
                NameOwners(gpu.store.root).put(NameOwner.of("m", bob.key.public))
                assert (await look_up(gpu, "m", tmp_path)).oid == of_bob.oid

    asyncio.run(scene())


def test_a_follower_vouches_for_a_publisher_that_is_gone(tmp_path: Path, member: dict[str, Any]) -> None:
    """The second tracker has never met the publisher, as after a restart. It keeps the name itself."""
    keeping = member | {"services": [keeper(tmp_path / "cache")], "keep": ("m",)}

    async def scene() -> None:
        async with running(tmp_path / "ann", **member) as ann:
            publish(ann, tmp_path / "m", b"ann", name="m")
            async with running(tmp_path / "gpu", **keeping, peers=(place(ann),)) as gpu:
                await until(lambda: states(gpu.keeping()) == {"m": "ready"})
        async with running(tmp_path / "head", **keeping) as head:
            apply(head, replace(head.settings, trackers=(url(head),)))
            async with running(tmp_path / "gpu", **keeping, trackers=(url(head),)):
                await until(lambda: states(head.keeping()) == {"m": "ready"})

    asyncio.run(scene())


@pytest.mark.parametrize("is_trusted", [False, True])
def test_membership_never_replaces_the_proof(
    tmp_path: Path, member: dict[str, Any], is_trusted: bool
) -> None:
    """The publisher signs a manifest with a wrong SHA-256 state. Only a proof finds that out."""
    model = make_model(tmp_path, size=4 * MIB)
    forged = forge_state(manifest_of(model), b"").manifest

    async def scene() -> None:
        async with running(tmp_path / "ann", **member) as ann:
            ann.store.records.adopt(model, forged, PUBLIC, signatures=[sign_manifest(ann.key, forged.id)])
            meaning = NameRecord(
                name="m", oid=forged.oid, size=forged.size, manifest=forged.id, kind="blob", seq=0, expires=0
            )
            sign_name(ann.store, meaning)
            keeping = member | {
                "services": [keeper(tmp_path / "cache")],
                "keep": ("m",),
                "peers": (place(ann),),
            }
            async with running(
                tmp_path / "gpu", **keeping, trusted_keys=frozenset([ann.key.public] * is_trusted)
            ) as gpu:
                await until(lambda: states(gpu.keeping()) == {"m": "ready"})
                assert (forged.id in gpu.store.manifests.of(forged.oid)) is is_trusted

    asyncio.run(scene())


def test_members_find_a_file_by_its_file_name(tmp_path: Path, member: dict[str, Any]) -> None:
    name, secret = "model.bin", {"cluster_secret": member["cluster_secret"]}

    async def scene() -> None:
        async with running(tmp_path / "head", is_tracker=True, **secret) as head:
            tracked: dict[str, Any] = {"trackers": (url(head),)}
            async with (
                running(tmp_path / "ann", **secret, **tracked) as ann,
                running(tmp_path / "bob", **secret, **tracked) as bob,
                running(tmp_path / "gpu", **secret, **tracked) as gpu,
                running(tmp_path / "eve", **tracked, peers=(place(ann),)) as eve,
                running(
                    tmp_path / "strict", **secret, **tracked, trusted_keys=frozenset({ann.key.public})
                ) as strict,
            ):

                def holders(asker: PeerNode) -> int:
                    return len(head.announcer.peers_of(id_of_file_name(name), asker.key.public))

                first = publish(ann, tmp_path / "a" / name, b"ann")
                await until(lambda: holders(gpu) == 1)
                wanted = await look_up(gpu, name, tmp_path)
                assert (wanted.oid, wanted.size, wanted.sources.keys) == (first.oid, 3, frozenset())
                assert str(ann.key.public) in str(wanted.note)
                for node in (eve, strict):
                    with pytest.raises(NotFoundError, match="knows the name"):
                        await look_up(node, name, tmp_path)
                assert holders(eve) == 0
                with pytest.raises(NotAuthorisedError):
                    await eve.calls.ask(place(ann), PUBLISHED, WantedOfMembers(name))
                (tmp_path / "taken" / name).mkdir(parents=True)
                with pytest.raises(NotFoundError, match="exists"):
                    await look_up(gpu, name, tmp_path / "taken")

                publish(eve, tmp_path / "e" / name, b"eve", name=name)
                await announced(head, eve, name)
                assert (await look_up(gpu, name, tmp_path)).oid == first.oid
                second = publish(bob, tmp_path / "b" / name, b"bob")
                await until(lambda: holders(gpu) == 2)
                with pytest.raises(PolicyError, match="2 different") as refused:
                    await look_up(gpu, name, tmp_path)
                assert all(str(each.oid) in str(refused.value) for each in (first, second))
                first.path.unlink()
                assert (await look_up(gpu, name, tmp_path)).oid == second.oid

    asyncio.run(scene())


def test_after_a_new_secret_only_members_move_a_shared_name(tmp_path: Path, member: dict[str, Any]) -> None:
    (old_file := tmp_path / "old-secret").write_text("ab" * 32)

    async def step(node: PeerNode, content: bytes) -> SignedName:
        (path := tmp_path / content.decode()).write_bytes(content)
        meaning = publish_path(node.store, path, readers=[])
        record = NameRecord(name="run", oid=meaning.oid, size=1, manifest=None, kind="blob", seq=0, expires=0)
        return await asyncio.to_thread(signer_for(node.settings, shares=True).sign, node.store, record)

    async def scene() -> None:
        async with running(tmp_path / "head", **member) as head:
            joined = member | {"trackers": (url(head),)}
            async with (
                running(tmp_path / "gpu", **joined) as gpu,
                running(tmp_path / "old", **joined | {"cluster_secret": str(old_file)}) as old,
            ):
                first = await step(old, b"1")
                assert (await look_up(gpu, "run", tmp_path)).oid == first.record.oid
                Path(member["cluster_secret"]).write_text("cd" * 32)
                for node in (head, gpu):
                    apply(node, node.settings)
                forged = await step(old, b"2")
                old.announcer.wake()
                keys = old.cluster.shared_keys("run")
                await until(
                    lambda: (
                        forged.record.oid
                        in {each.record.oid for each in head.announcer.names("run", keys=keys, is_any=False)}
                    )
                )
                assert (await look_up(gpu, "run", tmp_path)).oid == first.record.oid
                third = await step(gpu, b"3")
                async with running(tmp_path / "new", **joined) as new:
                    for node in (gpu, new):
                        assert (await look_up(node, "run", tmp_path)).oid == third.record.oid

    asyncio.run(scene())


def test_a_late_joiner_drops_the_removed_machine_and_its_versions(
    tmp_path: Path, member: dict[str, Any]
) -> None:
    old, new, operator = bytes.fromhex("ab" * 32), "cd" * 32, SigningKey(bytes(32))
    member["operator_key"] = operator.public
    for name, text in (("head-secret", f"{new}\n{old.hex()}"), ("late-secret", old.hex())):
        (tmp_path / name).write_text(text)

    async def scene() -> None:
        async with (
            running(tmp_path / "head", **member | {"cluster_secret": str(tmp_path / "head-secret")}) as head,
            running(tmp_path / "gone", **member) as gone,
        ):
            end = OrderBook(operator.public).with_new(
                operator, [Order(END_SECRET, fingerprint(old))], now=1e9
            )
            await head.orders._adopt(end.lines)
            sources = {"peers": (place(gone),)}
            async with running(
                tmp_path / "late", **member | {"cluster_secret": str(tmp_path / "late-secret")}, **sources
            ) as late:
                forged = publish(gone, tmp_path / "m", b"gone", name="m")
                assert (await look_up(late, "m", tmp_path)).oid == forged.oid
                assert [each.key for each in late.naming.announced()] == [gone.key.public]
                (tmp_path / "late-secret").write_text(f"{new}\n{old.hex()}")
                apply(late, replace(late.settings, trackers=(url(head),)))
                assert late.naming.announced() == [], "it has not heard the orders yet"
                await late.orders._refresh()
                assert (late.cluster.has(head.key.public), late.cluster.has(gone.key.public)) == (True, False)
                assert (known_records(late.store, "m"), NameOwners(late.store.root).of("m")) == ([], None)

    asyncio.run(scene())


def test_a_removed_machine_says_so_until_it_has_the_new_secret(new_node: NewNode) -> None:
    ann, bob = new_node("ann"), new_node("bob")
    init = "cluster", "init", "--address", (address := f"127.0.0.1:{free_port()}")
    (ticket := bob.directory / "ticket").write_text(ann.ok(*init).out)
    ann.serve("node", "start", listen=address)
    bob.ok("cluster", "join", ticket)
    (ann.directory / "w").write_text("w")
    ann.ok("publish", "w", "--name", "m")
    bob.ok("pull", "m")
    ticket.write_text(ann.ok(*init, "--new-secret").out)
    ann.ok("cluster", "end-old-secret")
    for words, code in ((("pull", "m"), 7), (("pull", "other"), 7), (("ls",), 0)):
        done = bob.run(*words)
        assert (done.code, "secret has ended" in done.err) == (code, True), done.err
    bob.ok("cluster", "join", ticket)
    assert "secret" not in bob.ok("pull", "m").err


def test_a_node_takes_a_new_secret_without_a_reload(tmp_path: Path, member: dict[str, Any]) -> None:
    async def scene() -> None:
        async with running(tmp_path / "ann", **member) as ann:
            file, new = Path(member["cluster_secret"]), bytes(range(32))
            file.write_text(f"{new.hex()}\n{file.read_text()}")
            await until(lambda: ann.cluster.secrets[0] == new)

    asyncio.run(scene())


def test_other_settings_do_not_move_a_members_root(new_node: NewNode) -> None:
    ann, bob = new_node("ann"), new_node("bob")
    for machine in (ann, bob):
        settings_of(machine, "\n")
    ann.ok("cluster", "init", "--address", "127.0.0.1:9")
    bob.run("cluster", "join", "-", stdin=TICKET.encode())
    (ann.directory / "w").write_text("w")
    (ann.directory / "ticket").write_text(TICKET)
    ann.ok("publish", "w")
    own = ann.environ["XDG_CONFIG_HOME"]
    for home, words in (
        (ann.directory / "empty", ("cluster", "init")),
        (bob.directory / "config", ("publish", "w")),
        (ann.directory / "empty", ("cluster", "join", "ticket")),
    ):
        ann.environ["XDG_CONFIG_HOME"] = str(home)
        done = ann.run(*words)
        assert (bool(done.code), f"last used with {own}" in done.err) == (True, True), done.err
    assert "the own cluster" in ann.ok("info", "w").out
    assert "1 file stays closed" in ann.ok("cluster", "join", "ticket", "--force").err
    assert "the own cluster" not in ann.ok("info", "w").out


def test_a_former_clusters_orders_end_and_its_models_stay(tmp_path: Path, member: dict[str, Any]) -> None:
    operator, path = SigningKey(bytes(32)), tmp_path / "models" / "m"
    keeping = member | {"services": [keeper(tmp_path / "cache")], "keep_dir": str(path.parent)}

    async def scene() -> None:
        async with (
            running(tmp_path / "ann", **member) as ann,
            running(tmp_path / "gpu", **keeping, peers=(place(ann),), operator_key=operator.public) as gpu,
        ):
            publish(ann, tmp_path / "a" / "m", b"first", name="m")
            await gpu.orders._adopt(gpu.orders.book.with_new(operator, [Order(KEEP, "m", "*")], now=1).lines)
            await until(lambda: states(gpu.keeping()) == {"m": "ready"})
            leave_cluster(gpu.store)
        async with running(tmp_path / "gpu", **keeping) as gpu:
            service = gpu.services[0]
            await service._arrange()
            assert (states(gpu.keeping()), service._following._subscribed()) == ({}, set())
            assert path.read_bytes() == b"first"
            await service._routes._drop(None, SimpleNamespace(who="", names=["m"], force=True))
            await until(lambda: not service._ledger.notes.versions)
            assert not path.exists()

    asyncio.run(scene())


def test_a_split_name_is_reported_and_a_withdrawal_repairs_it(tmp_path: Path, member: dict[str, Any]) -> None:
    keeping = member | {"services": [keeper(tmp_path / "cache")], "keep": ("m",)}
    keeping["operator_key"] = SigningKey(bytes(32)).public

    async def scene() -> None:
        async with running(tmp_path / "ann", **keeping) as ann, running(tmp_path / "bob", **keeping) as bob:
            links = [
                publish(node, tmp_path / f"{node.port}", b"%d" % node.port, name="m") for node in (ann, bob)
            ]
            for node in (ann, bob):
                await node.services[0]._following.look_again(["m"])
            await until(lambda: states(ann.keeping()) == states(bob.keeping()) == {"m": "ready"})
            seen = [
                SeenMachine(MachineState(name="", at="", kept=now.kept, disk=now.disk), 0)
                for now in (ann.keeping(), bob.keeping())
            ]
            assert ignored(seen, [*ann.store.names.all(), *bob.store.names.all()], "")
            apply(bob, replace(bob.settings, peers=(place(ann),)))
            assert (await look_up(bob, "m", tmp_path)).oid == links[1].oid
            withdraw_name(bob.store, "m")
            assert (await look_up(bob, "m", tmp_path)).oid == links[0].oid
            assert NameOwners(bob.store.root).of("m").key == ann.key.public

    asyncio.run(scene())


def test_a_pull_under_other_settings_is_in_the_cluster_of_the_node(
    new_node: NewNode, member: dict[str, Any]
) -> None:
    ann, bob = new_node("ann"), new_node("bob")
    text = f'cluster_secret = "{member["cluster_secret"]}"\nfollow_cluster = true\n'
    settings_of(ann, text)
    (ann.directory / "w").write_text("w")
    settings_of(
        bob, f'{text}peers = ["{ann.serve("seed", "w", "--name", "m", "--reader", "all").address}"]\n'
    )
    bob.serve("node", "start", "--addr", "127.0.0.1:0")
    bob.environ["XDG_CONFIG_HOME"] = str(bob.directory / "empty")
    bob.ok("pull", "m")
    assert (bob.directory / "m").read_text() == "w"
