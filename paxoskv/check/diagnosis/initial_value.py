"""Detects histories that fail only because their keys did not start empty."""

import copy
import math

from paxoskv.check.checker import check
from paxoskv.check.history import CAS, CONDITION_FAILED, GET, OK, UNKNOWN, Columns, History
from paxoskv.check.stored_values import to_edn
from paxoskv.check.verdict import Result, Verdict


def suggest_initial(history: History, result: Result, *, budget: int, timeout: float) -> str | None:
    """An argument for `--initial` with which the whole history is verified to pass, if one is found."""
    value = _find_candidate(history.columns(result.violations[0].key)) if result.violations else None
    if value is None:
        return None
    is_jepsen = history.notation != "text"
    assumed = copy.copy(history)
    assumed.initial = dict.fromkeys(history.keys, (value, None))
    if not is_jepsen:
        # Initial values stated in a JSON Lines file take precedence over --initial.
        assumed.initial.update(history.initial)
    if check(assumed, budget=budget, timeout=timeout).verdict is not Verdict.OK:
        return None
    return to_edn(value, history.notation) if is_jepsen else value.decode(errors="surrogateescape")


def _find_candidate(columns: Columns) -> bytes | None:
    """Of the values observed before any write had finished, the one observed longest before it was written."""
    succeeded = [row for row, outcome in enumerate(columns.outcomes) if outcome in (OK, CONDITION_FAILED)]
    writes = [row for row in succeeded if columns.kinds[row] != GET and columns.outcomes[row] == OK]
    overwritten = min((columns.finishes[row] for row in writes), default=math.inf)
    first_written: dict[object, float] = {}
    for argument, start, outcome in zip(columns.arguments, columns.starts, columns.outcomes, strict=True):
        if outcome in (OK, UNKNOWN):
            first_written[argument] = min(start, first_written.get(argument, math.inf))
    observed = []
    for row in succeeded:
        swapped = columns.kinds[row] == CAS and columns.outcomes[row] == OK
        value = columns.conditions[row] if swapped else columns.results[row]
        if isinstance(value, bytes) and columns.starts[row] <= overwritten:
            finish = columns.finishes[row]
            observed.append((finish - first_written.get(value, math.inf), finish, value))
    return min(observed)[2] if observed else None
