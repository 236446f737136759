"""Finds the reason why a pass may prove little."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from paxoskv.check.transactions.history import BANK, RW_REGISTER, TransactionHistory
from paxoskv.check.transactions.levels import Isolation, Level


def doubt_about_pass(history: TransactionHistory, level: Level) -> str | None:
    """Why a store that does nothing would pass too, if it would."""
    if history.model == RW_REGISTER and level.isolation is Isolation.READ_UNCOMMITTED:
        return f"at {level.name}, registers are checked only for values that nobody wrote"
    steps = [step for each in history if each.outcome == "ok" for step in each.steps]
    reads = [(key, result) for action, key, result in steps if action == "r"]
    if not reads:
        return "no committed transaction read anything"
    if history.model == BANK:
        has_changed = len(set(reads) | set(history.initial.items())) > len(
            {key for key, _ in reads} | set(history.initial)
        )
    else:
        has_changed = any(
            _or_none(result) != _or_none(history.initial.get(key)) for key, result in _external_reads(history)
        )
    if has_changed:
        return None
    return (
        "no write is known to have committed"
        if len(reads) == len(steps)
        else "no read shows another transaction's write"
    )


def _or_none(state: Any) -> Any:
    return None if state == () else state


def _external_reads(history: TransactionHistory) -> Iterator[tuple[Any, Any]]:
    """The key and result of each committed read, without the reader's own writes."""
    for transaction in history:
        own: Counter[Any] = Counter()
        for action, key, value in transaction.steps if transaction.outcome == "ok" else ():
            if action != "r":
                own[key] += 1
            elif not own[key]:
                yield key, value
            elif isinstance(value, tuple):
                yield key, value[: -own[key]]
