"""Write stalls: while changed records keep memory over its bound, this node's clients wait for the checkpoint.

A journal takes writes faster than a tree does, so without that a bulk load would fill any memory. Reads do not wait,
and neither do peers. Nor does anybody wait long, or for a disk that does not get on: then the node is left to fall
behind, until its engine takes no more (`Capacity.excess_bytes`), and the others do without it.
"""

from typing import Final

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import GET, Operation, value_bytes

STALL_S_MAX: Final = 1.0
SLICE_S_MAX: Final = 0.5
"""A slice of a checkpoint that takes longer is not waited for."""
# Peers can keep memory over its bound whatever this node's clients do. So those have waited enough when so many
# records were saved for each of their writes.
_SAVED_FOR_EACH: Final = 4
_NEVER: Final = float("inf")


class WriteStall:
    """The writes that wait. They go on all at once, in the order in which they came."""

    def __init__(self, capacity: Capacity) -> None:
        """No more wait than an engine of that capacity takes."""
        self.waiting: list[Operation] = []
        self.seconds = 0.0
        """For so long some did, in all."""
        self._capacity = capacity
        self._bytes = 0
        self._saved = 0
        self._began = 0.0
        self._until = _NEVER
        self._slice_until = -_NEVER

    def saving(self, records: int, now: float) -> None:
        """A checkpoint gets on: it begins to write so many."""
        self._saved += records
        self._slice_until = now + SLICE_S_MAX

    def admit(self, operations: list[Operation], is_under_memory_pressure: bool, now: float) -> list[Operation]:
        """Which operations go to the engine now: of these, which have just come, and of those that wait."""
        if not self.waiting:
            self._bytes = self._saved = 0
            self._began, self._until = now, now + STALL_S_MAX
        reads = []
        for operation in operations:
            if operation.kind == GET:
                reads.append(operation)
            else:
                self.waiting.append(operation)
                self._bytes += value_bytes(operation.argument, operation.condition)
                # With what is left it can still succeed.
                self._until = min(self._until, now + (operation.deadline - now) / 3)
        if (
            is_under_memory_pressure
            and now < self.deadline()
            and self._saved // _SAVED_FOR_EACH < len(self.waiting) < self._capacity.operations
            and self._bytes < self._capacity.operation_bytes
        ):
            return reads
        self.seconds += now - self._began
        writes, self.waiting = self.waiting, []
        return writes + reads

    def deadline(self) -> float:
        """When those that wait go on at the latest."""
        return min(self._until, self._slice_until)
