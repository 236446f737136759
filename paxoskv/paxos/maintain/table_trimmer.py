"""Empties the large result tables of idle keys (retryable-writes.md, R16).

Every write trims its key's table, so only the last entries before a key goes idle need an extra write.
"""

from typing import Final

from paxoskv.core.result_table import ResultTable
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.propose.proposer import Proposer
from paxoskv.paxos.records import Records
from paxoskv.paxos.register import is_tombstone, table_of

_KEYS_PER_TICK: Final = 128


class TableTrimmer(Component):
    """Works through `Context.large_tables`."""

    def __init__(self, context: Context, records: Records, proposer: Proposer) -> None:
        self._context = context
        self._records = records
        self._proposer = proposer
        self._ticked_at = 0.0

    def deadline(self) -> float:
        """Return when the next tick is needed."""
        for due in self._context.large_tables.values():
            return max(due, self._ticked_at + self._context.timing.tick_s)
        return float("inf")

    def tick(self) -> None:
        """Visit the keys that are due."""
        context = self._context
        queue = context.large_tables
        for _ in range(min(len(queue), _KEYS_PER_TICK)):
            key = next(iter(queue))
            if queue[key] > context.now:
                return
            self._ticked_at = context.now
            del queue[key]
            self._visit(key)

    def _visit(self, key: bytes) -> None:
        context = self._context
        record = self._records.resident.get(key)
        if record is None or is_tombstone(record.register):
            return
        if ballots.node_of(ballots.ballot_of(record.accepted)) != context.node:
            return  # The later writer is responsible.
        table = ResultTable(table_of(record.register))
        if not context.is_past_retention(table.last_used_at(context.wall_ms)):
            context.schedule_trim(key, len(table.results))
        elif len(table.results) > 1:
            self._proposer.renew(key, record.accepted)
