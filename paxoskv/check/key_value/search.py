"""The general key-value search: Wing and Gong's algorithm with Lowe's memoization.

A node is the set of operations placed so far and the resulting state. An operation can come next if it started before
the first unplaced operation finished. These reductions keep the search small:
- A read that matches the state is placed at once.
- Of operations with equal arguments and results, only the one that finished first is tried.
- Unanswered writes of unobserved values are made equal before the search (`symmetry`).
- A node is skipped if an equal node was visited that had used only a subset of its unanswered operations.
- A value or version is not replaced while an unplaced operation needs it and nothing can restore it.
- Reads of unwritten values are found up front, and appends must lead to later reads (`reachability`).

Sources: Wing and Gong, Testing and Verifying Concurrent Objects (1993); Lowe, Testing for Linearizability (2017).
"""

import bisect
import copy
import math
from collections.abc import Hashable, Iterator
from typing import Final, NamedTuple, cast

from paxoskv.check.history import APPEND, CAS, CONDITION_FAILED, DELETE, INCR, PUT, SWAP, Argument, Columns, Value
from paxoskv.check.key_value.normal import Finding, NormalForm, Tick
from paxoskv.check.key_value.numbering import kinds_of
from paxoskv.check.key_value.reachability import Prefixes, Writes, can_grow_into
from paxoskv.check.key_value.semantics import REFUSED, can_produce, effect, text_of
from paxoskv.check.key_value.symmetry import Symmetry
from paxoskv.check.sentences import RowFormatter
from paxoskv.check.verdict import WITNESS_OPERATIONS_MAX, Verdict, Way

_ANY_VALUE: Final = object()
_SHOWN_MAX: Final = 4
_STATE_BYTES: Final = 800
"""Measured memory per visited state, excluding the part that grows with pending operations."""
_STATE_BYTES_MAX: Final = 2048
"""Average memory allowed per state of the budget. It takes hundreds of concurrent operations to exceed this."""


class State(NamedTuple):
    """The state of a key.

    `version` is None if no response reported it, and `version_floor` is the highest version reported so far. Version 0
    from a delete counts as unreported, because every absent key has version 0.
    """

    value: Value
    version: int | None
    version_floor: int
    refuted: frozenset[int] = frozenset()
    """While the version is unreported: the versions that failed conditions have ruled out."""


def initial_state(form: NormalForm) -> State:
    """The state before the history."""
    version = form.initial_version
    return State(form.initial, 0 if form.initial is None and version is None else version, version or 0)


def apply_operation(
    form: NormalForm, row: int, is_read: bool, answered: bool, state: State, named: frozenset[int]
) -> State | None:
    """The state after an operation, or None if it is impossible in `state`.

    `is_read` marks a read-only operation. Failed conditions are tracked only for the versions in `named`.
    """
    columns = form.columns
    value, version, version_floor, _ = state
    reported = columns.versions[row] if answered else None
    if is_read:
        result = columns.results[row]
        if value != (result if isinstance(result, bytes) else None):
            return None
        refuted = _refuted(columns, row)
        if value is not None and version is not None and version == refuted:
            return None
        if not reported and _constrains_version(refuted, state, named):
            assert refuted is not None
            return State(value, None, version_floor, state.refuted | {refuted})
        if not reported or reported == version:
            return state
        return (
            State(value, reported, reported)
            if version is None and reported > version_floor and reported not in state.refuted
            else None
        )
    kind, condition = columns.kinds[row], columns.conditions[row]
    if (
        version is None
        and value is not None
        and kind in (PUT, DELETE)
        and isinstance(condition, int)
        and condition > version_floor
        and condition not in state.refuted
    ):
        version = version_floor = condition
    after = effect(kind, columns.arguments[row], condition, columns.results[row], answered, value, version)
    if after is REFUSED:
        return None
    assert after is None or isinstance(after, bytes)
    if after is None and value is None and (not reported or reported == version):
        return state
    if not reported:
        return State(after, None, version_floor)
    return State(after, reported, reported) if reported > version_floor else None


def _refuted(columns: Columns, row: int) -> int | None:
    """The version that this row's failed condition rules out, if any."""
    condition = columns.conditions[row]
    refused = columns.outcomes[row] == CONDITION_FAILED and columns.kinds[row] != CAS
    return condition if refused and isinstance(condition, int) else None


