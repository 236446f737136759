"""The parts of one node's layer that a transaction uses."""

from collections.abc import Callable
from dataclasses import dataclass

from paxoskv.core.retry import WriteIds
from paxoskv.transactions.blockers import Blockers
from paxoskv.transactions.claims import Claims
from paxoskv.transactions.probes import Probes
from paxoskv.transactions.recovery import Recovery
from paxoskv.transactions.reports import CommitReports
from paxoskv.transactions.scheduler import Scheduler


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
    wake_driver: Callable[[], None]
