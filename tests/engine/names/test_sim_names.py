"""All callers of the rule for names agree, with partitions and new members."""

import pytest
from sim.name_world import NameWorld

from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.core.ruling import Evidence, Trust, decide
from megalfs.engine.protocol.names import NAME_LIFE_S, NameRecord, SignedName
from megalfs.engine.protocol.signing import SigningKey


def verdict(ruling):
    return ruling.owner, ruling.rivals, ruling.current


def agreed(world, member):
    """What `versions`, the inventory, a pull and then the keeper all say on one machine."""
    before = {verdict(ask(member))[:2] for ask in (world.versions, world.inventory)}
    listed, pulled = world.versions(member), world.pull(member)
    assert before == {verdict(pulled)[:2]}
    assert listed.current == pulled.current
    if pulled.owner:
        assert verdict(world.keeper(member)) == verdict(pulled)
    return verdict(pulled)


@pytest.mark.parametrize("seed", range(40))
def test_callers_and_members_agree(seed):
    world = NameWorld(seed)
    random, head = world.random, world.join()
    for _ in range(60):
        member, choice = random.choice(world.members), random.random()
        if choice < 0.15:
            world.join()
        elif choice < 0.35 and member is not head:
            member.side = random.randrange(3)
        elif choice < 0.6:
            is_withdrawn = member.key in member.records and random.random() < 0.3
            world.sign(member, is_withdrawn=is_withdrawn, is_sure=member.side == head.side)
        elif choice < 0.65:
            world.sign(member, as_operator=True)
        else:
            agreed(world, member)

    for member in world.members:
        member.side = 0
    if len({each.elected for each in world.members} - {None}) > 1:  # each side has followed its own publisher
        world.order(random.choice(world.members).key)
    world.join()
    assert len({agreed(world, member) for member in reversed(world.members)}) == 1


def test_a_name_expires_only_outside_a_cluster():
    key, shared = SigningKey(bytes(32)), frozenset([SigningKey(b"s" * 32).public])
    record = NameRecord(
        name="m", oid=Oid(bytes(32)), size=1, manifest=None, kind="blob", seq=1, expires=1 + NAME_LIFE_S
    )
    evidence = Evidence(records=[SignedName.sign(key, record)])

    def is_expired(**trust):
        return decide("m", Trust(own=key.public, **trust), evidence, now=2 * NAME_LIFE_S).is_expired

    assert is_expired()
    assert not is_expired(shared=shared)
    assert is_expired(shared=shared, chosen=frozenset([key.public]))


def test_a_withdrawn_name_stays_its_owners_on_a_new_member():
    world = NameWorld(0)
    ann, bob = world.join(), world.join()
    bob.side = 1
    assert world.sign(bob, is_sure=False)
    assert world.sign(ann)
    bob.side = 0
    assert not world.sign(bob)
    assert world.sign(ann, is_withdrawn=True)
    new = world.join()
    assert world.versions(new).reason == f"belongs to {ann.key}, whom the other members follow"
    owner, _, current = agreed(world, new)
    assert (owner, current.record.is_withdrawn) == (ann.key, True)
