"""Writes the published tables into the README and docs/benchmarks.md, between their markers, and the charts."""

import itertools
import operator
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from comparison import charts, extrapolation, published, report
from comparison.fault_figures import FaultFigures
from comparison.published import ETCD, FAST_TIMEOUT_MS, GATEWAY, INTERPRETED, LEADER_ETCD, PAXOS, SPREAD, Row
from comparison.scenarios.host_faults import BUSY, FROZEN, Fault
from paxoskv.tools.compare.report import conclusion, content, verdict
from paxoskv.tools.compare.report.conclusion import Line
from paxoskv.tools.compare.results import Results, name_trial
from paxoskv.tools.compare.scenarios import workers as workers_scenario
from paxoskv.tools.compare.tables import Cell, count_of, format_number

README: Final = "README.md"
BENCHMARKS: Final = "docs/benchmarks.md"
_WORKERS_FIGURES: Final = {
    "ops_per_s": "Calls per second",
    "p99_ms": "p99, ms",
    "server_cpu_us": "Nodes' CPU per call, µs",
    "client_cpu_us": "Clients' CPU per call, µs",
}
_OUTCOME_WORDS: Final = {"wins": "ahead of", "ties": "level with", "loses": "behind", "undecided": "undecided against"}
_LEADER_ONLY: Final = "\N{DAGGER}"


class Runs(NamedTuple):
    """The results of the published runs. The pages have no figures for a run that is missing."""

    main: Results
    faults: Results | None = None
    workers: Results | None = None


def is_publishable(results: Results) -> bool:
    """Whether the results follow the published plan, and have the compiled build."""
    return bool(results.about["options"].get("published")) and PAXOS in results.about["systems"]


def write(runs: Runs, repository: Path) -> None:
    """Replace the generated parts of both pages, and the charts. Raises ValueError if a marker is missing."""
    for page, by_name in blocks(runs).items():
        text = (repository / page).read_text(encoding="utf-8")
        for name, block in by_name.items():
            before, start, rest = text.partition(f"<!-- {name} -->\n")
            _, end, after = rest.partition(f"<!-- /{name} -->")
            if not end:
                raise ValueError(f"{page} needs the lines <!-- {name} --> and <!-- /{name} -->")
            text = f"{before}{start}{block}\n{end}{after}"
        (repository / page).write_text(text, encoding="utf-8")
    if not runs.faults:
        return
    for name, chart in charts.draw(runs.faults).items():
        (repository / name).parent.mkdir(exist_ok=True)
        (repository / name).write_text(chart, encoding="utf-8")


def blocks(runs: Runs) -> dict[str, dict[str, str]]:
    """Return the generated text, by page and marker."""
    results, faults, workers = runs
    return {
        README: {"overview": _overview(runs)},
        BENCHMARKS: {
            "conclusion": _conclusion(runs),
            "timeouts": _timeouts(faults) if faults else "Not measured.",
            "faults": _faults(faults) if faults else "Not measured.",
            "speed": _speed(results),
            "routing": _etcd_routing(results),
            "regions": _regions(results),
            "scale-out": _scale_out(results),
            "others": _other_systems(results),
            "workers": _workers(workers) if workers else "Not measured.",
            "run": _describe_run(results),
            "fault-run": _describe_fault_run(faults) if faults else "Not measured.",
            "fault-list": _describe_faults(),
        },
    }


def _overview(runs: Runs) -> str:
    """Return a table that needs no key: each figure has its unit, and the outcomes are words."""
    fault_rows, fault_rounds = _overview_rows(runs.faults, published.FAULTS_OVERVIEW)
    rows, rounds = _overview_rows(runs.main, published.OVERVIEW)
    worker_rows, worker_rounds = _overview_rows(runs.workers, published.WORKERS_OVERVIEW)
    head = ["", "paxoskv's Python client", "Verdict for Paxos mode", "Paxos mode", "Raft mode", "etcd, Go client"]
    table = report.table(head, [*fault_rows, *rows, *worker_rows], text_columns=3)
    return (
        _captioned(runs.main, table, rounds)
        + _caption_faults(runs.faults, fault_rounds)
        + _caption_separate_run(published.WORKERS, runs.workers, worker_rounds)
    )


