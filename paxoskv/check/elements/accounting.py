"""Counts what became of the elements of a queue or a set, whatever the verdict.

A verdict names one anomaly, and one failover usually causes several. A pass can hide a loss too, because an element may
still be in the queue, or an unanswered call may have taken it. These counts state only what the history shows: which
elements were acknowledged, and which of those it never shows again.
"""

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, Final

from paxoskv.check.elements.calls import join_names
from paxoskv.check.model.model import ModelHistory, ModelOperation
from paxoskv.check.model.notation import abbreviate, in_order, printing_in
from paxoskv.check.model.state_guard import initial_state
from paxoskv.check.model.tagging import tag_elements, tag_model_value
from paxoskv.check.models import Queue, Set, element_of, reports_change
from paxoskv.check.sentences import count_of, printable, quote
from paxoskv.check.verdict import ElementCounts, KeyVerdict

_MISSING: Final = "never seen again"
_NAMED_IN: Final = {
    "recovered": "recovered_elements",
    "duplicated": "duplicated_elements",
    "invented": "invented_elements",
    _MISSING: "missing",
}
"""Each fate of an element, and the field of `ElementCounts` that names the elements."""


class QueueTally:
    """The elements that went into one queue and came out, as multisets, in the order of the calls."""

    def __init__(self, operations: Sequence[ModelOperation], initial: Iterable[Hashable]) -> None:
        self.acknowledged = Counter(initial)
        self.attempted = self.acknowledged.copy()
        """Includes the enqueues that failed or were not answered."""
        self.delivered: Counter[Hashable] = Counter()
        for operation in operations:
            if operation.kind == "enqueue":
                self.attempted[element_of(operation)] += 1
                if operation.answered:
                    self.acknowledged[element_of(operation)] += 1
            else:
                self.delivered.update(delivered_by(operation))
        self.missing = self.acknowledged - self.delivered
        self.invented = Counter({each: n for each, n in self.delivered.items() if each not in self.attempted})


def delivered_by(operation: ModelOperation) -> Iterator[Hashable]:
    """The elements that a dequeue or a drain returned."""
    if operation.answered and operation.kind != "enqueue" and operation.result is not None:
        result = operation.result
        listed = in_order(result) if isinstance(result, set | frozenset) else result
        yield from map(tag_model_value, listed if operation.kind == "drain" else (result,))


def count_elements(history: ModelHistory, key: bytes) -> ElementCounts | None:
    """The counts of one key, or None unless the model is a queue or a set with the built-in rules."""
    model = history.model
    base, methods = Queue if isinstance(model, Queue) else Set, ("step", "validate", "initial", "parse_initial")
    # In a subclass with its own rules, an element may be refused, or come out in another form.
    if any(getattr(type(model), each) is not getattr(base, each) for each in methods):
        return None
    operations = history.operations(key)
    initial: Any = initial_state(model, history.initial)
    with printing_in(history.notation):
        return _count_queue(operations, initial) if isinstance(model, Queue) else _count_set(operations, initial)


def _names(elements: Iterable[Hashable]) -> tuple[str, ...]:
    return tuple(printable(abbreviate(each)) for each in elements)


def _sorted_names(elements: Iterable[Hashable]) -> tuple[str, ...]:
    return _names(in_order(list(elements)))


def _count_queue(operations: Sequence[ModelOperation], initial: Iterable[Hashable]) -> ElementCounts:
    tally = QueueTally(operations, initial)
    recovered = (tally.delivered & tally.attempted) - tally.acknowledged
    duplicated = tally.delivered - tally.attempted - tally.invented
    return ElementCounts(
        acknowledged=tally.acknowledged.total(),
        missing=_names(tally.missing.elements()),
        unanswered=sum(each.outcome == "unknown" and each.kind != "enqueue" for each in operations),
        recovered=recovered.total(),
        duplicated=duplicated.total(),
        invented=tally.invented.total(),
        recovered_elements=_sorted_names(recovered),
        duplicated_elements=_sorted_names(duplicated),
        invented_elements=_sorted_names(tally.invented),
    )


