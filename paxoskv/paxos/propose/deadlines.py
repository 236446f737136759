"""Operation deadlines. An error is definite only if the operation was never sent to an acceptor or an owner."""

from typing import Final

from paxoskv.core import errors
from paxoskv.core.context import NO_QUORUM
from paxoskv.core.results import Result
from paxoskv.paxos.context import Context
from paxoskv.paxos.propose.evaluate import UNKNOWN
from paxoskv.paxos.propose.key_state import KeyState

_UNAVAILABLE: Final = Result(
    errors.Unavailable.status,
    b"no majority of the key's replicas answered in time; nothing was changed, try again",
    0,
)
_NOT_BEGUN: Final = Result(
    errors.Unavailable.status,
    b"no majority of the key's replicas votes yet, as `paxoskv status` shows; nothing was changed, try again",
    0,
)


def unknown_outcome(reason: str) -> Result:
    """Build the error for an operation that may have taken effect."""
    return Result(UNKNOWN, f"the operation may or may not have happened: {reason}".encode(), 0)


def fail_overdue(context: Context, state: KeyState, counters: dict[str, int]) -> bool:
    """Fail the key's overdue operations, and return whether any client still waits.

    Without a reachable quorum, unsent operations fail early so that clients can try another node.
    """
    now = context.now
    has_lost_quorum = context.has_lost_quorum
    live = False
    for accept in state.accepts:
        live = live or bool(accept.jobs)
    for operation in state.own_operations():
        if operation.done:
            continue
        if has_lost_quorum and not operation.number:
            context.answer(operation, NO_QUORUM)
            continue
        if operation.deadline > now:
            live = True
            continue
        counters["timeouts"] += 1
        if operation.number:
            counters["unknown_outcomes"] += 1
            context.answer(
                operation, unknown_outcome("it was on its way to the replicas' disks, and no majority answered in time")
            )
        else:
            context.answer(operation, _NOT_BEGUN if context.joining else _UNAVAILABLE)
    state.drop_answered()
    state.update_deadline()
    return live or bool(state.forwarded)
