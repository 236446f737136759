"""Keeps a connection's writes to one key in the order in which they were sent (G1).

The Redis front end submits a key's unconditional writes together, because a node applies them in that order. A client's
concurrent calls have no order: a hedge of the second write can overtake a first that waits at a frozen node. So a
connection has one request in flight for each key, and its later writes to the key wait in a *line*.

One write for each round trip would make such pipelines slow. The writes at the front of a line therefore leave together
as a *run*: one transaction on that key, whose actions are applied in order. A transaction fails as a whole, but the
writes of a run must fail one by one, so a run that has failed is sent again in parts. It has changed nothing, which
makes that safe.

Increments, the commonest run, need no transaction. They leave as one increment by their *sum*, from whose result each
one's reply follows. That is about three times as fast.

Reads need no line. The front end starts a read only when no write to its key is in flight, and the reverse.
"""

import asyncio
from collections import deque
from functools import partial
from typing import Any, Final

from paxoskv.client.requests.kinds import TransactionRequest
from paxoskv.client.transactions.execution import decode_answer
from paxoskv.core import errors, operations, transaction
from paxoskv.core.numbers import INTEGER_MAX
from paxoskv.core.operations import ERROR_STATUS_MIN, INCR, INTEGER_OVERFLOW, OK, Operation, TimedOperation
from paxoskv.core.results import Result
from paxoskv.gateway.relay import LAST_ATTEMPT_S, Relay, Then, operands_of
from paxoskv.server.auth.session import Session
from paxoskv.server.redis.connection import RedisConnection
from paxoskv.server.redis.host import AFTER_DOUBT, Host
from paxoskv.server.redis.order import OPERATION_S_MAX
from paxoskv.server.refusals import refusal

_RUN_KINDS: Final = frozenset(
    (operations.PUT, operations.DELETE, operations.INCR, operations.APPEND, operations.EXPIRE, operations.SETRANGE)
)
"""The writes whose result is at most a number. The others would make a run's results too large to keep."""
_RUN_MAX: Final = 64
"""A result takes up to 29 bytes, and a key keeps 2,048 bytes of a transaction's results for a resend (R17)."""
_RUN_MIN: Final = 3
"""A transaction takes two rounds of replication, so it is no faster than two writes."""
_RUN_BYTES_MAX: Final = 64 * 1024
"""Keeps a run below the size limit of a transaction in every cluster."""
_REFUSALS: Final = (errors.BadRequest.status, errors.PermissionDenied.status)
_TOO_LATE: Final = refusal(errors.Overloaded, "earlier writes to this key took too long; nothing was changed")
_MALFORMED: Final = refusal(errors.OutcomeUnknown, "a node sent a malformed answer")


class WriteOrder:
    """The lines of all connections. `answer` gets each write's result."""

    def __init__(self, relay: Relay, answer: Then, host: Host) -> None:
        self.relay = relay
        self.answer = answer
        self.host = host
        self.lines: dict[tuple[Session, bytes], _Line] = {}

    def submit(self, write: Operation, session: Session) -> None:
        """Send a write now, or after the session's earlier writes to its key."""
        name = session, write.key
        if (line := self.lines.get(name)) is None:
            line = self.lines[name] = _Line(self, name)
            self.relay.send(write, line.finish_write)
        elif line.waiting is None:
            line.waiting = deque([write])
        else:
            line.waiting.append(write)


