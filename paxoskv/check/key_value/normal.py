"""Classifies one key's operations as reads, mutations, and mutations that may have taken effect.

Unanswered reads and failed operations are dropped. A failed condition and a delete that found nothing count as reads.
"""

import collections
import itertools
import math
import operator
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Final

from paxoskv.check.history import (
    APPEND,
    CAS,
    CONDITION_FAILED,
    DELETE,
    FAILED,
    GET,
    INCR,
    INTEGER_OVERFLOW,
    KINDS,
    NOT_AN_INTEGER,
    OK,
    OUTCOMES,
    PUT,
    SWAP,
    UNKNOWN,
    Columns,
    Value,
)
from paxoskv.check.key_value.semantics import INTEGER_MAX, INTEGER_MIN, number_of
from paxoskv.check.verdict import Verdict, Way

NO_ROW: Final = -1
"""Sentinel for no row."""
NOT_SEEN: Final = object()
"""Sentinel for a value that was not observed."""

# Kind and outcome are combined into one byte, so that `bytes.translate` can select rows without a Python loop.
_OUTCOME_OFFSETS: Final = [len(KINDS) * outcome for outcome in range(len(OUTCOMES))]
_MUTATIONS: Final = frozenset((PUT, DELETE, CAS, INCR, APPEND, SWAP))


