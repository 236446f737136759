"""The interface between the transaction layer and a driver.

The driver passes clients' operations through `admit` on their way to the engine, and the engine's answers through
`take_output` on their way back. Operations on keys that no transaction touches pass unchanged.
"""

from collections.abc import Callable, Collection, Sequence
from random import Random
from typing import Final, NamedTuple

from paxoskv.core import features
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import ERROR_STATUS_MIN, GET, LOCKED, Operation
from paxoskv.core.results import Result
from paxoskv.core.retry import SEED_BITS, SettledIds, WriteIds
from paxoskv.core.scan import ScanOperation
from paxoskv.transactions.blockers import Blockers
from paxoskv.transactions.claims import Claims
from paxoskv.transactions.coordinator import Coordinator
from paxoskv.transactions.notes import Notes
from paxoskv.transactions.probes import LockProbes
from paxoskv.transactions.reads import Reads
from paxoskv.transactions.recovery import Recovery
from paxoskv.transactions.reports import CommitReports
from paxoskv.transactions.scheduler import PendingResults, Scheduler
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import Transaction
from paxoskv.transactions.writes import IsSameStream, Writes

Answers = list[tuple[Operation, Result]]

_COUNTERS: Final = (
    "commits",  # Transactions that committed, with or without writes.
    "grouped",  # Those of them that shared a commit.
    "groups",  # The commits that they shared.
    "finishing_groups",  # A gauge: groups that have committed and still have locks.
    "aborts",  # Attempts of a transaction or a group that did not commit.
    "snapshots",  # Read-only transactions that needed no locks.
    "holds",
    "conflicts",  # Rounds in which a lock was refused.
    "refused_writes",
    "locked_reads",  # Gets and scan pages that met a guard.
    "recoveries",  # Attempts of any node that this one began to abort or finish.
    "evictions",  # Places that this node removed from queues.
)


class Output(NamedTuple):
    """What the driver must do, in this order."""

    operations: list[Operation]
    """Queue these for the engine, behind those that `admit` has returned so far."""
    notes: list[tuple[int, Notes]]
    """Send these to peers, or drop them."""
    answers: Answers
    """Deliver these to clients."""