class _Line:
    """Exists while a connection has a request in flight on a key, or is about to send the next."""

    __slots__ = ("_extended_until", "_is_in_doubt", "_may_sum", "_name", "_order", "_run_max", "waiting")

    def __init__(self, order: WriteOrder, name: tuple[Session, bytes]) -> None:
        self.waiting: deque[Operation] | None = None
        """The writes that have not been sent, oldest first. Most lines never have any."""
        self._order = order
        self._name = name
        self._run_max = _RUN_MAX
        """The limit for the next run."""
        self._extended_until = 0.0
        """The earliest deadline of the next request. A line that moves is slow, but must not time out."""
        self._is_in_doubt = False
        self._may_sum = True
        """False once a sum has overflowed. A run then finds the increment that does."""

    def finish_write(self, write: Operation, result: Result) -> None:
        self._order.answer(write, result)
        self._continue(result, write.deadline)

    def _continue(self, result: Result, deadline: float) -> None:
        """Go on after the request in flight, which had this deadline, has ended with this result."""
        # After an unknown outcome, the line lasts until the front end has that result. Writes may join it until then.
        self._is_in_doubt = result.status == errors.OutcomeUnknown.status
        if not (self.waiting or self._is_in_doubt):
            del self._order.lines[self._name]
            return
        # A result after the deadline has waited through a pause of the gateway. The caller may have given up by now.
        if result.status < ERROR_STATUS_MIN and (now := self._order.relay.now()) < deadline:
            self._extended_until = now + OPERATION_S_MAX
        asyncio.get_running_loop().call_soon(self._send_next)

    def _send_next(self) -> None:
        order, waiting = self._order, self.waiting
        while waiting and self._is_in_doubt:
            order.answer(waiting.popleft(), AFTER_DOUBT)  # The write in doubt could take effect after this one.
        while waiting:
            if _is_awaited(waiting[0]) and not order.host.stopping:
                waiting[0].deadline = max(waiting[0].deadline, self._extended_until)
            if order.relay.timeout_s(waiting[0]) >= LAST_ATTEMPT_S:
                break
            order.answer(waiting.popleft(), _TOO_LATE)
        if not waiting:
            del order.lines[self._name]
        elif self._may_sum and len(amounts := _summable_amounts(waiting)) > 1:
            run = [waiting.popleft() for _ in amounts]
            total = Operation(INCR, run[0].key, sum(amounts), None, run[0].deadline)
            order.relay.send(total, partial(self._finish_sum, run, amounts))
        elif (length := self._run_length(waiting)) >= _RUN_MIN and order.host.has_transactions:
            run = [waiting.popleft() for _ in range(length)]
            order.relay.spawn(run[0], self._send_run(run), partial(self._finish_run, run))
        else:
            order.relay.send(waiting.popleft(), self.finish_write)

    def _answer(self, run: list[Operation], results: list[Result], result: Result) -> None:
        """Answer the first writes of a request that has ended with `result`. The others have had no effect."""
        for write, each in zip(run, results, strict=False):
            self._order.answer(write, each)
        assert self.waiting is not None
        self.waiting.extendleft(reversed(run[len(results) :]))
        self._continue(results[-1] if results else result, run[0].deadline)

    def _finish_sum(self, run: list[Operation], amounts: list[int], _: Operation, result: Result) -> None:
        results = [result] * len(run)
        if result.status == INTEGER_OVERFLOW:
            self._may_sum, results = False, []
        elif result.status == OK:
            assert type(result.value) is int
            number = result.value - sum(amounts)
            results = [Result(OK, number := number + each, result.version, result.expires_at) for each in amounts]
        self._answer(run, results, result)

    def _run_length(self, waiting: deque[Operation]) -> int:
        length = size = 0
        for write in waiting:
            size += len(write.key) + operations.value_bytes(write.argument, None)
            if length == self._run_max or size > _RUN_BYTES_MAX or not _may_join_run(write):
                break
            length += 1
        self._run_max = _RUN_MAX
        return length

    async def _send_run(self, run: list[Operation]) -> Result:
        relay = self._order.relay
        return await relay.call(TransactionRequest(_request_of(run)), relay.timeout_s(run[0]))

    def _finish_run(self, run: list[Operation], _: Operation, result: Result) -> None:
        self._answer(run, self._results_of(run, result), result)

    def _results_of(self, run: list[Operation], result: Result) -> list[Result]:
        """Return the results of a run's first writes. The other writes have had no effect, and are sent again."""
        if result.status in _REFUSALS:
            self._run_max = 1  # Any of the writes may be the cause.
            return []
        if result.status >= ERROR_STATUS_MIN:
            return [result] * len(run)
        assert type(result.value) is bytes
        if (answer := decode_answer(_request_of(run), result.status, result.value)) is None:
            return [_MALFORMED] * len(run)
        if answer.failed is None:
            return answer.results
        if answer.failed:
            self._run_max = answer.failed
            return []
        # The first write has failed on the stored value, and so would each equal write that follows it directly.
        first = run[0].kind, run[0].argument
        count = next((index for index, each in enumerate(run) if (each.kind, each.argument) != first), len(run))
        return answer.results * count


def _is_awaited(write: Operation) -> bool:
    """Whether the write's connection is still open. If not, its client may already have sent it again."""
    reply: Any = write.reply
    return isinstance(reply[0], RedisConnection) and not reply[0].is_closed()


def _summable_amounts(waiting: deque[Operation]) -> list[int]:
    """Return the amounts of the increments at the front of a line that one increment can replace.

    They all have one sign, so none of them overflows unless their sum does.
    """
    amounts: list[int] = []
    total = 0
    for write in waiting:
        amount = write.argument
        if write.kind != INCR or write.condition is not None or write.expiry is not None or write.retry:
            break
        assert type(amount) is int
        if amount * total < 0 or abs(total := total + amount) > INTEGER_MAX:
            break
        amounts.append(amount)
    return amounts


def _may_join_run(write: Operation) -> bool:
    # A key does not expire between the actions of a transaction, so an expiry time that may have passed is sent alone.
    has_time = type(write) is not TimedOperation and (write.expiry or 0) > 0
    return write.kind in _RUN_KINDS and write.condition is None and not (write.retry or has_time)


def _request_of(run: list[Operation]) -> transaction.Request:
    return transaction.Request([transaction.Action(*operands_of(write)) for write in run])
