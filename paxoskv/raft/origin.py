"""Coordinates this node's client requests from arrival to reply, across leader changes.

Each iteration's writes form a numbered batch. The batch is sent unchanged to every successive leader, possibly this
node, until its entry is applied here. It enters the log at most once (L10), and applying it locally produces the
results. A write that was never batched has definitely not happened.

Each iteration's reads share one read index request and are served locally once that index is applied (dissertation,
section 6.4). They are always safe to retry.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from paxoskv.core import errors, operations
from paxoskv.core.operations import Operation, value_bytes
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.core.stamps import StampedGet
from paxoskv.raft.context import Context, ResendTimer, Transit
from paxoskv.raft.entry import OperationBatch
from paxoskv.raft.machine import ALREADY_APPLIED, Session, StateMachine
from paxoskv.raft.messages import Forward
from paxoskv.raft.records import Record, is_locked

_REQUEST_BITS: Final = 39
# Limits on batches in flight. Further operations wait and form a larger batch.
PENDING_BYTES_MAX: Final = 4 * 1024 * 1024
REQUESTS_MAX: Final = 4

_SPLITS_FORWARD: Final = RareBranch("forward split", "raft")
_BATCH_FULL: Final = RareBranch("batch of writes full", "raft")


class Pending:
    """An unapplied batch and the client operations waiting for it."""

    __slots__ = ("batch", "is_delivered", "operations", "transit")

    def __init__(self, batch: OperationBatch, operations_: list[Operation]) -> None:
        self.batch = batch
        self.operations = operations_
        self.transit: Transit | None = None
        """Set when the batch is sent. Read index requests serve as its probes."""
        self.is_delivered = False
        """Once true, `transit` tracks this node's acknowledgement instead, which the commit may need and which can be
        queued behind later batches."""


class Request:
    """Reads that wait for an index."""

    __slots__ = ("operations", "sent_at")

    def __init__(self, operations_: list[Operation], sent_at: float) -> None:
        self.operations = operations_
        self.sent_at = sent_at


class Origin:
    """The outstanding operations of this node's clients."""

    def __init__(
        self, context: Context, machine: StateMachine, incarnation: int, load: Callable[[bytes], None]
    ) -> None:
        """`load` asks storage for a key's record."""
        self._context = context
        self._machine = machine
        self.incarnation = incarnation
        self._load = load
        self._waiting: list[Operation] = []
        self._number = 0
        """Number of the last batch created."""
        self._pending: deque[Pending] = deque()
        self._pending_bytes = 0
        self._next = 1
        """Number of the first batch not yet sent to the current leader."""
        self._rewound_to = 0
        """Last gap reported by the current leader."""
        self._resend_timer = ResendTimer(context.timing.resend_large_s)
        self._probes = False
        """Whether to request a read index even without reads, to probe for a batch's delivery."""
        self._reads: list[Operation] = []
        # Unique across incarnations, because a reply to the previous one may still be in flight.
        self._request_number = incarnation << _REQUEST_BITS
        self._requests: dict[int, Request] = {}
        self._ready: deque[tuple[int, list[Operation]]] = deque()
        """(read index, reads) waiting for the index to be applied, in ascending order."""
        self._parked: dict[bytes, list[Operation]] = {}
        """Reads whose record is being loaded."""
        self.earliest = float("inf")
        """Lower bound on the deadlines of all outstanding operations."""
        self.on_scan: Callable[[ScanOperation], None] = _no_scan_handler
        """Called with a scan once its read index is applied."""
        self.has_internal_work = False
        """Whether internal reads or reads of expired values were queued and need another iteration."""
        self.counters = dict.fromkeys(
            (
                "batches",
                "batched_operations",
                "relays_sent",
                "resends",
                "timeouts",
                "unknown_outcomes",
                "expired_reads",
                "refused_while_behind",
                "refused_without_leader",
            ),
            0,
        )

    def submit(self, operation: Operation) -> None:
        """Queue an operation."""
        if operation.deadline < self.earliest:
            self.earliest = operation.deadline
        if operation.kind == operations.GET:
            self._reads.append(operation)
        else:
            self._waiting.append(operation)

    @property
    def is_idle(self) -> bool:
        """Whether there are no unsent writes or probes, and no reads waiting on the leader."""
        return not (
            self._waiting or self._reads or self._requests or self._ready or self._probes or self._next <= self._number
        )

    # Writes.

    def batches(self, number: int) -> list[OperationBatch]:
        """Return the unsent batches from `number` on and mark them as sent."""
        self._fill()
        self._next = max(self._next, number)
        if self._next > self._number:
            return []
        found = [pending for pending in self._pending if pending.batch.number >= self._next]
        transit = Transit(self._context.now, self._request_number, self._context.timing)
        for pending in found:
            pending.transit, pending.is_delivered = transit, False
        self._next = self._number + 1
        return [pending.batch for pending in found]

    def forward(self, leader: int, term: int) -> None:
        """Send all unsent batches to the leader."""
        batches: list[OperationBatch] = []
        size = 0
        for batch in self.batches(0):
            if batches and size + len(batch.encoded) > self._context.capacity.batch_bytes:
                _SPLITS_FORWARD.hit()
                self._context.send(leader, Forward(term, tuple(batches)))
                batches, size = [], 0
            batches.append(batch)
            size += len(batch.encoded)
        if batches:
            self._context.send(leader, Forward(term, tuple(batches)))
            self.counters["relays_sent"] += 1

    def _fill(self) -> None:
        """Group waiting writes into batches."""
        waiting, capacity = self._waiting, self._context.capacity
        start, count = 0, len(waiting)
        while (
            start < count and len(self._pending) < capacity.pending_batches and self._pending_bytes < PENDING_BYTES_MAX
        ):
            end, size = start + 1, _size(waiting[start])
            while end < count and (size := size + _size(waiting[end])) <= capacity.message_bytes:
                end += 1
            if end < count:
                _BATCH_FULL.hit()
            operations_ = waiting[start:end]
            start = end
            conditions: list[Any] = [operation.condition for operation in operations_]
            expiries: list[Any] = [operation.expiry for operation in operations_]
            retries = [operation.retry for operation in operations_]
            batch = OperationBatch(
                self._context.node,
                self.incarnation,
                self._number + 1,
                bytes([operation.kind for operation in operations_]),
                [operation.key for operation in operations_],
                [operation.argument for operation in operations_],
                conditions if conditions.count(None) < len(conditions) else (),
                expiries if expiries.count(None) < len(expiries) else (),
                retries=retries if any(retries) else (),
            )
            self._number += 1
            self._pending.append(Pending(batch, operations_))
            self._pending_bytes += len(batch.encoded)
            self.counters["batches"] += 1
            self.counters["batched_operations"] += len(operations_)
        if start:
            # The rest waits until some of these are applied.
            self._waiting = waiting[start:]

    @property
    def last_batch(self) -> Session:
        """The newest batch of this node that any log can have."""
        return Session(self.incarnation, self._number)

    def may_have_sent(self, batch: OperationBatch) -> bool:
        """Whether an unapplied batch in this node's name is a pending one, or that of an earlier incarnation."""
        if batch.incarnation != self.incarnation:
            return batch.incarnation < self.incarnation
        age = self._number - batch.number
        return 0 <= age < len(self._pending) and self._pending[-1 - age].batch.encoded == batch.encoded

    def on_expected(self, number: int) -> None:
        """Rewind to batch `number`, which the leader reports as missing."""
        # Every batch after a gap triggers this reply, so rewind only once. `tick` handles a lost retransmission.
        if self._pending and self._pending[0].batch.number <= number < self._next and number > self._rewound_to:
            self._rewound_to = self._next = number
            self.counters["resends"] += 1

    def applied(self, number: int, results: Sequence[Result]) -> None:
        """Reply to the clients of a batch that has been applied."""
        pending = self._pending.popleft()
        assert pending.batch.number == number, "(L10)"
        self._pending_bytes -= len(pending.batch.encoded)
        self._resend_timer.reset(self._context.now)
        answer = self._context.answer
        for operation, result in zip(pending.operations, results, strict=True):
            if result is ALREADY_APPLIED:
                if operation.kind == operations.GET:
                    self._reads.append(operation)
                    continue
                self.counters["unknown_outcomes"] += 1
            elif type(operation) is StampedGet and _needs_stamp(result):
                # The get has deleted an expired value. Later operations of its entry may have changed the key again.
                self.has_internal_work = True
                self._reads.append(operation)
                continue
            answer(operation, result)

    def skipped(self, sessions: Mapping[int, Session]) -> None:
        """Resolve batches covered by an installed snapshot. Their results are unknown."""
        session = sessions.get(self._context.node)
        if session is not None and session.incarnation == self.incarnation:
            while self._pending and self._pending[0].batch.number <= session.number:
                batch = self._pending[0].batch
                self.applied(batch.number, [ALREADY_APPLIED] * len(batch.keys))

    def leader_changed(self) -> None:
        """Resend all outstanding requests after a leader change or reconnection."""
        self._next = self._pending[0].batch.number if self._pending else self._number + 1
        self._rewound_to = 0
        self._resend_timer.reset(self._context.now)
        for request in self._requests.values():
            self._reads += request.operations
        self._requests.clear()

    # Reads.

    def request(self, ask: Callable[[int], None]) -> None:
        """Request a read index for the waiting reads by calling `ask` with a new request number."""
        if not (self._reads or self._probes) or len(self._requests) >= REQUESTS_MAX:
            return
        self._probes = False
        self._request_number += 1
        self._requests[self._request_number] = Request(self._reads, self._context.now)
        self._reads = []
        ask(self._request_number)

    def on_read_index(self, number: int, index: int) -> None:
        """Handle the leader's reply to a read index request."""
        if self._pending and (transit := (first := self._pending[0]).transit) is not None:
            now = self._context.now
            transit.answered(number, now)
            if transit.ends_at <= now and not first.is_delivered:
                first.transit, first.is_delivered = Transit(now, self._request_number, self._context.timing), True
        request = self._requests.pop(number, None)
        if request is None or not request.operations:
            return
        if index < 0:
            self._reads += request.operations
            return
        # Replies can arrive out of order. Waiting for a later index is safe and keeps the queue sorted.
        if self._ready and self._ready[-1][0] > index:
            index = self._ready[-1][0]
        self._ready.append((index, request.operations))

    def answer_reads(self) -> None:
        """Serve reads whose read index has been applied."""
        ready = self._ready
        applied = self._machine.applied
        if not ready or ready[0][0] > applied:
            return
        records = self._machine.records
        resident = records.resident
        while ready and ready[0][0] <= applied:
            for operation in ready.popleft()[1]:
                if type(operation) is ScanOperation:
                    self.on_scan(operation)
                    continue
                record = resident.get(operation.key)
                if record is not None or records.complete:
                    self._answer_read(operation, record)
                elif operation.key in self._parked:
                    self._parked[operation.key].append(operation)
                else:
                    self._parked[operation.key] = [operation]
                    self._load(operation.key)

    def loaded(self, key: bytes) -> None:
        """Serve reads that were waiting for this key's record."""
        for operation in self._parked.pop(key, ()):
            self._answer_read(operation, self._machine.records.resident[key])

    def _answer_read(self, operation: Operation, record: Record | None) -> None:
        result = self._machine.read(record)
        if 0 != result.expires_at <= self._context.wall_ms and not is_locked(record):
            # Expired by the local clock. The deletion must go through the log, or another node could still return the
            # value.
            self.counters["expired_reads"] += 1
            self.has_internal_work = True
            self._waiting.append(operation)
        else:
            if type(operation) is StampedGet and _needs_stamp(result):
                operation.stamp = self._machine.stamp(operation.key, record)
            self._context.answer(operation, result)

    def refuse(self, result: Result) -> None:
        """Fail waiting reads and unbatched writes with `result`. Batched writes may still commit, so they keep
        waiting."""
        counter = "refused_without_leader" if result is LEADERLESS else "refused_while_behind"
        waiting, self._waiting = self._waiting, []
        reads, self._reads = self._reads, []
        requests, self._requests = self._requests, {}
        ready, self._ready = self._ready, deque()
        refused = [
            waiting,
            reads,
            *[request.operations for request in requests.values()],
            *[found for _, found in ready],
        ]
        for operations_ in refused:
            for operation in operations_:
                self.counters[counter] += not operation.done
                self._context.answer(operation, result)

    # Timers.

    def tick(self) -> None:
        """Resend overdue requests and enforce deadlines."""
        now = self._context.now
        resend_s = self._context.timing.resend_s
        for number, request in list(self._requests.items()):
            if request.sent_at + resend_s <= now:
                del self._requests[number]
                self._reads += request.operations
        self._probes = False
        if self._pending and (first := self._pending[0]).batch.number < self._next and first.transit is not None:
            if self._resend_timer.is_due(first.transit.ends_at, now):
                self._rewound_to = 0
                self._next = first.batch.number
                self.counters["resends"] += 1
            self._probes = not self._requests and first.transit.is_in_doubt(now, self._context.timing)
        if self.earliest <= now:
            self._expire()

    def _expire(self) -> None:
        """Fail operations past their deadline. Only batched writes have an unknown outcome."""
        now = self._context.now
        live: list[Operation] = []

        def expire(operations_: list[Operation], result: Result) -> list[Operation]:
            left = []
            for operation in operations_:
                if operation.done:
                    continue
                if operation.deadline <= now:
                    self.counters["timeouts"] += 1
                    self._context.answer(operation, result)
                else:
                    left.append(operation)
            live.extend(left)
            return left

        self._waiting = expire(self._waiting, _UNAVAILABLE)
        self._reads = expire(self._reads, _UNAVAILABLE)
        for request in self._requests.values():
            request.operations = expire(request.operations, _UNAVAILABLE)
        self._ready = deque([(index, expire(reads, _UNAVAILABLE)) for index, reads in self._ready])
        parked = {key: expire(reads, _UNREAD) for key, reads in self._parked.items()}
        self._parked = {key: reads for key, reads in parked.items() if reads}
        before = self.counters["timeouts"]
        for pending in self._pending:
            # Keep the list intact, because results are matched by position.
            expire([o for o in pending.operations if o.kind != operations.GET], _UNKNOWN)
        self.counters["unknown_outcomes"] += self.counters["timeouts"] - before
        for pending in self._pending:
            expire([o for o in pending.operations if o.kind == operations.GET], _UNAVAILABLE)
        self.earliest = min([operation.deadline for operation in live], default=float("inf"))


