"""Checks a history of transactions against a consistency level."""

import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from paxoskv.check.checker import BUDGET
from paxoskv.check.key_value.normal import OutOfBudget, Tick
from paxoskv.check.transactions.bank import Bank, TooLarge
from paxoskv.check.transactions.cycles import find_cycles
from paxoskv.check.transactions.findings import Findings
from paxoskv.check.transactions.history import BANK, LIST_APPEND, TransactionHistory
from paxoskv.check.transactions.list_append import ListAppend
from paxoskv.check.transactions.order_search import DeadEnd, OrderSearch
from paxoskv.check.transactions.progress import Progress, TimedOut
from paxoskv.check.transactions.result import (
    CONSISTENCY_LEVELS,
    READ_COMMITTED,
    SNAPSHOT_ISOLATION,
    STRICT_SERIALIZABLE,
    Anomaly,
    TransactionResult,
)
from paxoskv.check.transactions.rw_register import RwRegister
from paxoskv.check.transactions.text import label
from paxoskv.check.transactions.validation import check_history
from paxoskv.check.verdict import Verdict

BANK_NEEDS_SNAPSHOTS: Final = "read committed allows a bank to show any total; use snapshot-isolation or a higher level"

_CYCLES: Final = ("G0", "G1c", "G-single", "G-nonadjacent", "G2-item")
_CYCLE_ORDER: Final = (*_CYCLES, *(f"{name}-realtime" for name in _CYCLES))

_Search = Callable[[int, bool], DeadEnd | None]
"""Takes a budget, and whether the order must respect real time. Returns None if there is an order."""


def check_transactions(
    history: TransactionHistory,
    *,
    consistency: str = STRICT_SERIALIZABLE,
    overdrafts: bool | None = None,
    budget: int = BUDGET,
    timeout: float | None = None,
    tick: Tick | None = None,
) -> TransactionResult:
    """Look for isolation anomalies that a consistency level forbids.

    An anomaly is reported in the result and is not raised. If none is found but the reads leave the order of writes
    open, a search tries to confirm the history by finding an order that explains it.

    Args:
        history: The transactions to check. To check a recorder's, pass its `history()`.
        consistency: "strict-serializable", "serializable", "snapshot-isolation" or "read-committed".
        overdrafts: Whether a bank may have negative balances. With None, a read of one makes the verdict unknown.
        budget: The number of states that the search may visit. If it needs more, the verdict is ok but not confirmed.
        timeout: Seconds after which the check stops, or None for no limit. The verdict is then unknown, unless an
            anomaly has been found.
        tick: Called from time to time with the number of steps done since its last call.

    Returns:
        The verdict, with one example of each anomaly.

    Raises:
        ValueError: The history does not fit its model, for example because a written value is not unique. Also raised
            for an unknown level, a negative timeout, or a bank at "read-committed".
        TypeError: `history` is not a `TransactionHistory`.
    """
    if not isinstance(history, TransactionHistory):
        raise TypeError(
            f"expected transactions, not a {type(history).__name__}; for single operations, use check or "
            "assert_linearizable"
        )
    if consistency not in CONSISTENCY_LEVELS:
        raise ValueError(f"consistency is {consistency!r}; it must be one of {', '.join(CONSISTENCY_LEVELS)}")
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"timeout must be at least 0 seconds, not {timeout}")
    if history.model == BANK and consistency == READ_COMMITTED:
        raise ValueError(BANK_NEEDS_SNAPSHOTS)
    began = time.perf_counter()
    check = _Check(history, consistency, budget, Progress(timeout, tick))
    result = check.run(overdrafts)
    result.seconds = time.perf_counter() - began
    return result


