"""The assertion that transactions satisfy a consistency level."""

import tempfile
from pathlib import Path

from paxoskv.check.checker import BUDGET
from paxoskv.check.formats.jsonl import write_jsonl
from paxoskv.check.recording.assertion import HISTORY_NAME, REPORT_NAME, warn
from paxoskv.check.report import write_html
from paxoskv.check.transactions.checker import check_transactions
from paxoskv.check.transactions.history import TransactionHistory
from paxoskv.check.transactions.levels import STRICT_SERIALIZABLE
from paxoskv.check.transactions.recorder import TransactionRecorder
from paxoskv.check.transactions.result import TransactionResult
from paxoskv.check.transactions.text import describe_weaker_level, explain
from paxoskv.check.verdict import Verdict


class NotConsistent(AssertionError):
    """Raised by `assert_consistent()` if transactions have an anomaly or are undecided.

    The message explains the anomalies and gives the path of the report.
    """


def assert_consistent(
    history: TransactionHistory | TransactionRecorder,
    directory: str | Path | None = None,
    *,
    consistency: str = STRICT_SERIALIZABLE,
    overdrafts: bool | None = None,
    budget: int = BUDGET,
    timeout: float | None = None,
) -> TransactionResult:
    """Check transactions, and raise an exception if they have an anomaly or are undecided.

    On failure, this writes the report `history.html`, and saves the history as `history.jsonl`. Doubts about a pass,
    including that it is not confirmed, are issued as `HistoryWarning`.

    Args:
        history: A history, or a recorder whose transactions so far are checked.
        directory: An existing directory for the files. By default, a temporary one is created on failure.
        consistency: The level to check, as in `check_transactions()`.
        overdrafts: Whether a bank may have negative balances. With None, a read of one leaves the history undecided.
        budget: The number of states that the search for a confirming order may visit.
        timeout: Seconds after which the check stops, or None for no limit.

    Returns:
        The result of a pass. Assert its `confirmed` attribute if finding no anomaly is not enough.

    Raises:
        NotConsistent: The history has an anomaly, or is undecided.
        ValueError: No transaction committed, or `check_transactions()` rejects the history or an argument.
        TypeError: The history does not hold transactions. Use `assert_linearizable()` for single operations.
    """
    __tracebackhide__ = True
    if isinstance(history, TransactionRecorder):
        history = history.history()
    result = check_transactions(history, consistency=consistency, overdrafts=overdrafts, budget=budget, timeout=timeout)
    if not result.outcomes.get("ok"):
        raise ValueError(result.reason)
    if result.verdict is Verdict.OK:
        for message in (*history.warnings, *result.warnings, *([] if result.confirmed else [result.reason])):
            warn(message)
        return result
    lines = [result.headline, *(line for anomaly in result.anomalies for line in explain(anomaly, history.time_unit))]
    lines += describe_weaker_level(result)
    try:
        directory = Path(tempfile.mkdtemp(prefix="paxoskv-check-") if directory is None else directory)
        write_jsonl(directory / HISTORY_NAME, history)
        write_html(directory / REPORT_NAME, history, result)
        lines.append(f"report: {directory / REPORT_NAME}")
    except (OSError, ValueError) as error:
        # A failure to write the report must not hide the anomaly.
        lines.append(f"there is no report: {error}")
    raise NotConsistent("\n".join(lines))
