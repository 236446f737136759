"""Completes single-key writes that a lock has refused, in their original order (X11, X14, X20).

The refusal has queued this node. Once the key is unlocked, the node sends all its waiting writes at once, with the
ticket of its last refusal. While it has a place, the key refuses its other writes, and each refusal replaces the
ticket. So a write executes only if no earlier one of this node was refused in the meantime.

The order can break only if the node loses its place while writes are in flight. A write that was overtaken then fails.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from paxoskv.core import errors, guard_operations
from paxoskv.core.guard import UNGUARDED, Guard
from paxoskv.core.guard_operations import Retry
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import ERROR_STATUS_MIN, GET, GUARD, LOCKED, Operation, value_bytes
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_REUSED, next_id
from paxoskv.transactions.blockers import Blockers
from paxoskv.transactions.claims import Claims
from paxoskv.transactions.probes import PLACE, LockProbes
from paxoskv.transactions.results import KEY_BUSY, OVERLOADED, error, is_error, is_in_doubt
from paxoskv.transactions.scheduler import NEVER, Routine, Scheduler, Task

IsSameStream = Callable[[Operation, Operation], bool]
"""Whether a client relies on the order of these two writes."""

_REFUSED_AGAIN: Final = RareBranch("waiting write is refused again", "transactions")
_OVERTAKEN: Final = error(
    errors.Overloaded, "a later write overtook this one while a transaction held the key; nothing was changed"
)


@dataclass(eq=False, slots=True)
class _Write:
    """A client's write that has had no effect so far."""

    operation: Operation
    retry: bytes
    """The operation id for its next attempt."""
    is_overtaken: bool = False


class _Waiting:
    """The writes that wait for one key. They stay listed while they are in flight."""

    __slots__ = ("earliest", "held", "refused", "task", "ticket")

    task: Task

    def __init__(self) -> None:
        self.refused: list[_Write] = []
        """Writes that reached the engine before the layer knew of the lock. They precede all held ones."""
        self.held: list[_Write] = []
        self.ticket = 0
        self.earliest = NEVER
        """A lower bound on their deadlines."""


