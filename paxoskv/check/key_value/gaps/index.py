"""Indexes unanswered mutations by value, to avoid scanning all of them in every gap."""

import bisect
import operator
from collections import defaultdict
from collections.abc import Iterable

from paxoskv.check.history import APPEND, CAS, DELETE, INCR, Argument, Value
from paxoskv.check.key_value.gaps.configuration import UnknownClass
from paxoskv.check.key_value.semantics import number_of

_offset = operator.attrgetter("offset")


class ProducerIndex:
    """Classes of unanswered mutations, by the values that they can produce."""

    def __init__(self, classes: Iterable[UnknownClass]) -> None:
        self._by_value: dict[Argument, list[UnknownClass]] = defaultdict(list)
        self._by_suffix: dict[Argument, list[UnknownClass]] = defaultdict(list)
        self._increments: list[UnknownClass] = []
        for each in classes:
            if each.kind == INCR:
                self._increments.append(each)
            elif each.kind == APPEND:
                self._by_suffix[each.argument].append(each)
            else:
                self._by_value[None if each.kind == DELETE else each.argument].append(each)
        self._lengths = {len(suffix) for suffix in self._by_suffix if isinstance(suffix, bytes)}

    def of(self, value: Value) -> list[UnknownClass]:
        """The classes that can produce `value` from some state, in bit order."""
        found = list(self._by_value.get(value, ()))
        if value is not None:
            if self._increments and number_of(value) is not None:
                found += self._increments
            for length in self._lengths:
                if length <= len(value):
                    found += self._by_suffix.get(value[len(value) - length :], ())
        return sorted(found, key=_offset)


class ConditionIndex:
    """Classes of unanswered mutations, by the value or version that they require."""

    def __init__(self, classes: Iterable[UnknownClass]) -> None:
        self._by_condition: dict[Argument, list[UnknownClass]] = defaultdict(list)
        """Keyed by expected value or version; 0 means absent and None means unconditional."""
        for each in classes:
            self._by_condition[0 if each.kind == CAS and each.condition is None else each.condition].append(each)

    def of(self, value: Value, version: int | None) -> list[UnknownClass]:
        """A superset of the classes that can take effect on `value` at `version`."""
        conditions: set[Argument] = {None, 0 if value is None else value, version}
        return sorted([each for condition in conditions for each in self._by_condition.get(condition, ())], key=_offset)


class ExpectedValues:
    """The values that unanswered cas operations expect."""

    def __init__(self, classes: Iterable[UnknownClass]) -> None:
        self._sorted = sorted({each.condition for each in classes if isinstance(each.condition, bytes)})

    def has_prefix(self, value: bytes) -> bool:
        """Whether `value` is a prefix of an expected value."""
        at = bisect.bisect_left(self._sorted, value)
        return at < len(self._sorted) and self._sorted[at].startswith(value)