def _table(outcomes: Container[int], kinds: Container[int]) -> bytes:
    """A translation table that maps the codes of these outcomes and kinds to 1, and others to 0."""
    return bytes(code // len(KINDS) in outcomes and code % len(KINDS) in kinds for code in range(256))


def codes_of(columns: Columns) -> bytes:
    """One byte per row: `outcome * len(KINDS) + kind`."""
    outcomes = bytes(columns.outcomes)
    if outcomes.count(OK) == len(outcomes):
        return bytes(columns.kinds)
    return bytes(map(operator.add, columns.kinds, map(_OUTCOME_OFFSETS.__getitem__, outcomes), strict=False))


_REFUSED: Final = frozenset(range(len(OUTCOMES))) - {OK, FAILED, UNKNOWN}
_IS_READ: Final = bytes(map(operator.or_, _table({OK}, {GET}), _table(_REFUSED, range(len(KINDS))), strict=False))
_IS_MUTATION: Final = _table({OK}, _MUTATIONS)
_IS_UNANSWERED_MUTATION: Final = _table({UNKNOWN}, _MUTATIONS)
_MAY_CONTRADICT: Final = bytes(
    map(operator.or_, _table({OK}, {INCR, APPEND, DELETE}), _table(_REFUSED, range(len(KINDS))), strict=False)
)


@dataclass(slots=True)
class Finding:
    """One algorithm's result for one key. Operations are rows of the key's columns."""

    verdict: Verdict
    way: Way
    order: list[int] | None = None
    """If the verdict is ok, an order that explains every response."""
    sentence: str = ""
    witness: tuple[int, ...] = ()
    states: int = 0


class Violated(Exception):
    """No valid order exists. Carries the explanation and the rows involved."""

    def __init__(self, sentence: str, *witness: int) -> None:
        super().__init__(sentence)
        self.sentence = sentence
        self.witness = tuple(dict.fromkeys(witness))


class OutOfBudget(Exception):
    """The search exceeded its budget."""


Tick = Callable[[int], None]
"""Called periodically with the number of newly visited states."""
Poll = Callable[[], None]
"""Ticks if the last tick was long enough ago. It is cheap enough for inner loops."""


class NormalForm:
    """One key's operations, classified. Each list holds rows of `columns`.

    `value_reads` observed a value and `absent_reads` observed an absent key. `mutations` were answered and took effect.
    `unknowns` are unanswered mutations, whose outcome is unknown.

    `poll` raises Stopped once the check must end. Every algorithm calls it between its passes over the operations, and
    in each round of a loop whose rounds can cost as much as a pass.
    """

    __slots__ = (
        "_named",
        "absent_reads",
        "columns",
        "impossible",
        "initial",
        "initial_version",
        "mutations",
        "poll",
        "unknowns",
        "value_reads",
    )

    def __init__(
        self, columns: Columns, initial: Value = None, initial_version: int | None = None, poll: Poll = lambda: None
    ) -> None:
        self.poll = poll
        self.columns = columns
        self.initial = initial
        self.initial_version = initial_version
        self.value_reads: list[int] = []
        self.absent_reads: list[int] = []
        self.mutations: list[int] = []
        self.unknowns: list[int] = []
        self.impossible: tuple[int, str] | None = None
        """The row of an operation whose response contradicts itself, and the reason."""
        self._named: frozenset[int] | None = None
        self._classify()
        poll()

    def named_versions(self) -> frozenset[int]:
        """The versions that a response reported or a mutation expected."""
        if self._named is None:
            columns = self.columns
            named = set(columns.versions)
            for row in (*self.mutations, *self.unknowns):
                condition = columns.conditions[row]
                if columns.kinds[row] != CAS and isinstance(condition, int):
                    named.add(condition)
            self._named = frozenset(version for version in named if version)
        return self._named

    def _classify(self) -> None:
        columns = self.columns
        results = columns.results
        codes = codes_of(columns)
        rows = range(len(codes))
        reads = list(itertools.compress(rows, codes.translate(_IS_READ)))
        self.mutations = list(itertools.compress(rows, codes.translate(_IS_MUTATION)))
        self.unknowns = list(itertools.compress(rows, codes.translate(_IS_UNANSWERED_MUTATION)))
        seen = list(map(results.__getitem__, reads))
        if None in seen:
            self.value_reads = [row for row, result in zip(reads, seen, strict=True) if result is not None]
            self.absent_reads = [row for row, result in zip(reads, seen, strict=True) if result is None]
        else:
            self.value_reads = reads
        if DELETE in columns.kinds:
            conditions = columns.conditions
            no_ops = [row for row in self.mutations if codes[row] == DELETE and not _may_have_deleted(columns, row)]
            if no_ops:
                self.absent_reads = sorted([*self.absent_reads, *no_ops])
                found_nothing = set(no_ops)
                self.mutations = [row for row in self.mutations if row not in found_nothing]
            self._reclassify_resultless_deletes()
            # Only an absent key has version 0, so such a delete has no effect.
            self.unknowns = [row for row in self.unknowns if columns.kinds[row] != DELETE or conditions[row] != 0]
        self.poll()
        self._find_contradiction(codes)

    def _reclassify_resultless_deletes(self) -> None:
        """Reclassify as reads the deletes that reported only a version and cannot have created it.

        At most one delete creates a version, and the one that started first is the best candidate.
        """
        columns = self.columns
        kinds, conditions, results = columns.kinds, columns.conditions, columns.results
        versions, starts = columns.versions, columns.starts
        # A successful conditional delete removed the version that it expected.
        resultless = [
            row
            for row in self.mutations
            if kinds[row] == DELETE and results[row] is None and conditions[row] is None and versions[row]
        ]
        writer_counts = collections.Counter(map(versions.__getitem__, self.mutations))
        # A version that was read before any of its deletes started was created by none of them.
        seen: dict[int | None, float] = {}
        for row in self.absent_reads:
            seen[versions[row]] = min(seen.get(versions[row], math.inf), columns.finishes[row])
        by_version: dict[int | None, list[int]] = {}
        for row in resultless:
            version = versions[row]
            if writer_counts[version] > 1 or version in seen or version == self.initial_version:
                by_version.setdefault(version, []).append(row)
        no_ops = set(itertools.chain.from_iterable(by_version.values()))
        for version, rows in by_version.items():
            first = min(rows, key=starts.__getitem__)
            has_other_origin = writer_counts[version] > len(rows) or version == self.initial_version
            if not has_other_origin and seen.get(version, math.inf) >= starts[first]:
                no_ops.remove(first)
        if no_ops:
            self.absent_reads = sorted([*self.absent_reads, *no_ops])
            self.mutations = [row for row in self.mutations if row not in no_ops]

    def _find_contradiction(self, codes: bytes) -> None:
        columns = self.columns
        suspects = codes.translate(_MAY_CONTRADICT)
        rows = list(itertools.compress(range(len(codes)), suspects))
        if suspects.count(1) == codes.count(INCR) and self._are_in_range(rows):
            rows = []
        if 0 in columns.versions:
            outcomes = columns.outcomes
            rows += [row for row, version in enumerate(columns.versions) if version == 0 and outcomes[row] == OK]
        for row in sorted(rows):
            why = contradiction(columns, row)
            if why:
                self.impossible = row, why
                return

    def _are_in_range(self, rows: list[int]) -> bool:
        """Whether all these increments are known to start and end within the signed 64-bit range."""
        columns = self.columns
        sums = list(map(columns.results.__getitem__, rows))
        if not sums or None in sums:
            return False
        amounts = map(columns.arguments.__getitem__, rows)
        before: list[int] = list(map(operator.sub, sums, amounts, strict=False))
        lowest: int = min(min(sums), min(before))  # type: ignore[type-var, assignment]
        highest: int = max(max(sums), max(before))  # type: ignore[type-var, assignment]
        return lowest >= INTEGER_MIN and highest <= INTEGER_MAX


def _may_have_deleted(columns: Columns, row: int) -> bool:
    """Whether an answered delete may have removed a value."""
    return columns.results[row] is not False and columns.conditions[row] != 0


def contradiction(columns: Columns, row: int) -> str:
    """The reason why no state of the key can explain an operation's response, or the empty string."""
    kind, outcome = columns.kinds[row], columns.outcomes[row]
    argument, condition = columns.arguments[row], columns.conditions[row]
    result, version = columns.results[row], columns.versions[row]
    if outcome == OK:
        if kind == INCR and result is not None:
            assert isinstance(result, int)
            assert isinstance(argument, int)
            if not (INTEGER_MIN <= result <= INTEGER_MAX and INTEGER_MIN <= result - argument <= INTEGER_MAX):
                return "but the value before or after it is not a signed 64-bit number"
        elif kind == APPEND and result is not None:
            assert isinstance(result, int)
            assert isinstance(argument, bytes)
            if result < len(argument):
                return "but that length is less than the length of what it appended"
        elif kind == DELETE and condition is not None:
            if condition == 0 and result is True:
                return "but its condition required an absent key"
            if condition != 0 and result is False:
                return "but its version condition should have failed on an absent key"
        if version == 0 and kind in (PUT, CAS, INCR, APPEND, SWAP, GET) and not (kind == GET and result is None):
            return "with version 0, which only an absent key has"
        return ""
    assert not isinstance(result, int)
    if version == 0 and result is not None:
        return "with version 0, which only an absent key has"
    if outcome == CONDITION_FAILED:
        if kind == CAS:
            held = result == condition
        else:
            held = result is None if condition == 0 else result is not None and version == condition
        return "but that satisfies its condition" if held else ""
    number = number_of(result)
    if outcome == NOT_AN_INTEGER and (result is None or number is not None):
        return "but an absent key counts as 0" if result is None else "but that is an integer"
    if outcome == INTEGER_OVERFLOW:
        assert isinstance(argument, int)
        if number is None:
            return "but that is not an integer"
        if INTEGER_MIN <= number + argument <= INTEGER_MAX:
            return "but the sum would have been within range"
    return ""
