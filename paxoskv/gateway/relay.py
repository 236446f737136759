"""Sends operations through the client, and turns what it returns or raises into the results that a node gives."""

import asyncio
import functools
import traceback
from collections.abc import Callable, Coroutine
from typing import Any, Final

from msgspec import Struct

from paxoskv.client import internals
from paxoskv.client.client import Client
from paxoskv.client.policy import READ, WRITE
from paxoskv.client.requests.first_attempt import Operands
from paxoskv.client.requests.given_id import GivenIdRequest
from paxoskv.client.requests.kinds import KeyRequest, Request, ScanPage, TransactionRequest
from paxoskv.client.requests.retry import RetryingRequest
from paxoskv.core import errors, retry, stamps, transaction
from paxoskv.core.operations import GET, OK, Operation, TimedOperation
from paxoskv.core.results import Result
from paxoskv.core.scan import Item, ScanOperation, after
from paxoskv.core.stamps import StampedGet
from paxoskv.frontends.refusals import refusal
from paxoskv.runtime.logs import Log
from paxoskv.transactions.results import KEY_BUSY
from paxoskv.wire import client as wire
from paxoskv.wire.net.machine import current_machine

Then = Callable[[Operation, Result], None]
"""Takes an operation and its result. It may be called from within the client, so it must not send anything."""

LAST_ATTEMPT_S: Final = 0.25
"""A write that has waited is not sent with less time left, since a definite failure would become an unknown outcome."""

_BUG: Final = refusal(errors.OutcomeUnknown, "internal error; see the gateway's log")
_SHORTEST_S: Final = 0.001
_ROUNDED_S_MIN: Final = 1.0


def result_of(error: errors.PaxosKVError) -> Result:
    """Return the result for an error of the client."""
    if isinstance(error, errors.ValueUnavailable):
        return retry.without_value(Result(OK, None, 0))
    if isinstance(error, errors.Contended) or (isinstance(error, errors.Unavailable) and error.is_key_busy):
        return KEY_BUSY
    if isinstance(error, errors.AuthenticationFailed):
        # Not an error of the caller, who has no login to correct.
        return refusal(errors.Unavailable, f"the cluster refuses the gateway's login: {error}")
    if isinstance(error, errors.BadRequest):
        return refusal(errors.BadRequest, str(error))
    if not error.definite:
        return refusal(errors.OutcomeUnknown, str(error))
    is_passed_on = isinstance(error, errors.PermissionDenied | errors.Overloaded)
    return refusal(type(error) if is_passed_on else errors.Unavailable, str(error))


def operands_of(each: Operation) -> Operands:
    """Return the fields that the client sends for an operation on one key."""
    if type(each) is TimedOperation:
        return each.kind, each.key, each.argument, each.condition, *wire.expiry_fields(each.expiry, each.lifetime_ms)
    if type(each) is StampedGet:
        return GET, each.key, None, wire.PINNED_GET if each.pins else wire.STAMPED_GET, None, None
    return each.kind, each.key, each.argument, each.condition, each.expiry, None


def _take_stamp(then: Then, get: Operation, result: Result) -> None:
    """Move the stamp of an absent key from a node's answer to its get."""
    assert isinstance(get, StampedGet)
    if result.status == OK and not result.version and type(result.value) is bytes:
        get.stamp, result = stamps.try_decode(result.value), Result(OK, None, 0)
    then(get, result)


class _FirstAttemptWaiter(Struct, eq=False):
    """Takes the outcome of a first attempt, so that most operations need neither a task nor a future."""

    relay: Relay
    operation: Operation
    then: Then

    def done(self) -> bool:
        return False

    def set_result(self, outcome: Any, /) -> None:
        if type(outcome) is tuple:
            self.then(self.operation, Result(*outcome[:4]))
        else:
            self.relay.spawn(self.operation, self.relay.finish(outcome), self.then)


