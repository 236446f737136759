"""Routes client operations to the reader or the proposer.

Most pass straight through. The rest wait for room in a large-value window, for their record to load, or both. Writes to
one key stay in order.
"""

from collections.abc import Iterable
from typing import Final

from paxoskv.core import errors
from paxoskv.core.operations import GET, Operation, value_bytes
from paxoskv.core.results import Result
from paxoskv.paxos.admission.large_values import Window
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import SLOT_UNREACHABLE, Context
from paxoskv.paxos.propose.proposer import Proposer
from paxoskv.paxos.read.reader import Reader
from paxoskv.paxos.records import Record, Records
from paxoskv.paxos.storage_reads import StorageReads

_NEVER: Final = float("inf")
_NOT_LOADED: Final = Result(
    errors.Unavailable.status, b"the node's disk did not return the key in time; nothing was changed, try again", 0
)


class _Parked:
    """Operations on one key whose record is being loaded."""

    __slots__ = ("operations", "since")

    def __init__(self, since: float) -> None:
        self.operations: list[Operation] = []
        self.since = since


class Intake(Component):
    """Starts each operation once its resources are available."""

    def __init__(
        self,
        context: Context,
        records: Records,
        reader: Reader,
        proposer: Proposer,
        storage: StorageReads,
    ) -> None:
        self.write_window = Window(context, self._write)
        self.read_window = Window(context, self.read)
        self.parked: dict[bytes, _Parked] = {}
        self._context = context
        self._records = records
        self._reader = reader
        self._proposer = proposer
        self._storage = storage
        self._loaded_at = 0.0
        """When storage last returned a record."""
        self._unread_since = _NEVER
        """When an operation first skipped its load, if no load has finished since."""

    def submit(self, operations: Iterable[Operation]) -> None:
        """Route admitted client operations."""
        records, proposer = self._records, self._proposer
        resident = records.resident
        gets: list[Operation] = []
        if self._context.is_partial or self._context.unreachable:
            operations = self._divert(operations)
        for operation in operations:
            key = operation.key
            record = resident.get(key)
            if operation.kind == GET:
                if record is not None and not record.busy:
                    gets.append(operation)
                elif record is not None or records.complete or records.get(key) is not None:
                    if not proposer.piggyback_read(operation, record):
                        gets.append(operation)
                elif not self.read_window.defer_if_large(operation, records.stored_bytes_of(key)):
                    self._park(operation)
            elif record is not None or (record := records.get(key)) is not None:
                if not self.write_window.defer_if_large(operation, len(record.register)):
                    proposer.write(operation, record)
            elif not self.write_window.defer_if_large(operation, records.stored_bytes_of(key)):
                self._park(operation)
        if gets:
            self._reader.submit_all(gets, True)

    def submit_internal(self, operation: Operation) -> None:
        """Start an operation of the engine itself. It is exempt from admission control."""
        self._context.begin_internal_read()
        self._context.in_flight_bytes += value_bytes(operation.argument, operation.condition)
        self.submit((operation,))

    def read_internal(self, operation: Operation) -> None:
        """Start a get of the engine itself."""
        self._context.begin_internal_read()
        self.read(operation)

    def _divert(self, operations: Iterable[Operation]) -> list[Operation]:
        """Refuse operations on unreachable slots, start those on other nodes' slots, and return the rest."""
        context = self._context
        local = []
        for operation in operations:
            group = context.placement.replicas(operation.key)
            if context.unreachable and context.is_unreachable(group):
                context.answer(operation, SLOT_UNREACHABLE)
            elif context.node in group.nodes:
                local.append(operation)
            elif operation.kind == GET:
                self.read(operation)
            elif not self.write_window.defer_if_large(operation, 0):
                self._write(operation)
        return local

    def map_changed(self) -> None:
        """Stop waiting for records that a new map has taken from this node, so that later writes cannot overtake."""
        for key in [key for key in self.parked if not self._context.is_local(key)]:
            self._skip_load(key)

    def read(self, operation: Operation) -> None:
        """Start a get once its record is in memory."""
        if self._records.has((operation.key,)) or not self._context.is_local(operation.key):
            self._reader.submit(operation, True)
        else:
            self._park(operation)

    def _write(self, operation: Operation) -> None:
        if not self._context.is_local(operation.key):
            self._proposer.submit(operation, None)
        elif (record := self._records.get(operation.key)) is None:
            self._park(operation)
        else:
            self._proposer.write(operation, record)

    def _park(self, operation: Operation) -> None:
        parked = self.parked.get(operation.key)
        if parked is None:
            parked = self.parked[operation.key] = _Parked(self._context.now)
            self._storage.load([operation.key])
        parked.operations.append(operation)

    def loaded(self, record: Record) -> None:
        """Start the operations that waited for this record."""
        self._loaded_at, self._unread_since = self._context.now, _NEVER
        parked = self.parked.pop(record.key, None)
        if parked is None:
            return
        for operation in parked.operations:
            if operation.kind == GET:
                self._reader.submit(operation, True)
            else:
                self._proposer.write(operation, record)

    @property
    def waiting(self) -> bool:
        """Whether any operation is waiting."""
        return bool(self.parked or self.write_window.waiting or self.read_window.waiting)

    def advance(self) -> None:
        """Start the operations that the windows have room for."""
        # While loads hang, size estimates are never corrected and would hold up small keys.
        reads_nothing = self._unread_since + self._context.timing.load_s_max < self._context.now
        self.write_window.advance(reads_nothing)
        self.read_window.advance(reads_nothing)

    def tick(self) -> None:
        """Handle operations that have waited too long."""
        timing = self._context.timing
        for key, parked in list(self.parked.items()):
            # If storage hangs or is far behind, rely on a quorum of peers. While it makes progress, that would only
            # make the peers load and send the same records.
            waited_since = max(parked.since, min(self._loaded_at, parked.since + timing.load_s_max))
            if waited_since + timing.load_timeout_s <= self._context.now:
                self._skip_load(key)
        self.write_window.tick()
        self.read_window.tick()

    def _skip_load(self, key: bytes) -> None:
        records = self._records
        parked = self.parked.pop(key)
        if key in records.loading:
            self._unread_since = min(self._unread_since, self._context.now)
        for operation in parked.operations:
            if operation.kind == GET:
                self._reader.submit(operation, False)
            elif operation.deadline <= self._context.now:
                self._proposer.counters["timeouts"] += 1
                self._context.answer(operation, _NOT_LOADED)
            else:
                # The key may be known to be new by now.
                self._proposer.submit(operation, records.get(key) if self._context.is_local(key) else None)
