"""The results of a check."""

import enum
from dataclasses import dataclass, field

from paxoskv.check.counterexample import Counterexample
from paxoskv.check.history import Operation


class Verdict(enum.Enum):
    """The verdict on a key or a whole history."""

    OK = "ok"
    """Linearizable: there is an order that explains every answer."""
    ILLEGAL = "illegal"
    """Not linearizable: there is no such order."""
    UNKNOWN = "unknown"
    """Undecided: the search ran out of budget, time or memory, or was stopped. Never a pass."""


class Way(enum.Enum):
    """The algorithm that decided a key."""

    ANSWER = "answer"
    """A single response contradicts itself."""
    CHAIN = "chain"
    """Versions put the writes in order; checked in one pass."""
    ZONES = "zones"
    """Every write has a unique value; near-linear, after Gibbons and Korach."""
    COUNTER = "counter"
    """All writes are positive increments that report their result; near-linear."""
    LIST = "list"
    """All writes are distinct appends; near-linear."""
    SEARCH = "search"
    """Wing, Gong and Lowe's search."""


WITNESS_OPERATIONS_MAX = 6


@dataclass(slots=True)
class KeyVerdict:
    """The verdict on one key."""

    key: bytes
    verdict: Verdict
    way: Way
    why: str
    """The reason for the choice of algorithm, or for stopping early."""
    operations: int
    """How many operations the key had."""
    sentence: str = ""
    """The explanation of an illegal or unknown verdict."""
    witness: tuple[Operation, ...] = ()
    """If illegal, up to six operations that prove it. `sentence` is about the first."""
    order: list[int] | None = None
    """If ok and `orders` was set, operation numbers in an order that explains every response. It omits failed
    operations, and unanswered ones that it treats as never having taken effect."""
    states: int = 0
    """The number of states that the search visited, or 0 if no search was needed."""
    seconds: float = 0.0
    """Time it took to decide."""
    counterexample: Counterexample | None = None
    """Takes the place of `witness` if the key was checked against a `Model`."""


@dataclass(slots=True)
class Result:
    """The verdict on a history, with its statistics."""

    verdict: Verdict
    """Illegal if any key is illegal. Otherwise unknown if any key is unknown or no call was answered, and else ok."""
    keys: list[KeyVerdict]
    """One for each key, in the history's order."""
    operations: int
    clients: int
    outcomes: dict[str, dict[str, int]] = field(default_factory=dict)
    """Operation counts by kind, then by outcome."""
    ways: dict[str, int] = field(default_factory=dict)
    """Key counts by the algorithm that decided them."""
    seconds: float = 0.0
    """Time spent checking, excluding reading the history."""
    timed_out: bool = False
    """Whether the timeout left a key undecided."""
    warnings: list[str] = field(default_factory=list)
    """Reasons why a pass proves less than it seems to."""

    @property
    def answered(self) -> int:
        """The number of calls that neither failed nor went unanswered."""
        outcomes = [count for kind in self.outcomes.values() for count in kind.items()]
        return sum([count for outcome, count in outcomes if outcome not in ("failed", "unknown")])

    @property
    def violations(self) -> list[KeyVerdict]:
        """The keys that are illegal."""
        return [key for key in self.keys if key.verdict is Verdict.ILLEGAL]
