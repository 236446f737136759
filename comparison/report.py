"""The README: written from results, so that it says nothing that was not measured."""

from pathlib import Path
from typing import Any, Final

from comparison import choosing, plots
from comparison.results import Results
from comparison.scenarios import ALL
from comparison.scenarios.contract import Section, table

PLOTS: Final = "plots"
_LIMITS: Final = """## What was not measured

- Real networks. Everything runs on loopback; the wide-area scenario adds delay, but no loss or bandwidth limit.
- Dedicated machines. Nodes and load generators share the processors.
- Transactions, watches, key history, authentication and online membership changes, which paxoskv lacks.
- Stores larger than memory, and runs lasting days.
- Tuning. Systems use their defaults, except as listed under `configuration` in the raw results."""


def sections(results: Results) -> dict[str, Section]:
    """By scenario, those that can be told."""
    found = {name: scenario.tell(results) for name, scenario in ALL.items()}
    return {name: section for name, section in found.items() if section is not None}


def write(results: Results, source: Path, folder: Path) -> list[Path]:
    """README.md and its plots in `folder`, from results that are kept in `source`. What was written."""
    told = sections(results)
    written = [plots.write(plot, folder / PLOTS) for section in told.values() for plot in section.plots]
    readme = folder / "README.md"
    readme.write_text(_readme(results, told, source, folder), encoding="utf-8")
    return [readme, *written]


def _readme(results: Results, told: dict[str, Section], source: Path, folder: Path) -> str:
    parts = ["# paxoskv compared with other systems", choosing.sentences(results)]
    if not results.complete:
        parts.append(_incomplete(results))
    parts += [_method(results, source, folder), _systems(results)]
    for name, section in told.items():
        parts.append(_section(results, name, section))
    parts += [choosing.where_raft_wins(results), _LIMITS, _unasked(told)]
    return "\n\n".join(part for part in parts if part) + "\n"


def _section(results: Results, name: str, section: Section) -> str:
    scenario = ALL[name]
    rounds = 1 + max(record["repeat"] for record in results.select(name))
    often = "once" if rounds == 1 else f"{rounds} times"
    about = f"*{scenario.question}* (`--scenario {name}`, measured {often})"
    parts = [f"## {scenario.title}", about, section.answer]
    if scenario.flaw is not None and results.begun(name) < scenario.flaw.until:
        parts.append(f"**{scenario.flaw.sentence}**")
    parts += [f"![{plot.title}]({PLOTS}/{plot.name}.svg)" for plot in section.plots]
    parts += section.tables
    parts += section.notes
    if absent := results.unfit.get(name):
        by_reason: dict[str, list[str]] = {}
        for system, reason in absent.items():
            by_reason.setdefault(reason, []).append(results.title(system))
        why = "; ".join(f"{', '.join(titles)}: {reason}" for reason, titles in by_reason.items())
        parts.append(f"Not measured: {why}.")
    return "\n\n".join(parts)


def _incomplete(results: Results) -> str:
    lines = ["> **Not complete.** What is here was measured; this was not:"]
    lines += [
        f"> - {failure['scenario']}, {failure['system']}, round {failure['repeat'] + 1}: {_short(failure['text'])}"
        for failure in results.failures
    ]
    rounds: dict[str, set[str]] = {}
    for text in results.skipped:
        rounds.setdefault(text.partition(", ")[0], set()).add(text.rpartition(" ")[2])
    if rounds:
        shown = "; ".join(f"{name} {' and '.join(sorted(numbers))}" for name, numbers in rounds.items())
        lines.append(f"> - these rounds, or some systems in them: {shown}")
    if len(lines) == 1:
        lines.append("> - whatever came after it was interrupted")
    return "\n".join(lines)


def _unasked(told: dict[str, Section]) -> str:
    """Scenarios that this run had nothing of."""
    lines = [f"- {scenario.question} (`--scenario {name}`)" for name, scenario in ALL.items() if name not in told]
    return "\n".join(["Questions that there are, and that this run did not ask:", "", *lines]) if lines else ""


def _short(text: str) -> str:
    return text.replace("\n", " ")[-200:]


def _method(results: Results, source: Path, folder: Path) -> str:
    name = source.relative_to(folder) if source.is_relative_to(folder) else source
    options = results.about["options"]
    command = f"    .venv/bin/python -m comparison --seconds {options['seconds']:g}" + " --quick" * options["quick"]
    return "\n\n".join(
        [
            "## Method",
            "    make compare                                       # everything: two to three hours\n"
            f"{command:<55}# the settings of this report\n"
            "    .venv/bin/python -m comparison --only leaderless,etcd --scenario failure\n"
            "    .venv/bin/python -m comparison --resume --minutes 30        # continue a run\n"
            "    .venv/bin/python -m comparison --resume --again --scenario ycsb\n"
            "    .venv/bin/python -m comparison --render            # regenerate this page",
            "Run as root on Debian, the harness installs the other systems; elsewhere it skips missing ones. Each "
            "system runs three nodes on loopback and one disk, with 10,000 keys and 64-byte values unless noted. "
            f"Figures are medians of up to {options['repeats']} interleaved rounds with {options['seconds']:g} s "
            "samples. Load generators share the processors with the nodes, and paxoskv's uses more CPU than those "
            f"written in Go. Raw results: [{name}]({name}).",
            "A later run of a scenario replaces the earlier one. Figures from different machines are not comparable.",
            _provenance(results.about),
        ]
    )


def _provenance(about: dict[str, Any]) -> str:
    """Return a table of when, at which commit and on which machine each run took place."""
    rows = []
    previous = ""
    for run in (about, *about.get("resumed", [])):
        machine = about["machine"] | run.get("machine", {})
        scenarios = "all" if run is about else ", ".join(run.get("again", ["continued"]))
        hardware = "same" if _machine(machine) == previous else _machine(machine)
        previous = _machine(machine)
        commit = f"`{run['commit'] or 'unknown'}`"
        rows.append([scenarios, run["began"], commit, hardware, _python(machine), str(machine["fdatasync_ms"])])
    return table(["scenarios", "started", "commit", "machine", "CPython (loop step)", "fdatasync, ms"], rows)


def _machine(machine: dict[str, Any]) -> str:
    processors = f"{machine['processors']} processors ({machine['model']})"
    return f"{processors}, {machine['memory_gib']} GiB, Linux {machine['kernel']}"


def _python(machine: dict[str, Any]) -> str:
    """Return the Python version and its measured speed, which depends on how it was built."""
    step_ns = machine.get("python_step_ns")
    return str(machine["python"]) + (f" ({step_ns:g} ns)" if step_ns else "")


def _systems(results: Results) -> str:
    rows = []
    for system in results.about["systems"].values():
        versions = ", ".join(f"{name} {version}" for name, version in system["versions"].items())
        rows.append([system["title"], versions, system["durability"], system["reads"], system["client"]])
    head = ["", "versions", "a write is answered when it is", "a read is", "client"]
    lines = ["| " + " | ".join(head) + " |", "|" + " --- |" * len(head)]
    lines += ["| " + " | ".join(row) + " |" for row in rows]
    parts = ["## Systems", "\n".join(lines)]
    if results.left_out:
        parts.append("Left out:\n\n" + "\n".join(f"- {name}: {why}" for name, why in results.left_out.items()))
    return "\n\n".join(parts)
