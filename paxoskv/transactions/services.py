"""The parts of one node's layer that a transaction uses."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from paxoskv.core.retry import SettledIds, WriteIds
from paxoskv.transactions.blockers import Blockers
from paxoskv.transactions.claims import Claims
from paxoskv.transactions.probes import LockProbes
from paxoskv.transactions.reads import Reads
from paxoskv.transactions.recovery import Recovery
from paxoskv.transactions.reports import CommitReports
from paxoskv.transactions.results import NO_ROOM
from paxoskv.transactions.scheduler import NEVER, Routine, Scheduler
from paxoskv.transactions.transaction import FoundKey, Outcome, Transaction

_SMALL_BYTES: Final = 8 * 1024
# Results may exceed the limit on values by this factor, so that some transactions finish when values have filled it.
_RESULTS_TIMES: Final = 1.25


@dataclass(frozen=True, slots=True)
class Services:
    """Built once by `TransactionLayer`."""

    scheduler: Scheduler
    claims: Claims
    probes: LockProbes
    blockers: Blockers
    recovery: Recovery
    reads: Reads
    reports: CommitReports
    ids: WriteIds
    """Operation ids for transactions whose client sends none."""
    settled: SettledIds
    counters: dict[str, int]
    value_bytes_max: int
    read_bytes_max: int
    """Limit on the values that all of this node's transactions keep."""
    wake_driver: Callable[[], None]

    def may_retain(self, read_bytes: int) -> bool:
        """Count the current transaction's values. Returns False if it must give up; small ones never have to."""
        scheduler = self.scheduler
        scheduler.retain(0)
        # One that gives up stops counting at once. Otherwise all could give up because of each other.
        if read_bytes > _SMALL_BYTES and scheduler.read_bytes > self.read_bytes_max:
            return False
        scheduler.retain(read_bytes)
        return True

    def start_evaluation(self, transaction: Transaction, states: Mapping[bytes, FoundKey]) -> list[Outcome]:
        """Return a list that gets the outcome, at once or later."""
        task = self.scheduler.current
        outcomes: list[Outcome] = []

        def finish(outcome: Outcome) -> None:
            outcomes.append(outcome)
            if task.busy_since != NEVER:
                self.scheduler.wake(task)
                self.wake_driver()

        transaction.evaluate(states, finish)
        if outcomes and (size := len(outcomes[0].value)) > _SMALL_BYTES:
            # A port can refuse a reply only once it has it, and one iteration may produce thousands.
            if self.scheduler.read_bytes + self.scheduler.answer_bytes > _RESULTS_TIMES * self.read_bytes_max:
                return [NO_ROOM]
            self.scheduler.retain(task.read_bytes + size)
        return outcomes

    def await_evaluation(self, outcomes: list[Outcome], deadline: float) -> Routine[None]:
        """Wait until the list from `start_evaluation` has its outcome, or until the deadline."""
        scheduler, task = self.scheduler, self.scheduler.current
        task.busy_since = scheduler.now
        yield from scheduler.wait(lambda: outcomes, deadline)
        task.busy_since = NEVER

    def evaluate(self, transaction: Transaction, states: Mapping[bytes, FoundKey]) -> Routine[Outcome | None]:
        """Return the outcome, or None at the deadline."""
        outcomes = self.start_evaluation(transaction, dict(states))
        if not outcomes:
            yield from self.await_evaluation(outcomes, transaction.operation.deadline)
        return outcomes[0] if outcomes else None
