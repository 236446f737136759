"""When each command of one connection may begin.

Redis does one after the other. Here that would be a round trip to a majority for each, so they run side by side, but:

- On one key they keep their order, and a client sees its own writes. Unconditional changes go together all the same,
  since an engine makes them in the order in which it is given them; reads that have waited together are one read.
- A deletion waits for all earlier commands but deletions, since it may release a lock that guards them; unless
  its key is given a value unconditionally next, as no lock is.

A command of one key that waits is overtaken by those on other keys. Nothing waits for a later command.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from paxoskv.core.operations import EXPIRE, EXPIRY_MAX, GET, RENEW, Operation
from paxoskv.core.results import Result
from paxoskv.redis.commands.expiry import FIRST_MS
from paxoskv.redis.commands.table import Call, One, Plan
from paxoskv.redis.host import Host

OPERATION_S_MAX: Final = 3.0
"""An operation that is not decided by then is answered with an error: redis-py takes five seconds of silence
for a reason to send it again."""
EXCLUSIVE: Final = -1
_SHARED_BYTES: Final = 1024 * 1024
IN_FLIGHT: Final = Operation(GET, b"")
"""What a call has in place of an operation that is begun."""


class Order:
    """Of the `calls` of a `connection`, which is told the results."""

    def __init__(self, connection: object, calls: deque[Call], host: Host) -> None:
        self.busy: dict[bytes, int] = {}
        """Keys that commands have, and how many unconditional changes these are; or EXCLUSIVE."""
        self.blocked: dict[bytes, deque[One]] = {}
        """Commands that wait for a busy key, in their order."""
        self.deletions: dict[bytes, One] = {}
        """That have their key, and wait for earlier commands."""
        self.ready: list[Operation] = []
        """For the engine."""
        self._connection = connection
        self._calls = calls
        self._host = host
        self._waiting_since_ms: dict[One, int] = {}
        """Of those with a time to live, by the wall clock."""

    def add(self, call: One, now: float) -> None:
        """Begin the latest of the calls, or have it wait."""
        if call.key in self.blocked or not self._try_acquire(call, now):
            self.blocked.setdefault(call.key, deque()).append(call)
            if call.has_ttl:
                self._waiting_since_ms[call] = self._host.wall_ms()

    def is_any_busy(self, keys: Sequence[bytes]) -> bool:
        return not self.busy.keys().isdisjoint(keys)

    def try_reserve(self, plan: Plan, keys: Sequence[bytes]) -> bool:
        """Reserve the keys of a plan. Return False, reserving none, if the plan must wait."""
        if self.busy and (self.is_any_busy(keys) or (plan.deletes and not self._may_delete())):
            return False
        # A repeated key is reserved once. Releasing it twice would drop the next command's reservation.
        reserved = dict.fromkeys(keys, EXCLUSIVE)
        plan.keys = tuple(reserved)
        self.busy.update(reserved)
        return True

    def _try_acquire(self, call: One, now: float) -> bool:
        operation = call.operation
        count = self.busy.get(call.key, 0)
        is_change = operation.condition is None and operation.kind != GET and not call.deletes
        if is_change and count >= 0:
            self.busy[call.key] = count + 1
        elif count:
            sets_anew = is_change and operation.kind not in (EXPIRE, RENEW)
            if sets_anew and (deletion := self.deletions.pop(call.key, None)) is not None:
                self._start(deletion, deletion, now)
            return False
        else:
            self.busy[call.key] = EXCLUSIVE
            if call.deletes:
                self.deletions[call.key] = call
                return True
        self._start(call, call, now)
        return True

    def _start(self, call: One, waiting: One | list[One], now: float) -> None:
        operation = call.operation
        if call.has_ttl and call in self._waiting_since_ms:
            assert operation.expiry is not None
            waited_ms = self._host.wall_ms() - self._waiting_since_ms.pop(call)
            operation.expiry = min(max(operation.expiry + waited_ms, FIRST_MS), EXPIRY_MAX)
        operation.deadline = now + OPERATION_S_MAX
        operation.reply = (self._connection, waiting)
        # In a circle, the two would live until the collector comes: a tenth of all work under load.
        call.operation = IN_FLIGHT
        self.ready.append(operation)

    def share(self, reads: list[One], result: Result) -> list[One]:
        """Which of these the result is for. Each makes a copy: where those would be large, the rest wait again."""
        value = result.value
        count = max(1, _SHARED_BYTES // len(value)) if type(value) is bytes and value else len(reads)
        if count < len(reads) and self._connection is not None:
            self.blocked.setdefault(reads[0].key, deque()).extendleft(reversed(reads[count:]))
        return reads[:count]

    def release(self, key: bytes) -> None:
        """A command gives the key back."""
        count = self.busy.pop(key)
        if count > 1:
            self.busy[key] = count - 1
        elif key in self.blocked:
            self._start_blocked(key, self.blocked[key], self._host.now())

    def _start_blocked(self, key: bytes, waiting: deque[One], now: float) -> None:
        reads: list[One] = []
        while waiting and waiting[0].operation.kind == GET:
            reads.append(waiting.popleft())
        if reads:
            self.busy[key] = EXCLUSIVE
            self._start(reads[0], reads, now)
        while waiting and self._try_acquire(waiting[0], now):
            waiting.popleft()
        if not waiting:
            del self.blocked[key]

    def _may_delete(self) -> bool:
        """Whether a deletion that comes now has nothing to wait for."""
        return all([call.deletes or call.reply is not None for call in self._calls])

    def start_deletions(self) -> None:
        """Those that have nothing to wait for any more."""
        now = self._host.now()
        for call in self._calls:
            if not call.deletes and call.reply is None:
                return
            if type(call) is One and self.deletions.get(call.key) is call:
                del self.deletions[call.key]
                self._start(call, call, now)

    def close(self) -> None:
        """What is under way goes on; nothing else is begun for somebody who is gone."""
        self.blocked.clear()
        self.deletions.clear()
        self._connection = None  # Which need not wait for the garbage collector.
