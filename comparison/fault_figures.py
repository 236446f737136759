"""One system's figures under one fault, over all rounds. The tables and the charts both show these."""

import math
from typing import NamedTuple

from comparison.published import ROUNDS
from comparison.scenarios.host_faults import Fault
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import Cell


class FaultFigures(NamedTuple):
    """Times are medians. Counts are totals, because a median would hide what happens in few rounds."""

    p99_ms: Cell | None
    """Infinite in a round in which over 1% of the calls failed, and None if that is the median."""
    slowest_ms: Cell | None
    """Of the calls that succeeded, but infinite in the same rounds as the p99, so that it is never below the p99."""
    outage_ms: Cell
    failed_percent: float
    elections: int | None
    """In the planned rounds. None without a leader."""

    @classmethod
    def of(cls, results: Results, fault: Fault, system: str) -> FaultFigures | None:
        """Returns None if nothing was measured."""

        def values(key: str) -> list[float]:
            return results.values(fault.scenario, system, key)

        if (outage := Cell.of(values("nobody_ms"))) is None:
            return None
        # Only some systems get further rounds, so a total over those too could not be compared with another system's.
        by_round = results.by_round(fault.scenario, system, "elections")
        elections = int(sum(count for repeat, count in by_round.items() if repeat < ROUNDS)) if by_round else None
        samples = [each["data"] for each in results.select(fault.scenario, system)]

        def latency(key: str) -> Cell | None:
            # Leaving the failed calls out would give the best latency to the system that fails its slow calls.
            cell = Cell.of([math.inf if each["errors_count"] > each["calls"] / 100 else each[key] for each in samples])
            return cell if cell and math.isfinite(cell.median) else None

        failed_percent = 100 * sum(values("errors_count")) / sum(values("calls"))
        return cls(latency("p99_ms"), latency("max_ms"), outage, failed_percent, elections)

    @property
    def failed(self) -> str:
        """The share of failed calls, which shows as 0 only if none failed."""
        share = self.failed_percent
        return "0" if share == 0 else f"{share:.0f}%" if share >= 1 else f"{share:.1g}%"
