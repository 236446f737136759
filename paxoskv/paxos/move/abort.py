"""Rule M13: a majority of the old replicas can abort a move without any new replica.

Every joint quorum contains an old majority, so a ballot on the map's register that uses only the old replicas
intersects all other ballots of the epoch. It may miss the quorums of the next epoch if the move finishes, so it only
writes a map that keeps the register on the old replicas. If it finds the final map instead, it writes nothing.

The ballot is separate from the proposer, which would go on to use it for other operations.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.quorum import is_majority, majority
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Accepted, Promised, Proposals, Refusal

# How long a ballot that has found the final map leaves the register to the nodes that are finishing the move.
_YIELD_S: Final = 5.0


class Abort:
    """One node's attempt to abort the move. `vote` reaches the local acceptor, and `offer` takes a chosen map."""

    def __init__(
        self, context: Context, vote: Callable[[Proposals], None], offer: Callable[[ClusterMap], None]
    ) -> None:
        self._context = context
        self._vote = vote
        self._offer = offer
        self._round = 0
        """The highest round that this node has used for an abort, or been refused by."""
        self._may_retry = False
        self._prepared_at = 0.0
        self.request: Proposals | None = None
        """The Prepare or Accept in flight."""
        self.replies: dict[int, tuple[int, bytes]] = {}
        """The replicas that have granted it. For a Prepare, with their accepted versions and registers."""

    def clear(self) -> None:
        """Abandon the ballot."""
        self.request, self.replies = None, {}

    def _voters(self) -> tuple[int, ...]:
        return self._context.placement.replicas(MAP_KEY).old

    def _is_decisive(self) -> bool:
        """Whether the replies intersect every quorum of this epoch."""
        return is_majority(self._voters(), self.replies)

    @property
    def is_blocked(self) -> bool:
        """Whether every majority of the promises so far reports the final map."""
        return self.request is not None and bool(self.request.prepare_keys) and self._is_decisive()

    def attempt(self) -> None:
        """Start a ballot, or resend the request in flight."""
        self._may_retry = True
        if self.request is None or (self.is_blocked and self._context.now > self._prepared_at + _YIELD_S):
            self._prepare()
        else:
            self._send(self.request)

    def _prepare(self) -> None:
        context = self._context
        self._round = max(self._round, context.round_min) + 1
        self._prepared_at = context.now
        if self._round <= ballots.ROUND_MAX:
            ballot = ballots.make_ballot(self._round, context.node)
            self._start(Proposals(context.next_batch(), (MAP_KEY,), (ballot,), (0,), (), (), (), epoch=context.epoch))

    def _start(self, request: Proposals) -> None:
        self.request, self.replies = request, {}
        self._send(request)

    def _send(self, request: Proposals) -> None:
        context = self._context
        missing = [node for node in self._voters() if node not in self.replies]
        for node in missing:
            if node != context.node:
                context.send(node, request)
        if context.node in missing:
            self._vote(request)

    def on_promised(self, sender: int, message: Promised) -> None:
        """Count a promise, and send the Accept once some majority of the promises allows it."""
        request = self.request
        if request is None or not self._grants(sender, message.number, message.exceptions):
            return
        if not request.prepare_keys or not message.accepted:
            return
        self.replies[sender] = (message.accepted[0], message.registers[0] or registers.EMPTY)
        if not self._is_decisive():
            return
        # Each of these reports is the highest of some majority.
        for _, encoded in sorted(self.replies.values())[majority(self._voters()) - 1 :]:
            register = registers.decode(encoded)
            found = None if register.value is None else ClusterMap.decode(register.value)
            if found is not None and (value := self._choose_value(found)) is not None:
                version = request.prepare_ballots[0] << ballots.STEP_BITS | 1
                if value is not found:
                    register.value, register.modified = value.encode(), version
                self._accept(version, registers.encode(register))
                return

    def _choose_value(self, found: ClusterMap) -> ClusterMap | None:
        """Return the map to write over the one that a majority reports, or None if the old replicas may write none."""
        if found.epoch == self._context.epoch:
            return found.abort_move()
        return found if found.range_of(key_slot(MAP_KEY)).new == self._voters() else None

    def _accept(self, version: int, register: bytes) -> None:
        number, epoch = self._context.next_batch(), self._context.epoch
        self._start(Proposals(number, (), (), (), (MAP_KEY,), (version,), (register,), epoch=epoch))

    def on_accepted(self, sender: int, message: Accepted) -> None:
        """Count a vote, and install the map once it is chosen."""
        request = self.request
        if request is None or not self._grants(sender, message.number, message.exceptions) or not request.accept_keys:
            return
        self.replies[sender] = (0, registers.EMPTY)
        chosen = registers.user_view(request.accept_registers[0])[0]
        if chosen is not None and self._is_decisive():
            self.clear()
            self._offer(ClusterMap.decode(chosen))

    def _grants(self, sender: int, number: int, refusals: tuple[Refusal, ...]) -> bool:
        """Whether a reply newly grants the request in flight. A refusal ends the ballot."""
        if self.request is None or number != self.request.number:
            return False
        if sender in self.replies or sender not in self._voters():
            return False  # This includes the refusal of a repeated Prepare.
        if refusals and refusals[0].promised < min(self.request.prepare_ballots, default=0):
            return False  # (H3) The replica has a blank, and the others may still be a majority.
        if refusals:
            self._round = max(self._round, ballots.round_of(refusals[0].promised))
            self.clear()
            # The first ballot is a guess. Further retries are up to the caller, whose pace limits a duel.
            if self._may_retry:
                self._may_retry = False
                self._prepare()
        return not refusals
