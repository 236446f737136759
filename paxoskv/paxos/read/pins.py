"""Gives an absent key a register, for the gets whose stamp must last (`StampedGet.pins`).

The stamp of a key without a register rests on floors, which rise whenever other keys are collected. A lock then starts
the key's register from those higher floors, and the key seems to have changed. An identity write prevents that: it
leaves a tombstone, whose stamp stays the same until it is collected in its turn.

A pin only makes a stamp more precise. If the write is not chosen in time, as when disks are full, the gets return
what the quorum read has found.
"""

from collections.abc import Callable

from paxoskv.core.operations import ERROR_STATUS_MIN, OK, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply
from paxoskv.core.stamps import StampedGet
from paxoskv.paxos.context import Context


class _IdentityWrite(StampedGet):
    """The engine's own get, which the proposer answers on behalf of the clients' gets."""

    __slots__ = ("gets",)

    def __init__(self, key: bytes, deadline: float, gets: list[StampedGet]) -> None:
        super().__init__(key, deadline, True)
        self.gets = gets


class Pins:
    """`propose_read` runs a get through the proposer."""

    def __init__(self, context: Context, propose_read: Callable[[Operation], None]) -> None:
        self._context = context
        self._propose_read = propose_read

    def pin(self, gets: list[StampedGet]) -> None:
        """Answer gets of one key, which have found no register and have their stamps, after an identity write."""
        context = self._context
        waiting: list[StampedGet] = []
        for get in gets:
            if type(get) is _IdentityWrite:
                self._propose_read(get)  # It was preempted, and the other proposer has not written yet.
            else:
                waiting.append(get)
        if not waiting:
            return
        # Half of the time is kept, so that the gets' answer still reaches their clients.
        left_s = min([get.deadline for get in waiting]) - context.now
        deadline = context.now + min(left_s / 2, context.timeout(context.timing.timeout_s_max))
        write = _IdentityWrite(waiting[0].key, deadline, waiting)
        write.reply = InternalReply(self._on_written)
        context.begin_internal_read()
        self._propose_read(write)

    def _on_written(self, write: Operation, result: Result) -> None:
        assert isinstance(write, _IdentityWrite)
        for get in write.gets:
            if result.status >= ERROR_STATUS_MIN:
                self._context.answer(get, Result(OK, None, 0))
            else:
                get.stamp = write.stamp
                self._context.answer(get, result)
