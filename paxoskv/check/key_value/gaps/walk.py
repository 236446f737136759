"""Searches the gaps in order: greedily, then with a beam search, then exhaustively."""

import bisect
import itertools
import math
import operator
from dataclasses import dataclass
from typing import Final

from paxoskv.check.history import Value
from paxoskv.check.key_value.chain import Chain
from paxoskv.check.key_value.gaps.configuration import Configuration, Unnumbered
from paxoskv.check.key_value.gaps.layout import Layout
from paxoskv.check.key_value.gaps.lookahead import predict_values
from paxoskv.check.key_value.gaps.plan import Plan
from paxoskv.check.key_value.gaps.proof import Proof
from paxoskv.check.key_value.gaps.transitions import Transitions
from paxoskv.check.key_value.normal import OutOfBudget, Tick

_CHECKPOINT_INTERVAL: Final = 16
_RETRIES: Final = ((16, 4), (64, 8), (256, 16), (1024, 32), (4096, 64))
"""Successive retries when the plan fails: the number of gaps to backtrack, and the beam width."""
_DEPTHS: Final = {1: (0, 1, 2, 3, 4, 8, math.inf), 4: (1, 2, 3, 4, 8, math.inf), 8: (2, 4, 8, math.inf)}
"""By beam width, the iterative-deepening limits on unobserved mutations per gap."""

_finish = operator.attrgetter("finish")


@dataclass(slots=True, eq=False)
class _Checkpoint:
    """A backtracking point within a component."""

    gap: int
    frontier: list[Configuration]
    pending: list[Unnumbered]
    """Sorted by finish time."""
    bits: int
    """The bits assigned to pending operations."""
    deadline: int
    """The earliest deadline of a pending operation."""
    next_member: int
    """Index of the first member of the component whose interval has not begun."""
    credit: int
    """Deletes that were placed earlier than planned."""


