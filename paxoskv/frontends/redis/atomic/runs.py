"""Sends a batch's unconditional writes to a key as they are, for a node to evaluate under its lock: a *run*.

The batch need not read such a key. A run therefore needs no read right, and never conflicts with other writers: a node
commits the runs of many connections on one counter as one group (X23).

A resend of the request must get the same answer, and a key stores only 2,048 bytes of that (R17). So a run has only
writes whose result is a status or a number.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from paxoskv.core import operations
from paxoskv.core.guard_operations import Write
from paxoskv.core.numbers import INTEGER_MAX
from paxoskv.core.operations import DELETE, INCR, OK, PUT, Operation, TimedOperation
from paxoskv.core.results import Result
from paxoskv.core.transaction import Action
from paxoskv.frontends.redis.atomic.job import Command
from paxoskv.wire.client import expiry_fields

_RETURNS_NUMBER: Final = frozenset((INCR, operations.APPEND, operations.SETRANGE))
_KINDS: Final = _RETURNS_NUMBER | {PUT, DELETE, operations.EXPIRE}
ANSWER_BYTES_MAX: Final = 2000
# The longest encodings of a brief answer's status, of its number, and of a whole result.
_STATUS_BYTES: Final = 1
_NUMBER_BYTES: Final = 9
_RESULT_BYTES: Final = 29


def fits_run(operation: Operation) -> bool:
    """Whether a node can evaluate the operation for a batch."""
    return operation.kind in _KINDS and operation.condition is None


def answer_bytes(operation: Operation, is_brief: bool) -> int:
    """Return the most that an operation's result adds to the answer."""
    if not is_brief:
        return _RESULT_BYTES
    return _NUMBER_BYTES if operation.kind in _RETURNS_NUMBER else _STATUS_BYTES


def action_of(operation: Operation) -> Action:
    lifetime_ms = operation.lifetime_ms if isinstance(operation, TimedOperation) else None
    expiry, lifetime_ms = expiry_fields(operation.expiry, lifetime_ms)
    return Action(operation.kind, operation.key, operation.argument, None, expiry, lifetime_ms)


def result_of(operation: Operation, number: int) -> Result:
    """Return an operation's result, given its entry in `Answer.numbers`."""
    return Result(OK, number, 0) if operation.kind in _RETURNS_NUMBER else Result(number, None, 0)


def actions_of(
    writes: Mapping[bytes, Write], lifetimes_ms: Mapping[bytes, int], absent: Collection[bytes]
) -> list[Action]:
    """Return the actions that store the outcome of an evaluation. `absent` are the keys that it has found absent."""
    actions = []
    for key, write in writes.items():
        if write.value is not None:
            expiry, lifetime_ms = expiry_fields(write.expires_at, lifetimes_ms.get(key))
            actions.append(Action(PUT, key, write.value, None, expiry, lifetime_ms))
            continue
        if key in absent:  # It was set and deleted. A deletion alone would change nothing, and WATCH would miss that.
            actions.append(Action(PUT, key, b""))
        actions.append(Action(DELETE, key))
    return actions


def summable_amounts(commands: Sequence[Command]) -> list[int]:
    """Return the amounts of increments of one key if one increment can replace them all, and otherwise nothing.

    That takes no lock, and is three times as fast. The amounts have one sign, so none overflows unless their sum does.
    """
    amounts: list[int] = []
    total = 0
    for command in commands:
        amount = command[0].argument
        if command[0].kind != INCR or command[0].expiry is not None:
            return []
        assert type(amount) is int
        if amount * total < 0 or abs(total := total + amount) > INTEGER_MAX:
            return []
        amounts.append(amount)
    return amounts
