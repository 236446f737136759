"""Checks recorded transactions for at-most-once execution, definite errors, versions and strict serializability.

The direct checks come first, because they explain a violation best. They need to know which writes have produced a
value. The search for a serial order decides without that, but is faster with it.
"""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from paxoskv import check
from paxoskv.check import ModelOperation
from paxoskv.check.history import Answer
from paxoskv.check.transactions.history import LIST_APPEND
from paxoskv.check.transactions.text import explain
from paxoskv.core.text import text, words
from paxoskv.sim.history.model import Effect, Observations, Store, Tokenizer, is_number
from paxoskv.sim.history.transaction import EXISTS, WRITES, Access, Action, RecordedTransaction, Reply

_GAPS: Final = (0, 1, 2, 3, 5, None)
_EARLY_EXPIRY_S: Final = 1.0
_STEPS_SHOWN: Final = 6

_Calls = Sequence[RecordedTransaction]


class Violation(NamedTuple):
    """A failed check. Its `kind` is "duplicate", "indefinite", "illegal" or "undecided"."""

    kind: str
    message: str
    calls: Sequence[int] = ()
    """The numbers of the calls that show it."""


def judge(calls: _Calls, token: re.Pattern[bytes] | None, trusts_clocks: bool, budget: int) -> Violation | None:
    """Return the first violation. A history that the search cannot decide within `budget` states is one too.

    `token` matches each token in a value. It is None if values cannot be split, as after increments. With
    `trusts_clocks`, a key may expire only shortly before its TTL ends, and otherwise at any time.
    """
    tokens_of = partial(_split, token)
    possible = [call for call in calls if call.outcome != "failed"]
    return (
        _check_tokens(calls, tokens_of)
        or _check_versions(calls, tokens_of)
        or _check_refusals(calls)
        or (_check_lists(possible, tokens_of, budget) if token else None)
        or _search(possible, Observations(possible, tokens_of), trusts_clocks, budget)
    )


def _split(token: re.Pattern[bytes] | None, value: Answer) -> list[bytes]:
    return token.findall(value) if token and isinstance(value, bytes) else []


def _check_tokens(calls: _Calls, tokens_of: Tokenizer) -> Violation | None:
    writers = {action.token: call for call in calls for action in call.actions}
    for reader in calls:
        for reply in reader.replies:
            tokens = tokens_of(reply.value)
            for token in tokens:
                if (writer := writers.get(token)) is None:
                    return Violation("illegal", f"nobody has written {words(token)}: {reader}", [reader.number])
                if (count := tokens.count(token)) > 1:
                    kind, what = "duplicate", f"took effect {count} times"
                elif writer.is_rejected:
                    kind, what = "indefinite", "got a definite error and took effect"
                else:
                    continue
                return Violation(kind, f"{writer} {what}\n  as seen by {reader}", [writer.number, reader.number])
    return None


def _check_versions(calls: _Calls, tokens_of: Tokenizer) -> Violation | None:
    """Require that a key's last token and its version determine each other."""
    first: dict[tuple[bytes, bytes | int], tuple[bytes, int, RecordedTransaction]] = {}
    for call in calls:
        for kind, key, operand, version, _ in call.accesses():
            if version is None or kind == "exists":
                continue
            if (operand is None) != (version == 0):
                return Violation("illegal", f"only an absent key has version 0, but not in {call}", [call.number])
            for token in tokens_of(operand)[-1:]:
                for name in (token, version):
                    *state, other = first.setdefault((key, name), (token, version, call))
                    if state != [token, version]:
                        message = f"these disagree on a version of {words(key)}:\n  {other}\n  {call}"
                        return Violation("illegal", message, [other.number, call.number])
    return None


def _check_refusals(calls: _Calls) -> Violation | None:
    for call in calls:
        if call.refused is not None and _is_allowed(call.actions[call.refused], call.replies[0]):
            return Violation("illegal", f"a condition has failed although it holds: {call}", [call.number])
    return None


def _is_allowed(action: Action, found: Reply) -> bool:
    if action.kind == "incr" and not is_number(found.value):
        return False
    if action.condition in (0, EXISTS):
        return (found.value is None) == (action.condition == 0)
    return action.condition in (None, found.value, found.version)


