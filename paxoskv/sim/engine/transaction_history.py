"""Checks the calls of a run with transactions for strict serializability, and its pipelines for order.

Plain operations, scanned keys and watch events count as transactions on one key. Lists that only grow go to the
dependency checker, which names the anomaly. All other histories are searched against `store_model`.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from paxoskv import check
from paxoskv.check import ModelOperation
from paxoskv.check.transactions.history import LIST_APPEND, Step
from paxoskv.check.transactions.text import explain
from paxoskv.core import operations
from paxoskv.core.operations import APPEND, GET
from paxoskv.core.results import Result
from paxoskv.core.text import text
from paxoskv.core.transaction import CHECK, Action, Answer
from paxoskv.sim.engine import transaction_calls
from paxoskv.sim.engine.call import OK, Call
from paxoskv.sim.engine.history import covered_keys
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.store_model import StoreModel, results_of
from paxoskv.sim.workload import key_names

_BUDGET: Final = 300_000
_GAPS: Final = (1, 2, 3, 5)
_STEPS_SHOWN: Final = 6


class Judgement(NamedTuple):
    """As `history.judge` returns it. The whole history counts as one key."""

    violation: str = ""
    calls: list[int] = []
    undecided: int = 0


def judge(calls: Sequence[Call], configuration: Configuration) -> Judgement:
    """Check a run's history."""
    keys = key_names(configuration.keys)
    history, call_numbers = _convert(calls, keys)
    if configuration.workload == "append" and not configuration.expiring:
        found = _check_lists(history)
        found = found if found.violation else _check_list_versions(history) or found
    else:
        found = _search(history, keys)
    found = found if found.violation else _check_pipelines(calls, history) or found
    return found._replace(calls=list(dict.fromkeys(call_numbers.get(number, number) for number in found.calls)))


def _convert(calls: Sequence[Call], keys: Sequence[bytes]) -> tuple[list[ModelOperation], dict[int, int]]:
    """Return the history, numbered like the calls, and the call of each read that stands for a part of a scan."""
    history: list[ModelOperation] = []
    call_numbers: dict[int, int] = {}

    def add(number: int, call: Call, kind: str, actions: Sequence[Action], answer: Answer | None) -> None:
        times = call.start, call.finish
        history.append(ModelOperation(number, call.process, kind, *times, call.outcome, tuple(actions), answer))

    for number, call in enumerate(calls, 1):
        if call.page is None:
            actions = transaction_calls.decode(call.request).actions
            if call.lifetime_ms is not None:
                actions = [replace(actions[0], lifetime_ms=call.lifetime_ms)]
            kind = "transaction" if call.request[0] == operations.TRANSACTION else "operation"
            if call.outcome == OK:
                add(number, call, kind, actions, transaction_calls.answer_of(call))
            elif any(action.writes for action in actions):
                add(number, call, kind, actions, None)
        elif call.outcome == OK:
            for key, item in covered_keys(call.page, keys):
                action, result = Action(GET, key), Result(operations.OK, None, 0)
                if item is not None and call.page.keys_only:
                    action = Action(CHECK, key, None, item.version)
                    result = Result(operations.OK, None, item.version, item.expires_at)
                elif item is not None:
                    result = Result(operations.OK, item.value, item.version, item.expires_at)
                part = len(calls) + len(call_numbers) + 1
                call_numbers[part] = number
                add(part, call, "scan", [action], Answer([result]))
    return history, call_numbers


def _search(history: list[ModelOperation], keys: Sequence[bytes]) -> Judgement:
    # Unanswered writes make the full search exponential. Few of them take effect unseen, so look for such orders first.
    for gap_max in (*_GAPS, None):
        result = check.check(check.ModelHistory(StoreModel(keys, history, gap_max), history), budget=_BUDGET)
        if result.verdict is check.Verdict.OK:
            return Judgement()
    if not result.violations:
        return Judgement(undecided=1)
    example = result.violations[0].counterexample
    assert example is not None
    steps = example.steps[-_STEPS_SHOWN:]
    lines = [
        f"not strictly serializable. The longest valid order has {len(example.order)} of {len(history)} calls:",
        *[f"    {step}" for step in steps],
        f"  It leaves {example.state}, which none of these can follow, given that versions must rise:",
        *[f"    {step}" for step in example.blocked],
    ]
    return Judgement("\n".join(lines), [step.operation.number for step in (*steps, *example.blocked)])


# Lists.


def _check_lists(history: list[ModelOperation]) -> Judgement:
    transactions = []
    for each in history:
        if each.result is not None and each.result.failed is not None:
            # Its appends have failed, but it has read the key whose condition did not hold.
            reads = [("r", text(action.key), _elements(result)) for action, result in results_of(each)]
            transactions.append(check.Transaction(each.number, each.client, each.start, each.finish, OK, tuple(reads)))
        else:
            steps = tuple(_list_steps(each))
            transactions.append(
                check.Transaction(each.number, each.client, each.start, each.finish, each.outcome, steps)
            )
    result = check.check_transactions(check.TransactionHistory(LIST_APPEND, transactions), budget=_BUDGET)
    if not result.anomalies:
        return Judgement(undecided=int(not result.confirmed))
    anomaly = result.anomalies[0]
    return Judgement(
        "\n  ".join([result.headline, *explain(anomaly, "s")]), [each.number for each in anomaly.transactions]
    )


def _list_steps(operation: ModelOperation) -> Iterator[Step]:
    results = [] if operation.result is None else operation.result.results
    for action, result in itertools.zip_longest(operation.argument, results):
        if action.kind == APPEND:
            yield "append", text(action.key), text(action.argument).removesuffix(";")
        elif action.kind == GET and result is not None:
            yield "r", text(action.key), _elements(result)


def _elements(result: Result) -> tuple[str, ...] | None:
    return tuple(text(result.value).split(";")[:-1]) if isinstance(result.value, bytes) else None


def _check_list_versions(history: list[ModelOperation]) -> Judgement | None:
    """Require a list's version to rise with its length, and to change only with it."""
    seen: dict[bytes, list[tuple[int, int, int]]] = defaultdict(list)
    for operation in history:
        for action, result in results_of(operation):
            if action.kind != CHECK or result.status != operations.OK:
                length = result.value if isinstance(result.value, int) else len(result.value or b"")
                seen[action.key].append((length, result.version, operation.number))
    for key, states in seen.items():
        for (shorter, old, first), (longer, new, second) in itertools.pairwise(sorted(states)):
            if old > new or (old == new) != (shorter == longer):
                violation = f"key {text(key)} has version {old} with {shorter} bytes, and {new} with {longer}"
                return Judgement(violation, [first, second])
    return None


# Pipelines.


def _check_pipelines(calls: Sequence[Call], history: list[ModelOperation]) -> Judgement | None:
    """Require the versions of a pipeline's writes to rise (X20). A read may reveal that of an unanswered write."""
    read = {
        # An append's own part ends the value of its version.
        (action.key, result.value.removesuffix(b";").rpartition(b";")[2]): result.version
        for operation in history
        for action, result in results_of(operation)
        if action.kind == GET and isinstance(result.value, bytes)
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
                violation = f'(X20) in a pipeline, "{second}" (version {version}) overtook "{first}" ({before})'
                return Judgement(f"{violation} on node {call.node} at {call.start:.6f} s", [earlier, number])
            last[call.pipeline, call.incarnation] = (number, version)
    return None
