"""Decides where Paxos mode wins, from its ratio to another system within each round.

A machine's speed drifts, so two systems' ranges can overlap although one is ahead in every round. The systems of a
round run one after the other, so their ratio cancels much of that drift.
"""

import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.report.content import Section
from paxoskv.tools.compare.tables import Cell, format_number

_RATIO_MIN: Final = 1.1
_ROUNDS_MIN: Final = 3
# Fewer rounds agree by chance too often, so each of them must be beyond the margin.
_ROUNDS_FOR_MEDIAN: Final = 5
# Without exceptions, more rounds would decide less. Seven of eight are about as rare by chance as five of five.
_ROUNDS_PER_EXCEPTION: Final = 8
RULE: Final = (
    "Each ratio divides Paxos mode's figure by the other system's in the same round. Paxos mode wins or loses if the "
    f"median is beyond a factor of {_RATIO_MIN:g} and all rounds agree, with one exception allowed per "
    f"{_ROUNDS_PER_EXCEPTION} rounds. With fewer than {_ROUNDS_FOR_MEDIAN} rounds, each must be beyond that factor. "
    "It ties if every round is within that factor or the measurement's resolution. "
    f"Anything else is undecided, as are fewer than {_ROUNDS_MIN} rounds. By chance alone, three rounds agree one time "
    "in 4, and five one time in 16."
)
_TOO_FEW_ROUNDS: Final = (
    f"Fewer than {_ROUNDS_MIN} rounds cannot tell a difference from noise, so these ratios name no winner. "
    f"Use `--repeat {_ROUNDS_MIN}` or more."
)
Outcome = Literal["wins", "ties", "loses", "undecided"]


class Comparison(NamedTuple):
    """One figure of Paxos mode and of a rival, over the rounds that measured both."""

    paxos: float
    rival: float
    rounds: int
    ratio: Cell | None
    """None if a figure was zero in some round."""
    outcome: Outcome

    def __str__(self) -> str:
        if self.ratio is None:
            text = f"{format_number(self.paxos)} against {format_number(self.rival)}"
        else:
            median, low, high = map(_format_ratio, (self.ratio.median, self.ratio.low, self.ratio.high))
            text = median if low == high else f"{median} ({low}\N{EN DASH}{high})"
        return text if self.rounds == 1 else f"{text}, {self.outcome}"


def _format_ratio(ratio: float) -> str:
    if ratio < 0.1:
        return f"{ratio:.2g}"
    return f"{ratio:.2f}" if ratio < 10 else format_number(ratio)


def compare(
    paxos: Mapping[int, float], rival: Mapping[int, float], better: Literal["higher", "lower"], resolution: float = 0.0
) -> Comparison | None:
    """Compare two systems' figures by round. Returns None if no round has both."""
    pairs = [(value, rival[repeat]) for repeat, value in paxos.items() if repeat in rival]
    if not pairs:
        return None
    ratio = Cell.of([ours / theirs for ours, theirs in pairs]) if all(map(all, pairs)) else None
    swapped = [(theirs, ours) for ours, theirs in pairs]
    outcome: Outcome = "undecided"
    if len(pairs) >= _ROUNDS_MIN:
        if _first_is_higher(pairs, resolution):
            outcome = "wins" if better == "higher" else "loses"
        elif _first_is_higher(swapped, resolution):
            outcome = "loses" if better == "higher" else "wins"
        elif not any(_first_is_higher([pair], resolution) for pair in pairs + swapped):
            outcome = "ties"
    our_median, their_median = map(statistics.median, zip(*pairs, strict=True))
    return Comparison(our_median, their_median, len(pairs), ratio, outcome)


def _first_is_higher(pairs: Sequence[tuple[float, float]], resolution: float) -> bool:
    ratios = [first / second if second else math.inf for first, second in pairs]
    return (
        sum(first <= second for first, second in pairs) <= len(pairs) // _ROUNDS_PER_EXCEPTION
        and statistics.median(first - second for first, second in pairs) > resolution
        and (statistics.median(ratios) if len(pairs) >= _ROUNDS_FOR_MEDIAN else min(ratios)) > _RATIO_MIN
    )


class _Case(NamedTuple):
    """One column of a table, with its comparisons by rival."""

    scenario: str
    figure: str
    label: str
    better: Literal["higher", "lower"]
    against: dict[str, Comparison]


def _cases(sections: Iterable[Section], paxos: str, rivals: Iterable[str]) -> Iterator[_Case]:
    for section in sections:
        for table, rows in section.tables:
            if table.better is None:
                continue
            for index, column in enumerate(table.columns):
                figures = {row.system: row.by_round[index] for row in rows}
                against = {
                    name: found
                    for name in rivals
                    if (found := compare(figures.get(paxos, {}), figures.get(name, {}), table.better, table.resolution))
                }
                if against:
                    yield _Case(section.scenario.title, table.title, column.label, table.better, against)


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


def findings(sections: Iterable[Section]) -> list[Finding]:
    """Compare the modes in every column that counts and has both."""
    found = []
    for scenario, figure, label, _, against in _cases(sections, Leaderless.name, [Raft.name]):
        each = against[Raft.name]
        winner = {"wins": Leaderless.mode, "loses": Raft.mode}.get(each.outcome)
        ratio = each.ratio._asdict() if each.ratio else None
        found.append(Finding(scenario, figure, label, each.paxos, each.rival, winner, each.outcome, ratio))
    return found


class Summary(NamedTuple):
    """The table of ratios, and the rule by which to read it."""

    rule: str
    head: list[str]
    rows: list[list[str]]


def summary(
    sections: Sequence[Section], paxos: str = Leaderless.name, rivals: Sequence[str] = (Raft.name,)
) -> Summary | None:
    """Tabulate the ratios of the system `paxos` to each rival that was measured. Returns None if there are none."""
    cases = list(_cases(sections, paxos, rivals))
    if not cases:
        return None
    titles = {row.system: row.title for section in sections for filled in section.tables for row in filled.rows}
    measured = [name for name in rivals if any(name in case.against for case in cases)]
    rows, previous = [], ""
    for scenario, figure, label, better, against in cases:
        subject = f"{scenario}: {figure[0].lower()}{figure[1:]}" + (" (lower is better)" if better == "lower" else "")
        rows.append(["" if subject == previous else subject, label, *[str(against.get(name, "")) for name in measured]])
        previous = subject
    rounds = max(each.rounds for case in cases for each in case.against.values())
    head = [titles[paxos], "Case", *[f"Over {titles[name]}" for name in measured]]
    return Summary(RULE if rounds >= _ROUNDS_MIN else _TOO_FEW_ROUNDS, head, rows)
