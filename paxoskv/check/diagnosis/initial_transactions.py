"""Detects histories of transactions that fail only because their registers did not start empty."""

import copy
import json
from collections.abc import Callable, Iterator

from paxoskv.check.formats.reading import complete_transactions
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.transactions.history import RW_REGISTER, Atom, Literal, TransactionHistory
from paxoskv.check.transactions.result import TransactionResult
from paxoskv.check.verdict import Verdict


def suggest_for_transactions(
    history: TransactionHistory, result: TransactionResult, check: Callable[[TransactionHistory], TransactionResult]
) -> str | None:
    """An argument for `--initial` with which the history passes `check`, if its reads suggest one."""
    if history.model != RW_REGISTER or result.timed_out:
        return None
    if all(anomaly.name != "garbage-read" for anomaly in result.anomalies):
        return None
    for initial in _candidates(history):
        assumed = copy.copy(history)
        try:
            complete_transactions(assumed, initial, {})
        except Unreadable:
            continue
        return initial if check(assumed).verdict is Verdict.OK else None
    return None


def _candidates(history: TransactionHistory) -> Iterator[str]:
    """One value for all registers if the reads allow that, then a map. A read of an unwritten value shows the start."""
    written = {(key, value) for each in history for action, key, value in each.steps if action != "r"}
    committed = (step for each in history if each.outcome == "ok" for step in each.steps)
    starts: dict[Atom, Atom | None] = {}
    for action, key, value in committed:
        is_unexplained = action == "r" and key not in history.initial and (key, value) not in written
        if is_unexplained and starts.setdefault(key, value) != value:
            return
    values = {_to_edn(key): _to_edn(value) for key, value in starts.items() if value is not None}
    if len(values) == len(starts) and len(set(values.values())) == 1:
        yield next(iter(values.values()))
    if values:
        yield "{" + ", ".join(f"{key} {value}" for key, value in values.items()) + "}"


def _to_edn(atom: Atom) -> str:
    return atom.text if isinstance(atom, Literal) else json.dumps(atom, ensure_ascii=False)
