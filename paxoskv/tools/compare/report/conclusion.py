"""The one small table that answers the project's question: when does per-key Paxos beat a single log?

Each line is a situation with one figure. Lines are grouped by their outcome against Raft mode, which shares everything
with Paxos mode except the consensus engine. `paxoskv compare` and the published comparison both use this table.
"""

import statistics
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.report import verdict
from paxoskv.tools.compare.results import Point, Results
from paxoskv.tools.compare.scenarios import hot_key, throttled, throughput
from paxoskv.tools.compare.scenarios.failure import RESOLUTION_MS
from paxoskv.tools.compare.series import ROUNDS_MIN, Series
from paxoskv.tools.compare.tables import count_of, format_number

TITLE: Final = "When per-key Paxos wins"
HEAD: Final = ("Per-key Paxos", "When", "Paxos mode", "Raft mode", "Advantage")
NOT_THE_CAUSE: Final = "is not the cause"
"""The group of gains that a log can have too."""
_GROUPS: Final = ("wins", "ties", "undecided", "loses", NOT_THE_CAUSE)


class Figure(NamedTuple):
    """One figure of the samples that match a point."""

    title: str
    scenario: str
    point: Point
    key: str = "ops_per_s"

    @property
    def better(self) -> Literal["higher", "lower"]:
        """Rates should be high. Times and errors should be low."""
        return "higher" if self.key.endswith("_per_s") else "lower"

    def best(self, results: Results, variants: Sequence[str]) -> str | None:
        """Return the variant of a system that has the best median, or None if none was measured."""
        medians = {
            name: statistics.median(values)
            for name in variants
            if (values := Series.of(results, self.scenario, name, self.key, **self.point).values())
        }
        return (max if self.better == "higher" else min)(medians, key=medians.__getitem__, default=None)

    def series(self, results: Results, variants: Sequence[str]) -> Series:
        """Return the figures of the best variant."""
        name = self.best(results, variants)
        return Series({}) if name is None else Series.of(results, self.scenario, name, self.key, **self.point)

    def compare(self, paxos: Series, rival: Series) -> verdict.Comparison | None:
        """Compare two systems' figures by round."""
        return verdict.compare(paxos, rival, self.better, RESOLUTION_MS if self.key == "nobody_ms" else 0.0)


class Line(NamedTuple):
    """One situation, with Paxos mode's comparison to Raft mode and to any further rivals."""

    group: str
    title: str
    against: Sequence[verdict.Comparison | None]

    @classmethod
    def of(cls, figure: Figure, paxos: Series, rivals: Sequence[Series], group: str = "") -> Line | None:
        """Returns None unless Paxos mode and the first rival were both measured."""
        against = [figure.compare(paxos, each) for each in rivals]
        return cls(group or against[0].outcome, figure.title, against) if against[0] else None

    @property
    def main(self) -> verdict.Comparison:
        """The comparison to Raft mode."""
        assert self.against[0] is not None
        return self.against[0]

    def to_json(self) -> dict[str, Any]:
        """Return an entry of `conclusion` in `paxoskv compare --json`."""
        main = self.main
        figures = {"paxos": main.paxos, "raft": main.rival, "advantage": main.advantage and main.advantage._asdict()}
        return {"outcome": self.group, "when": self.title, **figures, "undisturbed_rounds": main.undisturbed_rounds}


FROZEN: Final = Figure("A node freezes: outage, ms", "failure", {"fault": "pause"}, "nobody_ms")
KILLED: Final = Figure("A node is killed: outage, ms", "failure", {"fault": "kill"}, "nobody_ms")
THROTTLED: Final = Figure("A node is throttled: p99, ms", "throttled", {"rate": throttled.RATE}, "p99_ms")
ONE_CALL: Final = Figure("One call at a time: median, ms", "clients", {"clients": 1, "connections": "shared"}, "p50_ms")
ONE_KEY: Final = Figure("All nodes write one key: writes/s", "hot-key", hot_key.ALL_NODES)
OWN_KEYS: Final = Figure(
    "A region near the leader updates its own key: ms", "wide-area", {"kind": "own", "best": True}, "p50_ms_2"
)
_TRANSACTIONS: Final = Figure("Two-key transactions per second", "transfer", {"op": "rmw", "accounts": 10_000})


