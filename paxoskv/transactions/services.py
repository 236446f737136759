"""The parts of one node's layer that a transaction uses."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from paxoskv.core.retry import WriteIds
from paxoskv.transactions.blockers import Blockers
from paxoskv.transactions.claims import Claims
from paxoskv.transactions.probes import Probes
from paxoskv.transactions.recovery import Recovery
from paxoskv.transactions.reports import CommitReports
from paxoskv.transactions.scheduler import Scheduler

_SMALL_BYTES: Final = 8 * 1024


@dataclass(frozen=True, slots=True)
class Services:
    """Built once by `TransactionLayer`."""

    scheduler: Scheduler
    claims: Claims
    probes: Probes
    blockers: Blockers
    recovery: Recovery
    reports: CommitReports
    ids: WriteIds
    """Operation ids for transactions whose client sends none."""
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