def _constrains_version(refuted: int | None, state: State, named: frozenset[int]) -> bool:
    """Whether a failed condition adds a relevant constraint on an unreported version."""
    return (
        refuted is not None
        and refuted > state.version_floor
        and state.version is None
        and state.value is not None
        and refuted not in state.refuted
        and refuted in named
    )


def explains(form: NormalForm, order: list[int]) -> bool:
    """Whether `order` explains every response, ignoring real time."""
    unknown = set(form.unknowns)
    named = form.named_versions()
    mutating = set(form.mutations) | unknown
    state: State | None = initial_state(form)
    for row in order:
        form.poll()
        assert state is not None
        state = apply_operation(form, row, row not in mutating, row not in unknown, state, named)
        if state is None:
            return False
    return True


_Class = tuple[list[int], int]
"""Equivalent unanswered operations in start order, and the offset of their bits."""

_Move = int | _Class
"""An answered operation, or the first unused member of a class."""


class _Node(NamedTuple):
    pending: tuple[int, ...]
    """Answered operations that have begun and are not placed."""
    following: int
    """Index of the first operation that has not started."""
    state: State
    used: int
    """Bits of the unanswered operations that were used."""
    trail: tuple[object, int] | None


_MemoKey = tuple[tuple[int, ...], int, Hashable]
"""The memoization key: a node without its `used` bits."""


def search(form: NormalForm, fmt: RowFormatter, budget: int, tick: Tick) -> Finding:
    """Search one key.

    Tracking ruled-out versions multiplies the states and rarely matters. It is enabled only if the order found without
    it turns out to be invalid.
    """
    finding = Search(form, fmt, budget, tick).run()
    if finding.order is None or explains(form, finding.order):
        return finding
    return Search(form, fmt, budget, tick, form.named_versions()).run()


def _bits(group: _Class) -> int:
    """The bit mask of a class's members."""
    members, offset = group
    return ((1 << len(members)) - 1) << offset


def _count_used(used: int, group: _Class) -> int:
    """The number of a class's members that were used."""
    members, offset = group
    return ((used >> offset) & ((1 << len(members)) - 1)).bit_count()


def _order_of(node: _Node) -> list[int]:
    """The rows that led to a node."""
    order: list[int] = []
    trail = node.trail
    while trail is not None:
        trail, row = trail  # type: ignore[assignment]
        order.append(row)
    order.reverse()
    return order


def _remember(visited: dict[_MemoKey, list[int]], node: _Node, prefixes: Prefixes | None) -> bool:
    """Record `node`. Returns False if a node that is at least as good was visited before."""
    state = node.state if prefixes is None else (prefixes.identity(node.state.value), *node.state[1:])
    memo_key = node.pending, node.following, state
    before = visited.get(memo_key)
    if before is None:
        visited[memo_key] = [node.used]
        return True
    if any(used & ~node.used == 0 for used in before):
        return False
    before[:] = [used for used in before if node.used & ~used]
    before.append(node.used)
    return True


def _merge_equivalent_writes(form: NormalForm, symmetry: Symmetry) -> NormalForm:
    """A copy of `form` in which unanswered writes of equivalent values write the same value."""
    if not form.unknowns:
        return form
    columns = copy.copy(form.columns)
    columns.arguments = columns.arguments.copy()
    for row in form.unknowns:
        form.poll()
        columns.arguments[row] = symmetry.canonical_argument(columns.kinds[row], columns.arguments[row])
    changed = copy.copy(form)
    changed.columns = columns
    return changed


