"""Decides where Paxos mode wins, from its ratio to another system within each round.

A machine's speed drifts, so two systems' ranges can overlap although one is ahead in every round. The systems of a
round run one after the other, so their ratio cancels much of that drift. A round in which either system's trial
was disturbed decides nothing (see `series`).
"""

import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.report.content import Section
from paxoskv.tools.compare.series import ROUNDS_MIN, Series
from paxoskv.tools.compare.tables import Cell, format_number

_MARGIN: Final = 1.1
"""A smaller advantage is a tie, however certain it is."""
_TIE_MARGIN: Final = 1.25
"""A tie is claimed only if the rounds rule out an advantage of this size."""
_CONFIDENCE: Final = 0.9
# Fewer rounds give no interval with that confidence, so each of them must be beyond the margin.
_ROUNDS_FOR_MEDIAN: Final = 5
ADVANTAGE: Final = (
    "The advantage is how many times better Paxos mode did than the other system in the same round, so above 1 always "
    "favours Paxos mode."
)
DISTURBED: Final = (
    "A comparison leaves out a round if either system's trial was disturbed: by other programs, by a change in the "
    f"machine's speed, or by ending early. If that leaves fewer than {ROUNDS_MIN}, the figures are those of all "
    "rounds, and the verdict is marked as disturbed."
)
RULE: Final = (
    f"{ADVANTAGE} It is the median over the rounds, with a {_CONFIDENCE:.0%} confidence interval (sign test) in "
    f"parentheses. Paxos mode wins or loses if the median is beyond a factor of {_MARGIN:g} and the interval excludes "
    f"1. It ties if the median is within that factor and the interval within {_TIE_MARGIN:g}, or if the differences "
    f"are within the measurement's resolution. With fewer than {_ROUNDS_FOR_MEDIAN} rounds, the interval is their "
    f"range, and a win or loss needs all of it beyond {_MARGIN:g}. Anything else is undecided, as are fewer than "
    f"{ROUNDS_MIN} rounds. {DISTURBED}"
)
TOO_FEW_ROUNDS: Final = (
    f"Fewer than {ROUNDS_MIN} rounds cannot tell a difference from noise, so these figures name no winner. "
    f"Use `--repeat {ROUNDS_MIN}` or more."
)
Outcome = Literal["wins", "ties", "loses", "undecided"]


class Interval(NamedTuple):
    """A median, and its confidence interval."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Interval:
        """Assume nothing about the distribution: each value lies above the true median as often as a coin shows heads.

        The interval drops the same number of values at each end. It then misses the true median only if no more than
        that many values lie on one side of it. With too few values to drop any, the interval is their range.
        """
        ordered, count, dropped = sorted(values), len(values), 0
        while 2 * sum(math.comb(count, heads) for heads in range(dropped + 2)) / 2**count <= 1 - _CONFIDENCE:
            dropped += 1
        return cls(statistics.median(ordered), ordered[dropped], ordered[-1 - dropped])


class Comparison(NamedTuple):
    """One figure of Paxos mode and of a rival, over the rounds that `Series.values` chooses."""

    paxos: float
    rival: float
    rounds: int
    undisturbed_rounds: int
    ratio: Cell | None
    """Paxos mode's figure over the rival's. None if a figure was zero in some round."""
    advantage: Interval | None
    """The same ratio, inverted where lower is better."""
    outcome: Outcome

    @property
    def is_disturbed(self) -> bool:
        """Whether enough rounds ran for a verdict, but too few of them were undisturbed."""
        return self.undisturbed_rounds < ROUNDS_MIN <= self.rounds

    @property
    def label(self) -> str:
        """The outcome, or the disturbance that prevents one."""
        return "disturbed" if self.is_disturbed else self.outcome

    def __str__(self) -> str:
        if self.advantage is None:
            text = f"{format_number(self.paxos)} against {format_number(self.rival)}"
        else:
            median, low, high = map(format_ratio, self.advantage)
            text = median if low == high else f"{median} ({low}\N{EN DASH}{high})"
        return text if self.rounds == 1 else f"{text}, {self.label}"


def format_ratio(ratio: float) -> str:
    """Show two decimals, or more for a small ratio."""
    if ratio < 0.1:
        return f"{ratio:.2g}"
    return f"{ratio:.2f}" if ratio < 10 else format_number(ratio)


def compare(
    paxos: Series, rival: Series, better: Literal["higher", "lower"], resolution: float = 0.0
) -> Comparison | None:
    """Compare two systems' figures by round. Returns None if no round has both."""
    pairs = list(zip(paxos.values(rival), rival.values(paxos), strict=True))
    if not pairs:
        return None
    # In each of these, the first figure is the higher one if Paxos mode did better.
    oriented = pairs if better == "higher" else [(theirs, ours) for ours, theirs in pairs]
    factors = Interval.of([first / second if second else math.inf if first else 1.0 for first, second in oriented])
    differences = Interval.of([first - second for first, second in oriented])
    has_zero = not all(map(all, pairs))
    our_median, their_median = map(statistics.median, zip(*pairs, strict=True))
    undisturbed = len(paxos.undisturbed_rounds(rival))
    return Comparison(
        our_median,
        their_median,
        len(pairs),
        undisturbed,
        None if has_zero else Cell.of([ours / theirs for ours, theirs in pairs]),
        None if has_zero else factors,
        _decide(factors, differences, resolution, undisturbed),
    )