def _caption_separate_run(rows: str, results: Results | None, rounds: Sequence[int], remark: str = "") -> str:
    """Return a further line for the caption of a table that has rows from this run."""
    if not results or not rounds:
        return ""
    return f"\n*The rows for {rows} are from a run of their own: {_describe_conditions(results, rounds, remark)}.*"


def _caption_faults(results: Results | None, rounds: Sequence[int]) -> str:
    return _caption_separate_run("a faulty node", results, rounds, f"; election timeouts of {FAST_TIMEOUT_MS} ms")


def _lines(results: Results | None, wanted: Iterable[Row]) -> list[Line]:
    return [line for row in wanted if results and (line := row.line(results))]


def _compared_rounds(lines: Iterable[Line]) -> list[int]:
    return [each.rounds for line in lines for each in line.against if each]


def _overview_rows(results: Results | None, wanted: Iterable[Row]) -> tuple[list[list[str]], list[int]]:
    """Return the cells of the rows that were measured, and the number of rounds behind each comparison."""
    rows, rounds = [], []
    for row in wanted:
        if results and (line := row.line(results)):
            unit = " ms" if row.figure.better == "lower" else ""
            medians = [line.main.paxos, *[each and each.rival for each in line.against]]
            cells = ["not measured" if each is None else format_number(each) + unit for each in medians]
            remark = " (disturbed rounds)" if any(each and each.is_disturbed for each in line.against) else ""
            rows.append([row.figure.title, row.client, _describe_outcomes(line) + remark, *cells])
            rounds += _compared_rounds([line])
    return rows, rounds


def _describe_outcomes(line: Line) -> str:
    rivals = zip(("Raft mode", "etcd"), line.against, strict=True)
    words = {rival: _OUTCOME_WORDS[each.outcome] for rival, each in rivals if each}
    if words.get("etcd") == words["Raft mode"]:
        return f"{words['etcd']} both"
    return ", ".join([f"{word} {rival}" for rival, word in words.items()])


def _conclusion(runs: Runs) -> str:
    results = runs.main
    fault_lines, lines = _lines(runs.faults, published.FAULTS_CONCLUSION), _lines(results, published.CONCLUSION)
    if scale_out := conclusion.scale_out(results, (PAXOS, SPREAD), published.RAFT_ROUTINGS):
        lines.append(Line(scale_out.group, scale_out.title, [scale_out.main, None]))
    rows = conclusion.rows([*fault_lines, *lines])
    writes = published.OVERWRITES
    raft, etcd = (writes.figure.series(results, each) for each in (writes.raft, writes.etcd))
    if (lead := writes.figure.compare(raft, etcd)) and lead.advantage and lead.outcome == "wins":
        title = "More writes/s than etcd, which Raft mode has too"
        medians = ["", format_number(lead.paxos), format_number(lead.rival)]
        factor = f"Raft mode: {verdict.format_ratio(lead.advantage.median)}"
        rows.append(["" if scale_out else conclusion.NOT_THE_CAUSE, title, *medians, "", factor])
    head = [*conclusion.HEAD[:-1], "etcd", "Advantage over Raft mode", "Over etcd"]
    table = report.table(head, [[row[0] and f"**{row[0]}**", *row[1:]] for row in rows], text_columns=2)
    captioned = _captioned(results, table, _compared_rounds(lines))
    return captioned + _caption_faults(runs.faults, _compared_rounds(fault_lines))


def _timeouts(results: Results) -> str:
    def row(title: str, system: str) -> list[str]:
        frozen = FaultFigures.of(results, FROZEN, system)
        figures = [FaultFigures.of(results, each, system) for each in published.CONDITIONS]
        return [title, str(frozen.outage_ms) if frozen else "", *[_latency_and_costs(each) for each in figures]]

    rows = [row("Paxos mode", PAXOS)]
    rows += [row(f"{title}, {ms:,} ms", name) for title, each in published.SWEEP.items() for ms, name in each.items()]
    head = [
        "Election timeout",
        "Outage after a freeze, ms",
        *[f"{each.title}: p99, ms" for each in published.CONDITIONS],
    ]
    return _captioned(results, report.table(head, rows), _fault_rounds(results, (FROZEN, *published.CONDITIONS)))


