"""Derives state numbers for counters and append-only lists, so that `chain` can check them without versions."""

import itertools
from collections.abc import Sequence

from paxoskv.check.history import APPEND, FAILED, INCR
from paxoskv.check.key_value.normal import NormalForm, Violated
from paxoskv.check.key_value.semantics import number_of
from paxoskv.check.sentences import RowFormatter

Numbers = Sequence[int | None]


class NotMonotonic(Exception):
    """The key is not such a counter or list. The message gives the reason."""


def kinds_of(form: NormalForm) -> set[int]:
    """The kinds of mutations that can have taken effect."""
    kinds = form.columns.kinds
    return set(map(kinds.__getitem__, form.mutations)) | set(map(kinds.__getitem__, form.unknowns))


def number_counter(form: NormalForm) -> tuple[Numbers, int]:
    """The state number of each row and of the initial state, derived from the counter's value.

    Raises NotMonotonic unless all mutations are positive increments and the answered ones report their result.
    """
    columns = form.columns
    arguments, results = columns.arguments, columns.results
    origin = number_of(form.initial)
    if origin is None:
        raise NotMonotonic("the initial value is not a number")
    numbers: list[int | None] = [None] * len(columns)
    for row in form.unknowns:
        amount = arguments[row]
        if not isinstance(amount, int) or amount <= 0:
            raise NotMonotonic("not every increment is positive")
    # An absent key counts as 0 but differs from "0", which no operation can have written.
    first = 0 if form.initial is None else 1
    if form.mutations:
        sums = list(map(results.__getitem__, form.mutations))
        if set(map(type, sums)) != {int}:
            raise NotMonotonic("some increments report no result")
        if min(map(arguments.__getitem__, form.mutations)) <= 0:  # type: ignore[operator, type-var]
            raise NotMonotonic("not every increment is positive")
        if min(sums) <= origin:  # type: ignore[operator, type-var]
            raise NotMonotonic("an increment returned less than the initial value")
        for row, result in zip(form.mutations, sums, strict=True):
            numbers[row] = result - origin + 1  # type: ignore[operator]
    form.poll()
    for row in form.value_reads:
        seen = number_of(results[row])  # type: ignore[arg-type]
        if seen is None:
            raise NotMonotonic("a non-numeric value was observed")
        if seen < origin:
            raise NotMonotonic("a value below the initial one was observed")
        numbers[row] = seen - origin + 1
    return numbers, first


def number_list(form: NormalForm, fmt: RowFormatter) -> tuple[Numbers, int]:
    """The state number of each row and of the initial state, derived from the number of appends.

    The longest value read gives the order. Raises NotMonotonic if splitting it into appends could be ambiguous, and
    Violated if that is impossible or reads contradict each other.
    """
    columns = form.columns
    arguments, results = columns.arguments, columns.results
    appended: dict[bytes, int] = {}
    for row in [*form.mutations, *form.unknowns]:
        suffix = arguments[row]
        assert isinstance(suffix, bytes)
        if not suffix:
            raise NotMonotonic("an empty append cannot be observed")
        if appended.setdefault(suffix, row) != row:
            raise NotMonotonic("the same suffix was appended twice")
    in_order = sorted(appended)
    for shorter, longer in itertools.pairwise(in_order):
        if longer.startswith(shorter):
            raise NotMonotonic("one appended value is a prefix of another")
    by_length: dict[int, int] = {}
    for row in form.value_reads:
        value = results[row]
        assert isinstance(value, bytes)
        by_length.setdefault(len(value), row)
    base = form.initial or b""
    longest = by_length[max(by_length)] if by_length else None
    text = base
    if longest is not None:
        seen = results[longest]
        assert isinstance(seen, bytes)
        text = seen
    ends = _split_into_appends(text, base, appended, form, fmt, longest)
    numbers: list[int | None] = [None] * len(columns)
    first = 0 if form.initial is None else 1
    number_by_length = {len(base): 1}
    for number, (end, row) in enumerate(ends, 2):
        number_by_length[end] = number
        numbers[row] = number
    for row in form.value_reads:
        value = results[row]
        assert isinstance(value, bytes)
        assert longest is not None
        form.poll()
        if not text.startswith(value):
            raise Violated(
                f"{fmt.describe(row)}, but {fmt.describe(longest)}: neither list is a prefix of the other.",
                row,
                longest,
            )
        number = number_by_length.get(len(value), 0)
        if not number or (number == 1 and form.initial is None):
            raise Violated(
                f"{fmt.describe(row)}, which ends in the middle of an appended value: {fmt.describe(longest)}.",
                row,
                longest,
            )
        numbers[row] = number
    # Unobserved appends come after the longest value read.
    unobserved = [row for row in form.mutations if numbers[row] is None]
    if any(results[row] is not None for row in unobserved):
        unobserved.sort(key=lambda row: (results[row] is None, results[row]))
        if any(results[row] is None for row in unobserved):
            raise NotMonotonic("only some appends report a length")
        if form.unknowns:
            raise NotMonotonic("appends of unknown outcome may lie between unobserved appends")
    else:
        unobserved.sort(key=columns.starts.__getitem__)
    for number, row in enumerate(unobserved, len(ends) + 2):
        numbers[row] = number
    return numbers, first


def _split_into_appends(
    text: bytes, base: bytes, appended: dict[bytes, int], form: NormalForm, fmt: RowFormatter, longest: int | None
) -> list[tuple[int, int]]:
    """The end offset and row of each append in `text`, in order."""
    if longest is None:
        return []
    if not text.startswith(base):
        raise Violated(f"{fmt.describe(longest)}, but the list began as {fmt.value(base)}.", longest)
    columns = form.columns
    lengths = sorted({len(suffix) for suffix in appended})
    ends: list[tuple[int, int]] = []
    used: set[int] = set()
    at = len(base)
    while at < len(text):
        form.poll()
        for length in lengths:
            row = appended.get(text[at : at + length])
            if row is not None:
                break
        else:
            rest = text[at:]
            for failed, outcome in enumerate(columns.outcomes):
                suffix = columns.arguments[failed]
                if outcome == FAILED and isinstance(suffix, bytes) and suffix and rest.startswith(suffix):
                    raise Violated(
                        f"{fmt.describe(longest)}, although {fmt.identify(failed)} had definitely failed.",
                        longest,
                        failed,
                    )
            raise Violated(f"{fmt.describe(longest)}, of which {fmt.value(rest)} was never appended.", longest)
        at += length
        if row in used:
            raise Violated(
                f"{fmt.describe(longest)}, in which the value of {fmt.identify(row)} appears twice.", longest, row
            )
        used.add(row)
        ends.append((at, row))
    return ends


def is_counter(form: NormalForm) -> bool:
    """Whether nothing but increments ever changed the key."""
    return kinds_of(form) == {INCR}


def is_list(form: NormalForm) -> bool:
    """Whether nothing but appends ever changed the key."""
    return kinds_of(form) == {APPEND}