def _needs_stamp(result: Result) -> bool:
    """Whether a get has found its key absent, or with a guard."""
    return not result.version or result.status == operations.LOCKED


def _no_scan_handler(operation: ScanOperation) -> None:
    raise AssertionError("no scan handler is registered")


_UNKNOWN: Final = Result(
    errors.OutcomeUnknown.status,
    b"the operation may or may not have happened: it timed out after being sent to the leader",
    0,
)
BEHIND: Final = Result(
    errors.Unavailable.status,
    b"this node is far behind the leader and catching up; nothing was changed, ask another node",
    0,
)
HANGING: Final = Result(
    errors.Unavailable.status, b"this node's disk hangs or is full; nothing was changed, ask another node", 0
)
LEADERLESS: Final = Result(
    errors.Unavailable.status, b"this node has found no leader; nothing was changed, ask another node", 0
)
REMOVED: Final = Result(
    errors.Unavailable.status, b"this node was removed from the cluster; nothing was changed, ask another node", 0
)
_UNREAD: Final = Result(
    errors.Unavailable.status,
    b"this node's disk has not read the key yet; nothing was changed, ask another node",
    0,
)
_UNAVAILABLE: Final = Result(
    errors.Unavailable.status,
    b"timed out waiting for a leader with a quorum; nothing was changed, try again",
    0,
)


def _size(operation: Operation) -> int:
    """Upper bound on an operation's encoded size."""
    return len(operation.key) + len(operation.retry) + 32 + value_bytes(operation.argument, operation.condition)
