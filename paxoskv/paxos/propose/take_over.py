"""The sender's side of a take-over: both phases for a key in one round trip (protocol.md section 3, P1 to P7).

It implements the reference's `Proposer._promise_locally`. `fast_path` then builds the registers, `rounds` holds the
local vote back until a peer has voted, and `Acceptor.screen` checks the conditions at that peer.

The local promise is an ordinary Prepare in the journal, but nothing waits for its commit. It shares a row with the
local vote, so a take-over costs each replica one commit. If a crash loses it, the reservation takes its place.
"""

from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.messages import Proposals, Reserved, Versions
from paxoskv.paxos.propose.ballot_history import BallotHistory
from paxoskv.paxos.records import Record

_REPLICAS_MAX: Final = 3
# After a restart all keys continue above the reservation, so one key that has used most of its rounds must not set it.
_ROUND_MAX: Final = ballots.ROUND_MAX // 2


class TakeOvers(Component):
    """Decides which keys may be taken over, promises them locally, and keeps ballots reserved for that."""

    def __init__(self, context: Context, acceptor: Acceptor, durability: Durability, history: BallotHistory) -> None:
        self.is_enabled = False
        """All members understand take-overs."""
        self.peer_reservations: dict[int, int] = {}
        """The last reservation that each peer has announced."""
        self.limit = 0
        """Take-overs may use lower ballots: this incarnation's latest reservation that is known to be durable."""
        self.floor = self.time_floor = 0
        """The highest floors known of any replica. A new key must start from at least those of its voter (P6)."""
        self._context = context
        self._acceptor = acceptor
        self._durability = durability
        self._history = history
        self._pending_limit = self._pending_row = 0
        """The next reservation, and its journal row."""

    def promise_locally(self, records: list[Record]) -> tuple[list[Record], list[Record]]:
        """Promise a new ballot for each key that may be taken over (P2). Returns those keys and the others."""
        context, acceptor = self._context, self._acceptor
        if not self.is_enabled or context.joining or not context.serving:
            return [], records
        if self._pending_row <= acceptor.store.durable:
            self.limit = self._pending_limit
        self.note_floors(acceptor.floor, acceptor.time_floor)
        context.note_floor(acceptor.promise_floor)
        # The write is exposed at once. If it were forwarded from below a floor, its outcome would be unknown (B6).
        round_min = ballots.round_of(context.floor_ballot)
        promised: list[Record] = []
        others: list[Record] = []
        chosen: list[int] = []
        group: ReplicaSet | None = None
        is_possible, highest = False, 0
        for record in records:
            if (replicas := context.placement.replicas(record.key)) is not group:
                group, is_possible = replicas, self._is_possible(replicas)
            round_ = max(self._history.last_round(record), round_min) + 1
            if not is_possible or record.prior is not None or round_ > _ROUND_MAX:
                others.append(record)
                continue
            highest = max(highest, round_)
            ballot = ballots.make_ballot(round_, context.node)
            if ballot < self.limit:
                promised.append(record)
                chosen.append(ballot)
            else:
                others.append(record)
        if promised:
            keys, bases = tuple([record.key for record in promised]), tuple([record.accepted for record in promised])
            refusals = acceptor.prepare(keys, chosen, bases, acceptor.promise_floor)[2]
            assert not refusals, "(P2) the sender has promised"
            self._durability.journal_later(Proposals(0, keys, tuple(chosen), bases, (), (), (), epoch=context.epoch))
        if highest:
            self.reserve_beyond(highest)
        return promised, others

    def _is_possible(self, group: ReplicaSet) -> bool:
        """Whether this node and any one peer are a quorum (P1), and such a peer is connected.

        Without one the write would time out with an unknown outcome, whereas a failed Prepare is a definite error.
        """
        context = self._context
        return (
            len(group.nodes) <= _REPLICAS_MAX and not group.is_joint and is_quorum(group, context.up | {context.node})
        )

    def reserve_beyond(self, round_: int) -> None:
        """Extend the reservation once half of it is used, so that writes seldom find it exhausted (P5)."""
        acceptor, rounds = self._acceptor, self._context.capacity.reserved_rounds
        if self._pending_limit == self.limit and ballots.start_of_round(round_ + rounds // 2) >= self.limit:
            self._pending_limit, self._pending_row = ballots.start_of_round(round_ + rounds), acceptor.store.sequence
            acceptor.reserved = max(acceptor.reserved, self._pending_limit)
            message = Reserved(acceptor.reserved)
            self._durability.journal(message)
            for peer in sorted(self._context.up):
                self._context.send(peer, message)

    def note_floors(self, floor: int, time_floor: int) -> None:
        """Record the floors of a replica."""
        self._context.note_floor(ballots.ballot_of(floor))
        self.floor, self.time_floor = max(self.floor, floor), max(self.time_floor, time_floor)

    def on_reserved(self, sender: int, message: Reserved) -> None:
        """Remember a peer's reservation until the connection is lost."""
        self.peer_reservations[sender] = message.ballot

    def peer_up(self, peer: int) -> None:
        """Repeat the announcements that the peer may have missed: this node's reservation, and the known floors."""
        context = self._context
        if not self.is_enabled:
            return
        if self._acceptor.reserved:
            context.send(peer, Reserved(self._acceptor.reserved))
        for floor in (context.floor_ballot, context.promise_floor):
            if floor:
                context.send(peer, Versions(0, (), floor << ballots.STEP_BITS))

    def peer_lost(self, peer: int) -> None:
        """Write above the peer's reservation from now on.

        If the peer has crashed, it will refuse lower ballots, and each write that it misses would have to be proposed
        again instead of just being sent to it.
        """
        self._context.note_floor(self.peer_reservations.pop(peer, 0))

    def peer_restarted(self, peer: int) -> None:
        """Act as if the connection had been lost."""
        self.peer_lost(peer)
