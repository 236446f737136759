"""The verdict on the histories of the list-append and bank workloads."""

import math
import shlex
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from paxoskv import check
from paxoskv.check.transactions.history import BANK, LIST_APPEND
from paxoskv.tools.verify.histories import Heartbeat, worst, write_history
from paxoskv.tools.verify.transaction_workloads import Workload

HISTORY_NAMES: Final = {model: f"{model}.jsonl" for model in (LIST_APPEND, BANK)}
_COMMITS_MIN: Final = 10
_COMMITTED_SHARE_MIN: Final = 0.02
"""A pass needs this many commits of each essential kind of call, and this share of its calls."""


def check_command(out: Path, model: str) -> str:
    """Return the command that repeats the check of a workload's history."""
    options = "--no-overdrafts " if model == BANK else ""
    return f"paxoskv check {options}{shlex.quote(str(out / HISTORY_NAMES[model]))}"


def write_transactions(out: Path, workloads: Sequence[Workload], faults: Sequence[check.Fault]) -> None:
    """Write each workload's history."""
    for workload in workloads:
        write_history(out / HISTORY_NAMES[workload.model], _history_of(workload, faults))


@dataclass(slots=True)
class WorkloadReport:
    """The verdict on one workload."""

    workload: Workload
    out: Path
    result: check.TransactionResult

    @property
    def page(self) -> Path:
        """The HTML report."""
        return self.out / f"{self.workload.model}.html"

    @property
    def operations(self) -> int:
        """The number of transactions in the history."""
        return sum(self.result.outcomes.values())

    @property
    def violations(self) -> list[str]:
        """One sentence for each kind of anomaly."""
        return [f"{anomaly.name}: {anomaly.sentence}" for anomaly in self.result.anomalies]

    @property
    def shortfalls(self) -> list[str]:
        """One sentence for each essential kind of call that succeeded too rarely."""
        found = []
        for kind in self.workload.essential_kinds:
            counts = self.workload.outcomes.get(kind, Counter())
            needed = max(_COMMITS_MIN, math.ceil(_COMMITTED_SHARE_MIN * counts.total()))
            if counts["ok"] < needed:
                found.append(
                    f"only {counts['ok']:,} of {counts.total():,} {kind} calls succeeded; a pass needs {needed:,}"
                )
        return found

    @property
    def doubts(self) -> list[str]:
        """The reasons why a history without anomalies is not a pass."""
        # Without a time limit, the checker is undecided only if nothing committed, which is a shortfall.
        doubts = self.shortfalls
        if self.workload.final_reads_missed:
            doubts.append("not every key could be read through every node at the end")
        return doubts

    @property
    def caveats(self) -> list[str]:
        """The reasons why a pass is not a proof."""
        result = self.result
        caveats = []
        if result.verdict is check.Verdict.OK and not result.confirmed:
            # The checker's remedy is an option of `paxoskv check`.
            caveats.append(result.reason.replace("raise --budget", "`paxoskv check --budget` can search for longer"))
        if self.workload.final_reads_missed is None:
            caveats.append("the run ended before the final read, so lost writes may not show")
        return caveats

    @property
    def verdict(self) -> check.Verdict:
        """Illegal with an anomaly, and otherwise unknown with a doubt."""
        return worst([self.result.verdict, check.Verdict.UNKNOWN if self.doubts else check.Verdict.OK])

    @property
    def is_confirmed(self) -> bool:
        """Whether the verdict is ok, and a strictly serial order explains every read, including the final ones."""
        return self.verdict is check.Verdict.OK and not self.caveats

    def to_json(self) -> dict[str, Any]:
        """The workload's object under `transactions` in summary.json."""
        return {
            "verdict": self.verdict.value,
            "confirmed": self.is_confirmed,
            "outcomes": {name: self.result.outcomes.get(name, 0) for name in ("ok", "failed", "unknown")},
            "errors": dict(sorted(self.workload.errors.items())),
            "violations": self.violations,
            "doubts": self.doubts,
            "caveats": self.caveats,
            "history": str(self.out / HISTORY_NAMES[self.workload.model]),
            "report": str(self.page),
        }


@dataclass(slots=True)
class TransactionReport:
    """The verdict on both workloads. It has the same properties as `KeyReport`."""

    parts: list[WorkloadReport]

    @property
    def verdict(self) -> check.Verdict:
        """The worse of the workloads' verdicts."""
        return worst([part.verdict for part in self.parts])

    @property
    def outcomes(self) -> dict[str, Counter[str]]:
        """Call counts by kind and outcome."""
        outcomes: dict[str, Counter[str]] = {}
        for part in self.parts:
            for kind, counts in part.workload.outcomes.items():
                outcomes.setdefault(kind, Counter()).update(counts)
        return outcomes

    @property
    def writes(self) -> int:
        """The number of acknowledged calls that changed a key."""
        return sum(counts["ok"] for kind, counts in self.outcomes.items() if kind in ("atomic", "append", "transfer"))

    @property
    def violations(self) -> list[str]:
        """One sentence for each kind of anomaly in each workload."""
        return [f"{part.workload.model}: {sentence}" for part in self.parts for sentence in part.violations]

    @property
    def seconds(self) -> float:
        """The duration of the checks."""
        return sum(part.result.seconds for part in self.parts)

    @property
    def page(self) -> Path:
        """The HTML report of the first workload with the worst verdict."""
        return next(part.page for part in self.parts if part.verdict is self.verdict)


def judge_transactions(
    workloads: Sequence[Workload], out: Path, faults: Sequence[check.Fault], source: str, say: Callable[[str], None]
) -> TransactionReport:
    """Check each history for strict serializability, and write a report beside it."""
    return TransactionReport([_judge(workload, out, faults, source, say) for workload in workloads])


def _judge(
    workload: Workload, out: Path, faults: Sequence[check.Fault], source: str, say: Callable[[str], None]
) -> WorkloadReport:
    history = _history_of(workload, faults)
    say(f"checking {len(history):,} {workload.model} transactions")
    tick = Heartbeat(lambda: say(f"still checking the {workload.model} history"))
    report = WorkloadReport(workload, out, check.check_transactions(history, overdrafts=False, tick=tick))
    check.write_html(report.page, history, report.result, source=source)
    return report


def _history_of(workload: Workload, faults: Sequence[check.Fault]) -> check.TransactionHistory:
    history = workload.recorder.history()
    history.faults = list(faults)
    return history