def _decide(factors: Interval, differences: Interval, resolution: float, rounds: int) -> Outcome:
    if rounds < ROUNDS_MIN:
        return "undecided"
    at_least, at_most = (factors.median,) * 2 if rounds >= _ROUNDS_FOR_MEDIAN else (factors.low, factors.high)
    if factors.low > 1 and at_least > _MARGIN and differences.median > resolution:
        return "wins"
    if factors.high < 1 and at_most < 1 / _MARGIN and differences.median < -resolution:
        return "loses"
    is_close = (
        1 / _MARGIN <= factors.median <= _MARGIN and 1 / _TIE_MARGIN <= factors.low <= factors.high <= _TIE_MARGIN
    )
    return "ties" if is_close or -resolution <= differences.low <= differences.high <= resolution else "undecided"


class _Case(NamedTuple):
    """One column of a table, with its comparisons by rival."""

    scenario: str
    figure: str
    label: str
    against: dict[str, Comparison]


def _cases(sections: Iterable[Section], paxos: str, rivals: Iterable[str]) -> Iterator[_Case]:
    for section in sections:
        for table, rows in section.tables:
            if table.better is None:
                continue
            for index, column in enumerate(table.columns):
                figures = defaultdict(lambda: Series({}), {row.system: row.series[index] for row in rows})
                against = {
                    name: found
                    for name in rivals
                    if (found := compare(figures[paxos], figures[name], table.better, table.resolution))
                }
                if against:
                    yield _Case(section.scenario.title, table.title, column.label, against)


class Finding(NamedTuple):
    """One comparison of the modes, as `--json` prints it. `winner` is "paxos", "raft" or None."""

    scenario: str
    figure: str
    case: str
    paxos: float
    raft: float
    winner: str | None
    outcome: Outcome
    ratio: dict[str, float] | None
    advantage: dict[str, float] | None
    undisturbed_rounds: int


def findings(sections: Iterable[Section]) -> list[Finding]:
    """Compare the modes in every column that counts and has both."""
    found = []
    for scenario, figure, label, against in _cases(sections, Leaderless.name, [Raft.name]):
        each = against[Raft.name]
        winner = {"wins": Leaderless.mode, "loses": Raft.mode}.get(each.outcome)
        ratio, advantage = (part._asdict() if part else None for part in (each.ratio, each.advantage))
        found.append(
            Finding(
                scenario,
                figure,
                label,
                each.paxos,
                each.rival,
                winner,
                each.outcome,
                ratio,
                advantage,
                each.undisturbed_rounds,
            )
        )
    return found


class Summary(NamedTuple):
    """The table of all advantages, and the rule by which to read it."""

    rule: str
    head: list[str]
    rows: list[list[str]]


def summary(
    sections: Sequence[Section], paxos: str = Leaderless.name, rivals: Sequence[str] = (Raft.name,)
) -> Summary | None:
    """Tabulate the advantages of the system `paxos` over each rival. Returns None if none was measured."""
    cases = list(_cases(sections, paxos, rivals))
    if not cases:
        return None
    titles = {row.system: row.title for section in sections for filled in section.tables for row in filled.rows}
    measured = [name for name in rivals if any(name in case.against for case in cases)]
    rows, previous = [], ""
    for scenario, figure, label, against in cases:
        subject = f"{scenario}: {figure[0].lower()}{figure[1:]}"
        rows.append(["" if subject == previous else subject, label, *[str(against.get(name, "")) for name in measured]])
        previous = subject
    rounds = max(each.rounds for case in cases for each in case.against.values())
    head = [titles[paxos], "Case", *[f"Advantage over {titles[name]}" for name in measured]]
    return Summary(RULE if rounds >= ROUNDS_MIN else TOO_FEW_ROUNDS, head, rows)
