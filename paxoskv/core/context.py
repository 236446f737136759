"""State shared by an engine's components: time, reachable peers, admission control and pending output."""

import random
from collections.abc import Sequence
from typing import Final

from paxoskv.core import errors
from paxoskv.core.engine import Effects
from paxoskv.core.interests import Interest, Interests
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import CONDITION_FAILED, GET, RENEW, Operation, value_bytes
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply, ScanOperation, size_of_items
from paxoskv.core.scan_budget import ScanBudget


class EngineContext[MessageT]:
    """The context that both engines need. Each engine extends it."""

    def __init__(self, node: int, rng: random.Random, capacity: Capacity, quorum: int) -> None:
        self.node = node
        self.now = float("-inf")
        self.quorum = quorum
        self.rng = rng
        self.capacity = capacity
        self.wall_ms = 0
        """Cluster time in milliseconds since the Unix epoch. Used only for expiry and retention."""
        self.sends: dict[int, list[MessageT]] = {}
        self.answers: list[tuple[Operation, Result]] = []
        self.in_flight = 0
        """Number of unanswered operations, including internal reads."""
        self.in_flight_bytes = 0
        """Size of the values in unanswered operations."""
        self.output_backlog_bytes = 0
        """Size of the response values that clients have not read yet, including this iteration's."""
        self.internal_reads = 0
        """Number of internal reads in flight."""
        self.background = 0
        """Number of internal reads that no client waits for. They do not count against the admission limit."""
        self.overloaded = 0
        """Number of operations refused because of overload."""
        self.refused_values = 0
        """Number of responses refused because the output backlog was full."""
        self.scan_budget = ScanBudget()
        self.interests = Interests()
        """What this node's clients watch."""
        self.hints: list[Interest] = []
        self.guarded: list[bytes] = []
        self.up: set[int] = set()
        """Peers that can be reached."""
        self._no_quorum_since = _UNKNOWN if quorum > 1 else _NEVER
        """When the reachable peers became too few for a quorum."""

    def send(self, peer: int, message: MessageT) -> None:
        """Queue a message for this iteration's frame to `peer`."""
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
                used, bound = self.output_backlog_bytes, self.capacity.answer_bytes
                if used < bound or has_room(used, len(value), bound) or not _can_reread_value(operation, result):
                    self.output_backlog_bytes += len(value)
                else:
                    self.overloaded += 1
                    self.refused_values += 1
                    result = _RENEWED if operation.kind == RENEW else BACKLOG_FULL
            self.answers.append((operation, result))

    def answer_page(self, operation: Operation, result: Result) -> None:
        """Answer a scan. A page that does not fit into the output backlog is freed before the next one is built."""
        assert isinstance(operation, ScanOperation)
        if not operation.done and (size := size_of_items(operation.items)) > SMALL_REPLY_BYTES:
            if has_room(self.output_backlog_bytes, size, self.capacity.answer_bytes):
                self.output_backlog_bytes += size
            else:
                self.overloaded += 1
                self.refused_values += 1
                operation.items, operation.following, result = [], None, BACKLOG_FULL
        self.answer(operation, result)

    def report_changes(self, keys: Sequence[bytes]) -> None:
        """Add hints for the watched keys among these."""
        if not self.interests.is_empty:
            self.hints += self.interests.select(keys)

    def report_lost_changes(self) -> None:
        """Add a hint for everything that is watched."""
        # The hints for single keys stay, because a standby does not scan its prefix (W10).
        self.hints = list(dict.fromkeys(self.hints + self.interests.all()))

    def peer_up(self, peer: int) -> None:
        """Record that a peer is reachable."""
        self.up.add(peer)
        self.update_reachability()

    def peer_lost(self, peer: int) -> None:
        """Record that a peer is unreachable."""
        self.up.discard(peer)
        self.update_reachability()

    def reaches_quorum(self) -> bool:
        """Whether this node and its reachable peers can serve any request."""
        return len(self.up) + 1 >= self.quorum

    def update_reachability(self) -> None:
        """Start or end the grace period for a lost quorum. Call this when the members change, too."""
        if self.reaches_quorum():
            self._no_quorum_since = _NEVER
        elif self._no_quorum_since == _NEVER:
            self._no_quorum_since = self.now

    @property
    def has_lost_quorum(self) -> bool:
        """Whether no quorum has been reachable for longer than the grace period."""
        return _UNKNOWN < self._no_quorum_since < self.now - QUORUM_GRACE_S

    def admit_all(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Return the operations that `admit` accepts, checking the batch as a whole when it fits."""
        size = self.in_flight_bytes
        for operation in operations:
            # `value_bytes`, inlined for the common case.
            argument = operation.argument
            if type(argument) is bytes:
                size += len(argument)
            if operation.condition is not None:
                size += value_bytes(None, operation.condition)
        count = self.in_flight + len(operations)
        if count > self.capacity.operations or size >= self.capacity.operation_bytes or self._no_quorum_since != _NEVER:
            return [operation for operation in operations if self.admit(operation)]
        self.in_flight, self.in_flight_bytes = count, size
        return operations

    def admit(self, operation: Operation) -> bool:
        """Admit a client operation, or refuse it if the node is overloaded or has lost its quorum.

        Without the prompt refusal, every task of a client would soon be waiting on the partitioned node.
        """
        capacity = self.capacity
        refusal = None
        if self.in_flight - self.background >= capacity.operations or self.in_flight_bytes >= capacity.operation_bytes:
            self.overloaded += 1
            refusal = _OVERLOADED
        elif self._no_quorum_since < self.now:
            if self._no_quorum_since == _UNKNOWN:
                self._no_quorum_since = self.now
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
        """Count a get that the engine itself issues. Its `reply` must be an `InternalReply`."""
        self.internal_reads += 1
        self.in_flight += 1

    @property
    def has_internal_results(self) -> bool:
        """Whether any pending result belongs to an internal read."""
        return bool(self.internal_reads) and any(
            [type(operation.reply) is InternalReply for operation, _ in self.answers]
        )

    def deliver_internal_results(self) -> None:
        """Pass the results of internal reads to their callbacks, including results that those callbacks produce."""
        while self.has_internal_results:
            answers, self.answers = self.answers, []
            for operation, result in answers:
                reply = operation.reply
                if type(reply) is InternalReply:
                    self.internal_reads -= 1
                    reply.answered(operation, result)
                else:
                    self.answers.append((operation, result))

    def end_iteration(self, effects: Effects[MessageT]) -> None:
        """Move this iteration's messages and results into `effects`, which must be empty."""
        effects.sends, self.sends = self.sends, effects.sends
        effects.answers, self.answers = self.answers, effects.answers
        if self.hints:
            effects.hints, self.hints = self.hints, []
        if self.guarded:
            effects.guarded, self.guarded = self.guarded, []
        self.output_backlog_bytes = 0


def has_room(used_bytes: int, size: int, bound: int) -> bool:
    """Whether the reply to a read may join an output backlog of `used_bytes`, whose limit is `bound`."""
    return used_bytes < bound or used_bytes + _RESERVE_SHARES * size <= bound + bound // 2


def _can_reread_value(operation: Operation, result: Result) -> bool:
    """Whether the result goes to a client that can get the value by reading the key again."""
    value_is_stored = operation.kind in (GET, RENEW) or result.status == CONDITION_FAILED
    return value_is_stored and type(operation.reply) is not InternalReply


_UNKNOWN: Final = float("-inf")
_NEVER: Final = float("inf")
QUORUM_GRACE_S: Final = 1.0
# The output backlog has a reserve of half its limit, and one value may use 1/_RESERVE_SHARES of what remains. Clients
# that fill the backlog thus leave room for smaller values (dynamic thresholds; Choudhury and Hahne, IEEE/ACM
# Transactions on Networking 6(2), 1998).
_RESERVE_SHARES: Final = 512
SMALL_REPLY_BYTES: Final = 4096
"""A finished page or reply of up to this size is always sent, since an error would save little."""
NO_QUORUM: Final = Result(
    errors.Unavailable.status,
    b"this node is cut off from the majority; nothing was changed, ask another node",
    0,
)
TIME_UNKNOWN: Final = "this node does not know the time until a majority of the members' clocks agree"
_OVERLOADED: Final = Result(
    errors.Overloaded.status,
    b"the node has too many operations in flight; nothing was changed, retry later",
    0,
)
BACKLOG_FULL: Final = Result(
    errors.Overloaded.status,
    b"response buffers are full because clients are reading too slowly; retry later or request fewer large values",
    0,
)
_RENEWED: Final = Result(
    errors.OutcomeUnknown.status,
    b"the expiry may have been set, but the value was not sent because response buffers are full",
    0,
)
