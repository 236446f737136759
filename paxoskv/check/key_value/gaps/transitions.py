"""Expands configurations within one gap and into the next."""

import collections
import math
from dataclasses import dataclass, field
from typing import Final

from paxoskv.check.history import APPEND, CAS, DELETE, INCR, PUT, SWAP, Answer, Argument, Value
from paxoskv.check.key_value.chain import Chain
from paxoskv.check.key_value.gaps.configuration import Antichain, Configuration, UnknownClass, Unnumbered
from paxoskv.check.key_value.gaps.index import ConditionIndex, ExpectedValues
from paxoskv.check.key_value.gaps.layout import Layout
from paxoskv.check.key_value.gaps.plan import Plan
from paxoskv.check.key_value.normal import NO_ROW, NOT_SEEN, OutOfBudget, Tick
from paxoskv.check.key_value.semantics import REFUSED, effect, number_of, text_of

_VISITS_PER_CONFIGURATION: Final = 1000
_WANTED_MAX: Final = 10_000
_CACHED_EFFECTS_MAX: Final = 1_000_000
_COMPARISONS_PER_STATE: Final = 100
"""This many comparisons take about as long as one state and count as one, so that the budget also limits time."""

Wanted = frozenset[bytes] | range | None
"""The values or lengths that unanswered mutations may need to produce; None means any."""
Effects = list[tuple[UnknownClass, Value, bool]]
"""Unanswered mutations, each with its new value and whether that value is transient: useful only to be deleted."""


@dataclass(slots=True, eq=False)
class UnobservedEffects:
    """The useful effects of unobserved, unanswered mutations in one gap."""

    wanted: Wanted
    transients_max: float
    """Maximum number of transient values to try per configuration."""
    effects: dict[tuple[Value, bool, bool], Effects] = field(default_factory=dict)
    """A cache, keyed by value, `Configuration.unchanged`, and whether transient values are allowed."""
    cached: int = 0
    """The total number of cached mutations."""


