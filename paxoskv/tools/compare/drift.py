"""Detects changes in the machine's own speed, which would otherwise pass for differences between systems.

A fixed piece of work is timed before and after each trial. Systems are compared only within a round, so a trial counts
as disturbed if either time is far from the median of its round. A change between rounds is only reported.
"""

import statistics
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import count_of, format_number

ATTEMPTS_MAX: Final = 3
"""On a machine that never settles, the last attempt counts, and the report says so."""
_CHANGE_MAX: Final = 1.25


def disturbed_systems(results: Results, scenario: str, repeat: int) -> set[str]:
    """Return the systems whose trial of this round ran at another speed than most of the round."""
    return {each["system"] for each in _disturbed(_rounds(results).get((scenario, repeat), []))}


def describe(results: Results) -> str:
    """Say how much the speed changed during the run. Returns nothing for results that did not record it."""
    rounds = list(_rounds(results).values())
    if not rounds:
        return ""
    trials = [trial for each in rounds for trial in each]
    typical = [_typical_ms(each) for each in rounds]
    times = " to ".join(dict.fromkeys(map(format_number, (min(typical), max(typical)))))
    text = (
        "To detect changes in the machine's speed, a fixed piece of work is timed before and after each trial. "
        f"The work took {times} ms (each round's median). "
    )
    if repeated := sum(each["attempt"] > 1 for each in trials):
        text += f"Such changes caused {repeated:,} of {count_of(len(trials), 'trial')} to be repeated. "
    if disturbed := sum(len(_disturbed(each)) for each in rounds):
        text += (
            f"The figures include {count_of(disturbed, 'trial')} whose speed differed from the round's by a factor "
            f"of over {_CHANGE_MAX:g}. "
        )
    return text


def _rounds(results: Results) -> dict[tuple[str, int], list[dict[str, Any]]]:
    rounds = defaultdict(list)
    for trial in results.done:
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
        if not all(typical / _CHANGE_MAX <= time <= typical * _CHANGE_MAX for time in each["fixed_work_ms"])
    ]
