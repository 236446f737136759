"""Background cleanup of expired keys and tombstones.

The leader expires a key by reading it. A read that finds an expired value goes through the log, so all replicas delete
the key at the same index.
"""

from collections.abc import Callable

from paxoskv.core.operations import Operation
from paxoskv.core.records.expiry import ExpiryScheduler
from paxoskv.core.records.sweep import Findings, Sweep
from paxoskv.core.scan import LocalPages
from paxoskv.raft import records
from paxoskv.raft.context import Context
from paxoskv.raft.election import LEADER, Election
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.purge import Purge


class Cleanup:
    """Drives the expiry scheduler, the storage sweep and tombstone purging."""

    def __init__(
        self,
        context: Context,
        machine: StateMachine,
        election: Election,
        purge: Purge,
        pages: LocalPages,
        get: Callable[[Operation], None],
        enabled: bool,
        pace: float,
    ) -> None:
        self._context = context
        self._machine = machine
        self._election = election
        self._purge = purge
        self.scheduler = ExpiryScheduler(context, machine.records, self._expiry_of, get)
        self.sweep = Sweep(pages, self._check_page, context.scan_budget, pace) if enabled else None

    def _expiry_of(self, key: bytes) -> int | None:
        """The key's expiry time: 0 if this node has nothing to expire, None if the record is not cached."""
        if self._election.role != LEADER:
            return 0
        record = self._machine.records.resident.get(key)
        return None if record is None else record.expires_at

    def _check_page(self, keys: list[bytes], blobs: dict[bytes, bytes]) -> Findings:
        """Schedule expiry for the keys in one page of the sweep."""
        expired = tombstones = 0
        expiring = False
        for key in keys if self._election.role == LEADER else ():
            if (record := self._machine.records.resident.get(key)) is not None:
                value, version, expires_at, guarded = record.value, record.version, record.expires_at, record.guarded
            elif key in blobs:
                value, version, expires_at, guarded = records.parse(blobs[key])
            else:
                continue
            if guarded is not None and guarded.guard:
                self._context.guarded.append(key)
            elif expires_at:
                expiring = True
                expired += self.scheduler.found(key, expires_at)
            elif value is None and version:
                tombstones += 1
        return Findings(expired, expiring, tombstones)

    def schedule(self) -> None:
        """Schedule cleanup for newly applied writes. Every node purges tombstones; only the leader expires keys."""
        machine = self._machine
        if self.sweep is not None:
            self._purge.remember(machine.absent)
            if self._election.role == LEADER:
                for record in machine.expiring:
                    self.scheduler.written(record.key, record.expires_at)
        machine.expiring, machine.absent = [], []

    def tick(self, now: float, is_leader: bool) -> None:
        """Run the cleanup work that is due."""
        if self.sweep is not None:
            self.scheduler.tick()
            if is_leader:
                machine, is_behind = self._machine, self.scheduler.is_behind
                # The last two keep the count of tombstones current.
                purged = self._purge.counters["forgotten_tombstones"]
                state = (machine.sweepable, self._election.term, machine.absent_at, purged)
                self.sweep.tick(now, machine.expiry_seen, is_behind, machine.records.estimated_count, state)
            self._purge.tick(self._election.term)

    @property
    def tombstone_count(self) -> int | None:
        """The number of tombstones that the sweep has last found. Only the leader sweeps."""
        return self.sweep.tombstones if self.sweep is not None and self._election.role == LEADER else None

    @property
    def counters(self) -> dict[str, int]:
        """Status counters, empty if cleanup is disabled."""
        return self.scheduler.counters | self.sweep.counters if self.sweep is not None else {}
