"""Writes the published run's tables into the README and docs/benchmarks.md, between their markers."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from comparison import extrapolation, published, report
from comparison.published import ETCD, INTERPRETED, PAXOS, RAFT, TUNED_ETCD, Figure
from paxoskv.tools.compare.report import content, verdict
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import count_of, format_number

README: Final = "README.md"
BENCHMARKS: Final = "docs/benchmarks.md"
_RAW_RESULTS: Final = Path("../comparison/results/results.json")
_TITLES: Final = {INTERPRETED: "Paxos mode, interpreted", TUNED_ETCD: "etcd, tuned"}


def is_publishable(results: Results) -> bool:
    """Whether the results follow the published plan, and have the compiled build."""
    return bool(results.about["options"].get("published")) and PAXOS in results.about["systems"]


def write(results: Results, repository: Path) -> None:
    """Replace the generated parts of both pages. Raises ValueError if a marker is missing."""
    for page, by_name in blocks(results).items():
        text = (repository / page).read_text(encoding="utf-8")
        for name, block in by_name.items():
            before, start, rest = text.partition(f"<!-- {name} -->\n")
            _, end, after = rest.partition(f"<!-- /{name} -->")
            if not end:
                raise ValueError(f"{page} needs the lines <!-- {name} --> and <!-- /{name} -->")
            text = f"{before}{start}{block}\n{end}{after}"
        (repository / page).write_text(text, encoding="utf-8")


def blocks(results: Results) -> dict[str, dict[str, str]]:
    """Return the generated text, by page and marker."""
    return {
        README: {
            "failure": _faults(results, published.FAULTS, is_brief=True),
            "speed": _ratios(results, published.THROUGHPUT),
        },
        BENCHMARKS: {
            "run": _describe_run(results),
            "speed": _ratios(results, (*published.THROUGHPUT, *published.CASES)),
            "failure": _faults(results, (*published.FAULTS, *published.FAULT_DETAILS), is_brief=False),
            "scale-out": _scale_out(results),
            "others": _other_systems(results),
        },
    }


def _describe_run(results: Results) -> str:
    caveats = [*content.warnings(results), *content.problems(results)]
    caveats += [f"`{name}`: {text}" for name in published.SCENARIOS for text in content.failed_calls(results, name)]
    run = f"{content.describe_run(results, names_build=False)}\n{report.provenance(results, _RAW_RESULTS)}"
    return "\n\n".join([*[f"> {' '.join(each.split())}" for each in caveats], run, verdict.RULE])


def _ratios(results: Results, figures: Sequence[Figure]) -> str:
    rows = [
        [
            each.title,
            *[_median(results, each, system) for system in (each.systems[0], INTERPRETED)],
            *[str(each.compare(results, rival) or "") for rival in (RAFT, ETCD)],
        ]
        for each in figures
    ]
    head = ["", "Paxos mode", _TITLES[INTERPRETED], "Paxos mode over Raft mode", "Over etcd"]
    return _captioned(results, figures, report.table(head, rows))


def _faults(results: Results, figures: Sequence[Figure], *, is_brief: bool) -> str:
    systems = _installed(results, figures[0])
    head = ["One node of three", *[_title(results, system) for system in systems]]
    show = _median if is_brief else _with_range
    rows = [[each.title, *[show(results, each, system) for system in systems]] for each in figures]
    if not is_brief:
        head.append("Paxos mode over Raft mode")
        rows = [[*row, str(each.compare(results, RAFT) or "")] for row, each in zip(rows, figures, strict=True)]
    return _captioned(results, figures, report.table(head, rows))


def _scale_out(results: Results) -> str:
    figures, kind = list(published.SCALE_OUT), "Estimated"
    if results.values("more-nodes", PAXOS, "measured_ops_per_s"):
        figures, kind = [each._replace(key=each.key.replace("estimated", "measured")) for each in figures], "Measured"
    rows = [
        [_title(results, system), *[_with_range(results, each, system) for each in figures]]
        for system in _installed(results, figures[0])
    ]
    head = [f"{kind} writes/s with a core per node", *[each.title for each in figures]]
    extrapolated = [extrapolation.METHOD, report.extrapolated(results)] if results.predictions else []
    return "\n\n".join([_captioned(results, figures, report.table(head, rows)), *extrapolated])


def _other_systems(results: Results) -> str:
    figures, described = published.ONE_PROCESS, results.about["systems"]
    rows = [
        [
            _title(results, system),
            _version(results, system),
            *[_with_range(results, each, system) for each in figures],
            described[system]["durability"],
        ]
        for system in _installed(results, figures[0])
    ]
    head = ["One client process", "Version", *[each.title for each in figures], "An acknowledged write is"]
    return _captioned(results, figures, report.table(head, rows, "---"))


def _captioned(results: Results, figures: Sequence[Figure], table: str) -> str:
    """Add a line that names the build, the machine and the rounds that were measured."""
    machine = results.about["machine"]
    cells = [(system, cell) for each in figures for system in each.systems if (cell := each.cell(results, system))]
    if not cells:
        return "Not measured."
    systems = {system for system, _ in cells}
    build = "compiled unless noted" if INTERPRETED in systems else "compiled"
    etcd = f"; etcd {_version(results, ETCD)}" if ETCD in systems else ""
    rounds = " or ".join(map(str, sorted({cell.rounds for _, cell in cells})))
    return (
        f"{table}\n\n*paxoskv {_version(results, PAXOS)}, {build}{etcd}; "
        f"{count_of(machine['processors'], 'shared core')}, {machine['model']}; medians of {rounds} rounds.*"
    )


def _installed(results: Results, figure: Figure) -> list[str]:
    return [system for system in figure.systems if system in results.about["systems"]]


def _title(results: Results, system: str) -> str:
    return _TITLES.get(system) or results.title(system).removesuffix(", compiled")


def _version(results: Results, system: str) -> str:
    """Return the system's own version, which precedes those of its runtime and client."""
    return str(next(iter(results.about["systems"][system]["versions"].values()))).removesuffix(" (compiled)")


def _median(results: Results, figure: Figure, system: str) -> str:
    return format_number(cell.median) if (cell := figure.cell(results, system)) else ""


def _with_range(results: Results, figure: Figure, system: str) -> str:
    return str(figure.cell(results, system) or "")
