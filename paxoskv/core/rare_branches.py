"""Counters of rare branches, so that a simulator can show that it reaches them. Compare FoundationDB's CODE_PROBE.

The counts are shared by all engines in a process, and no engine reads them.
"""

from typing import Final


class RareBranch:
    """Counts how often one branch runs. `modes` names the engines that have the branch."""

    __slots__ = ("count", "modes", "name")

    def __init__(self, name: str, *modes: str) -> None:
        self.name = name
        self.modes = modes
        self.count = 0
        _BRANCHES.append(self)

    def hit(self) -> None:
        """Count one visit."""
        self.count += 1


_BRANCHES: Final[list[RareBranch]] = []


def branch_counts(mode: str) -> dict[str, int]:
    """Return the counts of the mode's rare branches since the process began. Its engine must have been imported."""
    return {branch.name: branch.count for branch in _BRANCHES if mode in branch.modes}
