"""The results of a check."""

import enum
from dataclasses import dataclass, field

from paxoskv.check.history import Operation
from paxoskv.check.model.counterexample import Counterexample


class Verdict(enum.Enum):
    """The verdict on a key or a whole history. Compare it with `Verdict.OK`, because every verdict is truthy."""

    OK = "ok"
    """A pass. The history is linearizable or, for transactions and `TotalQueue`, no anomaly was found."""
    ILLEGAL = "illegal"
    """A violation. No order of the operations explains every answer."""
    UNKNOWN = "unknown"
    """Undecided, for example because the search ran out of budget, time or memory. This is never a pass."""


class Way(enum.Enum):
    """The algorithm that decided a key. The checker picks the fastest one that is exact for the key's operations."""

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
    QUEUE = "queue"
    """The built-in queue, with distinct elements; near-linear."""
    SET = "set"
    """The built-in set, with distinct elements; near-linear, unless removes leave the order of many reads open."""
    TOTAL_QUEUE = "total-queue"
    """The built-in at-least-once queue, whose elements are only counted; linear."""
    SEARCH = "search"
    """Wing, Gong and Lowe's search, for everything else; exponential in the worst case."""


WITNESS_OPERATIONS_MAX = 6


@dataclass(frozen=True, slots=True)
class ElementCounts:
    """What became of the elements of one built-in queue or set, whatever the verdict.

    Attributes:
        acknowledged: The number of elements whose enqueue or add succeeded, and of the initial ones.
        missing: All of those that were never seen again, as the history writes them. A long one is abbreviated. In a
            queue, they never came out. In a set, they are not in the last read, and no call may have removed them.
        unanswered: The number of unanswered dequeues and drains, or of the unanswered reads at the end of a set.
        recovered: The number of elements that were seen although their enqueue or add failed or was not answered.
        duplicated: The number of times that an element came out of a queue more often than it was enqueued, or was
            repeated within one read of a set.
        invented: The number of elements that were seen although no call tried to enqueue or add them.
        recovered_elements: The recovered elements, each once, written like those in `missing`.
        duplicated_elements: The same for the duplicated elements.
        invented_elements: The same for the invented elements.
    """

    acknowledged: int
    missing: tuple[str, ...]
    unanswered: int
    recovered: int
    duplicated: int
    invented: int
    recovered_elements: tuple[str, ...] = ()
    duplicated_elements: tuple[str, ...] = ()
    invented_elements: tuple[str, ...] = ()


@dataclass(slots=True)
class KeyVerdict:
    """The verdict on one key.

    Attributes:
        key: The key. For a `ModelHistory`, the name of a group in `ModelHistory.keys`.
        verdict: Whether the key's operations are linearizable.
        way: The algorithm that was used.
        why: The reason for the choice of algorithm, or for stopping early.
        operations: The number of operations on the key.
        sentence: The explanation of an illegal or unknown verdict. Otherwise empty.
        witness: If the verdict is illegal, up to six operations that prove it. `sentence` is about the first.
        order: If the verdict is ok and `orders` was set, operation numbers in an order that explains every response. It
            omits failed operations, and unanswered ones that it treats as never having taken effect.
        states: The number of states that the search visited, or 0 if no search was needed.
        seconds: The time that it took to decide.
        counterexample: Takes the place of `witness` if the key was checked against a `Model`.
        elements: What became of the elements of a built-in queue or set. Otherwise None.
    """

    key: bytes
    verdict: Verdict
    way: Way
    why: str
    operations: int
    sentence: str = ""
    witness: tuple[Operation, ...] = ()
    order: list[int] | None = None
    states: int = 0
    seconds: float = 0.0
    counterexample: Counterexample | None = None
    elements: ElementCounts | None = None


@dataclass(slots=True)
class Result:
    """The verdict on a history, with its statistics, as returned by `check()`.

    Attributes:
        verdict: Illegal if any key is illegal. Otherwise it is unknown if any key is unknown, or if there were calls
            but none was answered, and else ok.
        keys: The verdict on each key, in the history's order.
        operations: The number of operations in the history.
        clients: The number of distinct clients.
        outcomes: Operation counts by kind, then by outcome, as in `outcomes["get"]["ok"]`.
        ways: Key counts by the value of their `Way`, as in `ways["zones"]`.
        seconds: The time spent checking, which does not include reading the history.
        timed_out: Whether the timeout left a key undecided.
        warnings: Reasons why a pass proves less than it seems to.
    """

    verdict: Verdict
    keys: list[KeyVerdict]
    operations: int
    clients: int
    outcomes: dict[str, dict[str, int]] = field(default_factory=dict)
    ways: dict[str, int] = field(default_factory=dict)
    seconds: float = 0.0
    timed_out: bool = False
    warnings: list[str] = field(default_factory=list)

    @property
    def answered(self) -> int:
        """The number of calls that neither failed nor went unanswered."""
        outcomes = [count for kind in self.outcomes.values() for count in kind.items()]
        return sum([count for outcome, count in outcomes if outcome not in ("failed", "unknown")])

    @property
    def violations(self) -> list[KeyVerdict]:
        """The keys that are illegal."""
        return [key for key in self.keys if key.verdict is Verdict.ILLEGAL]
