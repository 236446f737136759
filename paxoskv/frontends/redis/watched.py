"""Makes EXEC fail once its connection has seen a value in a key that was absent at WATCH.

An absent key has no version, so EXEC cannot tell that it was created and deleted again. That is harmless only if the
client has not seen the value: the transaction would otherwise commit a decision that rests on it.

The commands on a key finish in order, so WATCH has recorded its versions before a later result arrives here.
"""

from collections.abc import Callable
from functools import partial

from paxoskv.core.operations import DELETE, OK, TAKE, Operation
from paxoskv.core.results import Result
from paxoskv.frontends.redis.atomic.job import Job
from paxoskv.frontends.redis.commands.table import Finish, Plan, SingleCall
from paxoskv.frontends.redis.transaction import NO_VERSION, mark_present


def observe_call(call: SingleCall, watched: dict[bytes, int]) -> None:
    """Compare the call's result with the watched versions."""
    call.finish = partial(_finish_call, _Observer(call.operation, watched), call.finish)


def observe_plan(plan: Plan, watched: dict[bytes, int]) -> None:
    """Compare the results of each of the plan's steps with the watched versions."""
    plan.finish = partial(_finish_step, [_Observer(each, watched) for each in plan.operations], plan.finish, watched)


class _Observer:
    """Looks at one operation's result. It must not keep the operation, whose reply refers to the call."""

    def __init__(self, operation: Operation, watched: dict[bytes, int]) -> None:
        self._watched = watched
        self._keys = [operation.key]
        self._success_implies_value = operation.kind in (DELETE, TAKE)
        if isinstance(operation, Job):
            # Its result has no versions, so its batch marks the keys during the evaluation. An MSET needs none.
            self._keys, self._success_implies_value = list(operation.puts), True
            if not operation.puts and any([watched.get(key) in (0, NO_VERSION) for key in operation.program.keys]):
                operation.watched = watched

    def observe(self, result: Result) -> None:
        if result.version or (self._success_implies_value and result.status == OK):
            mark_present(self._watched, self._keys)


def _finish_call(observer: _Observer, finish: Callable[[Result, int], bytes], result: Result, protocol: int) -> bytes:
    observer.observe(result)
    return finish(result, protocol)


def _finish_step(
    observers: list[_Observer], finish: Finish, watched: dict[bytes, int], results: list[Result], protocol: int
) -> bytes | Plan:
    for observer, result in zip(observers, results, strict=True):
        observer.observe(result)
    outcome = finish(results, protocol)
    if isinstance(outcome, Plan):
        observe_plan(outcome, watched)
    return outcome
