"""Applies operations to a key's latest register, each at most once (protocol.md section 5).

`core.operations.evaluate` defines what each operation does. This module adds versions, expiry and deduplication.
Results are tentative until the register is chosen.
"""

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.result_table import ResultTable
from paxoskv.core.results import Result
from paxoskv.core.retry import VALUE_UNAVAILABLE
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.propose.key_state import UNKNOWN, ForwardedRequest, KeyState
from paxoskv.paxos.register import Register, encode


def apply_queued(
    context: Context, state: KeyState, tail: Register, jobs: list[ForwardedRequest]
) -> tuple[list[tuple[Operation, Result]], list[Operation]]:
    """Apply forwarded, in-doubt and new operations, in that order.

    Returns the local operations with their results, and the gets among them. Forwarded results are stored in `jobs`.
    """
    node = context.node
    limit = context.value_bytes_max
    wall_ms = context.wall_ms
    answers: list[tuple[Operation, Result]] = []
    gets: list[Operation] = []
    for job in jobs:
        job.results = [apply_operation(state, job.origin, operation, limit, wall_ms) for operation in job.operations]
    if state.in_doubt:
        in_doubt, state.in_doubt = state.in_doubt, []
        for operation in in_doubt:
            if operation.done:
                continue
            result = apply_operation(state, node, operation, limit, wall_ms)
            answers.append((operation, result))
    waiting, state.waiting = state.waiting, []
    ballot = state.ballot
    for operation in waiting:
        if operation.done:
            continue
        if operation.kind == operations.GET:
            if tail.expires_at:
                apply_expiry(state, wall_ms)
            gets.append(operation)
            answers.append((operation, Result(operations.OK, tail.value, tail.version, tail.expires_at)))
            continue
        operation.number = context.next_operation()
        operation.exposed = ballot
        answers.append((operation, apply_operation(state, node, operation, limit, wall_ms)))
    return answers, gets


def encode_table(context: Context, key: bytes, table: ResultTable) -> bytes:
    """Trim and encode the result table of a register that is about to be proposed."""
    encoded = table.trim_and_encode(context.wall_ms, context.capacity.retention)
    context.schedule_trim(key, len(table.results))
    return encoded


def encode_tail(context: Context, key: bytes, tail: Register) -> bytes:
    """Encode a register that is about to be proposed."""
    return encode(tail, b"" if tail.table is None else encode_table(context, key, tail.table))


def apply_expiry(state: KeyState, wall_ms: int) -> None:
    """Delete the value if it has expired, in a step of its own.

    Expiry is judged only on the latest register: deleting what a reader saw could remove a later write (B8). It is
    idempotent, so it needs no deduplication entry.
    """
    tail = state.tail
    assert tail is not None
    if tail.expires_at and tail.expires_at <= wall_ms:
        state.step += 1
        tail.value = None
        tail.modified = state.ballot << ballots.STEP_BITS | state.step
        tail.expires_at = 0


def apply_operation(state: KeyState, origin: int, operation: Operation, value_bytes_max: int, wall_ms: int) -> Result:
    """Apply one operation to `state.tail` and record it in the deduplication table.

    Even an operation that changes nothing takes a step. So `modified` equals the version in the table exactly when that
    operation took effect, which `_duplicate_result` relies on.
    """
    tail = state.tail
    assert tail is not None
    last = tail.lineage.get(origin)
    number = operation.number
    if last is not None and number <= last[0]:
        return _duplicate_result(tail, operation, last, value_bytes_max)
    if tail.horizon and operation.exposed <= ballots.ballot_of(tail.horizon):
        # The operation may have been applied, and its entry collected along with a tombstone (B6).
        return Result(UNKNOWN, None, 0)
    if tail.expires_at:
        apply_expiry(state, wall_ms)
    state.step += 1
    version = state.ballot << ballots.STEP_BITS | state.step
    tail.lineage[origin] = (number, version)
    retry = operation.retry
    if not retry:
        return _execute(tail, operation, version, value_bytes_max)
    table = tail.table
    if table is None:
        table = tail.table = ResultTable()
    result = table.check(retry, wall_ms)
    if result is None:
        result = _execute(tail, operation, version, value_bytes_max)
        table.record(retry, result)
    return result


def _execute(tail: Register, operation: Operation, version: int, value_bytes_max: int) -> Result:
    value = tail.value
    expires_at = tail.expires_at
    evaluation = operations.evaluate(
        operation, value, 0 if value is None else tail.modified, expires_at, value_bytes_max
    )
    if evaluation.effect:
        tail.value = evaluation.value
        tail.modified = version
        tail.expires_at = expires_at = evaluation.expires_at
        return Result(evaluation.status, evaluation.result, 0 if evaluation.value is None else version, expires_at)
    return Result(evaluation.status, evaluation.result, 0 if value is None else tail.modified, expires_at)


def _duplicate_result(tail: Register, operation: Operation, last: tuple[int, int], value_bytes_max: int) -> Result:
    """Reconstruct the result of an operation that this register's history has already evaluated.

    If that is impossible, returns OutcomeUnknown with the table's version, which the coordinator passes to `recall`.
    """
    number, version = last
    unknown = Result(UNKNOWN, None, version)
    if operation.retry:
        stored = None if tail.table is None else tail.table.lookup(operation.retry)
        # The coordinator may still have a value that the table did not keep.
        if stored is not None and stored.status != VALUE_UNAVAILABLE:
            return stored
        if version != tail.modified:
            return unknown  # The copy may have been refused, or answered from the table.
    if number != operation.number:
        return unknown
    if version == tail.modified:
        # The operation wrote the current value. Only the previous value is lost.
        kind = operation.kind
        result: bytes | int | None = None
        if kind in (operations.SWAP, operations.TAKE):
            return unknown
        if kind not in (operations.PUT, operations.CAS, operations.DELETE):
            value = tail.value
            assert value is not None
            if kind == operations.INCR:
                result = int(value)
            elif kind in (operations.APPEND, operations.SETRANGE):
                result = len(value)
            elif kind in (operations.RENEW, operations.INCRFLOAT):
                result = value
        return Result(operations.OK, result, tail.version, tail.expires_at)
    if version > tail.modified:
        # The operation had no effect and the value is unchanged, so it fails the same way again.
        evaluation = operations.evaluate(operation, tail.value, tail.version, tail.expires_at, value_bytes_max)
        if evaluation.effect:  # It was evaluated by a node with a different value size limit.
            return unknown
        return Result(evaluation.status, evaluation.result, tail.version, tail.expires_at)
    return Result(operations.OK, None, version) if is_plain_put(operation) else unknown


def is_plain_put(operation: Operation) -> bool:
    """Whether the operation's result follows from its deduplication entry alone."""
    # With an expiry, the result includes a time that later writes erase.
    return (
        operation.kind == operations.PUT
        and not operation.retry
        and operation.condition is None
        and operation.expiry in (None, operations.NEVER)
    )
