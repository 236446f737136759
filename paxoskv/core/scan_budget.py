"""The CPU budget of background scans.

A page's cost is spread over the event loop, storage threads and peers, so the budget is charged with all CPU time of
the process. Scans thus get what requests leave of a small share of one core. They slow down when it is spent, but never
stop, and pages that find work are exempt.
"""

from typing import Final

SHARE: Final = 0.05
"""The fraction of a core above which scans slow down."""
# Saved-up time lets a small store finish a pass at full speed. The debt is bounded, so that scans speed up soon after a
# period of load.
_SAVED_S_MAX: Final = 0.5
_DEBT_S_MAX: Final = 0.25


class ScanBudget:
    """A token bucket of CPU seconds. The driver measures them, since an engine has no clock."""

    def __init__(self) -> None:
        self._balance_s = _SAVED_S_MAX

    def charge(self, cpu_s: float, elapsed_s: float) -> None:
        """Report the CPU time that the process has used during the last `elapsed_s`."""
        self._balance_s = min(max(self._balance_s + SHARE * elapsed_s - cpu_s, -_DEBT_S_MAX), _SAVED_S_MAX)

    @property
    def is_spent(self) -> bool:
        """Whether scans that find nothing should slow down."""
        return self._balance_s < 0
