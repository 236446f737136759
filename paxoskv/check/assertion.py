"""The assertion that a history is linearizable."""

import tempfile
from pathlib import Path

from paxoskv.check.checker import BUDGET, check
from paxoskv.check.formats.jsonl import write_jsonl
from paxoskv.check.history import History
from paxoskv.check.model import ModelHistory
from paxoskv.check.model_recorder import ModelRecorder
from paxoskv.check.recorder import Recorder
from paxoskv.check.report import write_html
from paxoskv.check.sentences import describe, quote
from paxoskv.check.verdict import Verdict

Checkable = History | Recorder | ModelHistory | ModelRecorder

HISTORY_NAME = "history.jsonl"
REPORT_NAME = "history.html"
_KEYS_SHOWN_MAX = 20


class NotLinearizable(AssertionError):
    """The message explains the violations and gives the path of the report."""


def assert_linearizable(
    history: Checkable,
    directory: Path | None = None,
    budget: int = BUDGET,
    *,
    timeout: float | None = None,
    jobs: int = 1,
) -> None:
    """Raise NotLinearizable if `history` has a violation or is undecided. See `check` for the limits.

    On failure a report is written to `directory`, by default a new temporary one, and so is a key-value history.
    Raises ValueError if no call was answered, because such a history proves nothing.
    """
    __tracebackhide__ = True
    if isinstance(history, Recorder | ModelRecorder):
        history = history.history()
    if not len(history):
        raise ValueError("the history is empty: no call was recorded, so it proves nothing")
    result = check(history, budget=budget, timeout=timeout, jobs=jobs)
    if not result.answered:
        raise ValueError(f"none of the {len(history):,} calls was answered, so the history proves nothing")
    if result.verdict is Verdict.OK:
        return
    lines = ["the history is not linearizable" if result.violations else "no verdict on the history"]
    failing = [*result.violations, *(key for key in result.keys if key.verdict is Verdict.UNKNOWN)]
    for key in failing[:_KEYS_SHOWN_MAX]:
        lines.append(f"key {quote(key.key)}: {key.sentence}" if key.key else key.sentence)
        lines += [f"    {describe(operation, history.time_unit)}" for operation in key.witness]
        if key.counterexample is not None:
            lines += [f"    {line}" for line in key.counterexample.lines()]
    if len(failing) > _KEYS_SHOWN_MAX:
        lines.append(f"and {len(failing) - _KEYS_SHOWN_MAX:,} more keys")
    try:
        if directory is None:
            directory = Path(tempfile.mkdtemp(prefix="paxoskv-check-"))
        if isinstance(history, History):
            write_jsonl(directory / HISTORY_NAME, history)
        write_html(directory / REPORT_NAME, history, result)
        lines.append(f"report: {directory / REPORT_NAME}")
    except (OSError, UnicodeEncodeError) as error:
        # A failure to write the report must not hide the violation.
        lines.append(f"there is no report: {error}")
    raise NotLinearizable("\n".join(lines))
