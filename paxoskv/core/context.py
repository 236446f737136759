"""What the parts of any engine share: the time, who can be reached, and the turn's outgoing words."""

import random
from collections.abc import Sequence
from typing import Final, Generic, TypeVar

from paxoskv.core import errors
from paxoskv.core.engine import Effects
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import CONDITION_FAILED, GET, RENEW, Operation, value_bytes
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply

MessageT = TypeVar("MessageT")


class EngineContext(Generic[MessageT]):
    """One engine's surroundings. Each engine adds what only it needs."""

    def __init__(self, node: int, rng: random.Random, capacity: Capacity, quorum: int) -> None:
        self.node = node
        self.now = float("-inf")
        self.quorum = quorum
        self.rng = rng
        self.capacity = capacity
        self.wall_ms = 0
        """What the wall clock says, milliseconds since the epoch. Only expiry looks at it."""
        self.sends: dict[int, list[MessageT]] = {}
        self.answers: list[tuple[Operation, Result]] = []
        self.in_flight = 0
        """Operations that are not answered yet, this engine's own gets among them."""
        self.in_flight_bytes = 0
        """Of the values that came with them."""
        self.output_backlog_bytes = 0
        """Of the values that clients have not taken yet, those of this turn among them."""
        self.inner = 0
        """Gets of this engine's own that are under way."""
        self.background = 0
        """Those among them that no client waits for, and that take no room from clients."""
        self.overloaded = 0
        """How many operations were refused as too many."""
        self.refused_values = 0
        """Those of them whose values clients had no room for."""
        self.up: set[int] = set()
        """Peers that can be reached."""
        self._alone_since = _UNKNOWN if quorum > 1 else _NEVER
        """Since when these are too few for a majority."""

    def send(self, peer: int, message: MessageT) -> None:
        """Queue a message for this turn's frame to `peer`."""
        messages = self.sends.get(peer)
        if messages is None:
            self.sends[peer] = [message]
        else:
            messages.append(message)

    def answer(self, operation: Operation, result: Result) -> None:
        """Answer an operation of this node's clients, once; later answers are dropped."""
        if not operation.done:
            operation.done = True
            self.in_flight -= 1
            argument = operation.argument
            if type(argument) is bytes:
                self.in_flight_bytes -= len(argument)
            if operation.condition is not None:
                self.in_flight_bytes -= value_bytes(None, operation.condition)
            value = result.value
            if type(value) is bytes:
                bound = self.capacity.answer_bytes
                if (
                    self.output_backlog_bytes < bound
                    or self.output_backlog_bytes + _RESERVE_SHARES * len(value) <= bound + bound // 2
                    or not _may_ask_again(operation, result)
                ):
                    self.output_backlog_bytes += len(value)
                else:
                    self.overloaded += 1
                    self.refused_values += 1
                    result = _RENEWED if operation.kind == RENEW else _OWED
            self.answers.append((operation, result))

    def peer_up(self, peer: int) -> None:
        """It can be reached."""
        self.up.add(peer)
        if len(self.up) + 1 >= self.quorum:
            self._alone_since = _NEVER

    def peer_lost(self, peer: int) -> None:
        """It cannot."""
        self.up.discard(peer)
        if len(self.up) + 1 < self.quorum and self._alone_since == _NEVER:
            self._alone_since = self.now

    @property
    def has_lost_quorum(self) -> bool:
        """No majority could be reached for a while."""
        return _UNKNOWN < self._alone_since < self.now - _ALONE_S

    def admit_all(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Those that `admit` takes on; mostly there is room for all, and none has to be judged by itself."""
        size = self.in_flight_bytes
        for operation in operations:
            # As `value_bytes` has it, without a call for what is mostly asked.
            argument = operation.argument
            if type(argument) is bytes:
                size += len(argument)
            if operation.condition is not None:
                size += value_bytes(None, operation.condition)
        count = self.in_flight + len(operations)
        if count > self.capacity.operations or size >= self.capacity.operation_bytes or self._alone_since != _NEVER:
            return [operation for operation in operations if self.admit(operation)]
        self.in_flight, self.in_flight_bytes = count, size
        return operations

    def admit(self, operation: Operation) -> bool:
        """Take on an operation of a client, or refuse it: where there is as much in flight as there may be, or no
        majority could be reached for a while. Clients that waited here in vain would soon all do so."""
        capacity = self.capacity
        refusal = None
        if self.in_flight - self.background >= capacity.operations or self.in_flight_bytes >= capacity.operation_bytes:
            self.overloaded += 1
            refusal = _OVERLOADED
        elif self._alone_since < self.now:
            if self._alone_since == _UNKNOWN:
                self._alone_since = self.now
            elif self.has_lost_quorum:
                refusal = NO_QUORUM
        if refusal is not None:
            operation.done = True
            self.answers.append((operation, refusal))
            return False
        self.in_flight += 1
        self.in_flight_bytes += value_bytes(operation.argument, operation.condition)
        return True

    def begin_internal_read(self) -> None:
        """Count a get of this engine's own, whose `reply` is an `InternalReply`."""
        self.inner += 1
        self.in_flight += 1

    @property
    def has_internal_results(self) -> bool:
        """Some of the answers are to gets of this engine's own."""
        return bool(self.inner) and any([type(operation.reply) is InternalReply for operation, _ in self.answers])

    def deliver_internal_results(self) -> None:
        """Give answers to this engine's own gets to who waits for them, until none is left."""
        while self.has_internal_results:
            answers, self.answers = self.answers, []
            for operation, result in answers:
                reply = operation.reply
                if type(reply) is InternalReply:
                    self.inner -= 1
                    reply.answered(operation, result)
                else:
                    self.answers.append((operation, result))

    def end_iteration(self, effects: Effects[MessageT]) -> None:
        """Hand over what goes to each peer, and who is answered what, for the empty ones that `effects` has."""
        effects.sends, self.sends = self.sends, effects.sends
        effects.answers, self.answers = self.answers, effects.answers
        self.output_backlog_bytes = 0


def _may_ask_again(operation: Operation, result: Result) -> bool:
    """The value is still there, and the answer goes to a client."""
    is_there = operation.kind in (GET, RENEW) or result.status == CONDITION_FAILED
    return is_there and type(operation.reply) is not InternalReply


_UNKNOWN: Final = float("-inf")
_NEVER: Final = float("inf")
_ALONE_S: Final = 1.0
# Beyond what clients may be owed there is half as much again, and a value may take one of so many shares of what is
# left of that. So those who took all room leave some for smaller values than theirs (dynamic thresholds; Choudhury and
# Hahne, IEEE/ACM Transactions on Networking 6(2), 1998).
_RESERVE_SHARES: Final = 512
NO_QUORUM: Final = Result(
    errors.Unavailable.status,
    b"this node is cut off from the majority; nothing was changed, ask another node",
    0,
)
_OVERLOADED: Final = Result(
    errors.Overloaded.status,
    b"the node has as many operations in flight as it takes; nothing was changed, try again a little later",
    0,
)
_OWED: Final = Result(
    errors.Overloaded.status,
    b"clients have taken too little of what they asked this node for; try again a little later, or ask for fewer large "
    b"values at once",
    0,
)
_RENEWED: Final = Result(
    errors.OutcomeUnknown.status,
    b"the expiry may be set, but the value is not sent: clients have taken too little of what they asked this node for",
    0,
)
