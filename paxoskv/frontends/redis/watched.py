"""Makes EXEC fail once its connection may have seen a value in a key that was absent at WATCH.

Only a gateway to nodes of release 0.6.0 needs this. They give an absent key no stamp, so EXEC cannot tell that the key
was set and deleted again. The client at least must not commit a decision that rests on the value.

The commands on a key finish in order, so WATCH has recorded its versions before a later result arrives here.
"""

from paxoskv.core.operations import GET, OK, Operation
from paxoskv.core.results import Result
from paxoskv.frontends.redis.atomic.job import Job
from paxoskv.frontends.redis.atomic.messages import NO_VERSION
from paxoskv.frontends.redis.commands.table import Finish, Plan, SingleCall
from paxoskv.frontends.redis.transaction import Transaction


def observe_call(call: SingleCall, transaction: Transaction) -> None:
    """Compare the call's result with the watched versions."""
    observer, finish = _Observer(call.operation, transaction), call.finish

    def observe(result: Result, protocol: int) -> bytes:
        observer.observe(result)
        return finish(result, protocol)

    call.finish = observe


def observe_plan(plan: Plan, transaction: Transaction) -> None:
    """Compare the results of each of the plan's rounds with the watched versions."""
    observers = [_Observer(each, transaction) for each in plan.operations]
    finish: Finish = plan.finish

    def observe(results: list[Result], protocol: int) -> bytes | Plan:
        for observer, result in zip(observers, results, strict=True):
            observer.observe(result)
        outcome = finish(results, protocol)
        if isinstance(outcome, Plan):
            observe_plan(outcome, transaction)
        return outcome

    plan.finish = observe


class _Observer:
    """Looks at one operation's result. It must not keep the operation, whose reply refers to the call."""

    def __init__(self, operation: Operation, transaction: Transaction) -> None:
        self._watched, self._stamped = transaction.program.watched, transaction.absent
        self._key = None if isinstance(operation, Job) else operation.key
        self._is_read = operation.kind == GET
        self._present: set[bytes] = set()
        if isinstance(operation, Job):  # Its result has no versions.
            operation.present = self._present

    def observe(self, result: Result) -> None:
        # Nor has the result of a write in a run.
        if self._key is not None and (result.version or (result.status == OK and not self._is_read)):
            self._present.add(self._key)
        for key in self._present:
            if self._watched.get(key) == 0 and key not in self._stamped:
                self._watched[key] = NO_VERSION
