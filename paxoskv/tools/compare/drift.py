"""Detects changes in the machine's own speed, which would otherwise pass for differences between systems.

A fixed piece of work is timed before and after each trial. Systems are compared only within a round, so a trial counts
as disturbed if either time is far from the median of its round. A change between rounds is only reported.
"""

import statistics
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.tools.compare.results import Results

ATTEMPTS_MAX: Final = 3
"""On a machine that never settles, the last attempt is reported, and decides no verdict."""
CHANGE_MAX: Final = 1.25


def disturbed_trials(trials: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the finished trials that ran at another speed than most of their round."""
    return [trial for each in _rounds(trials).values() for trial in _disturbed(each)]


def round_medians_ms(results: Results) -> list[float]:
    """Return each round's median time for the fixed work."""
    return [_typical_ms(each) for each in _rounds(results.done).values()]


def _rounds(trials: Sequence[dict[str, Any]]) -> dict[tuple[str, int], list[dict[str, Any]]]:
    rounds = defaultdict(list)
    for trial in trials:
        if "fixed_work_ms" in trial:
            rounds[trial["scenario"], trial["repeat"]].append(trial)
    return rounds


def _typical_ms(trials: Sequence[dict[str, Any]]) -> float:
    # The mean of the two middle times would hide a change halfway through the round.
    return float(statistics.median_low(time for each in trials for time in each["fixed_work_ms"]))


def _disturbed(trials: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    typical = _typical_ms(trials) if trials else 0.0
    return [
        each
        for each in trials
        if not all(typical / CHANGE_MAX <= time <= typical * CHANGE_MAX for time in each["fixed_work_ms"])
    ]