class Writes:
    """The waiting writes of one node."""

    def __init__(
        self,
        node: int,
        scheduler: Scheduler,
        claims: Claims,
        probes: LockProbes,
        blockers: Blockers,
        capacity: Capacity,
        is_same_stream: IsSameStream,
    ) -> None:
        self.by_key: dict[bytes, _Waiting] = {}
        self.count = 0
        self._bytes = 0
        self._node = node
        self._scheduler = scheduler
        self._claims = claims
        self._probes = probes
        self._blockers = blockers
        self._capacity = capacity
        self._is_same_stream = is_same_stream

    def hold_claimed(self, operations: Sequence[Operation]) -> list[Operation]:
        """Keep the writes on keys that this node has claimed, and return the other operations."""
        claimed, others = self._claims.by_key, []
        for operation in operations:
            if operation.key not in claimed or operation.kind == GET:
                others.append(operation)
            elif (waiting := self._admit(operation)) is not None:
                waiting.held.append(_Write(operation, operation.retry))
        return others

    def on_refused(self, operation: Operation, result: Result) -> None:
        """Take over a write that the engine has answered with one of the layer's statuses."""
        if result.status != LOCKED:
            self._scheduler.answer(operation, ID_REUSED)
        elif (waiting := self._admit(operation)) is not None:
            waiting.refused.append(_Write(operation, next_id(operation.retry)))
            waiting.ticket = result.version

    def on_answered(self, operation: Operation, result: Result) -> None:
        """Note another result of a write, on a key with waiting writes. The refused ones were submitted before it."""
        if operation.kind != GET and (not is_error(result) or is_in_doubt(result)):
            for write in self.by_key[operation.key].refused:
                write.is_overtaken |= self._is_same_stream(write.operation, operation)

    def _admit(self, operation: Operation) -> _Waiting | None:
        if self.count >= self._capacity.operations or self._bytes >= self._capacity.operation_bytes:
            self._scheduler.answer(operation, OVERLOADED)
            return None
        self._count(operation, 1)
        waiting = self.by_key.get(operation.key)
        if waiting is None:
            waiting = self.by_key[operation.key] = _Waiting()
            waiting.task = self._scheduler.spawn(self._serve(operation.key, waiting))
            self._claims.request(operation.key, waiting.task)
        if operation.deadline < waiting.earliest:
            waiting.earliest = operation.deadline
            self._scheduler.wake(waiting.task)
        return waiting

    def _count(self, operation: Operation, sign: int) -> None:
        self.count += sign
        self._bytes += sign * value_bytes(operation.argument, operation.condition)

    def _serve(self, key: bytes, waiting: _Waiting) -> Routine[None]:
        claims = self._claims
        while self._drop_finished(waiting):
            if not claims.owns(key):
                yield waiting.earliest
            elif waiting.refused:
                self._probes.work[key, PLACE] = waiting.task
                yield from self._take_turn(key, waiting)
                del self._probes.work[key, PLACE]
                claims.release(key)  # Writes that have arrived meanwhile go after this node's waiting transactions.
                claims.request(key, waiting.task)
            else:
                # They waited only for this node's own work. The engine evaluates them after its Release.
                for write in waiting.held:
                    self._count(write.operation, -1)
                    self._scheduler.operations.append(write.operation)
                break
        claims.release(key)
        del self.by_key[key]
        if waiting.ticket:
            # The node keeps its place if its last write has failed, or was answered from the result table.
            self._blockers.monitor(key)

    def _take_turn(self, key: bytes, waiting: _Waiting) -> Routine[None]:
        """Send all waiting writes until none is refused."""
        seen = UNGUARDED
        while self._drop_finished(waiting):
            deadline = waiting.earliest
            found = yield from self._blockers.await_turn(key, deadline, True)
            if isinstance(found, Guard):
                seen = found
                if self._drop_finished(waiting) and (yield from self._send(key, waiting)):
                    break
            elif self._scheduler.now < deadline:
                for write in waiting.refused + waiting.held:
                    self._finish(write, found)
                waiting.refused, waiting.held = [], []
        others = [place.node for place in seen.queue if place.node != self._node]
        self._probes.announce_turn(others[0] if others else 0, key)

    def _send(self, key: bytes, waiting: _Waiting) -> Routine[bool]:
        """Send all waiting writes once. Returns whether none was refused."""
        writes = waiting.refused + waiting.held
        self._claims.forget_call(key)
        operations = [_retry_of(write, waiting.ticket, write is writes[-1]) for write in writes]
        finished: set[_Write] = set()
        for write, result in zip(writes, (yield from self._scheduler.execute_all(operations)), strict=True):
            if result.status == LOCKED:
                write.retry, waiting.ticket = next_id(write.retry), result.version
            else:
                self._finish(write, ID_REUSED if LOCKED < result.status < ERROR_STATUS_MIN else result)
                finished.add(write)
        waiting.refused = [write for write in waiting.refused if write not in finished]
        waiting.held = [write for write in waiting.held if write not in finished]
        if len(finished) == len(writes):
            return True
        _REFUSED_AGAIN.hit()
        # Held writes have now used their ids, so they can no longer be submitted as they came.
        sent = set(writes)
        waiting.refused += [write for write in waiting.held if write in sent]
        waiting.held = [write for write in waiting.held if write not in sent]
        return False

    def _drop_finished(self, waiting: _Waiting) -> bool:
        """Fail the writes that are overdue or overtaken. Returns whether any remain."""
        now = self._scheduler.now
        if waiting.earliest <= now or any([write.is_overtaken for write in waiting.refused]):
            waiting.refused, waiting.held = self._surviving(waiting.refused), self._surviving(waiting.held)
            deadlines = [write.operation.deadline for write in waiting.refused + waiting.held]
            waiting.earliest = min(deadlines, default=NEVER)
        return bool(waiting.refused or waiting.held)

    def _surviving(self, writes: list[_Write]) -> list[_Write]:
        left = []
        for write in writes:
            if write.is_overtaken or write.operation.deadline <= self._scheduler.now:
                self._finish(write, _OVERTAKEN if write.is_overtaken else KEY_BUSY)
            else:
                left.append(write)
        return left

    def _finish(self, write: _Write, result: Result) -> None:
        self._count(write.operation, -1)
        self._scheduler.answer(write.operation, result)


def _retry_of(write: _Write, ticket: int, is_last: bool) -> Operation:
    original = write.operation
    argument = guard_operations.encode(Retry(ticket, is_last, original.kind, original.argument))
    return Operation(
        GUARD, original.key, argument, original.condition, original.deadline, None, original.expiry, write.retry
    )
