"""Generates the full report of any run: a README.md and its plots."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from comparison import extrapolation, published
from comparison.scenarios import ALL as SCENARIOS
from paxoskv.tools.compare.report import content, svg, verdict
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.tables import format_number

_ETCD_VARIANTS: Final = ("etcd-leader", "etcd-keepalive", "etcd-tuned", published.FAST_ETCD)
# Each variant of Paxos mode is compared with Raft mode in the same build.
_RAFT_OF: Final = {
    published.PAXOS: published.RAFT,
    published.SPREAD: published.RAFT,
    published.INTERPRETED: "raft",
    "leaderless-spread": "raft",
}
_LIMITS: Final = """\
## What was not measured

- Dedicated machines. With few cores, these figures mostly reflect CPU time per operation. etcd and ZooKeeper can use
  many cores per node, and a paxoskv node about one.
- Real networks and disks, and runs that last days.
- Other versions, and tuning beyond `configuration` in the raw results. Across regions, etcd gets a
  heartbeat of one round trip and an election timeout of ten.
- Range reads from one snapshot and key history, which etcd pays for and paxoskv lacks."""


def write(results: Results, source: Path, folder: Path) -> list[Path]:
    """Write the report into `folder`, and return its files. `source` holds the raw results."""
    files = render(results, source.relative_to(folder) if source.is_relative_to(folder) else source)
    (folder / "plots").mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8")
    return [folder / name for name in files]


def render(results: Results, source: Path) -> dict[str, str]:
    """Return the text of README.md and of each plot, by file name."""
    sections = content.sections(results, SCENARIOS.values())
    parts = [
        "# paxoskv compared with other systems",
        *[f"> {' '.join(each.split())}" for each in [*content.warnings(results), *content.problems(results)]],
    ]
    if results.has_old_methods:
        parts.append("> Measured by release 0.1.0, with load generators only. Its client timeout inflates outages.")
    parts += [*_verdict(sections), "## Method", content.describe_run(results), provenance(results, source)]
    parts.append(_systems(results))
    plots = {}
    for scenario, tables, notes in sections:
        parts += [
            f"## {scenario.title}",
            " ".join(
                [*([] if results.has_old_methods else [scenario.method, *notes]), f"(`--scenario {scenario.name}`)"]
            ),
        ]
        for index, filled in enumerate(tables, 1):
            if filled.table.plot:
                name = f"plots/{scenario.name}-{index}.svg"
                plots[name] = svg.plot(filled, list(results.about["systems"]))
                parts.append(f"![{filled.table.title}]({name})")
            rows = [[row.title, *[str(cell or "") for cell in row.cells]] for row in filled.rows]
            parts.append(table([filled.table.title, *filled.labels], rows))
    if results.predictions and not results.has_old_methods:
        parts += ["## Larger clusters", extrapolation.METHOD, extrapolated(results)]
    return {"README.md": "\n\n".join([*parts, _LIMITS]) + "\n", **plots}


def _verdict(sections: Sequence[content.Section]) -> list[str]:
    summaries = [
        summary
        for paxos, raft in _RAFT_OF.items()
        if (summary := verdict.summary(sections, paxos, (raft, published.ETCD, *_ETCD_VARIANTS)))
    ]
    rules = dict.fromkeys(each.rule for each in summaries)
    return ["## Summary", *rules, *[table(each.head, each.rows, 2) for each in summaries]] if summaries else []


def table(head: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """Format a Markdown table. The columns after `text_columns` are aligned to the right."""
    rule = ["---" if index < text_columns else "---:" for index in range(len(head))]
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, rule, *rows])


def provenance(results: Results, source: Path) -> str:
    """Name the commit and the time of the run, and of each continuation."""
    about = results.about
    period = f"from {about['began']} to {about.get('ended', '?')}"
    tree = {True: " with a clean working tree", False: " with uncommitted changes", None: ""}[about.get("clean")]
    lines = [f"Commit `{about['commit'] or 'unknown'}`{tree}, {period}: [raw results]({source})."]
    for run in about.get("resumed", ()):
        action = f"Repeated {', '.join(run['again'])}" if run.get("again") else "Resumed"
        machine = about["machine"] | run.get("machine", {})
        lines.append(
            f"{action} on {run['began']} at `{run['commit']}` ({machine['processors']} cores, {machine['model']})."
        )
    return "\n".join(lines)


def _systems(results: Results) -> str:
    rows = [
        [
            each["title"],
            ", ".join(map(" ".join, each["versions"].items())),
            each["durability"],
            each["reads"],
            each["client"],
        ]
        for name, each in results.about["systems"].items()
        if not name.startswith("etcd-") or "etcd" not in results.about["systems"]
    ]
    return table(["System", "Versions", "An acknowledged write is", "Reads", "Client"], rows, 5)


def extrapolated(results: Results) -> str:
    """Tabulate the predictions."""
    rows = {results.title(name): each["machines"] for name, each in results.predictions.items()}
    head = ["Nodes", *next(iter(rows.values()))]
    return table(head, [[title, *map(format_number, row.values())] for title, row in rows.items()])