class _Check:
    def __init__(self, history: TransactionHistory, consistency: str, budget: int, progress: Progress) -> None:
        self._history = history
        self._budget = budget
        self._progress = progress
        self._findings = Findings(history.transactions)
        self._cycles: dict[str, Anomaly] = {}
        self._result = TransactionResult(Verdict.UNKNOWN, history.model, consistency)
        self._result.outcomes = dict(Counter(each.outcome for each in history))
        self._result.clients = len({each.client for each in history})

    def run(self, overdrafts: bool | None) -> TransactionResult:
        history, result = self._history, self._result
        try:
            self._progress.report(0)
            check_history(history, self._progress.over(history))
            if not result.outcomes.get("ok"):
                result.reason = f"none of the {len(history):,} transactions committed, so the history proves nothing"
            elif history.model == BANK:
                self._check_bank(overdrafts)
            else:
                self._check_dependencies()
        except TimedOut:
            result.timed_out, result.reason = True, "timed out; raise --timeout"
        cycles = [self._cycles[name] for name in _CYCLE_ORDER if name in self._cycles]
        result.anomalies += [*self._findings.anomalies(), *cycles]
        if result.anomalies:
            result.verdict, result.reason = Verdict.ILLEGAL, ""
            if result.timed_out:
                result.warnings.append("timed out, so there may be other anomalies and shorter cycles")
        elif result.verdict is Verdict.OK:
            self._warn_about_weak_pass()
        return result

    def _check_dependencies(self) -> None:
        history, consistency = self._history, self._result.consistency
        inference = (ListAppend if history.model == LIST_APPEND else RwRegister)(history, consistency, self._progress)
        self._findings = inference.findings
        inference.run()
        find_cycles(inference.graph, history.transactions, consistency, self._progress, self._cycles)

        def search(budget: int, real_time: bool) -> DeadEnd | None:
            if not inference.open_orders():
                return None
            is_split = consistency == SNAPSHOT_ISOLATION
            return OrderSearch(inference, is_split=is_split, respects_real_time=real_time).run(budget)

        if not self._cycles and not self._findings.anomalies():
            self._confirm(search)

    def _check_bank(self, overdrafts: bool | None) -> None:
        result = self._result
        bank = Bank(self._history, overdrafts, self._progress)
        self._findings = bank.findings
        bank.check_reads()
        result.warnings += bank.warnings
        if self._findings.anomalies():
            return
        # Transfers read nothing, so a bank that satisfies snapshot isolation is also serializable.
        self._confirm(
            lambda budget, real_time: bank.search(budget, respects_real_time=real_time),
            "explains all reads without an overdraft" if overdrafts is False else "explains all reads",
        )
        if bank.open_question:
            result.verdict, result.confirmed, result.reason = Verdict.UNKNOWN, False, bank.open_question

    def _confirm(self, search: _Search, goal: str = "explains all reads") -> None:
        """Settle a history in which no anomaly was found. A search that gives up leaves that verdict."""
        result = self._result
        try:
            dead_end = self._run_search(search)
        except OutOfBudget:
            result.reason = f"the search for an order that {goal} ran out of its budget; raise --budget"
        except TooLarge as error:
            result.reason = str(error)
        else:
            result.confirmed = dead_end is None
            if dead_end is not None:
                nearby = tuple(self._history.transactions[index] for index in dead_end.nearby)
                sentence = (
                    f"No order of the transactions {goal}. The longest attempt ended after {dead_end.placed:,} of "
                    f"them, among {', '.join(map(label, nearby))}."
                )
                result.anomalies.append(Anomaly("no-valid-order", sentence, nearby))
        result.verdict = Verdict.OK
        if result.confirmed and result.consistency == STRICT_SERIALIZABLE and not self._history.has_real_time:
            result.confirmed, result.reason = False, "the history is serializable, but says nothing about real time"

    def _run_search(self, search: _Search) -> DeadEnd | None:
        if self._result.consistency == STRICT_SERIALIZABLE:
            return search(self._budget, True)
        # Most stores respect real time even where they do not promise it, and that leaves far fewer choices.
        try:
            if search(self._budget // 2, True) is None:
                return None
        except OutOfBudget:
            if self._history.model == BANK:
                raise  # Its other search is only for short histories, and takes longer.
        return search(self._budget // 2, False)

    def _warn_about_weak_pass(self) -> None:
        steps = (step for each in self._history if each.outcome == "ok" for step in each.steps)
        if not any(action == "r" for action, _, _ in steps):
            self._result.warnings.append("no committed transaction read anything, so the pass proves little")
