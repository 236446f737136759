"""One system's figure over the rounds of a run, and which of those rounds a verdict may use.

A trial is disturbed if other programs took the CPU (`interference`) or the machine changed its speed (`drift`). Either
can explain a whole difference between two systems. Both are measured when the trial ends, so the samples of a trial
that failed or was interrupted count as disturbed too.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from paxoskv.tools.compare import drift, interference
from paxoskv.tools.compare.results import Results, name_trial

ROUNDS_MIN: Final = 3
"""Fewer rounds cannot tell a difference from noise."""


class Series(NamedTuple):
    """One figure of one system."""

    by_round: Mapping[int, float]
    disturbed: frozenset[int] = frozenset()
    """The rounds in which this system's trial was disturbed."""

    @classmethod
    def of(cls, results: Results, scenario: str, system: str, figure: str, **point: Any) -> Series:
        """Look up the figure in the records that match a point."""
        by_round = results.by_round(scenario, system, figure, **point)
        trials = [*disturbed_trials(results, scenario), *results.failures]
        disturbed = {each["repeat"] for each in trials if (each["scenario"], each["system"]) == (scenario, system)}
        unfinished = {repeat for repeat in by_round if name_trial(scenario, system, repeat) in results.skipped}
        return cls(by_round, frozenset(disturbed | unfinished))

    def undisturbed_rounds(self, partner: Series) -> list[int]:
        """Return the rounds that measured both systems and disturbed neither."""
        shared = self.by_round.keys() & partner.by_round.keys()
        return sorted(shared - self.disturbed - partner.disturbed)

    def values(self, partner: Series | None = None) -> list[float]:
        """Return the figures to report beside a partner's, in the order of their rounds.

        These are the undisturbed rounds if they are enough for a verdict, so that the figures agree with it.
        Otherwise they are all rounds that measured both systems.
        """
        partner = partner or self
        rounds = self.undisturbed_rounds(partner)
        if len(rounds) < ROUNDS_MIN:
            rounds = sorted(self.by_round.keys() & partner.by_round.keys())
        return [self.by_round[each] for each in rounds]


def disturbed_trials(results: Results, scenario: str | None = None) -> list[dict[str, Any]]:
    """Return the entries of `results.done` that were disturbed, in one scenario or in all."""
    trials = [each for each in results.done if scenario in (None, each["scenario"])]
    drifted = drift.disturbed_trials(trials)
    return [each for each in trials if interference.is_busy(each.get("other_cpu_share")) or each in drifted]