class Relay:
    """Every operation gets exactly one result, never before the method that takes it returns."""

    def __init__(self, client: Client, log: Log) -> None:
        self.resent = 0
        """The number of operations for which the client has sent more than one copy."""
        self._loop, self._router, self._first_attempts = internals.start(client)
        self._log = log
        self.now = current_machine().monotonic
        self._tasks: dict[asyncio.Task[None], None] = {}

    def send(self, operation: Operation, then: Then) -> None:
        """Execute an operation on one key."""
        operands, timeout_s = operands_of(operation), self.timeout_s(operation)
        if type(operation) is StampedGet:
            then = functools.partial(_take_stamp, then)
        waiter = _FirstAttemptWaiter(self, operation, then)
        if operation.retry or self._first_attempts.send(operands, timeout_s, waiter) is None:
            request = KeyRequest(READ if operation.kind == GET else WRITE, *operands)
            self.spawn(operation, self.call(request, timeout_s, operation.retry), then)

    def timeout_s(self, operation: Operation) -> float:
        """Return the time to an operation's deadline. It is rounded, because only equal timeouts share a lane."""
        left_s = operation.deadline - self.now()
        return round(left_s, 1) if left_s > _ROUNDED_S_MIN else max(left_s, _SHORTEST_S)

    async def call(self, request: Request, timeout_s: float, given_id: bytes = b"") -> Result:
        """Send a request, under the application's operation id if it has one."""
        if given_id:
            return await self.finish(GivenIdRequest(self._router, self._loop, request, timeout_s, given_id))
        return await self.finish(RetryingRequest(self._router, self._loop, request, timeout_s))

    async def finish(self, call: RetryingRequest) -> Result:
        """Run a call to its end."""
        call.returns_failures = True
        try:
            return Result(*(await call.run())[:4])
        except errors.PaxosKVError as error:
            return result_of(error)
        finally:
            self.resent += call.sent > 1

    async def transact(self, operation: Operation) -> Result:
        """Execute a TRANSACTION operation."""
        assert type(operation.argument) is bytes
        request = TransactionRequest(transaction.decode_request(operation.argument))
        return await self.call(request, self.timeout_s(operation), operation.retry)

    async def read_page(self, page: ScanOperation, key_bytes_max: int) -> Result:
        """Fill in a scan's `items` and `following`. Raises PaxosKVError."""
        # A Redis pattern can be longer than any key, but a node refuses such bounds. These select the same keys.
        start, end = _shorten(page.key, key_bytes_max), page.end and _shorten(page.end, key_bytes_max)
        cursor: bytes | None = None
        while True:
            request = ScanPage(start, end, cursor, page.keys_only, page.limit)
            _, _, items, cursor = await RetryingRequest(self._router, self._loop, request, self.timeout_s(page)).run()
            page.items += [Item(*each) for each in items]
            page.following = None if cursor is None else wire.cursor_key(cursor)
            # The position after the system keys can exceed a tiny key limit. Only its cursor can express it.
            if len(page.following or b"") <= key_bytes_max + 1:
                return Result(OK, None, 0)

    def spawn(self, operation: Operation, work: Coroutine[Any, Any, Result], then: Then) -> None:
        """Compute an operation's result in a task. `work` may raise PaxosKVError."""
        task = self._loop.create_task(self._run(operation, work, then))
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        task.add_done_callback(lambda _: work.close())  # The task may be cancelled before its first step.

    async def _run(self, operation: Operation, work: Coroutine[Any, Any, Result], then: Then) -> None:
        try:
            result = await work
        except errors.PaxosKVError as error:
            result = result_of(error)
        except Exception:  # A bug must not leave a caller waiting, or end the gateway for all others.
            self._log.error("call failed", traceback=traceback.format_exc())
            result = _BUG
        then(operation, result)

    async def close(self) -> None:
        """Abandon the operations that have a task."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(list(self._tasks))


def _shorten(bound: bytes, key_bytes_max: int) -> bytes:
    return bound if len(bound) <= key_bytes_max else after(bound[:key_bytes_max])
