"""The gateway as its front ends see it. It takes the place of a node's dispatcher."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.client.client import Client
from paxoskv.core import errors
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import GET, Operation, value_bytes
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.gateway import programs
from paxoskv.gateway.cluster import ClusterView
from paxoskv.gateway.relay import Relay
from paxoskv.gateway.write_order import WriteOrder
from paxoskv.server.auth.session import Session
from paxoskv.server.lifecycle.resources import clients_max
from paxoskv.server.monitoring.logs import Log
from paxoskv.server.monitoring.requests import RequestStats
from paxoskv.server.redis.commands.table import CommandError
from paxoskv.server.redis.cursors import Cursors, Position
from paxoskv.server.refusals import error_of, refusal
from paxoskv.transactions.transaction import Transaction
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.net.output_backlog import OutputBudget
from paxoskv.wire.net.partial_requests import PartialRequests
from paxoskv.wire.net.pauses import Pauses

_CAPACITY: Final = Capacity()
"""A gateway has a node's limits on operations in flight and on unread replies."""
_REFUSAL_LOG_INTERVAL_S: Final = 10.0
_STOPPING: Final = refusal(errors.ShuttingDown, "the gateway is stopping; nothing was changed")
_FULL: Final = refusal(errors.Overloaded, "the gateway has too many operations in flight; nothing was changed")
_NO_LOGINS: Final = "a gateway takes no login from its callers; give it one with --user, and connect without one"


class _NoPeers:
    """A gateway shares its SCAN cursors with nobody."""

    def is_member(self, node: int) -> bool:
        return False

    def announce(self, cursor: int, position: Position) -> None:
        """Do nothing."""

    def query(self, cursor: int) -> list[int]:
        return []


