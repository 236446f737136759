"""The data types of the walk: operations to place, configurations, and dominance between them."""

from dataclasses import dataclass

from paxoskv.check.history import Argument, Value
from paxoskv.check.semantics import can_make
from paxoskv.check.symmetry import Alike


@dataclass(slots=True, eq=False)
class Loose:
    """A delete, or a read of the absent key, without a version. It belongs in a gap from `low` to `high`."""

    row: int
    is_delete: bool
    low: int
    high: int
    start: float
    finish: float
    bit: int = 0
    """Its bit in a configuration, while it is pending."""
    wake: int = 0
    """The gap at which the plan reconsiders it."""


@dataclass(slots=True, eq=False)
class UnknownClass:
    """Equivalent unanswered mutations, which are used in start order."""

    kind: int
    argument: Argument
    condition: Argument
    rows: list[int]
    starts: list[float]
    offset: int
    """Where its bits begin in a configuration's `used`."""
    mask: int = 0
    only_for: int = -1
    """The state that this class is reserved for because nothing else can have written it, or -1."""

    def can_make(self, value: Value) -> bool:
        """Whether a member can produce `value` from some state."""
        return can_make(self.kind, self.argument, None, value)


Trail = tuple["Trail | None", int, int]
"""A linked list of placed operations: previous entry, gap, row."""


@dataclass(slots=True, eq=False)
class Configuration:
    """One possible execution up to the current gap."""

    content: Value
    direct: bool
    """Nothing has happened in this gap yet: the state is the numbered one."""
    deletes: int
    """Bits of the pending loose deletes that have been placed."""
    absences: int
    used: int
    """Bits of the unknown mutations that have been used."""
    trail: Trail | None


class Antichain:
    """A set of configurations in which none dominates another."""

    def __init__(self, alike: Alike) -> None:
        self.compared = 0
        """An upper bound on the comparisons made, which are charged to the budget."""
        self._alike = alike
        self._by_state: dict[tuple[Value, bool, int], list[Configuration]] = {}

    def add(self, new: Configuration) -> bool:
        """Add `new` unless it is dominated, and drop the members that it dominates."""
        state = (self._alike.of(new.content), new.direct, new.deletes)
        rivals = self._by_state.get(state)
        if rivals is None:
            self._by_state[state] = [new]
            return True
        self.compared += len(rivals)
        for rival in rivals:
            if rival.used & ~new.used == 0 and new.absences & ~rival.absences == 0:
                return False
        rivals[:] = [rival for rival in rivals if new.used & ~rival.used or rival.absences & ~new.absences]
        rivals.append(new)
        return True

    @property
    def members(self) -> list[Configuration]:
        """The current configurations."""
        return [each for rivals in self._by_state.values() for each in rivals]
