"""Simulated clients of retryable writes: they resend and hedge, their copies arrive late, and their clocks are wrong.

The at-most-once invariant is checked on every answer, including those that arrive after the call has ended: all copies
of a write report the same execution, and none reports one once the write has definitely failed. An execution whose
answer is lost shows up in the linearizability check instead.
"""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from paxoskv.core import errors, operations, retry
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.retry import SettledIds, Verdict, WriteCopies, WriteIds
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.transaction_calls import describe_request, has_effect, may_write
from paxoskv.sim.workload import Request

_COPIES_MAX: Final = 3
_IDS_MAX: Final = 3
_DELAY_S: Final = 0.0001
# Late copies must arrive before the liveness phase begins.
_LATE_S_MAX: Final = 0.5
_NOT_SENT: Final = Result(errors.Unavailable.status, None, 0)
_UNKNOWN: Final = Result(errors.OutcomeUnknown.status, None, 0)


@dataclass(slots=True, eq=False)
class RetryableCall:
    """A write as the application sees it. `finish` receives its final result."""

    request: Request
    lifetime_ms: int | None
    deadline: float
    finish: Callable[[Result], None]
    ids_used: int = 0


class _Write:
    """A call under one operation id."""

    def __init__(self, call: RetryableCall, first: bytes) -> None:
        self.call = call
        self.first = first
        self.copies = WriteCopies(first)
        self.verdict = Verdict.WAIT
        self.execution: Result | None = None
        """The first result that any copy reported."""


class RetryingClients:
    """Sends the copies of all retryable writes in a run."""

    def __init__(self, timeline: Timeline, members: Members, configuration: Configuration) -> None:
        self.marks: Counter[str] = Counter()
        self._timeline = timeline
        self._members = members
        self._configuration = configuration
        self._rng = random.Random(f"{configuration.seed} resends")
        self._ids = WriteIds(self._rng.getrandbits(retry.SEED_BITS))
        self._settled = SettledIds()
        """Shared by all nodes, so that results are acknowledged as early as possible."""
        self._round_s = 2 * configuration.wire.delay_s_max + configuration.commit_s_max
        self._pending: dict[Operation, tuple[int, _Write]] = {}
        """The copies that a node has received and not answered."""

    def selects(self, request: Request) -> bool:
        """Decide at random whether the request gets an operation id."""
        return may_write(request) and self._rng.random() < self._configuration.retryable

    def issue(self, call: RetryableCall, node: int, timestamp: int = 0) -> None:
        """Send the call under a new id, and schedule its hedges."""
        rng, error_ms = self._rng, self._configuration.clock_error_ms
        timestamp = timestamp or max(1, self._members.everybody[node].wall_ms() + rng.randint(-error_ms, error_ms))
        call.ids_used += 1
        write = _Write(call, self._settled.attach(call.request[1], self._ids.issue(timestamp)))
        self._send(write, node, write.first)
        for _ in range(rng.randrange(_COPIES_MAX)):
            self._timeline.after(self._round_s * rng.choice((1, 4, 20)) * rng.random(), self._hedge, write)

    def node_crashed(self, node: int) -> None:
        """Report the node's unanswered copies as lost."""
        for operation, (target, _) in list(self._pending.items()):
            if target == node:
                self._answered(operation, _UNKNOWN)

    def _any_node(self) -> int:
        return self._rng.choice(list(self._members.present))

    def _may_resend(self, write: _Write) -> bool:
        in_time = self._timeline.now < write.call.deadline
        return in_time and write.verdict is Verdict.WAIT and write.copies.sent < _COPIES_MAX

    def _hedge(self, write: _Write) -> None:
        if self._may_resend(write):
            self.marks["writes resent"] += 1
            self._send(write, self._any_node(), write.copies.resend())

    def _send(self, write: _Write, node: int, copy: bytes) -> None:
        delay_s = _DELAY_S
        if self._rng.random() < 0.1:
            delay_s += self._rng.random() * min(self._round_s * self._rng.choice((5, 100)), _LATE_S_MAX)
        timeout_s = write.call.deadline - self._timeline.now
        self._timeline.after(delay_s, partial(self._arrive, write, node, copy, timeout_s))

    def _arrive(self, write: _Write, node: int, copy: bytes, timeout_s: float) -> None:
        replica, call = self._members.everybody[node], write.call
        operation = Operation(*call.request, deadline=replica.clock() + timeout_s, retry=copy)
        operation.reply = partial(self._answered, operation)
        if call.lifetime_ms is not None:
            operation.expiry = replica.wall_ms() + call.lifetime_ms
        self._pending[operation] = (node, write)
        if not replica.submit(operation):
            self._answered(operation, _NOT_SENT)

    def _answered(self, operation: Operation, result: Result) -> None:
        if operation in self._pending:
            self._timeline.after(_DELAY_S, self._on_result, self._pending.pop(operation)[1], result)

    def _on_result(self, write: _Write, result: Result) -> None:
        self.marks["copies refused"] += result.status == retry.REFUSED
        if result.status < operations.ERROR_STATUS_MIN:
            self.marks["results repeated"] += write.execution is not None
            assert write.execution in (None, result) or self._configuration.may_diverge, (
                f"(at most once) {describe_request(write.call.request)} executed as {write.execution} and as {result}"
            )
            write.execution = result
        if write.verdict is Verdict.WAIT:
            # Some answers are lost with their connection.
            if self._rng.random() < 0.03:
                self._conclude(write, write.copies.on_lost(), _UNKNOWN)
            else:
                self._conclude(write, write.copies.on_result(result), result)
        if write.verdict is Verdict.FAILED and write.execution is not None:
            assert self._configuration.may_diverge or not has_effect(write.call.request, write.execution), (
                f"(at most once) {describe_request(write.call.request)} took effect despite a definite error"
            )

    def _conclude(self, write: _Write, verdict: Verdict, result: Result) -> None:
        call = write.call
        if verdict is Verdict.UNKNOWN and self._may_resend(write):
            self._hedge(write)
            return
        write.verdict = verdict
        if verdict is Verdict.DONE:
            if write.copies.may_acknowledge:
                self._settled.add([(call.request[1], write.first[: retry.ID_BYTES])], self._timeline.now)
            call.finish(result)
        elif verdict is Verdict.UNKNOWN:
            call.finish(_UNKNOWN)
        elif verdict is Verdict.FAILED:
            if call.ids_used < _IDS_MAX and self._timeline.now < call.deadline:
                self.marks["writes reissued"] += 1
                self.issue(call, self._any_node(), write.copies.reissue_timestamp)
            else:
                call.finish(_NOT_SENT)
