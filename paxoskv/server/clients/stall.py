"""Write stalls: client writes wait for the checkpoint while dirty records keep the cache over its limit.

The journal takes writes faster than the B-tree, so a bulk load would otherwise exhaust memory. Reads and peer messages
never wait. Stalls are short and end if the disk makes no progress; the engine then stops voting at
`Capacity.excess_bytes`, and the other nodes continue without it.
"""

from typing import Final

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import GET, Operation, value_bytes

STALL_S_MAX: Final = 1.0
SLICE_S_MAX: Final = 0.5
"""A stall ends if a checkpoint slice takes longer than this."""
# Peers alone can keep the cache over its limit, so a stall also ends once this many records are saved per waiting
# write.
_SAVED_PER_WRITE: Final = 4
_NEVER: Final = float("inf")


class WriteStall:
    """Holds stalled writes and releases them together, in arrival order."""

    def __init__(self, capacity: Capacity) -> None:
        """`capacity` bounds the number and size of waiting writes."""
        self.waiting: list[Operation] = []
        self.seconds = 0.0
        """Total time spent stalled."""
        self._capacity = capacity
        self._bytes = 0
        self._saved = 0
        self._began = 0.0
        self._until = _NEVER
        self._slice_until = -_NEVER

    def saving(self, records: int, now: float) -> None:
        """Record that a checkpoint starts writing a slice of this many records."""
        self._saved += records
        self._slice_until = now + SLICE_S_MAX

    def admit(self, operations: list[Operation], is_under_memory_pressure: bool, now: float) -> list[Operation]:
        """Take new operations, and return the new and waiting ones that may go to the engine now."""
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
                # Leave the write enough time to succeed.
                self._until = min(self._until, now + (operation.deadline - now) / 3)
        if (
            is_under_memory_pressure
            and now < self.deadline()
            and self._saved // _SAVED_PER_WRITE < len(self.waiting) < self._capacity.operations
            and self._bytes < self._capacity.operation_bytes
        ):
            return reads
        self.seconds += now - self._began
        writes, self.waiting = self.waiting, []
        return writes + reads

    def deadline(self) -> float:
        """Return when the stall ends at the latest."""
        return min(self._until, self._slice_until)