def _latency_and_costs(figures: FaultFigures | None) -> str:
    """Show the p99, and then only the costs that are not zero."""
    if figures is None:
        return ""
    parts = [format_number(figures.p99_ms.median)] if figures.p99_ms else []
    parts += [f"{figures.failed} fail"] if figures.failed_percent else []
    parts += [count_of(figures.elections, "election")] if figures.elections else []
    return "; ".join(parts)


def _latencies(figures: FaultFigures | None) -> str:
    if figures is None:
        return ""
    p99, slowest = figures.p99_ms, figures.slowest_ms
    parts = [f"{format_number(p99.median)} ({format_number(slowest.median)})"] if p99 and slowest else []
    return "; ".join(parts + ([f"{figures.failed} fail"] if figures.failed_percent else []))


def _faults(results: Results) -> str:
    titles = published.MATRIX_TITLES
    rows = [
        [fault.title, *[_latencies(FaultFigures.of(results, fault, each)) for each in titles]]
        for fault in published.MATRIX
    ]
    table = report.table(["p99 (slowest call), ms", *titles.values()], rows)
    captioned = _captioned(results, table, _fault_rounds(results, published.MATRIX))
    return "\n\n".join(filter(None, [captioned, _describe_worst_rounds(results)]))


def _describe_worst_rounds(results: Results) -> str:
    """Name Paxos mode's slowest calls, which the table's medians hide."""
    worst = []
    for system, route in ((PAXOS, "from the Python client"), (GATEWAY, "through a gateway")):
        calls = [
            (time_ms, fault.title)
            for fault in published.MATRIX
            if fault is not BUSY
            for time_ms in results.values(fault.scenario, system, "max_ms")
        ]
        if calls:
            time_ms, title = max(calls)
            worst.append(f'{format_number(time_ms)} ms {route} ("{title}")')
    return (
        f"Apart from busy cores, Paxos mode's slowest call in any round took {', and '.join(worst)}." if worst else ""
    )


def _describe_faults() -> str:
    rows = [[each.title, each.description, f"{each.seconds:g}"] for each in published.MATRIX]
    return report.table(["Fault", "What happens", "Seconds"], rows, text_columns=2)


def _fault_rounds(results: Results, faults: Iterable[Fault]) -> list[int]:
    return [
        len(results.values(fault.scenario, system, "calls"))
        for fault in faults
        for system in results.systems(fault.scenario)
    ]


def _speed(results: Results) -> str:
    rows = [
        [
            row.figure.title,
            *_medians(results, row, (row.paxos, (INTERPRETED,), row.raft, row.etcd)),
            *_advantages(line),
        ]
        for row in published.SPEED
        if (line := row.line(results))
    ]
    head = ["", "Paxos mode", "Interpreted", "Raft mode", "etcd", "Advantage over Raft mode", "Over etcd"]
    return _captioned(results, report.table(head, rows), _rounds(results, published.SPEED))


def _etcd_routing(results: Results) -> str:
    rows = []
    for row in (each for each in published.SPEED if LEADER_ETCD in each.etcd):
        leader, members = (row.figure.series(results, [name]) for name in (LEADER_ETCD, ETCD))
        if row.paxos == (PAXOS,) and (found := row.figure.compare(leader, members)) and found.advantage:
            rows.append(
                f"{row.figure.title[0].lower()}{row.figure.title[1:]} {verdict.format_ratio(found.advantage.median)}"
            )
    return f"Calling only the leader multiplies etcd's rates by these factors: {'; '.join(rows) or 'not measured'}."


def _regions(results: Results) -> str:
    wanted, rows = (*published.REGIONS, *published.FAR_LEADER), []
    for row in wanted:
        source = row.paxos_row or row
        medians = [*_medians(results, source, [source.paxos]), *_medians(results, row, (row.raft, row.etcd))]
        rows.append([row.figure.title, *medians, *_advantages(row.line(results))])
    head = ["", "Paxos mode", "Raft mode", "etcd", "Advantage over Raft mode", "Over etcd"]
    return _captioned(results, report.table(head, rows), _rounds(results, wanted))


def _advantages(line: Line | None) -> list[str]:
    return [str(each or "") for each in (line.against if line else (None, None))]


