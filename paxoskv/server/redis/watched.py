"""Makes EXEC fail once its connection has seen a value in a key that was absent at WATCH.

An absent key has no version, so EXEC cannot tell that it was created and deleted again. That is harmless only if the
client has not seen the value: the transaction would otherwise commit a decision that rests on it.

The commands on a key finish in order, so WATCH has recorded its versions before a later result arrives here.
"""

from collections.abc import Callable

from paxoskv.core.operations import DELETE, OK, TAKE, Operation
from paxoskv.core.results import Result
from paxoskv.server.redis.atomic.job import Job
from paxoskv.server.redis.commands.table import Plan, SingleCall
from paxoskv.server.redis.transaction import mark_present


def observe_call(call: SingleCall, watched: dict[bytes, int]) -> None:
    """Compare the call's result with the watched versions."""
    finish, compare = call.finish, _comparison(call.operation, watched)

    def observe(result: Result, protocol: int) -> bytes:
        compare(result)
        return finish(result, protocol)

    call.finish = observe


def observe_plan(plan: Plan, watched: dict[bytes, int]) -> None:
    """Compare the results of each of the plan's steps with the watched versions."""
    finish, comparisons = plan.finish, [_comparison(operation, watched) for operation in plan.operations]

    def observe(results: list[Result], protocol: int) -> bytes | Plan:
        for compare, result in zip(comparisons, results, strict=True):
            compare(result)
        outcome = finish(results, protocol)
        if isinstance(outcome, Plan):
            observe_plan(outcome, watched)
        return outcome

    plan.finish = observe


def _comparison(operation: Operation, watched: dict[bytes, int]) -> Callable[[Result], None]:
    """Return a function for the operation's result. It must not keep the operation, whose reply refers to the call."""
    keys, needs_no_version = [operation.key], operation.kind in (DELETE, TAKE)
    if isinstance(operation, Job):
        # Its result has no versions, so its batch marks the keys during the evaluation. An MSET has none.
        operation.watched = watched
        keys, needs_no_version = list(operation.puts), True

    def compare(result: Result) -> None:
        if result.version or (needs_no_version and result.status == OK):
            mark_present(watched, keys)

    return compare
