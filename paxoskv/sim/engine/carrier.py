"""Carries calls between simulated clients and nodes, and records them as the run's history."""

from collections.abc import Callable
from functools import partial
from typing import Final

from paxoskv.core import errors, operations
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import Item, ScanOperation
from paxoskv.sim.engine.call import FAILED, OK, UNKNOWN, RecordedCall
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.retries import RetryableCall, RetryingClients
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.trace import Trace
from paxoskv.sim.workload import Request

_CLIENT_DELAY_S: Final = 0.0001
LIFETIMES_MS: Final = (0, 1, 3, 10, 50, 1000)
# How long a client waits beyond the timeout that it sent to the node.
_CLIENT_GRACE_S: Final = 0.1


class CallCarrier:
    """Sends calls and decides their outcomes. Each process of the history has at most one pending call."""

    def __init__(self, timeline: Timeline, members: Members, configuration: Configuration, trace: Trace | None) -> None:
        self.calls: list[RecordedCall] = []
        self.retries = RetryingClients(timeline, members, configuration)
        self.on_completed: Callable[[RecordedCall], None] = lambda call: None
        self._timeline = timeline
        self._members = members
        self._trace = trace
        self._expiring = configuration.expiring
        self._lifetimes = configuration.new_rng("lifetimes")
        self._client_count = configuration.clients + configuration.scanners
        self._processes = self._client_count
        self._pending: dict[int, RecordedCall] = {}
        """The pending call of each process."""

    @property
    def pending_count(self) -> int:
        """The number of calls that have not completed."""
        return len(self._pending)

    def is_pending(self, call: RecordedCall) -> bool:
        """Whether the call has not completed."""
        return self._pending.get(call.process) is call

    def new_process(self, client: int) -> int:
        """Allocate a process id that equals `client` modulo the number of clients."""
        self._processes += self._client_count
        return self._processes + client

    def issue(self, process: int, node: int, request: Request, timeout_s: float, may_resend: bool) -> RecordedCall:
        """Send a request to a node. With `may_resend`, a write may be made retryable."""
        call = RecordedCall(process, node, request, self._timeline.now)
        if request[0] == operations.PUT and self._lifetimes.random() < self._expiring:
            call.lifetime_ms = self._lifetimes.choice(LIFETIMES_MS)
        call.is_retryable = may_resend and self.retries.selects(request)
        return self._send(call, Operation(*request, reply=call), timeout_s)

    def scan(self, process: int, node: int, page: ScanOperation, timeout_s: float) -> RecordedCall:
        """Request one scan page from a node."""
        call = RecordedCall(process, node, (operations.GET, page.key, None, None), self._timeline.now)
        call.page, page.reply = page, call
        return self._send(call, page, timeout_s)

    def record_event(self, node: int, event: Item, start: float) -> None:
        """Record a watch event as a get that began at `start` and completes now."""
        request: Request = (operations.GET, event.key, None, None)
        call = RecordedCall(self.new_process(0), node, request, start, self._timeline.now, OK, operations.OK)
        call.value, call.version, call.expires_at = event.value, event.version, event.expires_at
        self.calls.append(call)
        if self._trace is not None:
            self._trace.called(call)
            self._trace.completed(call)

    def _send(self, call: RecordedCall, operation: Operation, timeout_s: float) -> RecordedCall:
        process, node = call.process, call.node
        self.calls.append(call)
        self._pending[process] = call
        if self._trace is not None:
            self._trace.called(call)

        def arrive() -> None:
            replica = self._members.everybody[node]
            call.incarnation = replica.disk.incarnation
            operation.deadline = replica.clock() + timeout_s
            if call.lifetime_ms is not None:
                operation.expiry = replica.wall_ms() + call.lifetime_ms
            if not replica.submit(operation):
                self._complete(call, FAILED)

        if call.is_retryable:
            finish = partial(self._record_result, call)
            self.retries.issue(RetryableCall(call.request, call.lifetime_ms, call.start + timeout_s, finish), node)
        else:
            self._timeline.after(_CLIENT_DELAY_S, arrive)
        self._timeline.after(timeout_s + _CLIENT_GRACE_S, lambda: self._complete(call, UNKNOWN))
        return call

    def node_answered(self, reply: RecordedCall | Callable[[Result], None], result: Result) -> None:
        """Carry a node's result back to the call or callback that waits for it."""
        assert not operations.LOCKED <= result.status < operations.ERROR_STATUS_MIN, (
            f"a client got {result}, whose status is only for the transaction layer"
        )
        if isinstance(reply, RecordedCall):
            self._timeline.after(_CLIENT_DELAY_S, self._record_result, reply, result)
        else:
            reply(result)

    def _record_result(self, call: RecordedCall, result: Result) -> None:
        if not self.is_pending(call):
            return
        if result.status < operations.ERROR_STATUS_MIN:
            call.status, call.value, call.version = result.status, result.value, result.version
            call.expires_at = result.expires_at
            self._complete(call, OK)
        elif errors.BY_STATUS[result.status].definite:
            self._complete(call, FAILED)
        else:
            self._complete(call, UNKNOWN)

    def node_crashed(self, node: int) -> None:
        """End the calls that wait for this node."""
        self.retries.node_crashed(node)
        # The client cannot tell whether its request or the response was lost.
        for call in list(self._pending.values()):
            if call.node == node and not call.is_retryable:
                self._timeline.after(_CLIENT_DELAY_S, self._complete, call, UNKNOWN)

    def _complete(self, call: RecordedCall, outcome: str) -> None:
        if not self.is_pending(call):
            return
        del self._pending[call.process]
        call.outcome = outcome
        if outcome != UNKNOWN:
            call.finish = self._timeline.now
        if self._trace is not None:
            self._trace.completed(call)
        self.on_completed(call)