def _check_lists(calls: _Calls, tokens_of: Tokenizer, budget: int) -> Violation | None:
    """If lists only grow, the dependency checker applies, which names the anomaly. It ignores versions and lengths."""
    transactions = []
    for call in calls:
        steps: list[tuple[str, str, object]] = []
        for kind, key, operand, _, _ in call.accesses():
            if kind == "is":
                steps.append(("r", text(key), tuple(map(text, tokens_of(operand)))))
            elif kind == "append":
                steps.append(("append", text(key), words(operand)))
            elif kind in WRITES:
                return None
        times = call.start, call.finish
        transactions.append(check.Transaction(call.number, call.client, *times, call.outcome, tuple(steps)))
    result = check.check_transactions(check.TransactionHistory(LIST_APPEND, transactions), budget=budget)
    if not result.anomalies:
        return None
    anomaly = result.anomalies[0]
    message = "\n  ".join([result.headline, *explain(anomaly, "s")])
    return Violation("illegal", message, [each.number for each in anomaly.transactions])


def _search(calls: _Calls, seen: Observations, trusts_clocks: bool, budget: int) -> Violation | None:
    keys = sorted({action.key for call in calls for action in call.actions})
    history = [operation for call in calls for operation in _operations_of(call, seen, trusts_clocks)]
    if not any([operation.answered for operation in history]):
        return None
    # Unanswered writes make the full search exponential. Few take effect unseen, so such orders are tried first.
    has_tried_fewer = False
    for gap_max in _GAPS:
        result = check.check(check.ModelHistory(Store(keys, seen, gap_max), history), budget=budget)
        if result.verdict is check.Verdict.OK:
            return None
        if result.verdict is check.Verdict.UNKNOWN and not has_tried_fewer:
            has_tried_fewer = True
            if _is_legal_with_fewer_calls(Store(keys, seen, None), history, budget):
                return None
    if not result.violations:
        return Violation("undecided", f"the search for a serial order of {len(calls)} calls has exhausted its budget")
    example = result.violations[0].counterexample
    assert example is not None
    steps, blocked = example.steps[-_STEPS_SHOWN:], example.blocked[:_STEPS_SHOWN]
    lines = [
        f"NOT strictly serializable. The longest valid order has {len(example.order)} calls, and ends with:",
        *[f"    {step}" for step in steps],
        f"  It leaves {example.state}. None of these can follow:",
        *[f"    {step}" for step in blocked],
    ]
    return Violation("illegal", "\n".join(lines), [abs(step.operation.number) for step in (*steps, *blocked)])


def _is_legal_with_fewer_calls(store: Store, history: Sequence[ModelOperation], budget: int) -> bool:
    """Search for an order that leaves out most unanswered calls, which need not have taken effect.

    It begins with none of them. Wherever the search gets stuck, it adds the latest one that could help there. A result
    of False proves nothing.
    """
    # Expiries have negative numbers. They stay, because each applies to only one value.
    spare = sorted([each for each in history if not each.answered and each.number > 0], key=lambda each: -each.start)
    while True:
        left_out = {each.number for each in spare}
        kept = [each for each in history if each.number not in left_out]
        result = check.check(check.ModelHistory(store, kept), budget=budget)
        if not result.violations:
            return result.verdict is check.Verdict.OK
        example = result.violations[0].counterexample
        assert example is not None
        blocked = [step.operation for step in example.blocked]
        keys = {access.key for each in blocked for access in each.argument.accesses}
        end = max([each.finish or each.start for each in blocked], default=0.0)
        for each in spare:
            if each.start <= end and any([one.kind in WRITES and one.key in keys for one in each.argument.accesses]):
                spare.remove(each)
                break
        else:
            return False


def _operations_of(call: RecordedTransaction, seen: Observations, trusts_clocks: bool) -> Iterator[ModelOperation]:
    """Yield the call, and for each of its TTLs a delete that may happen at any time once the TTL is about to end."""
    finish = call.finish
    if call.outcome == "unknown":
        # A call whose token was read has taken effect by then, and the search must place it.
        times = [seen.seen_by[action.token] for action in call.actions if action.token in seen.seen_by]
        finish = max(call.start, min(times)) if times else None
    effect = Effect(tuple(call.accesses()), finish is None, call)
    outcome = "unknown" if finish is None else "ok"
    yield ModelOperation(call.number, call.client, "call", call.start, finish, outcome, effect)
    for _, key, token, _, ttl in call.actions:
        if ttl is not None and not call.is_rejected:
            start = call.start + (max(ttl - _EARLY_EXPIRY_S, 0.0) if trusts_clocks else 0.0)
            accesses = Access("has the ttl of", key, token), Access("delete", key)
            effect = Effect(accesses, False, words("expiry of", key, token))
            yield ModelOperation(-call.number, "cluster", "expiry", start, None, "unknown", effect)
