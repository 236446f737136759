"""Proves violations locally, by giving a gap every operation that real time allows in it."""

import collections
from typing import Final, NoReturn

from paxoskv.check.history import DELETE, Value
from paxoskv.check.key_value.chain import Chain
from paxoskv.check.key_value.gaps import explain
from paxoskv.check.key_value.gaps.configuration import Antichain, Configuration, Unnumbered
from paxoskv.check.key_value.gaps.layout import Layout
from paxoskv.check.key_value.gaps.transitions import Transitions
from paxoskv.check.key_value.normal import NOT_SEEN, Tick
from paxoskv.check.key_value.semantics import REFUSED, effect

_STATES_MAX: Final = 20_000
_GAPS_MAX: Final = 1_000


class Proof:
    """Looks for a violation at the gap where a walk failed."""

    def __init__(self, chain: Chain, layout: Layout, transitions: Transitions, tick: Tick) -> None:
        self._tick = tick
        self._chain = chain
        self._layout = layout
        self._transitions = transitions
        self._columns = chain.columns
        self._numbers = chain.numbers

    def refute_gap(self, gap: int) -> None:
        """Raise Violated if `gap` cannot reach the next state, or an unnumbered operation fits none of its gaps."""
        last = len(self._numbers) - 1
        if gap < last:
            relaxed = self._relax(gap)
            if relaxed is not None and not relaxed[1]:
                explain.impossible_transition(self._chain, self._layout.classes, gap, relaxed[0])
        for operation in self._layout.members(gap):
            if operation.low <= gap <= operation.high and operation.high - operation.low <= _GAPS_MAX:
                for each in range(operation.low, operation.high + 1):
                    relaxed = self._relax(each)
                    if relaxed is None or self._is_possible(operation, relaxed[0]):
                        break
                else:
                    explain.unplaceable(self._chain, self._layout.members(operation.low), operation)

    def _is_possible(self, operation: Unnumbered, contents: list[Value]) -> bool:
        """Whether `operation` is possible on one of these values."""
        if not operation.is_delete:
            return None in contents
        # A delete without a result may have found the key absent.
        needs_value = (
            self._columns.results[operation.row] is not None or self._columns.conditions[operation.row] is not None
        )
        return not needs_value or any(value is not None for value in contents)

    def _relax(self, gap: int) -> tuple[list[Value], bool] | None:
        """A superset of the key's values in a gap, and whether the next state may be reachable.

        Returns None if the gap's first value is unknown or there are too many states.
        """
        value = self._layout.known_value(gap)
        if value is NOT_SEEN:
            return None
        assert value is None or isinstance(value, bytes)
        columns = self._columns
        calls = {
            (columns.conditions[operation.row], columns.results[operation.row])
            for operation in self._layout.members(gap)
            if operation.is_delete and operation.low <= gap <= operation.high
        }
        until = self._chain.finish_after(gap)
        unobserved = self._transitions.unobserved_effects(gap)
        work: collections.deque[Configuration] = collections.deque()
        discovered = [Configuration(value, True, 0, 0, 0, None)]
        visited = Antichain(self._layout.symmetry, self._chain.form.poll)
        contents: dict[Value, None] = {}
        can_leave = False
        states = 0
        while True:
            kept = [each for each in discovered if visited.add(each)]
            work.extend(kept)
            states += len(kept)
            # These states are outside the budget, but a timeout must still interrupt them.
            self._tick(len(kept))
            if states > _STATES_MAX:
                return None
            if not work:
                break
            current = work.popleft()
            discovered = []
            contents[current.content] = None
            can_leave = can_leave or bool(self._transitions.leave_gap(current, gap, until))
            version = self._numbers[gap] if current.unchanged else None
            for condition, result in calls:
                if effect(DELETE, None, condition, result, True, current.content, version) is not REFUSED:
                    discovered.append(
                        Configuration(None, current.unchanged and current.content is None, 0, 0, current.used, None)
                    )
            if unobserved is not None:
                discovered.extend(self._transitions.apply_unobserved(current, gap, until, True, unobserved))
        return list(contents), can_leave

    def explain_dead_end(self, gap: int) -> NoReturn:
        """Raise Violated for a gap that the exhaustive walk could not leave."""
        due = [operation for operation in self._layout.members(gap) if operation.high == gap]
        unplaced_counts: collections.Counter[int] = collections.Counter()
        contents: dict[Value, None] = {}
        for current in self._transitions.last_visited:
            self._chain.form.poll()
            missing = [
                at for at, operation in enumerate(due) if not (current.deletes | current.absent_reads) & operation.bit
            ]
            unplaced_counts.update(missing)
            if not missing:
                contents[current.content] = None
        if contents and gap + 1 < len(self._numbers):
            explain.impossible_transition(self._chain, self._layout.classes, gap, list(contents))
        operation = due[unplaced_counts.most_common(1)[0][0]]
        explain.unplaceable(self._chain, self._layout.members(operation.low), operation)
