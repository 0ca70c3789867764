"""Members that publish, withdraw and look up one name across partitions, with the rule of a real node.

Each caller gathers other evidence: a pull and `versions` ask the members, a keeper has only what its last pull has
stored, and the inventory has every member's offers.
"""

from dataclasses import dataclass, field
from random import Random

from megalfs.engine.formats.ids import Oid
from megalfs.engine.names.core.ruling import Evidence, Ruling, Signers, Trust, decide
from megalfs.engine.protocol.names import NAME_LIFE_S, NameRecord, SignedName
from megalfs.syntax.node_key import NodeKey

NAME = "llama"


@dataclass
class Member:
    key: NodeKey
    side: int = 0  # of a partition
    records: dict[NodeKey, SignedName] = field(default_factory=dict)
    elected: NodeKey | None = None
    ordered: NodeKey | None = None


class NameWorld:
    def __init__(self, seed: int) -> None:
        self.random, self.now = Random(seed), 1_790_000_000
        self.operator = NodeKey(self.random.randbytes(32))
        self.members: list[Member] = []

    def join(self) -> Member:
        self.members.append(member := Member(NodeKey(self.random.randbytes(32))))
        member.ordered = next((each.ordered for each in self.near(member) if each.ordered), None)
        return member

    def near(self, member: Member) -> list[Member]:
        return [each for each in self.members if each.side == member.side]

    def signers(self, member: Member) -> Signers:
        near = self.near(member)
        records = [signed for each in near for signed in each.records.values()]
        followed = {each.ordered or each.elected for each in near} & {each.key for each in records}
        return Signers(records, followed)

    def rule(self, member: Member, records, signers=None) -> Ruling:
        trust = Trust(own=member.key, operator=self.operator, follows_members=True)
        evidence = Evidence(
            records=list(records),
            elected=member.elected,
            ordered=member.ordered,
            signers=signers or Signers(),
        )
        return decide(NAME, trust, evidence, now=self.now)

    def versions(self, member: Member) -> Ruling:
        return self.rule(member, member.records.values(), self.signers(member))

    def inventory(self, member: Member) -> Ruling:
        return self.rule(member, (), self.signers(member))

    def keeper(self, member: Member) -> Ruling:
        return self.rule(member, member.records.values())

    def pull(self, member: Member) -> Ruling:
        """Elects and stores an owner first, and then asks only for the records of its keys."""
        if (ruling := self.versions(member)).owner is None:
            return ruling
        member.elected = ruling.owner  # it differs only if the stored owner has given way
        keys = self.keeper(member).keys
        ruling = self.rule(member, (each for each in self.signers(member).records if each.key in keys))
        if ruling.current:
            member.records[ruling.current.key] = ruling.current
        return ruling

    def sign(self, member: Member, *, as_operator=False, is_withdrawn=False, is_sure=True) -> bool:
        """Returns False if the member sees that the others would ignore it."""
        claimants = self.versions(member).claimants
        if not as_operator and claimants and member.key not in claimants:
            return False
        self.now += 1
        record = NameRecord(
            name=NAME, oid=Oid(self.random.randbytes(32)), size=1, manifest=None, kind="blob", seq=self.now,
            expires=self.now + (0 if is_withdrawn else NAME_LIFE_S),
        )  # fmt: skip
        key = self.operator if as_operator else member.key
        member.records[key] = SignedName(record, key, b"")
        if is_sure and not as_operator:
            member.elected = member.elected or self.versions(member).owner
        return True

    def order(self, owner: NodeKey) -> None:
        for each in self.members:
            each.ordered = owner
