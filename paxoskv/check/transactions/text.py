"""Formats transactions for messages and reports."""

import json
from typing import Any, Final

from paxoskv.check.sentences import name, printable, seconds
from paxoskv.check.transactions.history import Literal, Step, Transaction
from paxoskv.check.transactions.levels import LEVELS, find_level
from paxoskv.check.transactions.result import Anomaly, TransactionResult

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


def describe_steps(transaction: Transaction) -> list[str]:
    """A transaction's reads and writes, up to a limit."""
    steps = [describe_step(step, transaction.outcome == "ok") for step in transaction.steps[:_STEPS_MAX]]
    omitted = len(transaction.steps) - len(steps)
    return [*steps, f"and {omitted:,} more steps"] if omitted else steps


def describe_interval(transaction: Transaction, unit: str) -> str:
    """When a transaction ran, and its outcome unless it committed."""
    start = seconds(transaction.start, unit)
    if transaction.outcome == "unknown" or transaction.finish is None:
        return f"from {start} on, {'failed' if transaction.outcome == 'failed' else 'unanswered'}"
    text = f"{start.removesuffix(' s')} to {seconds(transaction.finish, unit)}"
    return text + (", failed" if transaction.outcome == "failed" else "")


def describe(transaction: Transaction, unit: str) -> str:
    """The label, client, time interval and steps."""
    steps = "; ".join(describe_steps(transaction)) or "no steps"
    return (
        f"{label(transaction)} by client {name(transaction.client)} ({describe_interval(transaction, unit)}): {steps}"
    )


def explain(anomaly: Anomaly, unit: str) -> list[str]:
    """An anomaly for a terminal: its sentence, its transactions, and one sentence per edge."""
    count = f" (1 of {anomaly.count:,})" if anomaly.count is not None and anomaly.count > 1 else ""
    return [f"{anomaly.name}{count}: {anomaly.sentence}", *(f"    {line}" for line in _details(anomaly, unit))]


def _details(anomaly: Anomaly, unit: str) -> list[str]:
    lines = [describe(transaction, unit) for transaction in anomaly.transactions[:_TRANSACTIONS_MAX]]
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
