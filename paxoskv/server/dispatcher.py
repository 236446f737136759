"""The single entry point for client requests, native and Redis alike, and the way back for their results.

Connections parse requests and encode replies. They reach the node only through the dispatcher, so a policy that applies
to all requests belongs here.
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Any, Final, Protocol, cast

from paxoskv.cluster.map import ClusterMap
from paxoskv.core import errors
from paxoskv.core.operations import ERROR_STATUS_MIN, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.net.partial_requests import PartialRequests
from paxoskv.security.session import Session
from paxoskv.server.calls import Access, Call, Caller, CallTable
from paxoskv.server.cluster_state import ClusterState
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.resources import clients_max
from paxoskv.wire import client as wire

_REFUSAL_LOG_INTERVAL_S: Final = 10.0
_INTERNAL_TIMEOUT_S: Final = 5.0


class ReplyTarget(Protocol):
    """Receives results. An operation's `reply` is a pair of a target and a token of the target's choice."""

    def completed(self, token: Any, result: Result, /) -> bool:
        """Take one result. Return True to have `flush` called after the last result of this iteration."""

    def flush(self) -> None:
        """Write the buffered replies."""


class Admin(Protocol):
    """Handles administrative requests."""

    def status(self) -> dict[str, Any]:
        """Return the node's JSON-compatible status."""

    def inject_fault(self, name: Any, argument: Any) -> str:
        """Switch a fault on or off. Return an error message, or an empty string."""

    def command(self, name: str, argument: Any) -> str:
        """Run an engine command. Return an error message, or an empty string."""


class _FutureTarget:
    """A reply target whose tokens are futures."""

    def completed(self, future: "asyncio.Future[Result]", result: Result) -> bool:
        if future.cancelled():
            return False
        if result.status >= ERROR_STATUS_MIN:
            future.set_exception(_error_of(result))
        else:
            future.set_result(result)
        return False

    def flush(self) -> None:
        """Do nothing: results are not buffered."""


def _error_of(result: Result) -> errors.PaxosKVError:
    reason = result.value.decode(errors="replace") if isinstance(result.value, bytes) else ""
    return errors.BY_STATUS[result.status](reason)


class Dispatcher:
    """The node as client connections see it. Implements `redis.host.Host`."""

    def __init__(self, context: NodeContext, driver: Driver, cluster: ClusterState, admin: Admin) -> None:
        self.id = context.id
        self.admin = admin
        self.key_bytes_max = context.config.limits.key_bytes_max
        self.value_bytes_max = context.config.limits.value_bytes_max
        self.clients_max = clients_max()
        self.unread = driver.backlogs
        self._context = context
        self._driver = driver
        self._cluster = cluster
        self._next_refusal_log_at = 0.0
        self.unfinished = PartialRequests(self.log_refusal)
        self.calls = CallTable()
        self.calls.register("map", type(None), self._encoded_map, Access.USER)

    @property
    def cluster_map(self) -> ClusterMap:
        """The newest cluster map that this node knows."""
        return self._context.cluster_map

    async def _encoded_map(self, _caller: Caller, _request: None) -> bytes:
        return self.cluster_map.encode()

    async def admit_call(self, name: str, session: Session) -> Call:
        """Look up a call, or raise the error that refuses it."""
        call = self.calls.by_name.get(name)
        if call is None:
            raise errors.BadRequest(f"unknown call {name!r}; the node may run an older release")
        if (rejection := self.rejection(session.cluster_id)) is not None:
            raise _error_of(rejection)
        return call

    async def execute(self, operation: Operation) -> Result:
        """Run an operation for the node itself, without rights or size checks.

        A failed condition is returned, and an error status is raised. The default deadline is five seconds.
        """
        future = self._expect_result(operation)
        self._driver.submit([operation])
        return await future

    async def read_page(self, operation: ScanOperation) -> ScanOperation:
        """Fill in `items` and `following` for the node itself, system keys included. Raises as `execute` does."""
        future = self._expect_result(operation)
        self._driver.scan(operation)
        await future
        return operation

    def _expect_result(self, operation: Operation) -> "asyncio.Future[Result]":
        if (rejection := self.rejection("")) is not None:
            raise _error_of(rejection)
        if operation.deadline == float("inf"):
            operation.deadline = self.now() + _INTERNAL_TIMEOUT_S
        future: asyncio.Future[Result] = self._context.loop.create_future()
        operation.reply = (_FutureTarget(), future)
        return future

    @property
    def stopping(self) -> bool:
        """Whether the node is shutting down and rejects new requests."""
        return self._driver.draining

    @property
    def leader_hint(self) -> int:
        """The best node for writes, or 0 if there is none."""
        return self._driver.engine.leader_hint

    def now(self) -> float:
        """Monotonic seconds, for deadlines."""
        return self._context.now()

    def wall_ms(self) -> int:
        """Wall-clock milliseconds, for expiry."""
        return self._context.wall_ms()

    def hello_for(self, client: wire.ClientHello) -> wire.NodeHello:
        """Build the reply to a client's handshake."""
        available = (wire.CLUSTER_ID, *self._cluster.features)
        common = tuple([name for name in available if name in client.capabilities])
        return wire.NodeHello(
            self._context.config.cluster,
            self.id,
            self.key_bytes_max,
            self.value_bytes_max,
            self._cluster.id,
            common,
            self.cluster_map.epoch,
        )

    def rejection(self, pinned_id: str) -> Result | None:
        """Return the error for new requests of a client that has pinned this cluster id, or None to admit them."""
        if self.stopping:
            return Result(errors.ShuttingDown.status, b"the node is stopping; use another one", 0)
        if not pinned_id or pinned_id == self._cluster.id:
            return None
        if not self._cluster.id:
            return Result(errors.Unavailable.status, b"the node does not know its cluster id yet; use another one", 0)
        reason = f"the node has cluster id {self._cluster.id}, but the client expects {pinned_id}; check the endpoints"
        return Result(errors.BadRequest.status, reason.encode(), 0)

    def submit(self, operations: Sequence[Operation]) -> None:
        """Execute operations. Each one's `ReplyTarget` gets exactly one result, never before this call returns."""
        self._driver.submit(operations)

    def scan(self, operation: ScanOperation) -> None:
        """Read one page of a scan. The result is delivered as for `submit`."""
        self._driver.scan(operation)

    def deliver(self, answers: list[tuple[Operation, Result]]) -> None:
        """Pass results to their targets, with one flush for each connection."""
        unflushed: list[ReplyTarget] = []
        for operation, result in answers:
            target, token = cast("tuple[ReplyTarget, object]", operation.reply)
            if target.completed(token, result):
                unflushed.append(target)
        for target in unflushed:
            target.flush()

    def status(self) -> dict[str, Any]:
        """Return the node's JSON-compatible status."""
        return self.admin.status()

    def log_refusal(self, reason: str) -> None:
        """Log a refused client, at a limited rate."""
        now = time.monotonic()
        if now >= self._next_refusal_log_at:
            self._next_refusal_log_at = now + _REFUSAL_LOG_INTERVAL_S
            self._context.log.warning("client refused", reason=reason)
