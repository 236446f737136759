"""The result of checking transactions."""

from dataclasses import dataclass, field
from typing import Final

from paxoskv.check.transactions.history import Transaction
from paxoskv.check.transactions.levels import find_level
from paxoskv.check.verdict import Verdict

NO_VALID_ORDER: Final = "no-valid-order"


@dataclass(frozen=True, slots=True)
class Edge:
    """One dependency in a cycle: the reason why one transaction must precede another.

    Attributes:
        source: The number of the transaction that must come first.
        target: The number of the transaction that must follow it.
        kind: "ww" if the target overwrote, or appended after, a write of the source. "wr" if the target read a write of
            the source. "rw" if the source read a state older than a write of the target. "realtime" if the source
            finished before the target began. "process" if one client ran the source and then the target.
        key: The key as the input wrote it. Empty for the last two kinds.
        sentence: The reason in words.
        source_step: The index among the source's steps of the read or write that the dependency rests on, if any.
        target_step: The same for the target.
    """

    source: int
    target: int
    kind: str
    key: str
    sentence: str
    source_step: int | None = None
    target_step: int | None = None


@dataclass(frozen=True, slots=True)
class Anomaly:
    """One example of an anomaly that the consistency level forbids.

    Attributes:
        name: The anomaly's name. It is Elle's where Elle has one, such as "G-single" or "lost-update".
        sentence: The explanation of this example.
        transactions: The transactions involved.
        cycle: The dependencies, if the anomaly is a cycle. `cycle[i]` leads from `transactions[i]` to the next one.
        count: How often the anomaly occurs. None for cycles and for "no-valid-order", which are not counted.
        cases: For "no-valid-order", its proof, unless only a search found it. Each case assumes an order of two writes
            to a key, and has the cycle that follows. The first two are the two orders of `transactions`.
    """

    name: str
    sentence: str
    transactions: tuple[Transaction, ...]
    cycle: tuple[Edge, ...] = ()
    count: int | None = None
    cases: tuple[Anomaly, ...] = ()


@dataclass(slots=True)
class TransactionResult:
    """The verdict on a history of transactions, with its statistics, as returned by `check_transactions()`.

    Attributes:
        verdict: Illegal if there is an anomaly, and ok if none was found. It is unknown if no transaction committed, if
            time ran out, or if a bank needs `overdrafts` to be set.
        model: The history's workload.
        consistency: The level that was checked.
        anomalies: One example of each kind of anomaly that was found.
        confirmed: Whether an execution is known to exist that explains the history at this level. An ok verdict without
            it means only that no anomaly was found.
        reason: Why the verdict is unknown, or ok but not confirmed.
        outcomes: Transaction counts by outcome.
        clients: The number of distinct clients.
        warnings: What the check had to assume, and why a pass may mean little.
        seconds: The time spent checking.
        timed_out: Whether the timeout ended the check.
        weaker_level: After an anomaly, the strongest weaker level at which the history was confirmed, or None.
    """

    verdict: Verdict
    model: str
    consistency: str
    anomalies: list[Anomaly] = field(default_factory=list)
    confirmed: bool = False
    reason: str = ""
    outcomes: dict[str, int] = field(default_factory=dict)
    clients: int = 0
    warnings: list[str] = field(default_factory=list)
    seconds: float = 0.0
    timed_out: bool = False
    weaker_level: str | None = None

    @property
    def headline(self) -> str:
        """The verdict in a few words."""
        level = find_level(self.consistency)
        if self.verdict is Verdict.UNKNOWN:
            return f"undecided: {self.reason}"
        if self.verdict is Verdict.ILLEGAL:
            return f"{level.violated}: {', '.join(anomaly.name for anomaly in self.anomalies)}"
        return level.satisfied if self.confirmed else f"unconfirmed: no anomaly found at level {self.consistency}"
