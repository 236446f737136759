"""Cheap necessary conditions for a key to reach a value. The search uses them to exclude orders early."""

import bisect
import math
from collections.abc import Hashable, Iterator, Mapping, Sequence

from paxoskv.check.history import APPEND, CAS, INCR, OK, Value
from paxoskv.check.key_value.normal import NormalForm
from paxoskv.check.key_value.semantics import number_of, text_of


def can_grow_into(value: Value, wanted: Value) -> bool:
    """Whether zero or more appends could turn `value` into `wanted`."""
    return value is None or (wanted is not None and wanted.startswith(value))


class Writes:
    """When each value could first have been written, counting unanswered mutations."""

    def __init__(self, form: NormalForm) -> None:
        columns = form.columns
        self._values: dict[object, float] = {form.initial: -math.inf}
        self._suffixes: dict[bytes, float] = {}
        self._any_number = math.inf
        for row in sorted([*form.mutations, *form.unknowns], key=columns.starts.__getitem__):
            kind, argument, result = columns.kinds[row], columns.arguments[row], columns.results[row]
            start = columns.starts[row]
            if kind == APPEND:
                assert isinstance(argument, bytes)
                self._suffixes.setdefault(argument, start)
            elif kind != INCR:
                self._values.setdefault(argument, start)
            elif isinstance(result, int) and columns.outcomes[row] == OK:
                self._values.setdefault(text_of(result), start)
            else:
                self._any_number = min(self._any_number, start)
        self._lengths = set(map(len, self._suffixes))

    def earliest(self, value: Value) -> float:
        """A lower bound on the time at which the key can hold `value`; infinite if it never can."""
        times = [self._values.get(value, math.inf)]
        if value is not None:
            times += [self._suffixes.get(value[len(value) - length :], math.inf) for length in self._lengths]
            if self._any_number < math.inf and number_of(value) is not None:
                times.append(self._any_number)
        return min(times)


class Prefixes:
    """Pruning for a key that is appended to and never incremented.

    Appends only extend the value. It must therefore stay a prefix of what an unplaced operation observed, unless a
    write that can still precede that operation resets it to such a prefix.

    Answered operations are indexes in start order, and unanswered ones are bits, as in `search`.
    """

    def __init__(
        self,
        form: NormalForm,
        rows: Sequence[int],
        observed: Mapping[int, Value],
        writers: Mapping[Value, list[int]],
        unanswered_writers: Mapping[Value, int],
    ) -> None:
        columns = form.columns
        self._starts = [columns.starts[row] for row in rows]
        self._finishes = [columns.finishes[row] for row in rows]
        self._observed = observed
        self._poll = form.poll
        self._writers = writers
        self._unanswered_writers = unanswered_writers
        self._lengths = {len(value) for value in (*writers, *unanswered_writers) if value is not None}
        self._resets: dict[Value, list[Value]] = {}
        self._written = {index: value for value, indexes in writers.items() for index in indexes}
        self._next_observer: dict[int, int] = {}
        """By index, the observer at or after it that finishes first."""
        first = None
        for index in reversed(range(len(rows))):
            if index in observed and (first is None or self._finishes[index] <= self._finishes[first]):
                first = index
            if first is not None:
                self._next_observer[index] = first
        expected = (columns.conditions[row] for row in form.unknowns if columns.kinds[row] == CAS)
        self._compared = sorted({value for value in (*observed.values(), *expected) if isinstance(value, bytes)})

    def constraints(self, pending: tuple[int, ...], following: int, used: int) -> Iterator[tuple[int, Value]]:
        """Unplaced observers whose value can only come from appends to the current one, each with that value."""
        writable = {self._written[index] for index in pending if index in self._written}
        for index in (*pending, self._next_observer.get(following, -1)):
            self._poll()
            if index in self._observed and not any(
                prefix in writable or self._can_write(prefix, following, used, self._finishes[index])
                for prefix in self._written_prefixes(self._observed[index])
            ):
                yield index, self._observed[index]

    def identity(self, value: Value) -> Hashable:
        """What operations can still learn about `value`: only its length, if it is a prefix of no compared value."""
        if value is None:
            return None
        at = bisect.bisect_left(self._compared, value)
        return value if at < len(self._compared) and self._compared[at].startswith(value) else len(value)

    def _written_prefixes(self, value: Value) -> list[Value]:
        if value not in self._resets:
            prefixes = {None} if value is None else {None, *(value[:length] for length in self._lengths)}
            self._resets[value] = [
                prefix for prefix in prefixes if prefix in self._writers or prefix in self._unanswered_writers
            ]
        return self._resets[value]

    def _can_write(self, value: Value, following: int, used: int, deadline: float) -> bool:
        """Whether an unused unanswered call, or a later call that starts by `deadline`, writes `value`."""
        if self._unanswered_writers.get(value, 0) & ~used:
            return True
        writers = self._writers.get(value, [])
        at = bisect.bisect_left(writers, following)
        return at < len(writers) and self._starts[writers[at]] <= deadline
