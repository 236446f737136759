"""Checks a history of transactions against a consistency level."""

import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from paxoskv.check.checker import BUDGET
from paxoskv.check.key_value.normal import OutOfBudget, Tick
from paxoskv.check.transactions.bank import Bank, TooLarge
from paxoskv.check.transactions.cycles import find_cycles
from paxoskv.check.transactions.doubts import doubt_about_pass
from paxoskv.check.transactions.findings import Findings
from paxoskv.check.transactions.history import BANK, LIST_APPEND, TransactionHistory
from paxoskv.check.transactions.levels import (
    BANK_LEVELS,
    LEVELS,
    STRICT_SERIALIZABLE,
    Isolation,
    Level,
    Ordering,
    find_level,
)
from paxoskv.check.transactions.links import CYCLE_NAMES
from paxoskv.check.transactions.list_append import ListAppend
from paxoskv.check.transactions.open_orders import decide_open_orders
from paxoskv.check.transactions.progress import Progress, TimedOut
from paxoskv.check.transactions.result import NO_VALID_ORDER, Anomaly, TransactionResult
from paxoskv.check.transactions.rw_register import RwRegister
from paxoskv.check.transactions.sessions import add_session_edges, find_sessions
from paxoskv.check.transactions.text import label
from paxoskv.check.transactions.validation import InvalidTransaction, check_history
from paxoskv.check.verdict import Verdict