class TransactionLayer:
    """One node's layer. Like an engine, it uses no clock, global randomness or I/O.

    Besides `admit` and `take_output`, the driver must call `take_output` with no answers once `has_work` is true or
    `deadline` has come.
    """

    def __init__(
        self,
        node: int,
        rng: Random,
        capacity: Capacity,
        value_bytes_max: int,
        wake: Callable[[], None],
        is_same_stream: IsSameStream = lambda earlier, later: True,
    ) -> None:
        """`wake` is called when an evaluation that finishes later makes `has_work` true."""
        self.counters = counters = dict.fromkeys(_COUNTERS, 0)
        self._scheduler = scheduler = Scheduler()
        self._claims = claims = Claims(scheduler)
        self._probes = probes = LockProbes(node, scheduler, claims.call)
        recovery = Recovery(scheduler, probes, counters)
        self._blockers = blockers = Blockers(node, scheduler, claims, probes, recovery)
        self.reports = CommitReports(scheduler)
        self._reads = Reads(scheduler, blockers, capacity.page_bytes)
        self._writes = Writes(node, scheduler, claims, probes, blockers, capacity, is_same_stream)
        ids = WriteIds(rng.getrandbits(SEED_BITS))
        services = Services(
            scheduler,
            claims,
            probes,
            blockers,
            recovery,
            self._reads,
            self.reports,
            ids,
            SettledIds(),
            counters,
            value_bytes_max,
            capacity.answer_bytes,
            wake,
        )
        self._coordinator = Coordinator(services, capacity)
        self._inbox: list[tuple[int, Notes]] = []
        self.is_active = False
        """False only while the layer has no work at all. The driver need not call `admit`, `has_work` or `deadline`."""

    def use_features(self, enabled: Collection[str]) -> None:
        """Take the cluster's durably enabled features, at startup and when they change."""
        self._coordinator.queue.allows_groups = features.TRANSACTION_GROUPS in enabled
        self._coordinator.queue.groups_resends = features.GROUPED_RESENDS in enabled

    def use_map(self, cluster_map: ClusterMap) -> None:
        """Take the current map, by which transactions are grouped. An old one is safe."""
        queue = self._coordinator.queue
        if queue.placement is None or queue.placement.map is not cluster_map:
            queue.placement = Placement(cluster_map)

    def admit(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Return the operations that go to the engine now. The layer keeps writes on keys that this node is using."""
        return self._writes.hold_claimed(operations) if self._claims.by_key else operations

    def begin(self, transaction: Transaction) -> None:
        """Start a transaction. Its operation is answered exactly once."""
        self.is_active = True
        self._coordinator.begin(transaction)

    def read_decided(self, operation: Operation) -> None:
        """Start a get that waits until any transaction that has locked the key has committed or aborted (X19)."""
        self.is_active = True
        self._reads.start(operation, None, True)

    def receive(self, node: int, notes: Notes) -> None:
        """Queue a peer's message."""
        self.is_active = True
        self._inbox.append((node, notes))

    @property
    def has_work(self) -> bool:
        """Whether input is waiting for `take_output`."""
        scheduler = self._scheduler
        return bool(scheduler.ready or scheduler.answers or self._inbox)

    def deadline(self) -> float:
        """Return when `take_output` is next due, or infinity."""
        return self._scheduler.deadline()

    def is_bypassed(self, answers: Answers) -> bool:
        """Whether the layer is idle and these answers are final, so that the driver may skip `take_output`."""
        if self.is_active:
            return False
        for _, result in answers:  # noqa: SIM110 (every operation pays for this, and a plain loop is the fastest)
            if result.status >= LOCKED:
                return False
        return True

    def take_output(self, now: float, wall_ms: int, answers: Answers, guarded: Sequence[bytes] = ()) -> Output:
        """Take an iteration's `Effects.answers` and `Effects.guarded`, and run all work that is ready."""
        scheduler, waiting = self._scheduler, self._writes.by_key
        scheduler.now, scheduler.wall_ms = now, wall_ms
        for answer in answers:
            operation, result = answer
            if type(operation.reply) is PendingResults:
                scheduler.record_result(operation.reply, operation, result)
            elif LOCKED <= result.status < ERROR_STATUS_MIN:
                self._resolve_locked(operation, result)
            else:
                if waiting and operation.key in waiting:
                    self._writes.on_answered(operation, result)
                scheduler.answers.append(answer)
        for key in guarded:
            self._blockers.monitor(key)
        if self._inbox:
            inbox, self._inbox = self._inbox, []
            for node, notes in inbox:
                self._probes.receive(node, notes)
        scheduler.run()
        output = Output(scheduler.operations, self._probes.take_notes(), scheduler.answers)
        scheduler.operations, scheduler.answers, scheduler.answer_bytes = [], [], 0
        self.is_active = scheduler.task_count > 0
        return output

    def _resolve_locked(self, operation: Operation, result: Result) -> None:
        if operation.kind != GET:
            self.counters["refused_writes"] += 1
            self._writes.on_refused(operation, result)
            return
        self.counters["locked_reads"] += 1
        if isinstance(operation, ScanOperation):
            self._reads.complete_page(operation)
        else:
            self._reads.start(operation, result)

    def idle_s(self, key: bytes, now: float) -> float | None:
        """Return how long the work that is first in line for a key has waited for one result, or None without any."""
        tasks = self._claims.by_key.get(key)
        task = tasks[0] if tasks else self._coordinator.queue.task_ahead_of(key)
        return None if task is None else max(now - task.stalled_since, 0.0)

    @property
    def in_flight(self) -> int:
        """The number of clients' operations and transactions that wait in the layer."""
        return self._coordinator.in_flight + self._writes.count + self._reads.in_flight

    def status(self) -> dict[str, int]:
        """Return JSON-compatible counters and gauges."""
        return {**self.counters, "in_flight": self._coordinator.in_flight, "waiting_writes": self._writes.count}
