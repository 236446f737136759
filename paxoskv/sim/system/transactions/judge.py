"""Checks the calls on the keys that transactions use: at most once, definite errors, and strict serializability."""

from collections.abc import Iterator, Sequence
from typing import Final

from paxoskv import check
from paxoskv.check import ModelOperation
from paxoskv.check.transactions.history import LIST_APPEND
from paxoskv.check.transactions.text import explain
from paxoskv.core.text import words
from paxoskv.sim.engine.simulation import Failure
from paxoskv.sim.system.transactions.calls import Call, Step, holds, tokens_of
from paxoskv.sim.system.transactions.model import WRITES, Effect, Observations, Store

_BUDGET: Final = 100_000
_HIDDEN_MAXES: Final = (0, 1, 2, 3, 5, None)
_EARLY_EXPIRY_S: Final = 1.0
_STEPS_SHOWN: Final = 6


def judge(calls: Sequence[Call], trusts_clocks: bool) -> Failure | None:
    """Return the first violation. A history that the checker cannot decide is one too."""
    failure = _check_tokens(calls) or _check_versions(calls) or _check_refusals(calls)
    possible = [call for call in calls if call.outcome != "failed"]
    return failure or _check_lists(possible) or _search(possible, trusts_clocks)


def _check_tokens(calls: Sequence[Call]) -> Failure | None:
    writers = {action.token: call for call in calls for action in call.actions}
    for reader in calls:
        for reply in reader.replies:
            tokens = tokens_of(reply.value)
            for token in tokens:
                writer = writers[token]
                if (count := tokens.count(token)) > 1:
                    return Failure("duplicate", f"{writer} took effect {count} times\n  as seen by {reader}")
                if writer.is_rejected:
                    return Failure(
                        "indefinite", f"{writer} got a definite error and took effect\n  as seen by {reader}"
                    )
    return None


def _check_versions(calls: Sequence[Call]) -> Failure | None:
    """Require that a key's value and its version determine each other."""
    first: dict[tuple[bytes, bytes | int | None], tuple[bytes | None, int, Call]] = {}
    for call in calls:
        for key, token, version in call.versions():
            if (token is None) != (version == 0):
                return Failure("illegal", f"only an absent key has version 0, but not in {call}")
            for name in (token, version):
                *state, other = first.setdefault((key, name), (token, version, call))
                if state != [token, version]:
                    return Failure("illegal", f"these disagree on a version of {words(key)}:\n  {other}\n  {call}")
    return None


def _check_refusals(calls: Sequence[Call]) -> Failure | None:
    for call in calls:
        if call.refused is not None and holds(call.actions[call.refused].condition, call.replies[0]):
            return Failure("illegal", f"a condition has failed although it holds: {call}")
    return None


def _check_lists(calls: Sequence[Call]) -> Failure | None:
    """If lists only grow, the dependency checker applies, which names the anomaly. It ignores versions and lengths."""
    transactions = []
    for call in calls:
        steps: list[tuple[str, str, object]] = []
        for kind, key, operand in call.steps():
            if kind == "is":
                steps.append(("r", key.decode(), tuple([token.decode() for token in tokens_of(operand)])))
            elif kind == "append":
                steps.append(("append", key.decode(), words(operand)))
            elif kind in WRITES:
                return None
        times = call.start, call.finish
        transactions.append(check.Transaction(call.number, call.client, *times, call.outcome, tuple(steps)))
    result = check.check_transactions(check.TransactionHistory(LIST_APPEND, transactions), budget=_BUDGET)
    if not result.anomalies:
        return None
    return Failure("illegal", "\n  ".join([result.headline, *explain(result.anomalies[0], "s")]))


def _search(calls: Sequence[Call], trusts_clocks: bool) -> Failure | None:
    seen = Observations(calls)
    keys = sorted({action.key for call in calls for action in call.actions})
    history = [operation for call in calls for operation in _operations_of(call, seen, trusts_clocks)]
    # Unanswered writes make the full search exponential. Few take effect unseen, so such orders are tried first.
    for hidden_max in _HIDDEN_MAXES:
        result = check.check(check.ModelHistory(Store(keys, seen, hidden_max), history), budget=_BUDGET)
        if result.verdict is check.Verdict.OK or not history:
            return None
    if not result.violations:
        return Failure("undecided", f"the search for a serial order of {len(calls)} calls has exhausted its budget")
    example = result.violations[0].counterexample
    assert example is not None
    lines = [
        f"NOT strictly serializable. The longest valid order has {len(example.order)} calls, and ends with:",
        *[f"    {step}" for step in example.steps[-_STEPS_SHOWN:]],
        f"  It leaves {example.state}. None of these can follow:",
        *[f"    {step}" for step in example.blocked[:_STEPS_SHOWN]],
    ]
    return Failure("illegal", "\n".join(lines))


def _operations_of(call: Call, seen: Observations, trusts_clocks: bool) -> Iterator[ModelOperation]:
    """Yield the call, and for each of its TTLs a delete that may happen at any time once the TTL is about to end."""
    steps, finish = tuple(call.steps()), call.finish
    if call.outcome == "unknown":
        # A call whose token was read has taken effect by then, and the search must place it.
        times = [seen.seen_by[action.token] for action in call.actions if action.token in seen.seen_by]
        finish = max(call.start, min(times)) if times else None
    text = f"{call}, unanswered but seen" if finish is not None and call.outcome == "unknown" else str(call)
    outcome = "unknown" if finish is None else "ok"
    yield ModelOperation(call.number, call.client, "call", call.start, finish, outcome, Effect(steps, text, not finish))
    for _, key, token, _, ttl in call.actions:
        if ttl is not None and not call.is_rejected:
            start = call.start + (max(ttl - _EARLY_EXPIRY_S, 0.0) if trusts_clocks else 0.0)
            effect = Effect((Step("starts with", key, token), Step("delete", key)), words("expiry of", key, token))
            yield ModelOperation(-call.number, "cluster", "expiry", start, None, "unknown", effect)