_WEAKEST_VIOLATED: Final = {
    **dict.fromkeys(("G1a", "G1b", "G1c"), Isolation.READ_COMMITTED),
    **dict.fromkeys(
        ("G-single", "G-nonadjacent", "lost-update", "wrong-total", "negative-balance"), Isolation.SNAPSHOT
    ),
    "G2-item": Isolation.SERIAL,
}
"""The weakest isolation that an anomaly is known to rule out. It saves checking the levels from there on."""
_WEAKER_BUDGET_SHARE: Final = 10
_WEAKER_S: Final = 10.0
"""The weaker levels may take this long, and twice the time of the check itself."""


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
        consistency: "strict-serializable", "strong-snapshot-isolation", "serializable", "snapshot-isolation",
            "read-committed" or "read-uncommitted", or one of the last four after "strong-session-". Elle's other names
            are accepted.
        overdrafts: Whether a bank may have negative balances. With None, a read of one makes the verdict unknown.
        budget: The number of states that the search may visit. If it needs more, the verdict is ok but not confirmed.
        timeout: Seconds after which the check stops, or None for no limit. The verdict is then unknown, unless an
            anomaly has been found.
        tick: Called from time to time with the number of steps done since its last call.

    Returns:
        The verdict, with one example of each anomaly.

    Raises:
        ValueError: The history does not fit its model, for example because a written value is not unique. Also raised
            for an unknown level, a negative timeout, a bank at a level that does not apply to it, or overlapping
            transactions of one client at a strong session level.
        TypeError: `history` is not a `TransactionHistory`.
    """
    if not isinstance(history, TransactionHistory):
        raise TypeError(
            f"expected transactions, not a {type(history).__name__}; for single operations, use check or "
            "assert_linearizable"
        )
    level = find_level(consistency)
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"timeout must be at least 0 seconds, not {timeout}")
    if history.model == BANK and not level.applies_to_bank:
        raise ValueError(BANK_LEVELS)
    began = time.perf_counter()
    result = _Check(history, level, budget, Progress(timeout, tick)).run(overdrafts)
    if result.anomalies and not result.timed_out:
        spent = time.perf_counter() - began
        progress = Progress(min(_WEAKER_S + 2 * spent, math.inf if timeout is None else timeout - spent), tick)
        result.weaker_level = _find_weaker_level(history, result, overdrafts, budget // _WEAKER_BUDGET_SHARE, progress)
    result.seconds = time.perf_counter() - began
    return result


def _find_weaker_level(
    history: TransactionHistory, failure: TransactionResult, overdrafts: bool | None, budget: int, progress: Progress
) -> str | None:
    """The first level below the violated one at which the history is confirmed."""
    violated, names = find_level(failure.consistency), {anomaly.name for anomaly in failure.anomalies}
    for level in LEVELS:
        is_ruled_out = any(_WEAKEST_VIOLATED[name] <= level.isolation for name in names & _WEAKEST_VIOLATED.keys())
        if not level.is_weaker_than(violated) or is_ruled_out or (history.model == BANK and not level.applies_to_bank):
            continue
        if level.ordering is Ordering.SESSION and failure.clients == len(history):
            continue
        with contextlib.suppress(InvalidTransaction, MemoryError):  # A session level refuses overlapping transactions.
            result = _Check(history, level, budget, progress).run(overdrafts)
            if result.confirmed:
                return level.name
            names |= {anomaly.name for anomaly in result.anomalies}
    return None


class _Check:
    def __init__(
        self, history: TransactionHistory, level: Level, budget: int, progress: Progress, *, tries_stronger: bool = True
    ) -> None:
        self._tries_stronger = tries_stronger
        self._level = level
        self._history = history
        self._budget = budget
        self._progress = progress
        self._findings = Findings(history.transactions)
        self._cycles: dict[str, Anomaly] = {}
        self._result = TransactionResult(Verdict.UNKNOWN, history.model, level.name)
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
        cycles = [self._cycles[name] for name in CYCLE_NAMES if name in self._cycles]
        result.anomalies += [*self._findings.anomalies(), *cycles]
        if result.anomalies:
            result.verdict, result.reason = Verdict.ILLEGAL, ""
            if result.timed_out:
                result.warnings.append("timed out, so there may be other anomalies and shorter cycles")
        elif result.verdict is Verdict.OK and (doubt := doubt_about_pass(history, self._level)):
            result.warnings.append(f"{doubt}, so the pass proves little")
        return result

    def _check_dependencies(self) -> None:
        history, level, progress = self._history, self._level, self._progress
        sessions = find_sessions(history, progress) if level.ordering is Ordering.SESSION else []
        if level.ordering is Ordering.SESSION and not sessions:
            self._result.warnings.append(
                "no client began a transaction after another had committed, so no session was checked"
            )
        inference = (ListAppend if history.model == LIST_APPEND else RwRegister)(history, level, progress)
        self._findings = inference.findings
        inference.run()
        find_cycles(inference.graph, history.transactions, level, progress, self._cycles)
        # Only now, so that a cycle is blamed on a session only if there is none without.
        if sessions and not self._cycles:
            add_session_edges(inference, sessions)
            find_cycles(inference.graph, history.transactions, level, progress, self._cycles)
        if not self._cycles and not self._findings.anomalies():
            self._confirm(
                lambda: decide_open_orders(inference, self._budget, self._holds_at_stronger_level), "explains all reads"
            )

    def _holds_at_stronger_level(self, budget: int) -> bool:
        """Whether a level that implies this one is confirmed. It leaves fewer orders open, so its search is shorter."""
        history = self._history
        # Real time does not imply sessions, because it takes a client's transactions at equal times as concurrent.
        is_useful = {
            Ordering.NONE: True,
            Ordering.SESSION: self._level.ordering is Ordering.SESSION or self._result.clients < len(history),
            Ordering.REAL_TIME: history.has_real_time and self._level.ordering is not Ordering.SESSION,
        }
        for level in reversed(LEVELS) if self._tries_stronger else ():
            if self._level.is_weaker_than(level) and is_useful[level.ordering]:
                with contextlib.suppress(InvalidTransaction, MemoryError):
                    if _Check(history, level, budget, self._progress, tries_stronger=False).run(None).confirmed:
                        return True
                self._progress.report(0)  # That check hides a timeout.
        return False

    def _check_bank(self, overdrafts: bool | None) -> None:
        result = self._result
        bank = Bank(self._history, overdrafts, self._progress)
        self._findings = bank.findings
        bank.check_reads()
        result.warnings += bank.warnings
        if self._findings.anomalies():
            return
        # Transfers read nothing, so a bank that satisfies snapshot isolation is also serializable.
        goal = "explains all reads without an overdraft" if overdrafts is False else "explains all reads"
        self._confirm(lambda: self._search_bank(bank, goal), goal)
        if bank.open_question:
            result.verdict, result.confirmed, result.reason = Verdict.UNKNOWN, False, bank.open_question

    def _search_bank(self, bank: Bank, goal: str) -> Anomaly | None:
        # Most stores respect real time even where they do not promise it, and that leaves far fewer choices.
        is_strict = self._level.ordering is Ordering.REAL_TIME
        dead_end = bank.search(self._budget, respects_real_time=True)
        if dead_end is not None and not is_strict:
            dead_end = bank.search(self._budget // 2, respects_real_time=False)
        if dead_end is None:
            return None
        nearby = tuple(self._history.transactions[index] for index in dead_end.nearby)
        sentence = (
            f"No order of the transactions {goal}. The longest attempt ended after {dead_end.placed:,} of "
            f"them, among {', '.join(map(label, nearby))}."
        )
        return Anomaly(NO_VALID_ORDER, sentence, nearby)

    def _confirm(self, search: Callable[[], Anomaly | None], goal: str) -> None:
        """Settle a history in which no anomaly was found. A search that gives up leaves that verdict."""
        result = self._result
        try:
            anomaly = search()
        except OutOfBudget:
            result.reason = f"the search for an order that {goal} ran out of its budget; raise --budget"
        except TooLarge as error:
            result.reason = str(error)
        else:
            result.confirmed = anomaly is None
            result.anomalies += [] if anomaly is None else [anomaly]
        result.verdict = Verdict.OK
        if result.confirmed and self._level.ordering is Ordering.REAL_TIME and not self._history.has_real_time:
            holds = "is serializable" if self._level.isolation is Isolation.SERIAL else "satisfies snapshot isolation"
            result.confirmed, result.reason = False, f"the history {holds}, but says nothing about real time"
