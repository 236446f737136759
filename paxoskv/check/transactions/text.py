"""Formats transactions for messages and reports."""

import json
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.check.sentences import count_of, name, printable, seconds
from paxoskv.check.transactions.history import Literal, Step, Transaction
from paxoskv.check.transactions.levels import LEVELS, find_level
from paxoskv.check.transactions.result import Anomaly, Edge, TransactionResult

_ELEMENTS_MAX: Final = 12
_CHARACTERS_MAX: Final = 60
_STEPS_MAX: Final = 20
_TRANSACTIONS_MAX: Final = 20
_CASES_MAX: Final = 6


def show(value: Any) -> str:
    """A key, value or list in Jepsen's notation. Long ones keep both ends."""
    if isinstance(value, tuple):
        half = _ELEMENTS_MAX // 2
        if len(value) > _ELEMENTS_MAX:
            return f"{show(value[:half])[:-1]} ... {show(value[-half:])[1:]}"
        return f"[{' '.join(map(show, value))}]"
    if value is None:
        return "nil"
    if isinstance(value, Literal):
        text = value.text
    else:
        text = json.dumps(value, ensure_ascii=False) if isinstance(value, str | bool) else repr(value)
    half = _CHARACTERS_MAX // 2
    return printable(text if len(text) <= _CHARACTERS_MAX else f"{text[:half]}...{text[-half:]}")


def show_key(key: Any) -> str:
    """A key in a sentence. A bare number would look like a value."""
    return f"key {show(key)}" if type(key) is int else show(key)


def label(transaction: Transaction) -> str:
    """The name by which sentences refer to a transaction."""
    return f"T{transaction.number}"


def describe_step(step: Step, is_answered: bool) -> str:
    """One read or write."""
    action, key, value = step
    if action == "r":
        return f"read {show_key(key)}" + (f" = {show(value)}" if is_answered else "")
    if action == "transfer":
        return f"transfer {show(value)} from {show(key[0])} to {show(key[1])}"
    return f"{'append' if action == 'append' else 'write'} {show(value)} to {show_key(key)}"


def edge_steps(cycle: Sequence[Edge], position: int) -> set[int | None]:
    """The indexes of the steps on which the two edges of a cycle's transaction rest."""
    return {cycle[position - 1].target_step, cycle[position].source_step} if cycle else set()


def select_steps(transaction: Transaction, cycle: Sequence[Edge], position: int) -> list[int]:
    """The indexes of the steps to show, up to a limit. In a cycle, only the keys of the adjoining edges matter.

    An edge can depend on more than its own two steps, such as on the read before an overwrite.
    """
    steps, essential = transaction.steps, edge_steps(cycle, position)
    indexes = list(range(len(steps)))
    if cycle:
        keys = cycle[position - 1].key, cycle[position].key
        indexes = [index for index in indexes if index in essential or show(steps[index][1]) in keys]
    return sorted(sorted(indexes, key=lambda index: index not in essential)[:_STEPS_MAX])


def describe_interval(transaction: Transaction, unit: str) -> str:
    """When a transaction ran, and its outcome unless it committed."""
    start = seconds(transaction.start, unit)
    if transaction.outcome == "unknown" or transaction.finish is None:
        return f"from {start} on, {'failed' if transaction.outcome == 'failed' else 'unanswered'}"
    text = f"{start.removesuffix(' s')} to {seconds(transaction.finish, unit)}"
    return text + (", failed" if transaction.outcome == "failed" else "")


def describe(transaction: Transaction, unit: str, cycle: Sequence[Edge] = (), position: int = 0) -> str:
    """The label, client, time interval and steps. `position` is the transaction's index in `cycle`."""
    shown = select_steps(transaction, cycle, position)
    parts = [describe_step(transaction.steps[index], transaction.outcome == "ok") for index in shown]
    if omitted := len(transaction.steps) - len(shown):
        parts.append(f"{count_of(omitted, 'step')} not shown")
    steps = "; ".join(parts) or "no steps"
    return (
        f"{label(transaction)} by client {name(transaction.client)} ({describe_interval(transaction, unit)}): {steps}"
    )


def explain(anomaly: Anomaly, unit: str) -> list[str]:
    """An anomaly for a terminal: its sentence, its transactions, and one sentence per edge."""
    count = f" (1 of {anomaly.count:,})" if anomaly.count is not None and anomaly.count > 1 else ""
    return [f"{anomaly.name}{count}: {anomaly.sentence}", *(f"    {line}" for line in _details(anomaly, unit))]


def _details(anomaly: Anomaly, unit: str) -> list[str]:
    shown = anomaly.transactions[:_TRANSACTIONS_MAX]
    lines = [describe(transaction, unit, anomaly.cycle, position) for position, transaction in enumerate(shown)]
    lines += [f"{number}. {edge.sentence}" for number, edge in enumerate(anomaly.cycle[:_TRANSACTIONS_MAX], 1)]
    if len(anomaly.transactions) > _TRANSACTIONS_MAX:
        lines.append(f"and {len(anomaly.transactions) - _TRANSACTIONS_MAX:,} more transactions; --json shows all")
    for number, case in enumerate(anomaly.cases[:_CASES_MAX], 1):
        lines += [f"Case {number}: {case.sentence}", *(f"    {line}" for line in _details(case, unit))]
    if len(anomaly.cases) > _CASES_MAX:
        lines.append(f"and {len(anomaly.cases) - _CASES_MAX:,} more cases, which --json and --html show")
    return lines


def describe_weaker_level(result: TransactionResult) -> list[str]:
    """A sentence about the levels below a violated one, if there are any."""
    if result.weaker_level is not None:
        return [f"The strongest weaker level that was confirmed is {result.weaker_level}."]
    has_weaker = result.anomalies and find_level(result.consistency) != LEVELS[-1]
    return ["No weaker level was confirmed."] if has_weaker else []
