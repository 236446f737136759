"""The result of checking transactions."""

from dataclasses import dataclass, field
from typing import Final

from paxoskv.check.transactions.history import Transaction
from paxoskv.check.verdict import Verdict

STRICT_SERIALIZABLE: Final = "strict-serializable"
SERIALIZABLE: Final = "serializable"
SNAPSHOT_ISOLATION: Final = "snapshot-isolation"
READ_COMMITTED: Final = "read-committed"
_HEADLINES: Final = {
    STRICT_SERIALIZABLE: ("strictly serializable", "NOT strictly serializable"),
    SERIALIZABLE: ("serializable", "NOT serializable"),
    SNAPSHOT_ISOLATION: ("satisfies snapshot isolation", "VIOLATES snapshot isolation"),
    READ_COMMITTED: ("satisfies read committed", "VIOLATES read committed"),
}
CONSISTENCY_LEVELS: Final = tuple(_HEADLINES)
"""From the strongest to the weakest."""


@dataclass(frozen=True, slots=True)
class Edge:
    """Why the transaction numbered `source` must precede the one numbered `target`."""

    source: int
    target: int
    kind: str
    """"ww", "wr", "rw" or "realtime"."""
    key: str
    """The key as the input wrote it. Empty for a real-time edge."""
    sentence: str


@dataclass(frozen=True, slots=True)
class Anomaly:
    """One example of an anomaly that the consistency level forbids."""

    name: str
    """Elle's name where it has one, such as "G-single" or "lost-update"."""
    sentence: str
    transactions: tuple[Transaction, ...]
    """The transactions involved. In a cycle, `cycle[i]` leads from `transactions[i]` to the next one."""
    cycle: tuple[Edge, ...] = ()
    count: int | None = None
    """How often it occurs. None for cycles, which are not counted."""


@dataclass(slots=True)
class TransactionResult:
    """The verdict on a history of transactions, with its statistics."""

    verdict: Verdict
    """Illegal if there is an anomaly, and ok if none was found. See `confirmed`."""
    model: str
    consistency: str
    anomalies: list[Anomaly] = field(default_factory=list)
    confirmed: bool = False
    """Whether an execution is known to exist that explains the history at this level."""
    reason: str = ""
    """Why the verdict is unknown, or ok but not confirmed."""
    outcomes: dict[str, int] = field(default_factory=dict)
    """Transaction counts by outcome."""
    clients: int = 0
    warnings: list[str] = field(default_factory=list)
    """What the check had to assume, and why a pass may mean little."""
    seconds: float = 0.0
    timed_out: bool = False

    @property
    def headline(self) -> str:
        """The verdict in a few words."""
        satisfied, violated = _HEADLINES[self.consistency]
        if self.verdict is Verdict.UNKNOWN:
            return f"undecided: {self.reason}"
        if self.verdict is Verdict.ILLEGAL:
            return f"{violated}: {', '.join(anomaly.name for anomaly in self.anomalies)}"
        return satisfied if self.confirmed else f"no anomaly found at level {self.consistency}"
