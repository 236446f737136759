"""Converts the calls of a run with transactions for `sim.history.judge`, and checks its pipelines for order.

Plain operations, scanned keys and watch events count as transactions on one key.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from paxoskv.core import operations, transaction
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.sim.engine import transaction_calls
from paxoskv.sim.engine.call import FAILED, OK, RecordedCall
from paxoskv.sim.engine.history import covered_keys
from paxoskv.sim.history import judge as checks
from paxoskv.sim.history.judge import Violation
from paxoskv.sim.history.transaction import Action, RecordedTransaction, Reply, action_of

_BUDGET: Final = 300_000
# `Workload` ends an appended token with a semicolon, and the value of a put with nothing.
_TOKEN: Final = re.compile(rb"[^;]+;?")


def judge(calls: Sequence[RecordedCall], keys: Sequence[bytes]) -> Violation | None:
    """Return the first violation in a run's history. Calls are numbered from 1."""
    history: list[RecordedTransaction] = []
    scans: dict[int, int] = {}
    """The number of the scan that each key's read belongs to."""
    for number, call in enumerate(calls, 1):
        if call.page is not None and call.outcome == OK:
            for action, reply in _reads_of(call.page, keys):
                part = len(calls) + len(scans) + 1
                scans[part] = number
                times = call.start, call.finish
                history.append(RecordedTransaction(part, str(call.process), "scan", [action], *times, OK, [reply]))
        elif call.page is None and call.outcome == OK and not _is_well_formed(call):
            request, answer = transaction_calls.describe_request(call.request), transaction_calls.answer_of(call)
            return Violation("illegal", f'"{request}" cannot have the answer {answer}', [number])
        elif call.page is None:
            history.append(_convert(number, call))
    kinds = {action.kind for each in history for action in each.actions if action.writes}
    can_split = "incr" not in kinds and ("append" not in kinds or kinds.isdisjoint(("put", "swap")))
    # Clocks are arbitrary, so a value with a lifetime may expire at any time.
    found = checks.judge(history, _TOKEN if can_split else None, trusts_clocks=False, budget=_BUDGET)
    if found is None or found.kind == "undecided":
        return _check_pipelines(calls, history) or found
    return found._replace(calls=list(dict.fromkeys([scans.get(number, number) for number in found.calls])))


def _reads_of(page: ScanOperation, keys: Sequence[bytes]) -> Iterator[tuple[Action, Reply]]:
    for key, item in covered_keys(page, keys):
        if item is None:
            yield Action("get", key), Reply(None, 0)
        else:
            yield (
                Action("check", key, None, item.version) if page.keys_only else Action("get", key),
                Reply(None if page.keys_only else item.value, item.version, bool(item.expires_at)),
            )


def _is_well_formed(call: RecordedCall) -> bool:
    """Whether the number, statuses and types of an answer's results fit its actions."""
    actions, answer = transaction_calls.decode(call.request).actions, transaction_calls.answer_of(call)
    if answer.failed is not None:
        is_increment = actions[answer.failed].kind == operations.INCR
        status = operations.NOT_AN_INTEGER if is_increment else operations.CONDITION_FAILED
        return [result.status for result in answer.results] == [status]
    return len(answer.results) in (0, len(actions)) and all(
        (result.status == operations.OK or (result.status, action.kind) == (operations.ABSENT, operations.DELETE))
        and (result.value is None if action.kind == transaction.CHECK else operations.is_answer(action.kind, result))
        and (result.status == operations.OK or result.value is None)
        for action, result in zip(actions, answer.results, strict=False)
    )


def _convert(number: int, call: RecordedCall) -> RecordedTransaction:
    request = transaction_calls.decode(call.request)
    actions = [_action_of(each, call.lifetime_ms) for each in request.actions]
    # These come last, because they have no replies.
    actions += [Action("check", key, None, seen) for key, seen in request.checks.items() if isinstance(seen, int)]
    kind = "transaction" if call.request[0] == operations.TRANSACTION else "plain"
    record = RecordedTransaction(number, str(call.process), kind, actions, call.start, call.finish, call.outcome)
    if call.outcome == OK:
        answer = transaction_calls.answer_of(call)
        if answer.has_failed_check:
            record.outcome = FAILED  # It may fail although its key is unchanged, so it shows nothing.
        record.refused = answer.failed
        record.replies = list(map(_reply_of, actions[answer.failed :], answer.results, strict=False))
    return record


def _action_of(action: transaction.Action, lifetime_ms: int | None) -> Action:
    kind = "check" if action.kind == transaction.CHECK else operations.KIND_NAMES[action.kind]
    lifetime_ms = action.lifetime_ms if lifetime_ms is None else lifetime_ms
    ttl = None if lifetime_ms is None else lifetime_ms / 1000
    return action_of(kind, action.key, action.argument, action.condition, ttl)


def _reply_of(action: Action, result: Result) -> Reply:
    if action.kind == "check" and action.condition is None:
        return Reply(None)  # The key was not read.
    is_delete = action.kind == "delete" and result.status != operations.CONDITION_FAILED
    value = result.status == operations.OK if is_delete else result.value
    return Reply(value, result.version, bool(result.expires_at))


def _check_pipelines(calls: Sequence[RecordedCall], history: Sequence[RecordedTransaction]) -> Violation | None:
    """Require the versions of a pipeline's writes to rise (X20). A read may reveal that of an unanswered write."""
    read = {
        # An append's own part ends the value of its version.
        (action.key, reply.value.removesuffix(b";").rpartition(b";")[2]): reply.version or 0
        for each in history
        for action, reply in zip(each.actions[each.refused :], each.replies, strict=False)
        if action.kind == "get" and isinstance(reply.value, bytes)
    }
    last: dict[tuple[int, int], tuple[int, int]] = {}
    for number, call in enumerate(calls, 1):
        _, key, argument, _ = call.request
        version = call.version
        if call.outcome != OK and isinstance(argument, bytes) and argument.startswith(b"v"):
            version = read.get((key, argument.removesuffix(b";")), 0)
        if call.pipeline and version:
            earlier, before = last.get((call.pipeline, call.incarnation), (0, 0))
            if version < before:
                first, second = (transaction_calls.describe_request(calls[at - 1].request) for at in (earlier, number))
                message = f'(X20) in a pipeline, "{second}" (version {version}) overtook "{first}" ({before})'
                return Violation("illegal", f"{message} on node {call.node} at {call.start:.6f} s", [earlier, number])
            last[call.pipeline, call.incarnation] = (number, version)
    return None