class Search:
    """The search for one key. Failed conditions are tracked for the versions in `named`."""

    def __init__(
        self, form: NormalForm, fmt: RowFormatter, budget: int, tick: Tick, named: frozenset[int] = frozenset()
    ) -> None:
        self._named = named
        self._symmetry = Symmetry(form.columns, form.unknowns)
        form = self._form = _merge_equivalent_writes(form, self._symmetry)
        self._fmt = fmt
        self._budget = budget
        self._tick = tick
        self._poll = form.poll
        columns = form.columns
        reads = set(form.value_reads) | set(form.absent_reads)
        # Answered operations are identified by their index in start order.
        self._rows = sorted([*form.value_reads, *form.absent_reads, *form.mutations], key=columns.starts.__getitem__)
        self._starts = [columns.starts[row] for row in self._rows]
        self._finishes = [columns.finishes[row] for row in self._rows]
        self._is_read = [row in reads for row in self._rows]
        self._poll()
        self._calls = [
            (
                columns.kinds[row],
                columns.arguments[row],
                columns.conditions[row],
                columns.results[row],
                columns.versions[row],
            )
            for row in self._rows
        ]
        self._refuted = [_refuted(columns, row) for row in self._rows]
        self._poll()
        self._needs: list[object] = [self._need(at) for at in range(len(self._rows))]
        self._last_need: dict[object, int] = {need: at for at, need in enumerate(self._needs)}
        self._producers: dict[Value, tuple[frozenset[int], int, int]] = {}
        self._by_argument: dict[Value, list[int]] = {}
        self._value_dependent: list[int] = []
        """Mutations whose new value depends on the previous one."""
        for at, (kind, argument, _, result, _) in enumerate(self._calls):
            self._poll()
            if self._is_read[at]:
                continue
            if kind == INCR and isinstance(result, int):
                self._by_argument.setdefault(text_of(result), []).append(at)
            elif kind in (INCR, APPEND):
                self._value_dependent.append(at)
            else:
                # A delete's argument is None, which is also its new value.
                assert not isinstance(argument, int)
                self._by_argument.setdefault(argument, []).append(at)
        self._lowest_version = self._lowest_later_versions()
        self._poll()
        self._classes: list[_Class] = []
        """Sorted by the start of their first members."""
        self._class_starts: list[float] = []
        """The start of each class's first member."""
        self._class_of_bit: list[_Class] = []
        self._bits_by_argument: dict[Value, int] = {}
        """Bits of unanswered mutations, by the value that they write. Excludes increments and appends."""
        self._value_dependent_classes: list[_Class] = []
        self._group_unknowns()
        self._observed = {at: cast(Value, need) for at, need in enumerate(self._needs) if need is not _ANY_VALUE}
        self._prefixes: Prefixes | None = None
        if kinds_of(form) & {APPEND, INCR} == {APPEND}:
            self._prefixes = Prefixes(form, self._rows, self._observed, self._by_argument, self._bits_by_argument)
        self._unreachable: dict[int, None] = {}
        """Observers whose value ruled out a move where the search got furthest."""
        self._bytes = 0
        """Estimated memory of the visited states."""
        self._furthest = -math.inf
        self._first_due: int | None = None
        """The pending operation that finishes first, at the furthest point reached."""
        self._furthest_values: dict[Value, None] = {}
        """The key's values at that point."""
        self._blocked: int | None = None
        """An operation that placing `_first_due` would make impossible."""
        self._blocked_by_version = False
        """Whether `_blocked` would lose its version rather than its value."""
        self._last_blocked = 0
        """The operation that would have become impossible after the last move that `_may_leave` rejected."""

    def _need(self, at: int) -> object:
        """The value that an operation requires, or _ANY_VALUE."""
        kind, argument, condition, result, _ = self._calls[at]
        if self._is_read[at]:
            return result if isinstance(result, bytes) else None
        if kind == CAS:
            return condition
        if kind == SWAP:
            return result
        if kind == INCR and isinstance(result, int) and isinstance(argument, int) and result != argument:
            return text_of(result - argument)
        if kind == PUT and condition == 0:
            return None
        return _ANY_VALUE

    def _lowest_later_versions(self) -> list[float]:
        """For each index, the lowest version that an operation at or after it reported."""
        lowest = [math.inf] * (len(self._rows) + 1)
        for at in range(len(self._rows) - 1, -1, -1):
            lowest[at] = min(lowest[at + 1], self._calls[at][4] or math.inf)
        return lowest

    def _group_unknowns(self) -> None:
        """Group the relevant unanswered operations into equivalence classes, in start order."""
        columns = self._form.columns
        rows = self._form.unknowns
        values = set(self._needs)
        values.update(columns.conditions[row] for row in rows if columns.kinds[row] == CAS)
        # Any value can matter if some operation requires only presence, a number or a version.
        versioned = self._lowest_version[0] < math.inf
        calls = [call for at, call in enumerate(self._calls) if not self._is_read[at]]
        calls += [(columns.kinds[row], columns.arguments[row], columns.conditions[row], False, None) for row in rows]
        only_needed_values_matter = not any(
            kind in (INCR, APPEND)
            or (kind == DELETE and (result is not False or versioned))
            or (kind in (PUT, DELETE) and condition)
            for kind, _, condition, result, _ in calls
        )
        classes: dict[tuple[int, Argument, Argument], list[int]] = {}
        for row in sorted(rows, key=columns.starts.__getitem__):
            kind, argument = columns.kinds[row], columns.arguments[row]
            if only_needed_values_matter and kind != DELETE and argument not in values:
                continue
            classes.setdefault((kind, argument, columns.conditions[row]), []).append(row)
        for (kind, argument, _), members in classes.items():
            self._poll()
            offset = len(self._class_of_bit)
            group = members, offset
            self._classes.append(group)
            self._class_starts.append(columns.starts[members[0]])
            self._class_of_bit += [group] * len(members)
            if kind in (INCR, APPEND):
                self._value_dependent_classes.append(group)
            else:
                # A delete's argument is None, which is also its new value.
                assert not isinstance(argument, int)
                self._bits_by_argument[argument] = self._bits_by_argument.get(argument, 0) | _bits(group)

    def _available(self, used: int, limit: float) -> Iterator[_Class]:
        """The classes that have an unused member and whose first member started by `limit`."""
        end = bisect.bisect_right(self._class_starts, limit)
        if not end:
            return
        members, offset = self._classes[end - 1]
        unused = ((1 << (offset + len(members))) - 1) & ~used
        while unused:
            self._poll()
            group = self._class_of_bit[(unused & -unused).bit_length() - 1]
            yield group
            unused &= ~_bits(group)

    def _producers_of(self, value: Value) -> tuple[frozenset[int], int, int]:
        """The possible writers of `value`: the answered ones, the last of those, and the bits of unanswered ones."""
        known = self._producers.get(value)
        if known is None:
            producers = set(self._by_argument.get(value, ()))
            for at in self._value_dependent:
                kind, argument, _, result, _ = self._calls[at]
                if can_produce(kind, argument, result, value):
                    producers.add(at)
            unknown = self._bits_by_argument.get(value, 0)
            columns = self._form.columns
            for group in self._value_dependent_classes:
                row = group[0][0]
                if can_produce(columns.kinds[row], columns.arguments[row], None, value):
                    unknown |= _bits(group)
            known = self._producers[value] = frozenset(producers), max(producers, default=-1), unknown
        return known

    def run(self) -> Finding:
        """Run the search to a verdict, or to the end of the budget."""
        if unwritten := self._find_unwritten():
            return unwritten
        visited: dict[_MemoKey, list[int]] = {}
        states = 0
        # The stack holds moves rather than child nodes, which are larger and rarely needed in a valid history.
        untried: list[tuple[_Node, list[_Move]]] = []
        node = _Node((), 0, initial_state(self._form), 0, None)
        while True:
            node = self._place_reads(node)
            if not node.pending:
                return Finding(Verdict.OK, Way.SEARCH, _order_of(node), states=states)
            if _remember(visited, node, self._prefixes):
                states += 1
                if not states & 0x3FF:
                    self._tick(0x400)
                if states > self._budget or self._bytes > self._budget * _STATE_BYTES_MAX:
                    what = "budget" if states > self._budget else "memory limit for a budget"
                    sentence = (
                        f"The {what} of {self._budget:,} states was exhausted without a verdict; "
                        f"the history is linearizable up to {self._fmt.time(self._furthest)}."
                    )
                    return Finding(Verdict.UNKNOWN, Way.SEARCH, None, sentence, (), states)
                moves = self._possible_moves(node)
                self._bytes += _STATE_BYTES + 8 * (len(node.pending) + len(moves)) + node.used.bit_length() // 8
                untried.append((node, moves))
            while untried and not untried[-1][1]:
                untried.pop()
            if not untried:
                return self._explain(states)
            before, moves = untried[-1]
            node = self._move(before, moves.pop())

    def _find_unwritten(self) -> Finding | None:
        """The first operation that observed a value before any call could have written it."""
        writes = Writes(self._form)
        for at, value in self._observed.items():
            self._poll()
            if writes.earliest(value) > self._finishes[at]:
                missing = "deleted the key" if value is None else f"written {self._fmt.value(value)}"
                sentence = f"{self._fmt.describe(self._rows[at])}, but no operation could have {missing} by then."
                return Finding(Verdict.ILLEGAL, Way.SEARCH, None, sentence, (self._rows[at],))
        return None

    def _place_reads(self, node: _Node) -> _Node:
        """Admit the operations that have started, and place the reads that match the state."""
        pending, following, state, used, trail = node
        starts, finishes, size = self._starts, self._finishes, len(self._rows)
        is_read, calls, rows, refuted = self._is_read, self._calls, self._rows, self._refuted
        value, version = state.value, state.version
        untested = 0
        waiting = list(pending)
        limit = min(map(finishes.__getitem__, waiting), default=math.inf)
        while True:
            self._poll()
            while following < size and (starts[following] <= limit or not waiting):
                waiting.append(following)
                limit = min(limit, finishes[following])
                following += 1
            kept = []
            # Entries before `untested` were already tested against this state.
            for at in waiting[untested:]:
                if is_read[at]:
                    result, reported = calls[at][3], calls[at][4]
                    seen = result if isinstance(result, bytes) else None
                    if seen != value or (reported and reported != version):
                        fits = False
                    elif version is None:
                        # A read that constrains the version is a real choice and cannot be placed greedily.
                        fits = not _constrains_version(refuted[at], state, self._named)
                    else:
                        fits = value is None or refuted[at] != version
                    if fits:
                        trail = (trail, rows[at])
                        continue
                kept.append(at)
            if len(kept) + untested == len(waiting):
                return _Node(tuple(waiting), following, state, used, trail)
            waiting[untested:] = kept
            untested = len(waiting)
            limit = min(map(finishes.__getitem__, waiting), default=math.inf)

    def _move(self, node: _Node, move: _Move) -> _Node:
        """The node to which one of its moves leads."""
        pending, following, state, used, trail = node
        if isinstance(move, int):
            row = self._rows[move]
            after = apply_operation(self._form, row, self._is_read[move], True, state, self._named)
            index = pending.index(move)
            pending = pending[:index] + pending[index + 1 :]
        else:
            members, offset = move
            count = _count_used(used, move)
            row = members[count]
            after = apply_operation(self._form, row, False, False, state, self._named)
            used |= 1 << (offset + count)
        assert after is not None
        if after.value is not None and self._form.columns.kinds[row] == APPEND:
            self._bytes += len(after.value)
        return _Node(pending, following, after, used, (trail, row))

    def _possible_moves(self, node: _Node) -> list[_Move]:
        """The possible moves, with the most promising last."""
        pending, state, used = node.pending, node.state, node.used
        form, rows, finishes, is_read, calls = self._form, self._rows, self._finishes, self._is_read, self._calls
        first_due = min(pending, key=finishes.__getitem__)
        limit = finishes[first_due]
        needed = self._needs[first_due]
        if limit > self._furthest:
            self._furthest = limit
            self._first_due = first_due
            self._furthest_values = {}
            self._unreachable = {}
            self._blocked = None
        if limit == self._furthest and len(self._furthest_values) < _SHOWN_MAX:
            self._furthest_values[state.value] = None
        best: dict[tuple[bool, tuple[object, ...]], int] = {}
        for at in pending:
            # A refused delete can have the same fields as a successful one.
            call = is_read[at], calls[at]
            other = best.get(call)
            if other is None or finishes[at] < finishes[other]:
                best[call] = at
        moves: list[tuple[tuple[int, float], _Move]] = []
        dependents = [at for at in pending if self._needs[at] == state.value]
        constraints = list(self._prefixes.constraints(pending, node.following, used)) if self._prefixes else []
        resultless_calls = set()
        for at in best.values():
            kind, argument, condition, result, version = calls[at]
            after = apply_operation(form, rows[at], is_read[at], True, state, self._named)
            if after is None:
                continue
            if not self._may_leave(node, dependents, after, used, at):
                if at == self._first_due:
                    self._blocked = self._last_blocked
                    self._blocked_by_version = (
                        after.value == state.value or self._needs[self._last_blocked] != state.value
                    )
                continue
            if constraints and not self._stays_prefix(constraints, after, at, limit):
                continue
            if result is None and version is None and not is_read[at]:
                resultless_calls.add((kind, self._symmetry.canonical_argument(kind, argument), condition))
            rank = 0 if at == first_due or (after.value == needed and after.value != state.value) else 1
            moves.append(((rank, finishes[at]), at))
        columns = form.columns
        for group in self._available(used, limit):
            members, offset = group
            count = _count_used(used, group)
            if columns.starts[members[count]] > limit:
                continue
            row = members[count]
            if (columns.kinds[row], columns.arguments[row], columns.conditions[row]) in resultless_calls:
                continue
            after = apply_operation(form, row, False, False, state, self._named)
            if after is None or after == state:
                continue
            used_after = used | 1 << (offset + count)
            if not self._may_leave(node, dependents, after, used_after, -1):
                continue
            if constraints and not self._stays_prefix(constraints, after, -1, limit):
                continue
            rank = 2 if after.value == needed else 3
            moves.append(((rank, columns.starts[row]), group))
        moves.sort(key=lambda move: move[0], reverse=True)
        return [move[1] for move in moves]

    def _stays_prefix(self, constraints: list[tuple[int, Value]], after: State, moved: int, limit: float) -> bool:
        """Whether appends can still lead from `after` to the value that each observer in `constraints` saw."""
        for at, value in constraints:
            if at != moved and not can_grow_into(after.value, value):
                if limit == self._furthest:
                    self._unreachable[at] = None
                return False
        return True

    def _may_leave(self, node: _Node, dependents: list[int], after: State, used: int, moved: int) -> bool:
        """Whether moving to `after` loses no value or version that an unplaced operation needs.

        `dependents` lists the pending operations that require the current value.
        """
        self._poll()
        pending, following, state, _, _ = node
        if self._lowest_version[0] < math.inf:
            calls = self._calls
            lowest = min(
                [self._lowest_version[following], *[calls[at][4] or math.inf for at in pending if at != moved]]
            )
            # Versions only increase: the current one can still be observed, but a lower one cannot.
            if lowest < after.version_floor or (lowest == after.version_floor and after.version != after.version_floor):
                self._last_blocked = next(
                    at for at in (*pending, *range(following, len(calls))) if at != moved and calls[at][4] == lowest
                )
                return False
        value = state.value
        if after.value == value:
            return True
        dependents = [at for at in dependents if at != moved]
        if not dependents and self._last_need.get(value, -1) < following:
            return True
        producers, last, unknown = self._producers_of(value)
        if last >= following or unknown & ~used or any(at != moved and at in producers for at in pending):
            return True
        self._last_blocked = dependents[0] if dependents else self._last_need[value]
        return False

    def _describe_write(self, value: object) -> str:
        return f"can write {self._fmt.value(value)}" if isinstance(value, bytes) else "can delete the key"

    def _explain(self, states: int) -> Finding:
        """Describe the conflict at the furthest point reached."""
        fmt, rows = self._fmt, self._rows
        assert self._first_due is not None
        stuck = rows[self._first_due]
        if self._unreachable and self._blocked is None:
            observers = [rows[at] for at in self._unreachable][: WITNESS_OPERATIONS_MAX - 1]
            text = f"{fmt.describe(observers[0])}, but no order of the writes and appends explains both this response "
            text += "and the others."
            return Finding(Verdict.ILLEGAL, Way.SEARCH, None, text, tuple(dict.fromkeys([*observers, stuck])), states)
        held = " or ".join(
            "an unobserved value" if self._symmetry.is_placeholder(value) else fmt.value(value)
            for value in list(self._furthest_values)[: _SHOWN_MAX - 1]
        )
        if len(self._furthest_values) >= _SHOWN_MAX:
            held += " or other values"
        if self._blocked is None:
            if self._needs[self._first_due] in self._furthest_values and self._calls[self._first_due][4]:
                text = (
                    f"{fmt.describe(stuck)}, but that version fits into no order that explains the earlier responses."
                )
            else:
                text = f"{fmt.describe(stuck)}, but in every order that explains the earlier responses "
                text += f"the key then held {held}."
            witness = [stuck]
        else:
            blocked = rows[self._blocked]
            why = (
                "and a key's version never decreases"
                if self._blocked_by_version
                else f"and no remaining operation {self._describe_write(self._needs[self._blocked])} in time"
            )
            text = (
                f"{fmt.describe(blocked)}, but in every order that explains the earlier responses "
                f"{fmt.identify(stuck)} comes before it, {why}."
            )
            witness = [blocked, stuck]
        needed = self._needs[self._blocked if self._blocked is not None else self._first_due]
        for value in dict.fromkeys((needed, *self._furthest_values)):
            if value is not _ANY_VALUE and len(witness) < WITNESS_OPERATIONS_MAX:
                producers = self._producers_of(value)[0]  # type: ignore[arg-type]
                before = [at for at in producers if self._starts[at] <= self._furthest and rows[at] not in witness]
                if before:
                    witness.append(rows[max(before, key=self._finishes.__getitem__)])
        return Finding(Verdict.ILLEGAL, Way.SEARCH, None, text, tuple(dict.fromkeys(witness)), states)
