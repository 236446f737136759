"""Encodes, decodes and describes the transactions of simulated clients."""

from paxoskv.core import operations, transaction
from paxoskv.core.results import Result
from paxoskv.core.text import words
from paxoskv.core.transaction import CHECK, Action, Answer
from paxoskv.sim.engine.call import RecordedCall
from paxoskv.sim.engine.history import outcome_of
from paxoskv.sim.workload import Request


def encode(request: transaction.Request) -> Request:
    """Return the TRANSACTION operation that a native client would send."""
    assert all(action.is_well_formed() for action in request.actions)
    return operations.TRANSACTION, request.keys()[0], transaction.encode(request), None


def decode(request: Request) -> transaction.Request:
    """Return a request as a transaction. An operation on one key has one action."""
    kind, key, argument, condition = request
    if kind != operations.TRANSACTION:
        return transaction.Request([Action(kind, key, argument, condition)])
    assert isinstance(argument, bytes)
    return transaction.decode_request(argument)


def answer_of(call: RecordedCall) -> Answer:
    """Return the answer of a call that has one, as that of a transaction."""
    return _answer(call.request, Result(call.status, call.value, call.version, call.expires_at))


def _answer(request: Request, result: Result) -> Answer:
    if request[0] != operations.TRANSACTION:
        return Answer([result], None if result.status in (operations.OK, operations.ABSENT) else 0)
    assert isinstance(result.value, bytes)
    answer = transaction.decode_answer(result.value)
    status = operations.OK if answer.failed is None else answer.results[0].status
    status = operations.CONDITION_FAILED if answer.has_failed_check else status
    assert result.status == status, f"a transaction has status {result.status} and the answer {answer}"
    return answer


def may_write(request: Request) -> bool:
    """Whether the request can change a key."""
    return any(action.writes for action in decode(request).actions)


def has_effect(request: Request, result: Result) -> bool:
    """Whether the result shows that the request has changed a key."""
    answer = _answer(request, result)
    pairs = zip(decode(request).actions, answer.results, strict=False)
    return answer.failed is None and any(action.writes and each.status == operations.OK for action, each in pairs)


def describe_action(action: Action) -> str:
    """Format an action, for example as "put a 7 if version 12 for 50 ms"."""
    parts = [
        words("check" if action.kind == CHECK else operations.KIND_NAMES[action.kind], action.key, action.argument)
    ]
    if action.condition is not None:
        parts.append(words("if version" if isinstance(action.condition, int) else "if", action.condition))
    if action.lifetime_ms is not None:
        parts.append(f"for {action.lifetime_ms} ms")
    return " ".join(parts)


def describe_result(result: Result) -> str:
    """Format one action's result."""
    status = None if result.status == operations.OK else outcome_of(result.status)
    state = f"version {result.version}" if result.version else "no version"
    return words(status, result.value, f"({state}, expiring)" if result.expires_at else f"({state})")


def describe_request(request: Request) -> str:
    """Format a request's actions."""
    decoded = decode(request)
    checks = [words("unchanged", key, f"since version {seen}") for key, seen in decoded.checks.items()]
    return ", ".join([*map(describe_action, decoded.actions), *checks])


def describe_answer(call: RecordedCall) -> str:
    """Format the results of a call that has an answer."""
    answer = answer_of(call)
    if answer.has_failed_check:
        return "a check has failed"
    results = ", ".join(map(describe_result, answer.results))
    return results if answer.failed is None else f"action {answer.failed}: {results}"