class Transitions:
    """Computes the successors of configurations. Raises OutOfBudget after visiting `budget` states."""

    def __init__(self, chain: Chain, layout: Layout, budget: int, tick: Tick) -> None:
        self.states = 0
        """States visited so far."""
        self.last_visited: list[Configuration] = []
        """The configurations visited in the most recent gap."""
        self.predictions: list[bytes | None] = []
        """The values that `lookahead` predicts, by gap. Empty when they are not in use."""
        self._chain = chain
        self._poll = chain.form.poll
        self._layout = layout
        self._classes = layout.classes
        # An increment can shorten a number, so no length that a 64-bit number can have may be excluded.
        self._length_limit_min = 22 if any(each.kind == INCR for each in layout.classes) else 0
        self._expected_values = ExpectedValues(layout.classes)
        self._by_condition = ConditionIndex([each for each in layout.classes if each.reserved_for < 0])
        """Covers only unreserved classes."""
        self._unknowns = sum([len(each.rows) for each in layout.classes])
        self._columns = chain.columns
        self._numbers = chain.numbers
        self._writers = chain.writers
        self._seen = chain.seen
        self._budget = budget
        self._budget_left = budget
        self._comparisons = 0
        """Comparisons not yet charged to the budget."""
        self._tick = tick

    def reset_budget(self) -> None:
        """Restore the full budget."""
        self._budget_left, self._comparisons = self._budget, 0

    def advance(
        self, gap: int, content: Value, stop: int, *, exact: bool = False, present: bool = False
    ) -> tuple[int, Value]:
        """Advance towards `stop` while each mutation fits the previous state.

        `exact` also stops before a state that unanswered mutations may have changed unobserved. `present` also stops
        before the key becomes absent.
        """
        columns, seen, writers, numbers = self._columns, self._seen, self._writers, self._numbers
        kinds, arguments, conditions, results = columns.kinds, columns.arguments, columns.conditions, columns.results
        number = numbers[gap]
        while gap < stop:
            following = numbers[gap + 1]
            row = writers.get(following, NO_ROW)
            if row < 0:
                break
            kind = kinds[row]
            if kind == PUT and conditions[row] is None:
                content = arguments[row]  # type: ignore[assignment]
            elif kind == CAS:
                if content != conditions[row]:
                    break
                content = arguments[row]  # type: ignore[assignment]
            elif kind == INCR and results[row] is not None:
                result: int = results[row]  # type: ignore[assignment]
                before: int = result - arguments[row]  # type: ignore[operator]
                if content != b"%d" % before and (content is not None or before):
                    break
                content = b"%d" % result
            else:
                self._poll()
                value = effect(kind, arguments[row], conditions[row], results[row], True, content, number)
                if value is REFUSED or (present and value is None):
                    break
                if kind in (APPEND, INCR):
                    if seen.get(following, value) != value:
                        break
                    if exact and following not in seen and self._layout.has_unanswered(gap):
                        break
                    if following not in seen and not self._mutation_matches_prediction(value, row, gap + 1):
                        break
                content = value  # type: ignore[assignment]
            number = following
            gap += 1
        return gap, content

    def _matches_prediction(self, content: object, gap: int) -> bool:
        """Whether `content` is a prefix of the gap's predicted value, or there is no prediction."""
        predicted = self.predictions[gap] if self.predictions else None
        return predicted is None or content is None or (isinstance(content, bytes) and predicted.startswith(content))

    def _mutation_matches_prediction(self, value: object, row: int, gap: int) -> bool:
        """Whether a mutation's new value is consistent with the gap's predicted value."""
        predicted = self.predictions[gap] if self.predictions else None
        if predicted is None or self._columns.kinds[row] != APPEND or self._matches_prediction(value, gap):
            return True
        suffix = self._columns.arguments[row]
        assert isinstance(value, bytes)
        assert isinstance(suffix, bytes)
        # If the prediction lacks this suffix, the value was overwritten in between and the prediction does not apply.
        return self._columns.results[row] is not None and not predicted.startswith(suffix, len(value) - len(suffix))

    def step_greedily(
        self, gap: int, current: Configuration, pending: list[Unnumbered], deadline: int, plan: Plan, credit: int
    ) -> list[Configuration]:
        """Cross one gap according to the plan, deleting as late as possible."""
        self._count_state()
        until = self._chain.finish_after(gap)
        if current.content is None:
            current = self._place_absent_reads(current, gap, pending)
        placed = current.deletes | current.absent_reads
        unplaced = [operation for operation in pending if not placed & operation.bit]
        limit = unplaced[0].finish if unplaced else math.inf
        at_deadline = [operation for operation in unplaced if operation.deadline <= gap] if deadline <= gap else []
        due = any(operation.high <= gap for operation in at_deadline)
        urgent = at_deadline or (plan.is_slot(gap) and not credit)
        if current.content is None or not urgent:
            after = [] if due else self.leave_gap(current, gap, min(until, limit))
            if after or current.content is None:
                return after
        version = self._numbers[gap] if current.unchanged else None
        best = self._best_delete(unplaced, limit, current.content, version)
        if best is not None:
            trail = (current.trail, gap, best.row)
            deleted = Configuration(None, False, current.deletes | best.bit, current.absent_reads, current.used, trail)
            deleted = self._place_absent_reads(deleted, gap, pending)
            placed = deleted.deletes | deleted.absent_reads
            if all(operation.high > gap or placed & operation.bit for operation in at_deadline):
                next_limit = next((operation.finish for operation in unplaced if not placed & operation.bit), math.inf)
                after = self.leave_gap(deleted, gap, min(until, next_limit))
                if after:
                    return after
        return [] if due else self.leave_gap(current, gap, min(until, limit))

    def _best_delete(
        self, unplaced: list[Unnumbered], limit: float, content: Value, version: int | None
    ) -> Unnumbered | None:
        """Choose a delete: a conditional one whose condition holds, or else the one that finished first."""
        conditions, results = self._columns.conditions, self._columns.results
        best = None
        for operation in unplaced:
            if not operation.is_delete or operation.start > limit:
                continue
            condition = conditions[operation.row]
            if best is not None and condition is None:
                continue
            if effect(DELETE, None, condition, results[operation.row], True, content, version) is not REFUSED:
                if condition is not None:
                    return operation
                best = operation
        return best

    def step(
        self, gap: int, frontier: list[Configuration], pending: list[Unnumbered], depth: float, width: int | None
    ) -> list[Configuration]:
        """The configurations that reach the next gap.

        The result may be incomplete with a beam `width`, or with a finite `depth`, which limits unobserved mutations.
        """
        due_deletes = due_reads = 0
        for operation in pending:
            if operation.high <= gap:
                if operation.is_delete:
                    due_deletes |= operation.bit
                else:
                    due_reads |= operation.bit
        until = self._chain.finish_after(gap)
        unobserved = self.unobserved_effects(gap, depth) if depth else None
        visited = Antichain(self._layout.symmetry, self._poll)
        after = Antichain(self._layout.symmetry, self._poll)
        self.last_visited = []
        # Breadth first, because shorter paths dominate most longer ones.
        work: collections.deque[tuple[Configuration, float]] = collections.deque()
        discovered = [(each, depth) for each in frontier]
        columns = self._columns
        visits = 0
        while True:
            for each, depth_left in discovered:
                current = self._place_absent_reads(each, gap, pending) if each.content is None else each
                if visited.add(current):
                    self._count_state()
                    work.append((current, depth_left))
            if not work:
                break
            self._comparisons += len(pending) + visited.compared + after.compared
            visited.compared = after.compared = 0
            while self._comparisons >= _COMPARISONS_PER_STATE:
                self._comparisons -= _COMPARISONS_PER_STATE
                self._count_state()
            current, depth_left = work.popleft()
            discovered = []
            visits += 1
            if width is not None and visits > _VISITS_PER_CONFIGURATION * width:
                break
            unplaced = [
                operation for operation in pending if not (current.deletes | current.absent_reads) & operation.bit
            ]
            limit = unplaced[0].finish if unplaced else math.inf
            if current.deletes & due_deletes == due_deletes and current.absent_reads & due_reads == due_reads:
                for reached in self.leave_gap(current, gap, min(until, limit)):
                    after.add(reached)
            self.last_visited.append(current)
            # Of equal deletes, try only the one that finished first.
            best: dict[tuple[Argument, Answer], Unnumbered] = {}
            for operation in unplaced:
                if operation.is_delete and operation.start <= limit:
                    call = columns.conditions[operation.row], columns.results[operation.row]
                    best.setdefault(call, operation)
            version = self._numbers[gap] if current.unchanged else None
            for (condition, result), operation in best.items():
                if effect(DELETE, None, condition, result, True, current.content, version) is REFUSED:
                    continue
                unchanged = current.unchanged and current.content is None
                trail = (current.trail, gap, operation.row)
                deleted = Configuration(
                    None, unchanged, current.deletes | operation.bit, current.absent_reads, current.used, trail
                )
                discovered.append((deleted, depth_left))
            if unobserved is not None and depth_left:
                discovered += [
                    (each, depth_left - 1)
                    for each in self.apply_unobserved(current, gap, min(until, limit), bool(unplaced), unobserved)
                ]
        return after.members

    def _count_state(self) -> None:
        self._poll()
        self.states += 1
        self._budget_left -= 1
        if not self.states & 0x3FF:
            self._tick(0x400)
        if self._budget_left < 0:
            raise OutOfBudget

    def _place_absent_reads(self, current: Configuration, gap: int, pending: list[Unnumbered]) -> Configuration:
        """Greedily place every read of the absent key that real time allows."""
        absent_reads, trail = current.absent_reads, current.trail
        unplaced = [operation for operation in pending if not (current.deletes | absent_reads) & operation.bit]
        while unplaced:
            self._poll()
            limit = unplaced[0].finish
            placed = [operation for operation in unplaced if not operation.is_delete and operation.start <= limit]
            if not placed:
                break
            for operation in sorted(placed, key=lambda each: each.start):
                absent_reads |= operation.bit
                trail = (trail, gap, operation.row)
            unplaced = [operation for operation in unplaced if not absent_reads & operation.bit]
        if absent_reads == current.absent_reads:
            return current
        return Configuration(None, current.unchanged, current.deletes, absent_reads, current.used, trail)

    def leave_gap(self, current: Configuration, gap: int, until: float) -> list[Configuration]:
        """The configurations at the start of the next gap. After the last gap, `current` is final."""
        return [current] if gap + 1 == len(self._numbers) else self._enter_next_state(current, gap, until)

    def _enter_next_state(self, current: Configuration, gap: int, until: float) -> list[Configuration]:
        """All ways to produce the next numbered state."""
        following = self._numbers[gap + 1]
        seen = self._seen.get(following, NOT_SEEN)
        version = self._numbers[gap] if current.unchanged else None
        row = self._writers.get(following, NO_ROW)
        columns = self._columns
        if row >= 0:
            value = effect(
                columns.kinds[row],
                columns.arguments[row],
                columns.conditions[row],
                columns.results[row],
                True,
                current.content,
                version,
            )
            if value is REFUSED or (seen is not NOT_SEEN and seen != value):
                return []
            if seen is NOT_SEEN and not self._mutation_matches_prediction(value, row, gap + 1):
                return []
            return [Configuration(value, True, current.deletes, current.absent_reads, current.used, current.trail)]  # type: ignore[arg-type]
        reached = []
        producers = (
            self._by_condition.of(current.content, version)
            if seen is NOT_SEEN
            else self._layout.producers.of(self._seen[following])
        )
        self._comparisons += len(producers)
        for each in producers:
            if each.reserved_for not in (-1, gap + 1):
                continue
            used = self._use(each, current.used, until)
            if used is None:
                continue
            value = effect(each.kind, each.argument, each.condition, None, False, current.content, version)
            # A version known only from a condition belongs to a present key.
            if value is REFUSED or (value is None if seen is NOT_SEEN else seen != value):
                continue
            if seen is NOT_SEEN and not self._matches_prediction(value, gap + 1):
                continue
            trail = (current.trail, gap, self._row_used(each, current.used))
            reached.append(Configuration(value, True, current.deletes, current.absent_reads, used, trail))  # type: ignore[arg-type]
        return reached

    def _use(self, each: UnknownClass, used: int, limit: float) -> int | None:
        """`used` plus the class's next member, or None if no unused member started by `limit`."""
        count = ((used >> each.offset) & each.mask).bit_count()
        if count == len(each.rows) or each.starts[count] > limit:
            return None
        return used | 1 << (each.offset + count)

    def _row_used(self, each: UnknownClass, used: int) -> int:
        return each.rows[((used >> each.offset) & each.mask).bit_count()]

    def unobserved_effects(self, gap: int, depth: float = math.inf) -> UnobservedEffects | None:
        """Prepare a gap for `apply_unobserved`, or return None if there are no unanswered mutations.

        A finite `depth` allows only one transient value.
        """
        if not self._classes:
            return None
        return UnobservedEffects(self._wanted(gap, depth), math.inf if depth == math.inf else 1)

    def apply_unobserved(
        self, current: Configuration, gap: int, limit: float, has_unplaced: bool, unobserved: UnobservedEffects
    ) -> list[Configuration]:
        """The configurations reached by applying one unobserved, unanswered mutation."""
        content, used = current.content, current.used
        state = content, current.unchanged, content is None and (has_unplaced or self._is_deleted_after(gap))
        effects = unobserved.effects.get(state)
        if effects is None:
            # Many configurations share a value and differ only in the mutations that they have used.
            effects = self._useful_effects(*state, gap, unobserved.wanted)
            # Increments make nearly all values distinct, so the cache needs a limit.
            unobserved.cached += len(effects)
            if unobserved.cached > _CACHED_EFFECTS_MAX:
                unobserved.effects.clear()
                unobserved.cached = len(effects)
            unobserved.effects[state] = effects
        reached = []
        transients = unobserved.transients_max
        for each, value, is_transient in effects:
            if is_transient and not transients:
                break
            count = ((used >> each.offset) & each.mask).bit_count()
            if count < len(each.rows) and each.starts[count] <= limit:
                transients -= is_transient
                trail = (current.trail, gap, each.rows[count])
                reached.append(
                    Configuration(
                        value, False, current.deletes, current.absent_reads, used | 1 << (each.offset + count), trail
                    )
                )
        self._comparisons += len(reached)
        return reached

    def _is_overwritten(self, gap: int) -> bool:
        """Whether the next numbered mutation is a put or delete, which does not depend on the current value."""
        row = self._writers.get(self._numbers[gap + 1], NO_ROW) if gap + 1 < len(self._numbers) else NO_ROW
        return row >= 0 and self._columns.kinds[row] in (PUT, DELETE)

    def _is_deleted_after(self, gap: int) -> bool:
        """Whether the next state is that of an absent key."""
        if gap + 1 == len(self._numbers):
            return False
        following = self._numbers[gap + 1]
        row = self._writers.get(following, NO_ROW)
        return self._columns.kinds[row] == DELETE if row >= 0 else self._seen.get(following, NOT_SEEN) is None

    def _useful_effects(self, content: Value, unchanged: bool, any_value: bool, gap: int, wanted: Wanted) -> Effects:
        """The unanswered mutations that turn `content` into a useful value, then, if `any_value`, all the others."""
        version = self._numbers[gap] if unchanged else None
        until = self._chain.finish_after(gap)
        effects: Effects = []
        transients: Effects = []
        applicable = self._by_condition.of(content, version)
        self._comparisons += len(applicable)
        for each in applicable:
            if each.starts[0] > until:
                continue
            value = effect(each.kind, each.argument, each.condition, None, False, content, version)
            if value is REFUSED or value == content:
                continue
            assert value is None or isinstance(value, bytes)
            if value is None or self._is_wanted(value, gap, wanted):
                effects.append((each, value, False))
            elif any_value:
                transients.append((each, value, True))
        # Prefer mutations that are unlikely to be needed later: old ones, and anything but increments.
        transients.sort(key=lambda found: (found[0].kind == INCR, found[0].starts[0]))
        return effects + transients

    def _is_wanted(self, value: bytes, gap: int, wanted: Wanted) -> bool:
        """Whether `value` may lead to the value that the next numbered mutation requires."""
        if isinstance(wanted, frozenset):
            # Predictions add nothing to an exact set, and do not cover the intermediate sums of increments.
            return value in wanted
        if (wanted is None or len(value) in wanted) and self._matches_prediction(value, gap):
            return True
        return self._expected_values.has_prefix(value)

    def _wanted(self, gap: int, depth: float) -> Wanted:
        """The useful values before the next state, given at most `depth` unanswered mutations."""
        if gap + 1 == len(self._numbers):
            return frozenset()
        following = self._numbers[gap + 1]
        seen = self._seen.get(following, NOT_SEEN)
        row = self._writers.get(following, NO_ROW)
        columns = self._columns
        first: list[Value] = []
        if row < 0:
            if seen is NOT_SEEN and not self._is_overwritten(gap + 1):
                return None
            if seen is None or seen is NOT_SEEN:
                return frozenset()
            first.append(seen)  # type: ignore[arg-type]
        else:
            kind, argument, result = columns.kinds[row], columns.arguments[row], columns.results[row]
            if kind == DELETE:
                return frozenset()
            if kind == CAS:
                first.append(columns.conditions[row])  # type: ignore[arg-type]
            elif kind == SWAP:
                first.append(result)  # type: ignore[arg-type]
            elif kind == INCR:
                after = result if result is not None else seen if seen is not NOT_SEEN else None
                if isinstance(after, bytes):
                    after = number_of(after)
                if after is None:
                    return None
                assert isinstance(after, int)
                assert isinstance(argument, int)
                first.append(text_of(after - argument))
            elif kind == APPEND:
                assert isinstance(argument, bytes)
                if seen is not NOT_SEEN:
                    assert isinstance(seen, bytes)
                    first.append(seen[: len(seen) - len(argument)])
                elif isinstance(result, int):
                    return range(max(self._length_limit_min, result - len(argument) + 1))
                else:
                    return None
        return self._leading_to(first, depth - 1)

    def _leading_to(self, values: list[Value], depth: float) -> frozenset[bytes] | None:
        """The values that lead to one of `values` in zero to `depth` unanswered mutations; None if too many."""
        wanted = {value for value in values if value is not None}
        discovered = list(wanted)
        rounds = int(min(depth, self._unknowns))
        for _ in range(rounds):
            before: list[bytes] = []
            for value in discovered:
                self._poll()
                producers = self._layout.producers.of(value)
                self._comparisons += len(producers) + 1
                before += [source for each in producers if (source := _required_value(each, value)) is not None]
            discovered = [value for value in dict.fromkeys(before) if value not in wanted]
            if not discovered:
                break
            wanted.update(discovered)
            if len(wanted) > _WANTED_MAX:
                return None
        return frozenset(wanted)


def _required_value(each: UnknownClass, value: bytes) -> bytes | None:
    """The value that a mutation requires in order to produce `value`, if it requires one."""
    argument = each.argument
    if each.kind == INCR:
        assert isinstance(argument, int)
        return text_of(int(value) - argument)
    if each.kind == APPEND:
        assert isinstance(argument, bytes)
        return value[: len(value) - len(argument)]
    return each.condition if isinstance(each.condition, bytes) else None
