"""One system's figures under one fault, over all rounds. The tables and the charts both show these."""

from typing import NamedTuple

from comparison.scenarios.host_faults import Fault
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import Cell


class FaultFigures(NamedTuple):
    """Times are medians. Counts are totals, because a median would hide what happens in few rounds."""

    p99_ms: Cell | None
    """Of the calls that succeeded. None if none did."""
    outage_ms: Cell
    failed_percent: float
    elections: int | None
    """None without a leader."""

    @classmethod
    def of(cls, results: Results, fault: Fault, system: str) -> "FaultFigures | None":
        """Returns None if nothing was measured."""

        def values(key: str) -> list[float]:
            return results.values(fault.scenario, system, key)

        if (outage := Cell.of(values("nobody_ms"))) is None:
            return None
        elections = int(sum(values("elections"))) if values("elections") else None
        return cls(
            Cell.of(values("p99_ms")), outage, 100 * sum(values("errors_count")) / sum(values("calls")), elections
        )

    @property
    def failed(self) -> str:
        """The share of failed calls, which shows as 0 only if none failed."""
        share = self.failed_percent
        return "0" if share == 0 else f"{share:.0f}%" if share >= 1 else f"{share:.1g}%"
