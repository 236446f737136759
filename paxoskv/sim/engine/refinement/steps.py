"""Re-executes a proposal with the reference's `apply`.

One Accept of the engine combines several steps and carries only the last register. Its lineage fixes the step of each
origin's last write. The other steps are searched for among the writes that clients have submitted.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from paxoskv.core import guard, guard_operations, operations, receipts
from paxoskv.core.operations import Operation
from paxoskv.core.result_table import ResultTable
from paxoskv.core.results import Result
from paxoskv.core.retry import TIMESTAMP_MAX, timestamp_of, without_value
from paxoskv.paxos import reference
from paxoskv.paxos.reference import Register, Version, Vote, Write
from paxoskv.sim.engine.mode import VALUE_BYTES_MAX
from paxoskv.sim.engine.refinement.terms import Value, pack

_TRIES_MAX: Final = 5000


class ReplayedStep(NamedTuple):
    """One re-executed step: a write with its result, or an expiry with neither. `value` is the state after it."""

    operation: Operation | None
    result: Result | None
    value: Value


class Search:
    """Finds the sequences of steps that lead from `parent` to `proposal`.

    `first` is the ballot's first unused step. `applicable` has, by origin, the key's writes that B6 and P7 allow.
    """

    def __init__(
        self, parent: Register, first: int, proposal: Vote, applicable: Mapping[int, Sequence[Operation]]
    ) -> None:
        self.is_cut_short = False
        """The last search was too large to finish."""
        self._parent = parent
        self._first = first
        self._ballot, self._last = proposal.version
        self._goal = goal = proposal.register
        self._tries = 0
        self._writes: dict[int, list[Operation]] = {}
        """By origin, in the order of their last steps: the writes that the proposal may have applied."""
        self._origin_at: dict[int, int] = {}
        """The steps that the lineage fixes."""
        for origin, (number, version) in sorted(goal.lineage.items(), key=lambda entry: entry[1].version):
            if not reference.has_applied(parent, origin, number):
                after = parent.lineage[origin].number if origin in parent.lineage else 0
                writes = [write for write in applicable[origin] if after < write.number <= number]
                self._writes[origin] = sorted(writes, key=lambda write: write.number)
                self._origin_at[version.step] = origin
        self._last_write = max(self._origin_at, default=first - 1)

    @property
    def writes(self) -> list[Operation]:
        """The writes that the proposal may have applied."""
        return [write for writes in self._writes.values() for write in writes]

    def __iter__(self) -> Iterator[tuple[ReplayedStep, ...]]:
        self._tries, self.is_cut_short = 0, False
        # Leading steps may change nothing, as in an identity write. Each write can add an expiry.
        earliest = max(self._first, self._last_write - 2 * len(self.writes))
        for step in range(earliest, min(self._origin_at, default=self._last + 1) + 1):
            yield from self._extend(self._parent, step, ())

    def _extend(
        self, register: Register, step: int, steps: tuple[ReplayedStep, ...]
    ) -> Iterator[tuple[ReplayedStep, ...]]:
        self._tries += 1
        if self._tries > _TRIES_MAX:
            self.is_cut_short = True
            return
        # Trailing steps may change nothing too: a single replica repeats an Accept that its own acceptor has ignored.
        if (
            step > self._last_write
            and register.lineage == self._goal.lineage
            and _matches(register.value, self._goal.value)
        ):
            yield steps
            return
        if step > self._last:
            return
        version = Version(self._ballot, step)
        for origin, write in self._candidates(register, step):
            for change in self._changes(write):
                after, result = reference.apply(
                    register, Write(origin, write.number, partial(change, origin, write)), version
                )
                yield from self._extend(after, step + 1, (*steps, ReplayedStep(write, result, after.value)))
        if register.value.expires_at and step not in self._origin_at and not guard.is_locked(register.value.guard):
            # Safety depends on no clock, so a value with an expiry may expire at any step, unless it is locked (X1).
            expired = register.value._replace(data=None, modified=pack(version), expires_at=0)
            yield from self._extend(
                Register(expired, register.lineage), step + 1, (*steps, ReplayedStep(None, None, expired))
            )

    def _candidates(self, register: Register, step: int) -> list[tuple[int, Operation]]:
        """Return the writes that can take this step, with their origins, the likeliest first."""
        lineage = self._goal.lineage
        origin = self._origin_at.get(step)
        if origin is not None:
            return [(origin, write) for write in self._writes[origin] if write.number == lineage[origin].number]
        candidates = []
        for origin, writes in self._writes.items():
            # Usually an origin's last writes take consecutive steps, and any earlier ones were abandoned.
            cut = max(0, len(writes) - 1 - (lineage[origin].version.step - step))
            ordered = writes[cut:-1] + writes[:cut][::-1]
            candidates += [(origin, w) for w in ordered if not reference.has_applied(register, origin, w.number)]
        return candidates

    def _changes(
        self, write: Operation
    ) -> tuple[Callable[[int, Operation, Value, Version], tuple[Value, object]], ...]:
        """Return what the write may do at its step, the likeliest first."""
        if not write.retry:
            return (_execute,)
        table = ResultTable(self._goal.value.table)
        has_trace = table.lookup(write.retry) is not None or timestamp_of(write.retry) <= timestamp_of(table.evicted)
        return (_execute_once, _refuse) if has_trace else (_refuse, _execute_once)


def _execute(origin: int, write: Operation, value: Value, version: Version) -> tuple[Value, Result]:
    if value.guard or write.kind == operations.GUARD:
        cell = guard.Cell(value.data, value.modified, value.expires_at, value.guard)
        result = guard.apply(cell, write, origin, pack(version), VALUE_BYTES_MAX)
        table = ResultTable(value.table)
        if write.kind == operations.GUARD:
            assert isinstance(write.argument, bytes)
            request = guard_operations.decode(write.argument)
            receipts.store(table, request)
            result = receipts.check_ids(table, request, result)
        after = Value(cell.value, cell.modified, cell.expires_at, value.horizon, table.encode(), cell.guard, True)
        return after, result
    evaluation = operations.evaluate(write, *value.visible, VALUE_BYTES_MAX)
    if evaluation.effect:
        value = value._replace(data=evaluation.value, modified=pack(version), expires_at=evaluation.expires_at)
    return value, Result(evaluation.status, evaluation.result, *value.visible[1:])


def _execute_once(origin: int, write: Operation, value: Value, version: Version) -> tuple[Value, Result]:
    """Execute a retryable write unless the result table answers or refuses it (R3 to R5)."""
    table = ResultTable(value.table)
    result = table.check(write.retry, TIMESTAMP_MAX)
    if result is None:
        value, result = _execute(origin, write, value, version)
        table.record(write.retry, result)
    return value._replace(table=table.encode()), result


def _refuse(origin: int, write: Operation, value: Value, version: Version) -> tuple[Value, None]:
    """Apply only the acknowledgements of a retryable write. An owner's clock may make it refuse any (R13)."""
    table = ResultTable(value.table)
    table.check(write.retry, TIMESTAMP_MAX)
    return value._replace(table=table.encode()), None


def _matches(computed: Value, proposed: Value) -> bool:
    """Whether the values are equal, except for results evicted under the watermarks (R7) or shortened (R19)."""
    if computed == proposed:
        return True
    if computed._replace(table=proposed.table) != proposed:
        return False
    table, kept = ResultTable(computed.table), ResultTable(proposed.table)
    for operation_id in [each for each in table.results if each not in kept.results]:
        table.evict(operation_id)
    for operation_id, result in table.results.items():
        is_outcome = result.status in (operations.COMMITTED, operations.UNCHANGED)
        if is_outcome and kept.results[operation_id] == without_value(result):
            table.results[operation_id] = without_value(result)
    return (
        (table.results, table.resent) == (kept.results, kept.resent)
        and table.evicted <= kept.evicted
        and table.evicted_resent <= kept.evicted_resent
    )
