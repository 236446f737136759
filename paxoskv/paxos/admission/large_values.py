"""Operations that move large registers are begun a few megabytes at a time, and all others overtake them.

Each step carries the whole value, be it for an append of one byte; and a get of what is not in memory has every replica
read it. More of that than links and disks take would be dropped there, sent again, and end in doubt. Here it costs
nothing, and can be refused with a definite error.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from paxoskv.core import errors
from paxoskv.core.context import NO_QUORUM
from paxoskv.core.operations import OFFSET_BYTES, SETRANGE, Operation
from paxoskv.core.results import Result
from paxoskv.paxos.context import Context

# What is so small that the window would hold more of it does not go through the window.
_KEYS_MAX: Final = 512
# Of its time: with less than the rest, a write that is begun would end in doubt.
_WAIT_SHARE: Final = 0.75
_NEVER: Final = float("inf")
_CROWDED_OUT: Final = Result(
    errors.Overloaded.status,
    b"operations on large values wait for disks and links; nothing was changed, try again with fewer at once",
    0,
)


class Window:
    """Of one node's own clients. Operations on one key keep their order, and are begun together: they cost as one."""

    def __init__(self, context: Context, begin: Callable[[Operation], None]) -> None:
        self.waiting: OrderedDict[bytes, list[tuple[Operation, int, float]]] = OrderedDict()
        """By key: operations, each with the bytes of its register, about, and how long it may wait."""
        self._context = context
        self._begin = begin
        self._small_bytes = context.capacity.window_bytes // _KEYS_MAX
        self._begun: list[tuple[Operation, int]] = []
        self._earliest = _NEVER

    def takes(self, operation: Operation, size: int) -> bool:
        """Keep an operation on a key whose register has about `size` bytes, unless it can be begun without ado."""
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
        """Begin what there is room for, or `everything`."""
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
        self._begun = [begun for begun in self._begun if not begun[0].done]

    def tick(self) -> None:
        """Refuse what has waited too long, or would in vain."""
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
                    context.answer(operation, _CROWDED_OUT)
                else:
                    self._earliest = min(self._earliest, until)
            queue[:] = [each for each in queue if not each[0].done]
            if not queue:
                del self.waiting[key]
