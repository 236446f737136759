"""Feeds committed entries to the state machine, a bounded amount per iteration."""

from typing import Final

from paxoskv.core.rare_branches import RareBranch
from paxoskv.raft.context import Context
from paxoskv.raft.journal import Journal
from paxoskv.raft.loads import Loads
from paxoskv.raft.log import Log
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.origin import Origin

_POSTPONED: Final = RareBranch("entry waits for the next iteration", "raft")


class Applier:
    """Applies entries, loads the records they need and passes results to local clients."""

    def __init__(
        self, context: Context, log: Log, machine: StateMachine, journal: Journal, loads: Loads, origin: Origin
    ) -> None:
        self._context = context
        self._log = log
        self._machine = machine
        self._journal = journal
        self._loads = loads
        self._origin = origin
        self._stalled_at = 0
        """Index of the entry waiting for records to load. Reset to 0 when a load completes."""
        self.has_backlog = False
        """Whether the budget ran out, so that the next iteration should start immediately."""
        self.counters = {"load_stalls": 0}

    def apply(self) -> None:
        """Apply committed entries until the iteration's budget is spent, a record is missing or memory is full."""
        machine = self._machine
        log = self._log
        self.has_backlog = False
        capacity = self._context.capacity
        enough = machine.applied_operations + capacity.iteration_operations
        # This limit is above the one for accepting entries, because reads wait for entries already accepted.
        if self._journal.is_full and self._machine.records.exceeds(2 * capacity.excess_bytes):
            return
        machine.bytes_left = capacity.backlog_bytes
        while machine.applied < log.committed:
            if machine.applied_operations >= enough:
                _POSTPONED.hit()
                self.has_backlog = True
                return
            index = machine.applied + 1
            batches = log.at(index).batches  # Applying releases them.
            found = machine.apply(index, log.at(index))
            if found is None and machine.bytes_left < 0:
                self.has_backlog = True
                return
            if found is None:
                if self._stalled_at != index:
                    self.counters["load_stalls"] += 1
                self._stalled_at = index
                self._loads.load(machine.missing_keys(log.at(index))[: self._loads.ahead_max])
                return
            for number, results in found:
                self._origin.applied(number, results)
            if not self._context.interests.is_empty:
                self._context.report_changes([key for batch in batches for key in batch.keys])
            log.applied(index)

    def records_loaded(self) -> None:
        """End the current stall, if any."""
        self._stalled_at = 0

    @property
    def is_stalled(self) -> bool:
        """Whether the next entry is waiting for records to load."""
        return self._stalled_at == self._machine.applied + 1
