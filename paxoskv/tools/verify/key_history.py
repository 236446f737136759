"""The verdict on the history of single-key operations."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from paxoskv import check
from paxoskv.tools.verify.histories import Heartbeat, worst

HISTORY_NAME: Final = "history.jsonl"
REPORT_NAME: Final = "report.html"


@dataclass(slots=True)
class KeyReport:
    """Whether every key is linearizable."""

    result: check.Result
    outcomes: dict[str, Counter[str]]
    """Operation counts by kind and outcome."""
    page: Path
    """The HTML report."""

    @property
    def verdict(self) -> check.Verdict:
        """The checker's verdict, except that a history without a write proves nothing."""
        return worst([self.result.verdict, check.Verdict.OK if self.writes else check.Verdict.UNKNOWN])

    @property
    def writes(self) -> int:
        """The number of acknowledged calls that stored a value. A delete also succeeds on an absent key."""
        return sum(counts["ok"] for kind, counts in self.outcomes.items() if kind not in ("get", "delete"))

    @property
    def violations(self) -> list[str]:
        """One sentence for each key that is not linearizable."""
        return [key.sentence for key in self.result.violations]

    @property
    def seconds(self) -> float:
        """The duration of the check."""
        return self.result.seconds


def judge_keys(history: check.History, out: Path, source: str, say: Callable[[str], None]) -> KeyReport:
    """Check the history, and write a report beside it."""
    say(f"checking {len(history):,} operations")
    judged: list[check.KeyVerdict] = []
    tick = Heartbeat(lambda: say(f"searching for an order of key {len(judged) + 1} of {len(history.keys)}"))
    result = check.check(history, on_key=judged.append, tick=tick)
    check.write_html(out / REPORT_NAME, history, result, source=source)
    outcomes: dict[str, Counter[str]] = {}
    for operation in history:
        outcomes.setdefault(operation.kind, Counter())[operation.outcome] += 1
    return KeyReport(result, outcomes, out / REPORT_NAME)
