"""Decides where each mode wins. A difference counts only if it exceeds the noise."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.report.content import Section
from paxoskv.tools.compare.tables import Cell, Table, format_number

_RATIO_MIN: Final = 1.1
RULE: Final = (
    f"A system wins if its worst round beats the other's best, and the medians differ by a factor of {_RATIO_MIN:g}. "
    "Anything closer is a tie, which may hide a difference within the noise. One round decides nothing."
)
ONE_ROUND: Final = "One round cannot tell a difference from noise. Use `--repeat 3` or more."
Outcome = Literal["wins", "ties", "loses"]
_WINNERS: Final[dict[Outcome | None, str]] = {"wins": Leaderless.mode, "loses": Raft.mode}


class Finding(NamedTuple):
    """The medians of both modes in one column. `winner` is "paxos", "raft" or None."""

    scenario: str
    figure: str
    case: str
    paxos: float
    raft: float
    winner: str | None


class _Comparison(NamedTuple):
    """One column. `outcome` is Paxos mode's, and None if there are too few rounds."""

    scenario: str
    figure: str
    case: str
    paxos: Cell
    rival: Cell
    outcome: Outcome | None

    @property
    def subject(self) -> str:
        return f"{self.scenario}, {self.figure[0].lower()}{self.figure[1:]}"


def _comparisons(sections: Iterable[Section], rivals: Sequence[str]) -> Iterator[_Comparison]:
    """Compare Paxos mode with the rival that has the best median, in every column that counts and has both."""
    for section in sections:
        for table, rows in section.tables:
            for index, column in enumerate(table.columns):
                cells = {row.system: cell for row in rows if (cell := row.cells[index])}
                paxos, others = cells.get(Leaderless.name), [cells[name] for name in rivals if name in cells]
                if table.better and paxos and others:
                    rival = max(others) if table.better == "higher" else min(others)
                    outcome = _outcome(table, paxos, rival)
                    yield _Comparison(section.scenario.title, table.title, column.label, paxos, rival, outcome)


def _outcome(table: Table, paxos: Cell, rival: Cell) -> Outcome | None:
    if min(paxos.rounds, rival.rounds) < 2:
        return None
    lower, higher = sorted((paxos, rival))
    if higher.low <= lower.high or higher.median <= max(_RATIO_MIN * lower.median, lower.median + table.resolution):
        return "ties"
    return "wins" if (higher is paxos) == (table.better == "higher") else "loses"


def findings(sections: Iterable[Section]) -> list[Finding]:
    """Compare the modes in every column that counts and has both."""
    return [
        Finding(each.scenario, each.figure, each.case, each.paxos.median, each.rival.median, _WINNERS.get(each.outcome))
        for each in _comparisons(sections, [Raft.name])
    ]


def standing(sections: Iterable[Section], rivals: Sequence[str]) -> dict[Outcome | None, list[str]]:
    """Name the tables and columns of each outcome that occurs, against the best of `rivals`."""
    found = list(_comparisons(sections, rivals))
    outcomes: tuple[Outcome | None, ...] = ("wins", "ties", "loses", None)
    return {
        outcome: lines
        for outcome in outcomes
        if (lines := _lines((each.subject, each.case) for each in found if each.outcome == outcome))
    }


def summary(sections: Sequence[Section]) -> dict[str, list[str]]:
    """Return headings for each mode's wins and for the ties, with a line for each table."""
    found = list(_comparisons(sections, [Raft.name]))
    if not any(each.outcome for each in found):
        return {"No verdict": [ONE_ROUND]} if found else {}
    headings = {}
    for mode, outcome in ((Leaderless, "wins"), (Raft, "loses")):
        lines = _lines((each.subject, _describe_win(each)) for each in found if each.outcome == outcome)
        headings[f"Where {mode.title} wins"] = lines or ["No clear win in this run."]
    if ties := standing(sections, [Raft.name]).get("ties"):
        headings["Ties"] = ties
    return headings


def _describe_win(won: _Comparison) -> str:
    winner, loser = (won.paxos, won.rival) if won.outcome == "wins" else (won.rival, won.paxos)
    return f"{format_number(winner.median)} against {format_number(loser.median)} ({won.case})"


def _lines(cases: Iterable[tuple[str, str]]) -> list[str]:
    by_subject: dict[str, list[str]] = {}
    for subject, case in cases:
        by_subject.setdefault(subject, []).append(case)
    return [f"{subject}: {'; '.join(each)}." for subject, each in by_subject.items()]
