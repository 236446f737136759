"""Expands configurations within one gap and into the next."""

import collections
import math
from dataclasses import dataclass, field
from typing import Final

from paxoskv.check.chain import Chain
from paxoskv.check.gaps.configuration import Antichain, Configuration, Loose, UnknownClass
from paxoskv.check.gaps.index import Conditions, Takers
from paxoskv.check.gaps.layout import Layout
from paxoskv.check.gaps.plan import Plan
from paxoskv.check.history import APPEND, CAS, DELETE, INCR, PUT, SWAP, Answer, Argument, Value
from paxoskv.check.normal import NOBODY, NOT_SEEN, OutOfBudget, Tick
from paxoskv.check.semantics import REFUSED, effect, number_of, text_of

_VISITS_PER_CONFIGURATION: Final = 1000
_WANTED_MAX: Final = 10_000
_EFFECTIVE_MAX: Final = 1_000_000
_LOOKS_OF_A_STATE: Final = 100
"""This many comparisons take about as long as one state and count as one, so that the budget also limits time."""

Wanted = frozenset[bytes] | range | None
"""The values or lengths that unanswered mutations may need to produce; None means any."""
Effective = list[tuple[UnknownClass, Value, bool]]
"""Unanswered mutations, each with its new value and whether that is a stopgap, written only to be deleted."""


@dataclass(slots=True, eq=False)
class Hidden:
    """The useful effects of unobserved, unanswered mutations in one gap."""

    wanted: Wanted
    stopgaps_max: float
    """Maximum number of stopgaps to try per configuration."""
    effective: dict[tuple[Value, bool, bool], Effective] = field(default_factory=dict)
    """A cache, keyed by value, whether it is the numbered state's, and whether stopgaps are allowed."""
    kept: int = 0
    """The total number of cached mutations."""