def _count_set(operations: Sequence[ModelOperation], initial: Iterable[Hashable]) -> ElementCounts:
    # For each acknowledged element, the start of its latest add.
    added_at = dict.fromkeys(in_order(list(initial)), -math.inf)
    attempted, removed_at = set(added_at), dict[Hashable, float]()
    for each in operations:
        if each.kind == "add":
            attempted.add(element := element_of(each))
            if each.answered:
                added_at[element] = max(each.start, added_at.get(element, -math.inf))
        elif each.kind == "remove" and each.outcome != "failed" and not (reports_change(each) and not each.result):
            element, finish = element_of(each), each.finish if each.answered else math.inf
            assert finish is not None
            removed_at[element] = max(finish, removed_at.get(element, -math.inf))
    # The last reads are those that had not finished when the latest one began.
    reads = [each for each in operations if each.kind == "read" and each.answered]
    last_start = max((each.start for each in reads), default=-math.inf)
    last_reads = [each for each in reads if each.finish is not None and each.finish >= last_start]
    present = set[Hashable]().union(*(tag_elements(each.result or ()) for each in last_reads))
    seen: set[Hashable] = set()
    duplicated: Counter[Hashable] = Counter()
    for each in reads:
        listed = each.result or ()
        distinct = tag_elements(listed)
        seen |= distinct
        if len(distinct) < len(listed):
            duplicated |= Counter(map(tag_model_value, listed)) - Counter(distinct)
    recovered, invented = (seen & attempted) - added_at.keys(), seen - attempted
    removed = {element for element, finish in removed_at.items() if finish >= added_at.get(element, math.inf)}
    return ElementCounts(
        acknowledged=len(added_at),
        missing=_names(each for each in added_at if each not in present and each not in removed),
        unanswered=sum(
            each.kind == "read" and each.outcome == "unknown" and each.start >= last_start for each in operations
        ),
        recovered=len(recovered),
        duplicated=duplicated.total(),
        invented=len(invented),
        recovered_elements=_sorted_names(recovered),
        duplicated_elements=_sorted_names(duplicated),
        invented_elements=_sorted_names(invented),
    )


def describe_counts(keys: Sequence[KeyVerdict]) -> str:
    """The counts of these keys together, in one line. Empty if they have none."""
    counts = [each.elements for each in keys if each.elements is not None]
    if not counts:
        return ""
    parts = [f"{sum(each.acknowledged for each in counts):,} acknowledged"]
    totals = {fate: sum(getattr(each, fate) for each in counts) for fate in ("recovered", "duplicated", "invented")}
    parts += [f"{total:,} {fate} ({join_names(_named(keys, fate))})" for fate, total in totals.items() if total]
    missing = _named(keys, _MISSING)
    parts.append(f"{len(missing):,} {_MISSING}" + (f": {join_names(missing)}" if missing else ""))
    return ", ".join(parts)


def names_by_fate(keys: Sequence[KeyVerdict]) -> dict[str, list[tuple[bytes, tuple[str, ...]]]]:
    """For each fate that some element had, the keys concerned with the names of their elements."""
    found = {fate: _names_by_key(keys, fate) for fate in _NAMED_IN}
    return {fate: listed for fate, listed in found.items() if listed}


def _names_by_key(keys: Sequence[KeyVerdict], fate: str) -> list[tuple[bytes, tuple[str, ...]]]:
    field = _NAMED_IN[fate]
    return [(each.key, names) for each in keys if each.elements and (names := getattr(each.elements, field))]


def _named(keys: Sequence[KeyVerdict], fate: str) -> list[str]:
    return [
        f"{name} of key {quote(key)}" if len(keys) > 1 else name
        for key, names in _names_by_key(keys, fate)
        for name in names
    ]


def warn_of_missing(history: ModelHistory, keys: Sequence[KeyVerdict]) -> str:
    """The warning for a pass with elements that were never seen again, or else an empty string."""
    if not (missing := _named(keys, _MISSING)):
        return ""
    counts = [each.elements for each in keys if each.elements is not None]
    unanswered = sum(each.unanswered for each in counts if each.missing)
    if isinstance(history.model, Set):
        reason = (
            "the last read has no result" if unanswered else "end the test with a read that begins after the last add"
        )
    elif unanswered:
        reason = f"{count_of(unanswered, 'unanswered call')} may have taken some"
    else:
        reason = "end the test with a drain, for which a failed dequeue does not count"
    acknowledged = count_of(sum(each.acknowledged for each in counts), "acknowledged element")
    verb = "was" if len(missing) == 1 else "were"
    count = f"{len(missing):,} of {acknowledged} {verb} never seen again"
    return f"{count}, so a loss may go unnoticed: {join_names(missing)}; {reason}"


def warn_of_numeric_results(history: ModelHistory) -> str:
    """The warning for updates of a set that returned 0 or 1, as those of Redis do, or else an empty string."""
    if type(history.model) is not Set:
        return ""
    count = sum(
        each.answered and type(each.result) is int and each.result in (0, 1) and each.result != element_of(each)
        for each in history
    )
    if not count:
        return ""
    return (
        f"{count_of(count, 'update')} of the set returned 0 or 1, which is not checked; "
        "if that says whether the set changed, record it as a boolean"
    )
