"""Drives the gate (`core.gate`): passes on the requests that it lets start, and delivers its refusals."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

from paxoskv.core.gate import REFUSED, TICK_S, Answers, Gate
from paxoskv.core.operations import TRANSACTION, Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.frontends.refusals import STOPPING
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.transactions.transaction import Transaction
from paxoskv.wire.vitals import REFUSALS_WINDOW_S


class Admission:
    """The way from the dispatcher to the driver, for clients' requests. The node's own requests bypass it."""

    def __init__(self, context: NodeContext, driver: Driver, deliver: Callable[[Answers], None]) -> None:
        self.gate = Gate(context.options.capacity, context.cluster_map)
        self._context = context
        self._driver = driver
        self._deliver = deliver
        self._transactions: dict[Operation, Transaction] = {}
        """The transactions that are in the gate, by their operation."""
        self._timer: asyncio.TimerHandle | None = None
        self._samples: deque[tuple[float, int, float]] = deque([(context.now(), 0, 0.0)])
        """The time, the refusals so far and the longest wait at that time."""

    def submit(self, operations: Sequence[Operation], connection: object) -> None:
        """Start operations on single keys, now or later, or refuse them."""
        self._driver.submit(self.gate.admit(operations, connection, self._context.now()))
        if self.gate.is_limiting:
            self._advance()

    def scan(self, operation: ScanOperation, connection: object) -> None:
        """The same for a page of a scan."""
        if self.gate.admit((operation,), connection, self._context.now()):
            self._driver.scan(operation)
        if self.gate.is_limiting:
            self._advance()

    def begin(self, transaction: Transaction, connection: object) -> None:
        """The same for a transaction."""
        operation, ends_hold = transaction.operation, bool(transaction.hold) and not transaction.begins_hold
        is_exempt = ends_hold or transaction.ends_lock
        if self.gate.admit_transaction(operation, connection, transaction.size, is_exempt, self._context.now()):
            self._driver.begin(transaction)
        else:
            self._transactions[operation] = transaction
        if self.gate.is_limiting:
            self._advance()

    def record_results(self, answers: Answers) -> None:
        """Take an iteration's results, which may make room for waiting requests."""
        self.gate.record_results(answers, self._context.now())
        if self.gate.is_limiting:
            self._advance()

    def record_close(self, connection: object) -> None:
        """Drop the waiting requests of a connection that has closed. Their timeout may be long."""
        self.gate.refuse(REFUSED, self._context.now(), connection)

    def follow_map(self) -> None:
        """Take the node's new cluster map."""
        self.gate.use_map(self._context.cluster_map, self._context.now())
        self._advance()

    def sample(self) -> None:
        """Update the node's vitals. The monitor calls this periodically."""
        now, samples, vitals = self._context.now(), self._samples, self._context.vitals
        samples.append((now, self.gate.refusals, self.gate.longest_wait_s(now)))
        while samples[1][0] < now - REFUSALS_WINDOW_S:
            samples.popleft()
        vitals.recent_refusals = self.gate.refusals - samples[0][1]
        vitals.recent_wait_ms = round(1000 * max([wait_s for _, _, wait_s in samples]))

    def status(self) -> dict[str, float]:
        """Return JSON-compatible counters and gauges."""
        gate = self.gate
        return {
            "waiting": gate.waiting,
            "longest_wait_s": round(gate.longest_wait_s(self._context.now()), 3),
            "waited_s": round(gate.waited_s, 3),
            "refusals": gate.refusals,
        }

    def _advance(self) -> None:
        context, driver, gate = self._context, self._driver, self.gate
        if driver.draining:
            gate.refuse(STOPPING, context.now())
        gate.advance(context.now(), context.clocks.estimate_ms())
        operations: list[Operation] = []
        for operation in gate.take_started():
            if operation.kind == TRANSACTION:
                driver.begin(self._transactions.pop(operation))
            elif isinstance(operation, ScanOperation):
                driver.scan(operation)
            else:
                operations.append(operation)
        if operations:
            driver.submit(operations)
        if refused := gate.take_refused():
            for operation, _ in refused:
                self._transactions.pop(operation, None)
            context.loop.call_soon(self._deliver, refused)
        if gate.is_limiting and self._timer is None:
            self._timer = context.loop.call_later(TICK_S, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if not self._context.stopped:
            self._advance()