def of_modes(results: Results) -> list[Line]:
    """Return the lines for which `paxoskv compare` has measured both modes."""
    single = ONE_CALL._replace(point=ONE_CALL.point | {"mix": results.workload.mix})
    lines = [
        Line.of(each, each.series(results, [Leaderless.name]), [each.series(results, [Raft.name])])
        for each in (FROZEN, THROTTLED, KILLED, OWN_KEYS, single, *_workload_figures(results), _TRANSACTIONS, ONE_KEY)
    ]
    return [each for each in (*lines, scale_out(results, [Leaderless.name], [Raft.name])) if each]


def _workload_figures(results: Results) -> list[Figure]:
    """Return the figures of the user's workload: from the client library, or else from the load generator."""
    load = results.workload
    scenario, point, source = "clients", throughput.point_of(load) | {"connections": "shared"}, ""
    if not results.systems(scenario):
        scenario, point, source = "throughput", throughput.point_of(load), ", load generator"
    if not load.rate:
        return [Figure(f"{count_of(load.clients, 'call')} at a time{source}: {load.mix}/s", scenario, point)]
    # The p99 covers only successful calls, so alone it would favour a mode that refuses part of the load.
    offered = f"{load.rate:,.10g} {load.mix}/s offered{source}"
    return [
        Figure(f"{offered}: p99, ms", scenario, point, "p99_ms"),
        Figure(f"{offered}: completed/s", scenario, point),
    ]


def scale_out(results: Results, paxos: Sequence[str], raft: Sequence[str]) -> Line | None:
    """Compare nine nodes in three shards with three separate Raft clusters, which is sharding too."""
    kind = (
        "measured"
        if any(each["data"].get("measured_ops_per_s") for each in results.select("more-nodes"))
        else "estimated"
    )
    title = f"Scale-out, as three shards or three Raft clusters: {kind} {results.workload.mix}/s"
    sharded = Figure(title, "more-nodes", {"nodes": 9}, f"{kind}_ops_per_s")
    separate = Figure(title, "more-nodes", {"nodes": 3}, "separate_ops_per_s")
    if results.workload.rate:  # A fixed rate does not show capacity.
        return None
    return Line.of(sharded, sharded.series(results, paxos), [separate.series(results, raft)], NOT_THE_CAUSE)


def rows(lines: Sequence[Line]) -> list[list[str]]:
    """Return the cells of each line: its group, its title, each system's median, and each advantage."""
    found, previous = [], ""
    for line in sorted(lines, key=lambda each: _GROUPS.index(each.group)):
        medians = [line.main.paxos, *[each.rival if each else None for each in line.against]]
        found.append(
            [
                "" if line.group == previous else line.group,
                line.title,
                *["" if each is None else format_number(each) for each in medians],
                *[_advantage(each, line.group) for each in line.against],
            ]
        )
        previous = line.group
    return found


def _advantage(comparison: verdict.Comparison | None, group: str) -> str:
    """Show the factor, and the outcome wherever the line's group does not tell it."""
    if comparison is None:
        return ""
    parts = [verdict.format_ratio(comparison.advantage.median)] if comparison.advantage else []
    if comparison.label != group:
        parts.append(comparison.label)
    return ", ".join(parts)


def explain(results: Results, lines: Sequence[Line]) -> str:
    """Say how to read the table of `of_modes`."""
    timeout_ms = results.about["systems"][Raft.name]["election_s"][0] * 1000
    text = f"{verdict.ADVANTAGE} Raft mode's election timeout is {timeout_ms:g} ms."
    if any(each.main.rounds > 1 for each in lines):
        text += " Each column is a median over the rounds, so the advantage can differ from the ratio of the figures."
    if not all(each.main.advantage for each in lines):
        text += " A line has no advantage if a figure was zero in some round."
    if max(each.main.rounds for each in lines) < ROUNDS_MIN:
        return f"{text} {verdict.TOO_FEW_ROUNDS}"
    if any(each.main.is_disturbed for each in lines):
        return f"{text} {verdict.DISTURBED}"
    return (
        f"{text} More rounds (`--repeat`) may decide the rest."
        if any(each.group == "undecided" for each in lines)
        else text
    )
