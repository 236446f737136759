"""Turns a native client's request into a `Transaction` that evaluates its actions."""

from collections.abc import Callable, Mapping
from hashlib import blake2b
from typing import Final

from paxoskv.core import operations, transaction
from paxoskv.core.guard_operations import Write
from paxoskv.core.operations import ABSENT, CONDITION_FAILED, OK, Operation
from paxoskv.core.results import Result
from paxoskv.core.transaction import CHECK, Action, Answer, Request
from paxoskv.transactions.transaction import FoundKey, Grouping, Outcome, Transaction, too_large

BLIND_KINDS: Final = (operations.PUT, operations.DELETE, CHECK)
"""Without a condition, these do not need the key's value. An expire does, because it writes the value back."""
_DIGEST_BYTES: Final = 12
# Many small actions can each copy a large value. All copies may add up to this many times the size limit.
_COPIES_MAX: Final = 64


def is_blind(action: Action) -> bool:
    """Whether an action can be evaluated without the key's value."""
    return action.kind in BLIND_KINDS and action.condition is None


def build(
    operation: Operation, request: Request, wall_ms: int, value_bytes_max: int, shows_value: bool = True
) -> Transaction:
    """Return the transaction of a valid request. Its lifetimes start at `wall_ms`.

    Without `shows_value`, the answer for a failed action leaves out the key's value. It is then always short enough to
    be stored, so a resend gets the same answer (R17).
    """
    actions, keys = request.actions, request.keys()
    writes = {action.key for action in actions if action.writes}

    def evaluate(states: Mapping[bytes, FoundKey], finish: Callable[[Outcome], None]) -> None:
        finish(_evaluate(request, states, wall_ms, value_bytes_max, shows_value))

    digest = b""
    if writes:  # Nothing is stored of a transaction that only reads.
        # Rights follow from these fields. Copies of one request agree on them, but not on the hold.
        shape = transaction.encode([(action.kind, action.key, action.condition is None) for action in actions])
        if request.checks or request.is_brief:
            shape += transaction.encode((sorted(request.checks), request.is_brief))
        digest = blake2b(shape, digest_size=_DIGEST_BYTES).digest()
    assert type(operation.argument) is bytes
    return Transaction(
        operation,
        keys,
        set(keys) if request.begins_hold else {action.key for action in actions if not is_blind(action)},
        evaluate,
        not writes,
        len(operation.argument),
        digest,
        request.hold,
        request.begins_hold,
        request.holds_only_if_needed,
        hold_s=request.hold_ms / 1000,
        grouping=Grouping.NEVER if request.begins_hold else Grouping.IMMEDIATE,
        writes=writes,
        checks=request.checks,
        expects_checks=request.expects_checks,
    )


def _evaluate(
    request: Request, before: Mapping[bytes, FoundKey], wall_ms: int, value_bytes_max: int, shows_value: bool
) -> Outcome:
    states = dict(before)
    writes: dict[bytes, Write] = {}
    results: list[Result] = []
    numbers: list[int] = []
    limit = transaction.bytes_max(value_bytes_max)
    copied = returned = 0
    for position, action in enumerate(request.actions):
        key = action.key
        if action.kind == CHECK:
            result = _check(action, before[key])
        else:
            value, version, expires_at, next_version = states[key]
            expiry = action.expiry if action.lifetime_ms is None else wall_ms + action.lifetime_ms
            operation = Operation(action.kind, key, action.argument, action.condition, expiry=expiry)
            done = operations.evaluate(operation, value, version, expires_at, value_bytes_max)
            if done.effect:
                version, expires_at = 0 if done.value is None else next_version, done.expires_at
                states[key] = FoundKey(done.value, version, expires_at, next_version)
                writes[key] = Write(done.value, expires_at)
                copied += len(done.value or b"")
            result = Result(done.status, done.result, version, expires_at)
        if result.status not in (OK, ABSENT):
            # The effects of earlier actions are discarded, so the client gets the stored state.
            shown = before[key].value if shows_value else None
            stored = Result(result.status, shown, before[key].version, before[key].expires_at)
            return Outcome(result.status, transaction.encode(Answer([stored], position)))
        if request.is_brief:
            numbers.append(result.value if type(result.value) is int else result.status)
        elif request.wants_results:
            results.append(result)
            returned += len(result.value) if type(result.value) is bytes else 0
        if returned > limit:
            return too_large("return", limit)
        if copied > _COPIES_MAX * limit:
            return too_large("compute", _COPIES_MAX * limit)
    is_held = request.begins_hold and any([state.next_version for state in before.values()])
    answer = transaction.encode(Answer(results, None, is_held, numbers))
    return too_large("return", limit) if len(answer) > limit else Outcome(OK, answer, writes)


def _check(action: Action, state: FoundKey) -> Result:
    """Test a condition. Without one, the result reveals nothing."""
    if action.condition is None:
        return Result(OK, None, 0)
    if operations.holds(action.condition, state.value, state.version, state.expires_at, None):
        return Result(OK, None, state.version, state.expires_at)
    return Result(CONDITION_FAILED, state.value, state.version, state.expires_at)