class GatewayHost:
    """Implements `server.api.host.Host`. To a Redis Cluster client, it is one node that has all slots."""

    def __init__(
        self, client: Client, cluster: ClusterView, log: Log, redis_address: Address | None, runs_scripts: bool
    ) -> None:
        """`redis_address` is the TCP address of the Redis listener, if it has one."""
        machine = current_machine()
        self.id, self.role, self.log = 1, "gateway", log
        self.expires_keys = False
        self.knows_users = self.has_current_users = True
        self.runs_scripts = runs_scripts
        self.stopping = False
        self.clients_max = machine.clients_max or clients_max()
        self.output_budget = OutputBudget(_CAPACITY.answer_bytes)
        self.partial_requests = PartialRequests(self.log_refusal)
        self.pauses = Pauses()
        self.cursors = Cursors(self.id, machine.rng.getrandbits(8), machine.rng.getrandbits(36), _NoPeers())
        self.stats: RequestStats | None = None
        """Set if the metrics are served."""
        self.in_flight = 0
        """The operations that have no result yet."""
        self.relay = Relay(client, log)
        self.now = machine.monotonic
        self._client, self._cluster = client, cluster
        self._writes = WriteOrder(self.relay, self._answer, self)
        self._bytes_in_flight = 0
        self._answers: list[tuple[Operation, Result]] = []
        """The results that are delivered in the next iteration of the event loop."""
        self._loop = asyncio.get_running_loop()
        self._map = None if redis_address is None else ClusterMap.initial([Member(self.id, str(redis_address))])
        self._started_at, self._run_id = self.now(), machine.rng.getrandbits(63)
        self._next_refusal_log_at = 0.0

    # The cluster.

    @property
    def key_bytes_max(self) -> int:
        return self._cluster.key_bytes_max

    @property
    def value_bytes_max(self) -> int:
        return self._cluster.value_bytes_max

    @property
    def has_transactions(self) -> bool:
        return self._cluster.has_transactions

    def awaits_transactions(self) -> bool:
        return self._cluster.awaits_transactions()

    @property
    def cluster_map(self) -> ClusterMap:
        if self._map is None:
            raise CommandError("ERR This instance has cluster support disabled, because it listens on a Unix socket")
        return self._map

    def announced_map(self) -> ClusterMap:
        return self.cluster_map

    def reachable_nodes(self) -> set[int]:
        return {self.id} if self._cluster.is_connected else set()

    def status(self) -> dict[str, Any]:
        identity = {"node": 0, "incarnation": self._run_id, "cluster": self._cluster.name, "mode": "gateway"}
        return identity | {"uptime_s": self.now() - self._started_at, "keys": 0}

    # The time. Its error cannot shorten a TTL, because each is sent as a lifetime (G3).

    def wall_ms(self) -> int:
        return self._cluster.latest_ms()

    def expiry_ms(self) -> int:
        return self._cluster.passed_ms()

    def estimate_ms(self) -> int:
        return self._cluster.earliest_ms()

    def knows_time(self) -> bool:
        return True

    def awaits_time(self) -> bool:
        return False

    # Sessions. All have the rights of the gateway's login.

    @property
    def may_have_users(self) -> bool:
        return self._cluster.needs_login

    @property
    def has_users(self) -> bool:
        return self._cluster.needs_login

    def open_session(self, address: str) -> Session:
        return self._cluster.access.open_session(address)

    async def log_in(self, session: Session, user: str, password: bytes) -> None:
        """Refuse. To accept a password unchecked would suggest that the caller had that user's rights."""
        raise errors.BadRequest(_NO_LOGINS)

    def check_login(self, session: Session) -> Result | None:
        return _STOPPING if self.stopping else None

    def check(self, operation: Operation, session: Session) -> Result | None:
        """Return only the gateway's own refusals. A node checks the rest."""
        if self.stopping:
            return _STOPPING
        is_full = self.in_flight > _CAPACITY.operations or self._bytes_in_flight > _CAPACITY.operation_bytes
        return _FULL if is_full else None

    # Requests.

    def submit(self, operations: Sequence[Operation], session: Session, is_counted: bool = True) -> None:
        if self._try_admit(operations, session, is_counted):
            for operation in operations:
                if operation.kind == GET:
                    self.relay.send(operation, self._answer)
                else:
                    self._writes.submit(operation, session)

    def submit_transaction(self, operation: Operation, session: Session) -> None:
        if self._try_admit([operation], session, True):
            self.relay.spawn(operation, self.relay.transact(operation), self._answer)

    def begin(self, transaction: Transaction, needs: Sequence[Operation], session: Session) -> None:
        operation = transaction.operation
        if self._try_admit([operation], session, False):
            commit = programs.commit_program if any([each.kind == GET for each in needs]) else programs.commit_writes
            self.relay.spawn(
                operation, commit(self._client, transaction, self.relay.timeout_s(operation)), self._answer
            )

    def scan(self, operation: ScanOperation, session: Session) -> None:
        if self._try_admit([operation], session, True):
            self.relay.spawn(operation, self.relay.read_page(operation, self.key_bytes_max), self._answer)

    def refuse(self, operation: Operation, session: Session, error: Result) -> None:
        if self._try_admit([operation], session, True):
            self._answer(operation, error)

    def _try_admit(self, operations: Sequence[Operation], session: Session, is_counted: bool) -> bool:
        """Count operations as in flight. Return False if they were refused, and so already have their result."""
        if not operations:
            return False
        if self.stats is not None and is_counted:
            self.stats.record_start(operations)
        error = self.check(operations[0], session)
        self.in_flight += len(operations)
        self._bytes_in_flight += sum([value_bytes(each.argument, each.condition) for each in operations])
        if error is not None:
            for operation in operations:
                self._answer(operation, error)
        return error is None

    def count_request(self, name: str, status: int, seconds: float | None = None) -> None:
        if self.stats is not None:
            self.stats.record(name, status, seconds)

    def log_refusal(self, reason: str) -> None:
        """Log a refused client, at a limited rate."""
        if self.now() >= self._next_refusal_log_at:
            self._next_refusal_log_at = self.now() + _REFUSAL_LOG_INTERVAL_S
            self.log.warning("client refused", reason=reason)

    # Results.

    def admit_reply(self, size: int, may_have_written: bool = False) -> None:
        if (error := self.output_budget.check(size, may_have_written)) is not None:
            raise error_of(error)

    def _answer(self, operation: Operation, result: Result) -> None:
        if not self._answers:
            self._loop.call_soon(self._deliver)
        self._answers.append((operation, result))

    def _deliver(self) -> None:
        """Pass results to their targets, with one flush for each connection."""
        answers, self._answers, unflushed = self._answers, [], []
        self.in_flight -= len(answers)
        self._bytes_in_flight -= sum([value_bytes(each.argument, each.condition) for each, _ in answers])
        if self.stats is not None:
            self.stats.record_results(answers)
        for operation, result in answers:
            reply: Any = operation.reply
            target, token = reply
            if target.completed(token, result):
                unflushed.append(target)
        for target in unflushed:
            target.flush()
