"""Decides where each mode wins. A difference counts only if it exceeds the noise."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.report.content import Section
from paxoskv.tools.compare.tables import Cell, Table, format_number

_RATIO_MIN: Final = 1.1
_RATIO_MIN_OF_ONE_ROUND: Final = 1.3
RULE: Final = (
    f"A mode wins if its worst round beats the other's best, and the medians differ by a factor of {_RATIO_MIN:g} "
    f"({_RATIO_MIN_OF_ONE_ROUND:g} with one round). Other results are too close to call."
)


class Finding(NamedTuple):
    """The medians of both modes in one column. `winner` is "paxos", "raft" or None."""

    scenario: str
    figure: str
    case: str
    paxos: float
    raft: float
    winner: str | None


def findings(sections: Iterable[Section]) -> list[Finding]:
    """Compare the modes in every column that counts and has both."""
    found = []
    for section in sections:
        for table, rows in section.tables:
            cells = {row.system: row.cells for row in rows}
            columns = zip(table.columns, cells.get(Leaderless.name, ()), cells.get(Raft.name, ()), strict=False)
            found += [
                Finding(
                    section.scenario.title,
                    table.title,
                    column.label,
                    paxos.median,
                    raft.median,
                    _winner(table, paxos, raft),
                )
                for column, paxos, raft in columns
                if table.better and paxos and raft
            ]
    return found


def _winner(table: Table, paxos: Cell, raft: Cell) -> str | None:
    lower, higher = sorted((paxos, raft))
    ratio = _RATIO_MIN if min(paxos.rounds, raft.rounds) > 1 else _RATIO_MIN_OF_ONE_ROUND
    if higher.low <= lower.high or higher.median <= max(ratio * lower.median, lower.median + table.resolution):
        return None
    return "paxos" if (higher is paxos) == (table.better == "higher") else "raft"


def summary(sections: Iterable[Section]) -> dict[str, list[str]]:
    """Return a heading for each mode, with a line for each table in which it wins."""
    found = findings(sections)
    headings = {}
    for mode in (Leaderless, Raft) if found else ():
        wins: dict[str, list[str]] = {}
        for each in found:
            if each.winner == mode.mode:
                own, other = (each.paxos, each.raft) if mode is Leaderless else (each.raft, each.paxos)
                subject = f"{each.scenario}, {each.figure[0].lower()}{each.figure[1:]}"
                wins.setdefault(subject, []).append(
                    f"{format_number(own)} against {format_number(other)} ({each.case})"
                )
        lines = [f"{subject}: {'; '.join(cases)}." for subject, cases in wins.items()]
        headings[f"Where {mode.title} wins"] = lines or ["No clear win in this run."]
    return headings
