"""The data types of the walk: operations to place, configurations, and dominance between them."""

from dataclasses import dataclass

from paxoskv.check.history import Argument, Value
from paxoskv.check.key_value.normal import Poll
from paxoskv.check.key_value.semantics import can_produce
from paxoskv.check.key_value.symmetry import Symmetry


@dataclass(slots=True, eq=False)
class Unnumbered:
    """A delete, or a read of the absent key, without a version. It belongs in a gap from `low` to `high`."""

    row: int
    is_delete: bool
    low: int
    high: int
    start: float
    finish: float
    bit: int = 0
    """Its bit in a configuration, while it is pending."""
    deadline: int = 0
    """The gap by which the walk tries to place it: `high`, or for a planned read the last gap that can suit it."""


@dataclass(slots=True, eq=False)
class UnknownClass:
    """Equivalent unanswered mutations, which are used in start order."""

    kind: int
    argument: Argument
    condition: Argument
    rows: list[int]
    starts: list[float]
    offset: int
    """The position of its first bit in `Configuration.used`."""
    mask: int = 0
    reserved_for: int = -1
    """The state that this class is reserved for because nothing else can have written it, or -1."""

    def can_produce(self, value: Value) -> bool:
        """Whether a member can produce `value` from some state."""
        return can_produce(self.kind, self.argument, None, value)


Trail = tuple["Trail | None", int, int]
"""A linked list of placed operations: previous entry, gap, row."""


@dataclass(slots=True, eq=False)
class Configuration:
    """One possible execution up to the current gap."""

    content: Value
    unchanged: bool
    """Whether the key is still in the gap's numbered state, so that its version is known."""
    deletes: int
    """Bits of the pending unnumbered deletes that have been placed."""
    absent_reads: int
    """Bits of the pending reads of the absent key that have been placed."""
    used: int
    """Bits of the unanswered mutations that have been used."""
    trail: Trail | None


class Antichain:
    """A set of configurations in which none dominates another."""

    def __init__(self, symmetry: Symmetry, poll: Poll) -> None:
        self.compared = 0
        """An upper bound on the comparisons made, which are charged to the budget."""
        self._symmetry = symmetry
        self._poll = poll
        self._by_state: dict[tuple[Value, bool, int], list[Configuration]] = {}

    def add(self, new: Configuration) -> bool:
        """Add `new` unless it is dominated, and drop the members that it dominates."""
        self._poll()
        state = (self._symmetry.canonical(new.content), new.unchanged, new.deletes)
        comparable = self._by_state.get(state)
        if comparable is None:
            self._by_state[state] = [new]
            return True
        self.compared += len(comparable)
        for other in comparable:
            if other.used & ~new.used == 0 and new.absent_reads & ~other.absent_reads == 0:
                return False
        comparable[:] = [
            other for other in comparable if new.used & ~other.used or other.absent_reads & ~new.absent_reads
        ]
        comparable.append(new)
        return True

    @property
    def members(self) -> list[Configuration]:
        """The current configurations."""
        return [each for comparable in self._by_state.values() for each in comparable]