def _medians(results: Results, row: Row, columns: Iterable[Sequence[str]]) -> list[str]:
    return [_show(results, row, each, lambda cell: format_number(cell.median)) for each in columns]


def _show(results: Results, row: Row, variants: Sequence[str], format_cell: Callable[[Cell], str] = str) -> str:
    """Format the best of a system's variants, and mark etcd's figure if its clients called only the leader."""
    variants = [name for name in variants if name in row.systems]
    cell = Cell.of(_shown_values(results, row, variants))
    mark = _LEADER_ONLY if row.figure.best(results, variants) == LEADER_ETCD else ""
    return format_cell(cell) + mark if cell else ""


def _shown_values(results: Results, row: Row, variants: Sequence[str]) -> list[float]:
    """Return the figures behind a cell.

    A round can lack a system, or be disturbed for one. Like the conclusion, this pairs Paxos mode's rounds with Raft
    mode's, and another system's with Paxos mode's.
    """
    series = row.figure.series(results, variants)
    partner = row.figure.series(results, row.raft if {*variants} <= {*row.paxos} else row.paxos)
    return series.values(partner) or series.values()


def _scale_out(results: Results) -> str:
    columns, kind = list(published.SCALE_OUT), "Estimated"
    if results.values("more-nodes", PAXOS, "measured_ops_per_s"):
        figures = [each.figure._replace(key=each.figure.key.replace("estimated", "measured")) for each in columns]
        columns, kind = [row._replace(figure=each) for row, each in zip(columns, figures, strict=True)], "Measured"
    rows = [
        [_title(results, system), *[_show(results, each, [system]) for each in columns]]
        for system in columns[0].systems
        if system in results.about["systems"]
    ]
    table = report.table([f"{kind} writes/s with a core per node", *[each.figure.title for each in columns]], rows)
    extrapolated = [extrapolation.METHOD, report.extrapolated(results)] if results.predictions else []
    return "\n\n".join([_captioned(results, table, _rounds(results, columns)), *extrapolated])


def _other_systems(results: Results) -> str:
    columns, described = published.ONE_PROCESS, results.about["systems"]
    first = columns[0]
    rows = [
        [
            _title(results, variants[0]),
            _version(results, variants[0]),
            described[variants[0]]["durability"],
            *[_show(results, each, variants) for each in columns],
        ]
        for variants in (first.paxos, first.raft, first.etcd, *[(name,) for name in first.others])
        if variants[0] in described
    ]
    head = ["One client process", "Version", "An acknowledged write is", *[each.figure.title for each in columns]]
    return _captioned(results, report.table(head, rows, text_columns=3), _rounds(results, columns))


def _workers(results: Results) -> str:
    """Return a table for each figure, and the conditions of the run."""
    titles, pauses_ms = published.WORKERS_TITLES, (0, workers_scenario.PAUSE_MS)
    tables, rounds = [], []
    for key, heading in _WORKERS_FIGURES.items():
        rows = []
        for pause_ms, op, count in itertools.product(pauses_ms, workers_scenario.OPERATIONS, workers_scenario.COUNTS):
            if pause_ms and key == "ops_per_s":  # That rate mostly shows the length of the pauses.
                continue
            title = f"{count_of(count, 'worker')}, {op}s{', with pauses' if pause_ms else ''}"
            row = published.workers_row(title, count, op, pause_ms, key)
            medians = [each.removesuffix(_LEADER_ONLY) for each in _medians(results, row, [[name] for name in titles])]
            rows.append([title, *medians, _advantages(row.line(results))[1]])
            rounds += _rounds(results, [row])
        tables.append(report.table([heading, *titles.values(), "Advantage over etcd's Go client"], rows))
    if not any(rounds):
        return "Not measured."
    versions = {name: each for system in results.about["systems"].values() for name, each in system["versions"].items()}
    others = ", ".join(f"{name} {each}" for name, each in versions.items() if name not in ("paxoskv", "etcd"))
    caption = (
        f"*{_describe_conditions(results, rounds)}. Samples last {results.about['options']['seconds']:g} "
        f"s, on Python {results.about['machine']['python']}. Other versions: {others}.* "
        f"{_link_raw_results(published.WORKERS)}"
    )
    return "\n\n".join([*tables, caption, *_caveats(results)])