class Moves:
    """From configurations in a gap to those at the beginning of the next. Raises OutOfBudget past its budget."""

    def __init__(self, chain: Chain, layout: Layout, budget: int, tick: Tick) -> None:
        self.states = 0
        """States visited so far."""
        self.dead: list[Configuration] = []
        """The configurations visited in the most recent gap."""
        self.grows_to: list[bytes | None] = []
        """The hints from `hindsight` by gap, or empty when they are not in use."""
        self._chain = chain
        self._layout = layout
        self._classes = layout.classes
        # A number can become shorter when something is added to it.
        self._shortest_grown = 22 if any(each.kind == INCR for each in layout.classes) else 0
        self._conditions = Conditions(layout.classes)
        self._takers = Takers([each for each in layout.classes if each.only_for < 0])
        """Covers only unreserved classes."""
        self._unknowns = sum([len(each.rows) for each in layout.classes])
        self._columns = chain.columns
        self._numbers = chain.numbers
        self._writers = chain.writers
        self._seen = chain.seen
        self._budget = budget
        self._left = budget
        self._looks = 0
        """Comparisons not yet charged to the budget."""
        self._tick = tick

    def reset_budget(self) -> None:
        """Restore the full budget."""
        self._left, self._looks = self._budget, 0

    def advance(
        self, gap: int, content: Value, stop: int, *, careful: bool = False, present: bool = False
    ) -> tuple[int, Value]:
        """Advance towards `stop` while each mutation fits the previous state.

        `careful` also stops before a state that unanswered mutations may have changed unobserved. `present` also stops
        before the key becomes absent.
        """
        columns, seen, writers, numbers = self._columns, self._seen, self._writers, self._numbers
        kinds, arguments, conditions, results = columns.kinds, columns.arguments, columns.conditions, columns.results
        number = numbers[gap]
        while gap < stop:
            following = numbers[gap + 1]
            row = writers.get(following, NOBODY)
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
                value = effect(kind, arguments[row], conditions[row], results[row], True, content, number)
                if value is REFUSED or (present and value is None):
                    break
                if kind in (APPEND, INCR):
                    if seen.get(following, value) != value:
                        break
                    if careful and following not in seen and self._layout.any_unknown(gap):
                        break
                    if following not in seen and not self._leads_on(value, row, gap + 1):
                        break
                content = value  # type: ignore[assignment]
            number = following
            gap += 1
        return gap, content

    def _matches_hint(self, content: object, gap: int) -> bool:
        """Whether `content` is a prefix of the gap's hint, or there is no hint."""
        whole = self.grows_to[gap] if self.grows_to else None
        return whole is None or content is None or (isinstance(content, bytes) and whole.startswith(content))

    def _leads_on(self, value: object, row: int, gap: int) -> bool:
        """Whether a mutation's new value is consistent with the gap's hint."""
        whole = self.grows_to[gap] if self.grows_to else None
        if whole is None or self._columns.kinds[row] != APPEND or self._matches_hint(value, gap):
            return True
        added = self._columns.arguments[row]
        assert isinstance(value, bytes)
        assert isinstance(added, bytes)
        # If the hint lacks this suffix, the value was overwritten in between and the hint does not apply.
        return self._columns.results[row] is not None and not whole.startswith(added, len(value) - len(added))

    def stride(
        self, gap: int, now: Configuration, pending: list[Loose], wake: int, plan: "Plan", credit: int
    ) -> list[Configuration]:
        """Cross one gap according to the plan, deleting as late as possible."""
        self._count()
        until = self._chain.finish_after(gap)
        if now.content is None:
            now = self._see_absence(now, gap, pending)
        placed = now.deletes | now.absences
        open_now = [loose for loose in pending if not placed & loose.bit]
        limit = open_now[0].finish if open_now else math.inf
        awake = [loose for loose in open_now if loose.wake <= gap] if wake <= gap else []
        due = any(loose.high <= gap for loose in awake)
        urgent = awake or (plan.is_slot(gap) and not credit)
        if now.content is None or not urgent:
            after = [] if due else self.end(now, gap, min(until, limit))
            if after or now.content is None:
                return after
        version = self._numbers[gap] if now.direct else None
        best = self._best_delete(open_now, limit, now.content, version)
        if best is not None:
            trail = (now.trail, gap, best.row)
            gone = Configuration(None, False, now.deletes | best.bit, now.absences, now.used, trail)
            gone = self._see_absence(gone, gap, pending)
            placed = gone.deletes | gone.absences
            if all(loose.high > gap or placed & loose.bit for loose in awake):
                then = next((loose.finish for loose in open_now if not placed & loose.bit), math.inf)
                after = self.end(gone, gap, min(until, then))
                if after:
                    return after
        return [] if due else self.end(now, gap, min(until, limit))

    def _best_delete(self, open_now: list[Loose], limit: float, content: Value, version: int | None) -> Loose | None:
        """Choose a delete: a conditional one whose condition holds, or else the one that finished first."""
        conditions, results = self._columns.conditions, self._columns.results
        best = None
        for loose in open_now:
            if not loose.is_delete or loose.start > limit:
                continue
            condition = conditions[loose.row]
            if best is not None and condition is None:
                continue
            if effect(DELETE, None, condition, results[loose.row], True, content, version) is not REFUSED:
                if condition is not None:
                    return loose
                best = loose
        return best

    def step(
        self, gap: int, frontier: list[Configuration], pending: list[Loose], depth: float, width: int | None
    ) -> list[Configuration]:
        """The configurations that reach the next gap.

        The result may be incomplete with a beam `width`, or with a finite `depth`, which limits unobserved mutations.
        """
        due_deletes = due_absences = 0
        for loose in pending:
            if loose.high <= gap:
                if loose.is_delete:
                    due_deletes |= loose.bit
                else:
                    due_absences |= loose.bit
        until = self._chain.finish_after(gap)
        unseen = self.unseen(gap, depth) if depth else None
        visited = Antichain(self._layout.alike)
        after = Antichain(self._layout.alike)
        self.dead = []
        # Breadth first, because shorter paths dominate most longer ones.
        work: collections.deque[tuple[Configuration, float]] = collections.deque()
        fresh = [(each, depth) for each in frontier]
        columns = self._columns
        visits = 0
        while True:
            for each, left in fresh:
                now = self._see_absence(each, gap, pending) if each.content is None else each
                if visited.add(now):
                    self._count()
                    work.append((now, left))
            if not work:
                break
            self._looks += len(pending) + visited.compared + after.compared
            visited.compared = after.compared = 0
            while self._looks >= _LOOKS_OF_A_STATE:
                self._looks -= _LOOKS_OF_A_STATE
                self._count()
            now, left = work.popleft()
            fresh = []
            visits += 1
            if width is not None and visits > _VISITS_PER_CONFIGURATION * width:
                break
            open_now = [loose for loose in pending if not (now.deletes | now.absences) & loose.bit]
            limit = open_now[0].finish if open_now else math.inf
            if now.deletes & due_deletes == due_deletes and now.absences & due_absences == due_absences:
                for reached in self.end(now, gap, min(until, limit)):
                    after.add(reached)
            self.dead.append(now)
            # Of equal deletes, try only the one that finished first.
            best: dict[tuple[Argument, Answer], Loose] = {}
            for loose in open_now:
                if loose.is_delete and loose.start <= limit:
                    call = columns.conditions[loose.row], columns.results[loose.row]
                    best.setdefault(call, loose)
            version = self._numbers[gap] if now.direct else None
            for (condition, result), loose in best.items():
                if effect(DELETE, None, condition, result, True, now.content, version) is REFUSED:
                    continue
                direct = now.direct and now.content is None
                trail = (now.trail, gap, loose.row)
                gone = Configuration(None, direct, now.deletes | loose.bit, now.absences, now.used, trail)
                fresh.append((gone, left))
            if unseen is not None and left:
                fresh += [(each, left - 1) for each in self.hidden(now, gap, min(until, limit), bool(open_now), unseen)]
        return after.members

    def _count(self) -> None:
        self.states += 1
        self._left -= 1
        if not self.states & 0x3FF:
            self._tick(0x400)
        if self._left < 0:
            raise OutOfBudget

    def _see_absence(self, now: Configuration, gap: int, pending: list[Loose]) -> Configuration:
        """Greedily place every read of the absent key that real time allows."""
        absences, trail = now.absences, now.trail
        open_now = [loose for loose in pending if not (now.deletes | absences) & loose.bit]
        while open_now:
            limit = open_now[0].finish
            placed = [loose for loose in open_now if not loose.is_delete and loose.start <= limit]
            if not placed:
                break
            for loose in sorted(placed, key=lambda each: each.start):
                absences |= loose.bit
                trail = (trail, gap, loose.row)
            open_now = [loose for loose in open_now if not absences & loose.bit]
        if absences == now.absences:
            return now
        return Configuration(None, now.direct, now.deletes, absences, now.used, trail)

    def end(self, now: Configuration, gap: int, until: float) -> list[Configuration]:
        """Leave a gap. No state follows the last one."""
        return [now] if gap + 1 == len(self._numbers) else self._leave(now, gap, until)

    def _leave(self, now: Configuration, gap: int, until: float) -> list[Configuration]:
        """All ways to produce the next numbered state."""
        following = self._numbers[gap + 1]
        seen = self._seen.get(following, NOT_SEEN)
        version = self._numbers[gap] if now.direct else None
        row = self._writers.get(following, NOBODY)
        columns = self._columns
        if row >= 0:
            value = effect(
                columns.kinds[row],
                columns.arguments[row],
                columns.conditions[row],
                columns.results[row],
                True,
                now.content,
                version,
            )
            if value is REFUSED or (seen is not NOT_SEEN and seen != value):
                return []
            if seen is NOT_SEEN and not self._leads_on(value, row, gap + 1):
                return []
            return [Configuration(value, True, now.deletes, now.absences, now.used, now.trail)]  # type: ignore[arg-type]
        reached = []
        makers = (
            self._takers.of(now.content, version) if seen is NOT_SEEN else self._layout.makers.of(self._seen[following])
        )
        self._looks += len(makers)
        for each in makers:
            if each.only_for not in (-1, gap + 1):
                continue
            used = self._use(each, now.used, until)
            if used is None:
                continue
            value = effect(each.kind, each.argument, each.condition, None, False, now.content, version)
            # A version known only from a condition belongs to a present key.
            if value is REFUSED or (value is None if seen is NOT_SEEN else seen != value):
                continue
            if seen is NOT_SEEN and not self._matches_hint(value, gap + 1):
                continue
            trail = (now.trail, gap, self._row_used(each, now.used))
            reached.append(Configuration(value, True, now.deletes, now.absences, used, trail))  # type: ignore[arg-type]
        return reached

    def _use(self, each: UnknownClass, used: int, limit: float) -> int | None:
        """`used` plus the class's next member, or None if no unused member started by `limit`."""
        count = ((used >> each.offset) & each.mask).bit_count()
        if count == len(each.rows) or each.starts[count] > limit:
            return None
        return used | 1 << (each.offset + count)

    def _row_used(self, each: UnknownClass, used: int) -> int:
        return each.rows[((used >> each.offset) & each.mask).bit_count()]

    def unseen(self, gap: int, depth: float = math.inf) -> Hidden | None:
        """Prepare a gap for `hidden`; None without unanswered mutations. A finite `depth` allows only one stopgap."""
        if not self._classes:
            return None
        return Hidden(self._wanted(gap, depth), math.inf if depth == math.inf else 1)

    def hidden(self, now: Configuration, gap: int, limit: float, to_place: bool, hidden: Hidden) -> list[Configuration]:
        """The configurations reached by applying one unobserved, unanswered mutation."""
        content, used = now.content, now.used
        state = content, now.direct, content is None and (to_place or self._is_deleted_after(gap))
        known = hidden.effective.get(state)
        if known is None:
            # Many configurations differ only in what they have used, and hold one of a few values.
            known = self._effective(*state, gap, hidden.wanted)
            # Increments make nearly all values distinct, so the cache needs a limit.
            hidden.kept += len(known)
            if hidden.kept > _EFFECTIVE_MAX:
                hidden.effective.clear()
                hidden.kept = len(known)
            hidden.effective[state] = known
        reached = []
        stopgaps = hidden.stopgaps_max
        for each, value, is_stopgap in known:
            if is_stopgap and not stopgaps:
                break
            count = ((used >> each.offset) & each.mask).bit_count()
            if count < len(each.rows) and each.starts[count] <= limit:
                stopgaps -= is_stopgap
                trail = (now.trail, gap, each.rows[count])
                reached.append(
                    Configuration(value, False, now.deletes, now.absences, used | 1 << (each.offset + count), trail)
                )
        self._looks += len(reached)
        return reached

    def _is_overwritten(self, gap: int) -> bool:
        """Whether the next mutation asks for no particular value."""
        row = self._writers.get(self._numbers[gap + 1], NOBODY) if gap + 1 < len(self._numbers) else NOBODY
        return row >= 0 and self._columns.kinds[row] in (PUT, DELETE)

    def _is_deleted_after(self, gap: int) -> bool:
        """Whether the next state is that of an absent key."""
        if gap + 1 == len(self._numbers):
            return False
        following = self._numbers[gap + 1]
        row = self._writers.get(following, NOBODY)
        return self._columns.kinds[row] == DELETE if row >= 0 else self._seen.get(following, NOT_SEEN) is None

    def _effective(self, content: Value, direct: bool, any_value: bool, gap: int, wanted: Wanted) -> Effective:
        """The unanswered mutations that turn `content` into a useful value, followed by stopgaps if `any_value`."""
        version = self._numbers[gap] if direct else None
        until = self._chain.finish_after(gap)
        effective: Effective = []
        stopgaps: Effective = []
        takers = self._takers.of(content, version)
        self._looks += len(takers)
        for each in takers:
            if each.starts[0] > until:
                continue
            value = effect(each.kind, each.argument, each.condition, None, False, content, version)
            if value is REFUSED or value == content:
                continue
            assert value is None or isinstance(value, bytes)
            if value is None or self._is_wanted(value, gap, wanted):
                effective.append((each, value, False))
            elif any_value:
                stopgaps.append((each, value, True))
        # Prefer mutations that are unlikely to be needed later: old ones, and anything but increments.
        stopgaps.sort(key=lambda found: (found[0].kind == INCR, found[0].starts[0]))
        return effective + stopgaps

    def _is_wanted(self, value: bytes, gap: int, wanted: Wanted) -> bool:
        """Whether the value may lead to what the next mutation finds."""
        if isinstance(wanted, frozenset):
            # Hints add nothing to an exact set, and do not cover the intermediate sums of increments.
            return value in wanted
        if (wanted is None or len(value) in wanted) and self._matches_hint(value, gap):
            return True
        return self._conditions.begin_with(value)

    def _wanted(self, gap: int, depth: float) -> Wanted:
        """The useful values before the next state, given at most `depth` unanswered mutations."""
        if gap + 1 == len(self._numbers):
            return frozenset()
        following = self._numbers[gap + 1]
        seen = self._seen.get(following, NOT_SEEN)
        row = self._writers.get(following, NOBODY)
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
                    return range(max(self._shortest_grown, result - len(argument) + 1))
                else:
                    return None
        return self._leading_to(first, depth - 1)

    def _leading_to(self, values: list[Value], depth: float) -> frozenset[bytes] | None:
        """The values that lead to one of `values` in zero to `depth` unanswered mutations; None if too many."""
        wanted = {value for value in values if value is not None}
        fresh = list(wanted)
        rounds = int(min(depth, self._unknowns))
        for _ in range(rounds):
            before: list[bytes] = []
            for value in fresh:
                makers = self._layout.makers.of(value)
                self._looks += len(makers) + 1
                before += [source for each in makers if (source := _source(each, value)) is not None]
            fresh = [value for value in dict.fromkeys(before) if value not in wanted]
            if not fresh:
                break
            wanted.update(fresh)
            if len(wanted) > _WANTED_MAX:
                return None
        return frozenset(wanted)


def _source(each: UnknownClass, value: bytes) -> bytes | None:
    """The value that a mutation requires in order to produce `value`, if it requires one."""
    argument = each.argument
    if each.kind == INCR:
        assert isinstance(argument, int)
        return text_of(int(value) - argument)
    if each.kind == APPEND:
        assert isinstance(argument, bytes)
        return value[: len(value) - len(argument)]
    return each.condition if isinstance(each.condition, bytes) else None
