"""The parts that one node has for names. Lookups, signers and questions to members work through them."""

from typing import TYPE_CHECKING

from megalfs.engine.names.answers import NameAnswers
from megalfs.engine.names.histories import HISTORY, REMARKS, Histories
from megalfs.engine.names.member_answers import MemberAnswers
from megalfs.engine.names.orders import Orders
from megalfs.engine.names.owning import Rulings
from megalfs.engine.names.record_questions import RecordQuestions
from megalfs.engine.names.secrecy import Secrecy
from megalfs.engine.names.settling import Settling
from megalfs.engine.names.stand_ins import StandIns

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from megalfs.config import Settings
    from megalfs.engine.net.lan import Neighbours
    from megalfs.engine.protocol.names import SignedName
    from megalfs.engine.store.blobs import Store
    from megalfs.engine.swarm.announcer import Announcer
    from megalfs.engine.swarm.peers import Peers
    from megalfs.syntax.hostport import HostPort
    from megalfs.syntax.node_key import NodeKey


class NameService:
    """Answers other nodes from its construction on. Use it on the event loop.

    Attributes:
        orders: None outside a cluster, and in one without an operator.
    """

    def __init__(
        self,
        store: Store,
        settings: Settings,
        peers: Peers,
        announcer: Announcer,
        *,
        neighbours: Neighbours,
        access: Secrecy,
        own_addresses: Callable[[], Sequence[HostPort]],
        is_tracker: bool,
    ) -> None:
        self.store, self.settings, self.peers, self.announcer = store, settings, peers, announcer
        self.cluster, self.calls = cluster, calls = peers.cluster, peers.calls
        self.own_addresses = own_addresses
        self.rulings = Rulings(store, settings, cluster, self._ordered_owner)
        self.record_questions = RecordQuestions(calls)
        self.stand_ins = StandIns(settings, peers, neighbours, announcer.last_answers)
        self.settling = Settling(store.root, peers, is_tracker=is_tracker)
        self.answers = NameAnswers(
            store, settings, announcer, rulings=self.rulings, cluster=cluster, access=access
        )
        self.members = MemberAnswers(store, settings, announcer, self.answers, cluster=cluster, access=access)
        self.histories = Histories(
            store,
            settings,
            cluster,
            self.answers.changes.tell,
            lambda key, oid: bool(access.tellable(key, [oid])),
        )
        self.orders: Orders | None = None
        if not cluster.is_alone and settings.operator_key is not None:
            self.orders = Orders(store, settings, settings.operator_key, peers, self.stand_ins)
        self.answers.serve(calls)
        self.members.serve(calls)
        calls.serve(HISTORY, self.histories.answer)
        calls.serve(REMARKS, self.histories.answer_remarks)

    def announced(self) -> list[SignedName]:
        """The records for trackers. Other keys' wait while a removed machine may have brought them. Blocks."""
        waits = self.orders is not None and self.orders.may_accept_outsiders
        return [each for each, _ in self.rulings.passed_on() if not waits or each.key == self.cluster.own]

    def _ordered_owner(self, name: str) -> NodeKey | None:
        return None if self.orders is None else self.orders.book.owner_of(name)