def _link_raw_results(name: str) -> str:
    return f"The [raw results](../comparison/results/{name}.json) have every trial, and the commit that was measured."


def _caveats(results: Results) -> list[str]:
    # A failed load process reports several lines of its log. The raw results keep them.
    problems = [re.sub(r"\{.*\} / ", "", each) for each in content.problems(results)]
    caveats = [*content.warnings(results), *problems, *_describe_past_failures(results)]
    scenarios = results.about["options"]["scenarios"]
    caveats += [f"`{name}`: {text}" for name in scenarios for text in content.failed_calls(results, name)]
    return [f"> {' '.join(each.split())}" for each in caveats]


def _describe_run(results: Results) -> str:
    run = f"{content.describe_run(results, names_build=False)} {_link_raw_results('results')}"
    parts = [*_caveats(results), run, _describe_spread(results), verdict.RULE]
    return "\n\n".join(filter(None, parts))


def _describe_fault_run(results: Results) -> str:
    machine = results.about["machine"]
    run = f"The faults ran on Python {machine['python']}, and an fdatasync took {machine['fdatasync_ms']:g} ms."
    text = f"{run} {content.describe_drift(results)}{_link_raw_results(published.FAULTS)}"
    return "\n\n".join([text, *_caveats(results)])


def _describe_past_failures(results: Results) -> list[str]:
    """Name each trial that failed and no longer counts as failed, because it was repeated or dropped."""
    identify = operator.itemgetter("scenario", "system", "repeat")
    still_failed = set(map(identify, results.failures))
    return [
        f"{'Repeated' if results.is_done(*trial) else 'Left out'} after a failure: {name_trial(*trial)}."
        for trial in dict.fromkeys(map(identify, results.about.get("all_failures", ())))
        if trial not in still_failed
    ]


def _describe_spread(results: Results) -> str:
    """Name the rate that changed most between rounds."""
    cells = [
        (cell.high / cell.low, _title(results, system), row.figure.title, cell)
        for row in published.SPEED
        for system in row.systems
        if (cell := Cell.of(list(row.figure.series(results, [system]).by_round.values()))) and cell.low
    ]
    if not cells:
        return ""
    factor, system, title, cell = max(cells)
    return (
        f"Between rounds, the rates under [Speed](#speed) varied by a factor of {factor:.1f} at the most: {system} had "
        f'{format_number(cell.low)} to {format_number(cell.high)} in the row "{title}".'
    )


def _rounds(results: Results, rows: Iterable[Row]) -> list[int]:
    return [len(_shown_values(results, row, [system])) for row in rows for system in row.systems]


def _captioned(results: Results, table: str, rounds: Iterable[int]) -> str:
    """Add a line that names the versions, the machine and the rounds that were measured."""
    if not (counts := set(rounds) - {0}):
        return "Not measured."
    legend = (
        f" {_LEADER_ONLY} Its clients call only the leader, which did better than calling all members."
        if _LEADER_ONLY in table
        else ""
    )
    return f"{table}\n\n*{_describe_conditions(results, counts, names_etcd='etcd' in table)}.{legend}*"


def _describe_conditions(results: Results, rounds: Iterable[int], remark: str = "", *, names_etcd: bool = True) -> str:
    """Name the versions, the machine and the rounds."""
    machine, counts = results.about["machine"], set(rounds) - {0}
    etcd = next((name for name in results.about["systems"] if name.startswith(ETCD)), None)
    etcd_version = f"; etcd {_version(results, etcd)}" if etcd and names_etcd else ""
    count = " to ".join(map(str, sorted({min(counts), max(counts)})))
    return (
        f"paxoskv {_version(results, PAXOS)}, compiled{etcd_version}{remark}; "
        f"{count_of(machine['processors'], 'shared core')}, {machine['model']}; medians of {count} rounds"
    )


def _title(results: Results, system: str) -> str:
    return "Paxos mode, interpreted" if system == INTERPRETED else results.title(system).removesuffix(", compiled")


def _version(results: Results, system: str) -> str:
    """Return the system's own version, which precedes those of its runtime and client."""
    return str(next(iter(results.about["systems"][system]["versions"].values()))).removesuffix(" (compiled)")
