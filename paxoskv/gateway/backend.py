"""The gateway as its front ends see it. It takes the place of a node's dispatcher."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.client.client import Client
from paxoskv.core import errors
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation, deliver, value_bytes
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.frontends.access import Session
from paxoskv.frontends.redis.cursors import Cursors, Position
from paxoskv.frontends.refusals import refusal
from paxoskv.frontends.resources import Resources
from paxoskv.gateway import programs
from paxoskv.gateway.cluster import ClusterView
from paxoskv.gateway.relay import Relay
from paxoskv.runtime.logs import Log
from paxoskv.runtime.output_backlog import OutputBudget
from paxoskv.runtime.pauses import Pauses
from paxoskv.runtime.resources import clients_max
from paxoskv.transactions.transaction import Transaction
from paxoskv.wire.net.machine import current_machine

_CAPACITY: Final = Capacity()
"""A gateway has a node's limits on operations in flight and on unread replies."""
_OWN_ID: Final = 1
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
    """Implements `frontends.backend.Host`."""

    def __init__(self, client: Client, cluster: ClusterView, log: Log, runs_scripts: bool) -> None:
        machine = current_machine()
        self.resources = Resources(
            name="gateway",
            log=log,
            pauses=Pauses(),
            output_budget=OutputBudget(_CAPACITY.answer_bytes),
            cursors=Cursors(_OWN_ID, machine.rng.getrandbits(8), machine.rng.getrandbits(36), _NoPeers()),
            clients_max=machine.clients_max or clients_max(),
            runs_scripts=runs_scripts,
        )
        self.access, self.clock, self.is_remote = cluster.access, cluster, True
        self.stopping = False
        self.in_flight = 0
        """The operations that have no result yet."""
        self.relay = Relay(client, log)
        self.now = machine.monotonic
        self._client, self._cluster = client, cluster
        self._bytes_in_flight = 0
        self._answers: list[tuple[Operation, Result]] = []
        """The results that are delivered in the next iteration of the event loop."""
        self._loop = asyncio.get_running_loop()
        self._started_at, self._run_id = self.now(), machine.rng.getrandbits(63)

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

    @property
    def has_checks(self) -> bool:
        return self._cluster.has_checks

    def awaits_transactions(self) -> bool:
        return self._cluster.awaits_transactions()

    def replicas_of(self, key: bytes) -> tuple[int, ...]:
        return self._cluster.replicas_of(key)

    def reachable_nodes(self) -> set[int]:
        return self._cluster.reachable_nodes()

    def topology(self) -> None:
        return None

    def status(self) -> dict[str, Any]:
        identity = {"node": 0, "incarnation": self._run_id, "cluster": self._cluster.name, "mode": "gateway"}
        return identity | {"uptime_s": self.now() - self._started_at, "keys": 0}

    # Requests.

    async def log_in(self, session: Session, user: str, password: bytes) -> None:
        """Refuse. To accept a password unchecked would suggest that the caller had that user's rights."""
        raise errors.BadRequest(_NO_LOGINS)

    def check(self, operations: Sequence[Operation], session: Session) -> Result | None:
        """Return only the gateway's own refusals. A node checks the rest."""
        if self.stopping:
            return _STOPPING
        is_full = self.in_flight > _CAPACITY.operations or self._bytes_in_flight > _CAPACITY.operation_bytes
        return _FULL if is_full and operations else None

    def submit(self, operations: Sequence[Operation], session: Session, is_counted: bool = True) -> None:
        if self._try_admit(operations, session, is_counted):
            for operation in operations:
                self.relay.send(operation, self._answer)

    def submit_transaction(self, operation: Operation, session: Session, *, is_counted: bool = True) -> None:
        if self._try_admit([operation], session, is_counted):
            self.relay.spawn(operation, self.relay.transact(operation), self._answer)

    def begin(self, transaction: Transaction, needs: Sequence[Operation], session: Session) -> None:
        operation = transaction.operation
        if self._try_admit([operation], session, False):
            commit = programs.commit_program(self._client, transaction, self.relay.timeout_s(operation))
            self.relay.spawn(operation, commit, self._answer)

    def scan(self, operation: ScanOperation, session: Session) -> None:
        if self._try_admit([operation], session, True):
            self.relay.spawn(operation, self.relay.read_page(operation, self.key_bytes_max), self._answer)

    def _try_admit(self, operations: Sequence[Operation], session: Session, is_counted: bool) -> bool:
        """Count operations as in flight. Return False if they were refused, and so already have their result."""
        error = self.check(operations, session)
        self._admit(operations, is_counted)
        if error is not None:
            for operation in operations:
                self._answer(operation, error)
        return error is None

    def _admit(self, operations: Sequence[Operation], is_counted: bool) -> None:
        if self.resources.stats is not None and is_counted:
            self.resources.stats.record_start(operations)
        self.in_flight += len(operations)
        self._bytes_in_flight += sum([value_bytes(each.argument, each.condition) for each in operations])

    def _release(self, operations: Sequence[Operation]) -> None:
        self.in_flight -= len(operations)
        self._bytes_in_flight -= sum([value_bytes(each.argument, each.condition) for each in operations])

    # Results.

    def _answer(self, operation: Operation, result: Result) -> None:
        if not self._answers:
            self._loop.call_soon(self._deliver)
        self._answers.append((operation, result))

    def _deliver(self) -> None:
        """Pass results to their targets, with one flush for each connection."""
        answers, self._answers = self._answers, []
        self._release([operation for operation, _ in answers])
        if self.resources.stats is not None:
            self.resources.stats.record_results(answers)
        deliver(answers)