class Walk:
    """The search through one key's gaps. The constructor raises Violated if `Layout` already finds a violation."""

    def __init__(self, chain: Chain, budget: int, tick: Tick) -> None:
        self._chain = chain
        self._poll = chain.form.poll
        self._columns = chain.columns
        self._numbers = chain.numbers
        self._layout = Layout(chain)
        self._transitions = Transitions(chain, self._layout, budget, tick)
        self._proof = Proof(chain, self._layout, self._transitions, tick)

    @property
    def states(self) -> int:
        """States visited so far."""
        return self._transitions.states

    def find_order(self) -> list[int]:
        """A valid order of all operations. Raises Violated or OutOfBudget."""
        initial = self._chain.form.initial
        predicted = self._run_with_predictions(initial)
        if predicted is not None:
            return self._merge_order(predicted)
        reached = 0
        try:
            reached, found = self._run(0, initial, False)
        except OutOfBudget:
            pass
        else:
            if found is not None:
                return self._merge_order(found)
            self._proof.refute_gap(reached)
        self._transitions.reset_budget()
        known_gap = self._layout.last_known_gap(reached)
        if known_gap > 0:
            content = self._layout.known_value(known_gap)
            assert content is None or isinstance(content, bytes)
            failed, found = self._run(known_gap, content, True, until=reached)
            if found is None:
                self._proof.explain_dead_end(failed)
        reached, found = self._run(0, initial, True)
        if found is None:
            self._proof.explain_dead_end(reached)
        return self._merge_order(found)

    def _run_with_predictions(self, initial: Value) -> Configuration | None:
        """A final configuration, if the heuristic walk finds one with the values that `lookahead` predicts.

        A failure here is not reported, because predictions are guesses and explanations must hold without them.
        """
        if not self._layout.classes:
            return None
        self._transitions.predictions = predict_values(self._chain, self._layout)
        try:
            return self._run(0, initial, False)[1]
        except OutOfBudget:
            return None
        finally:
            self._transitions.predictions = []
            self._transitions.reset_budget()

    def _run(self, gap: int, content: Value, exact: bool, until: int | None = None) -> tuple[int, Configuration | None]:
        """Return the last gap reached, and a final configuration or None.

        None proves a violation only if `exact` is set. The walk stops once it is past `until`.
        """
        last = len(self._numbers) - 1
        frontier = [Configuration(content, True, 0, 0, 0, None)]
        components = self._layout.components
        component = bisect.bisect_left(components, gap, key=lambda each: each[0])
        while True:
            low, high, members = components[component] if component < len(components) else (last + 1, last + 1, [])
            if gap < low and all(each.content == frontier[0].content for each in frontier):
                stop = min(low, last)
                advanced, content = self._transitions.advance(gap, frontier[0].content, stop, exact=exact)
                if advanced > gap:
                    gap = advanced
                    for each in frontier:
                        each.content = content
                if gap == last and low > last:
                    return gap, frontier[0]
            if until is not None and gap > until:
                return gap, frontier[0]
            if gap == low:
                component += 1
                reached, after = self._cross_component(gap, high, frontier, members, exact)
            else:
                reached, after = self._cross_component(gap, gap, frontier, [], exact)
            if not after:
                return reached, None
            if reached > last:
                return last, after[0]
            gap, frontier = reached, after

    def _cross_component(
        self, gap: int, high: int, frontier: list[Configuration], members: list[Unnumbered], exact: bool
    ) -> tuple[int, list[Configuration]]:
        """Walk through the gaps up to `high`, placing `members`.

        Returns the gap reached and the configurations at its start. There are none if the walk failed in that gap.
        """
        plan = None
        if not exact:
            members = [self._layout.narrowed(operation) for operation in members]
            plan = Plan(self._layout, gap, high, members)
        position = _Checkpoint(gap, frontier, [], 0, high, 0, 0)
        checkpoints = [position]
        width = 1
        failed_gap = beam_until = gap
        tries = 0
        while True:
            self._poll()
            gap = position.gap
            pending, bits, deadline, next_member = (
                position.pending,
                position.bits,
                position.deadline,
                position.next_member,
            )
            if next_member < len(members) and members[next_member].low <= gap:
                pending = pending.copy()
                while next_member < len(members) and members[next_member].low <= gap:
                    self._poll()
                    operation = members[next_member]
                    operation.bit = ~bits & (bits + 1)
                    operation.deadline = (
                        operation.high if plan is None or operation.is_delete else plan.last_absent_gap(operation.high)
                    )
                    bits |= operation.bit
                    deadline = min(deadline, operation.deadline)
                    bisect.insort(pending, operation, key=_finish)
                    next_member += 1
            if plan is None:
                after = self._transitions.step(gap, position.frontier, pending, math.inf, None)
            else:
                if width == 1:
                    next_start = members[next_member].low if next_member < len(members) else high
                    advanced = self._skip_ahead(
                        gap, position.frontier[0], min(deadline, next_start, plan.next_slot(gap))
                    )
                    if advanced is not None:
                        gap, after = advanced
                        position = _Checkpoint(gap, after, pending, bits, deadline, next_member, position.credit)
                        if gap >= checkpoints[-1].gap + _CHECKPOINT_INTERVAL:
                            checkpoints.append(position)
                        continue
                after = (
                    self._transitions.step_greedily(gap, position.frontier[0], pending, deadline, plan, position.credit)
                    if width == 1
                    else []
                )
                for depth in _DEPTHS.get(width, (math.inf,)):
                    if after:
                        break
                    after = self._transitions.step(gap, position.frontier, pending, depth, width)
            if not after:
                if plan is None:
                    return gap, []
                # An earlier choice was wrong: backtrack and widen the beam.
                if gap > failed_gap:
                    failed_gap, tries = gap, tries if gap <= beam_until else 0
                if tries == len(_RETRIES):
                    return failed_gap, []
                distance, width = _RETRIES[tries]
                tries += 1
                beam_until = failed_gap + _CHECKPOINT_INTERVAL
                while len(checkpoints) > 1 and checkpoints[-1].gap > failed_gap - distance:
                    checkpoints.pop()
                position = checkpoints[-1]
                continue
            if plan is not None and len(after) > width:
                after.sort(key=self._cost)
                del after[width:]
            credit = position.credit
            if plan is not None:
                deleted = (after[0].deletes & ~position.frontier[0].deletes).bit_count() if width == 1 else 0
                credit = plan.credit(gap, credit, deleted)
            # Release the bits of operations that every configuration has placed, which includes all that were due.
            placed = bits
            for each in after:
                placed &= each.deletes | each.absent_reads
            if placed:
                bits &= ~placed
                pending = [operation for operation in pending if operation.bit & bits]
                deadline = min([operation.deadline for operation in pending], default=high)
                for each in after:
                    each.deletes &= bits
                    each.absent_reads &= bits
            gap += 1
            if gap > high:
                return gap, after
            position = _Checkpoint(gap, after, pending, bits, deadline, next_member, credit)
            if width > 1 and gap > beam_until:
                width = 1
                del after[1:]
            if plan is not None and gap >= checkpoints[-1].gap + _CHECKPOINT_INTERVAL:
                checkpoints.append(position)

    def _cost(self, current: Configuration) -> tuple[int, int]:
        """Rank by used mutations that may be needed later, then by all used mutations minus placed operations."""
        placed = current.absent_reads.bit_count() + current.deletes.bit_count()
        return (current.used & self._layout.observable_bits).bit_count(), current.used.bit_count() - placed

    def _skip_ahead(self, gap: int, current: Configuration, stop: int) -> tuple[int, list[Configuration]] | None:
        """Skip towards `stop` while the key is present and there is no choice; None if no gap can be skipped."""
        if stop <= gap or current.content is None:
            return None
        advanced, content = self._transitions.advance(gap, current.content, stop, present=True)
        if advanced == gap:
            return None
        return advanced, [
            Configuration(content, True, current.deletes, current.absent_reads, current.used, current.trail)
        ]

    def _merge_order(self, found: Configuration) -> list[int]:
        """Merge the numbered operations with those placed in gaps."""
        placed: list[tuple[int, int]] = []
        trail = found.trail
        while trail is not None:
            trail, gap, row = trail
            placed.append((gap, row))
        if not placed:
            return self._chain.order
        placed.reverse()
        order: list[int] = []
        at = 0
        for gap, row in placed:
            end = self._chain.end_of(gap)
            order += self._chain.order[at:end]
            at = end
            order.append(row)
        order += self._chain.order[at:]
        starts, finishes = self._columns.starts, self._columns.finishes
        latest = itertools.accumulate(map(starts.__getitem__, order), max)
        assert not any(map(operator.gt, latest, map(finishes.__getitem__, order), strict=False)), (
            "the order violates real time"
        )
        return order
