"""Flow control for operations on large values. Other operations bypass it.

Every Accept carries the whole value, even for a one-byte append, and an uncached get makes every replica load it.
Overloaded links and disks drop such work and leave it in doubt. Waiting here is cheap, and ends in a definite error.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from paxoskv.core import errors
from paxoskv.core.context import NO_QUORUM
from paxoskv.core.operations import OFFSET_BYTES, SETRANGE, Operation
from paxoskv.core.results import Result
from paxoskv.paxos.context import Context

# A value bypasses the window if this many of its size would fit.
_KEYS_MAX: Final = 512
# Fraction of its timeout that an operation may wait. A write started later would probably end in doubt.
_WAIT_SHARE: Final = 0.75
_NEVER: Final = float("inf")
_OVERLOADED: Final = Result(
    errors.Overloaded.status,
    b"operations on large values wait for disks and links; nothing was changed, try again with fewer at once",
    0,
)


def small_bytes(context: Context) -> int:
    """Return the size of the largest value that needs no flow control."""
    return context.capacity.window_bytes // _KEYS_MAX


class Window:
    """Bounds the bytes in flight. Operations on one key start together, in order, and count once."""

    def __init__(self, context: Context, begin: Callable[[Operation], None]) -> None:
        self.waiting: OrderedDict[bytes, list[tuple[Operation, int, float]]] = OrderedDict()
        """By key: (operation, estimated register size, latest start time)."""
        self._context = context
        self._begin = begin
        self._small_bytes = small_bytes(context)
        self._begun: list[tuple[Operation, int]] = []
        self._earliest = _NEVER

    def defer_if_large(self, operation: Operation, size: int) -> bool:
        """Queue the operation if it is large or its key has a queue. Returns whether it was queued."""
        argument = operation.argument
        if type(argument) is bytes:
            size += len(argument)
            if operation.kind == SETRANGE:
                size = max(size, min(int.from_bytes(argument[:OFFSET_BYTES], "big"), self._context.value_bytes_max))
        if size <= self._small_bytes and not (self.waiting and operation.key in self.waiting):
            return False
        now = self._context.now
        until = now + (operation.deadline - now) * _WAIT_SHARE
        self._earliest = min(self._earliest, until)
        self.waiting.setdefault(operation.key, []).append((operation, size, until))
        return True

    def advance(self, everything: bool) -> None:
        """Start as many operations as fit, or all of them with `everything`."""
        self._forget_answered()
        room = self._context.capacity.window_bytes - sum([size for _, size in self._begun])
        while (room > 0 or everything) and self.waiting:
            _, queue = self.waiting.popitem(last=False)
            largest = max([size for _, size, _ in queue])
            room -= largest
            self._begun.append((queue[-1][0], largest))
            for operation, _, _ in queue:
                self._begin(operation)

    def _forget_answered(self) -> None:
        if self._begun:
            self._begun = [begun for begun in self._begun if not begun[0].done]

    def tick(self) -> None:
        """Reject operations that have waited too long, or all of them if no quorum is reachable."""
        context = self._context
        self._forget_answered()
        has_lost_quorum = context.has_lost_quorum
        if self._earliest > context.now and not has_lost_quorum:
            return
        self._earliest = _NEVER
        for key, queue in list(self.waiting.items()):
            for operation, _, until in queue:
                if has_lost_quorum:
                    context.answer(operation, NO_QUORUM)
                elif until <= context.now:
                    context.overloaded += 1
                    context.answer(operation, _OVERLOADED)
                else:
                    self._earliest = min(self._earliest, until)
            queue[:] = [each for each in queue if not each[0].done]
            if not queue:
                del self.waiting[key]
